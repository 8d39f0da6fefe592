"use strict";
// Topology figure: a round slider, and the outgoing and incoming influence of a peer.
// Fractions are bytes on a logarithmic scale: 0 is exactly zero, else low ... 1.

page.shareScale = ({ low, levels, band }) => ({
  share: (byte) => (byte === 0 ? 0 : Math.exp(Math.log(low) * (1 - (byte - 1) / levels))),
  height: (value) => (value === 0 ? band : Math.log10(Math.max(value, low))),
  percent: (value) =>
    value === 0 ? "0 %" : value <= low * 1.001
      ? `< ${(100 * low).toPrecision(2)} %`
      : `${Number((100 * value).toPrecision(2))} %`,
});

page.hooks.heatMap = function (place, spec) {
  place.addEventListener("peer", () => {
    if (!spec.extra) return;
    const { share, height, percent } = page.shareScale(spec.extra);
    const [map] = spec.data;
    const cells = [...page.bytes(spec.extra.cells)].map(share);
    const width = cells.length / map.y.length;
    const rows = map.y.map((_, k) => cells.slice(k * width, (k + 1) * width));
    map.z = rows.map((row) => row.map(height));
    map.customdata = rows.map((row) => row.map(percent));
    map.hovertemplate = map.hovertemplate.replace(/customdata:[^}]*/, "customdata");
  });
};

page.hooks.network = function (place, spec, redraw) {
  const known = spec.extra;
  const { n, rounds } = known;
  const figure = place.parentElement;
  figure.classList.add("with-peers");
  const find = (name) => figure.querySelector(`.${name}`);
  const peers = spec.data.find((trace) => trace.name === "peers");
  const ring = spec.data.find((trace) => trace.name === "chosen");
  const own = page.bytes(known.own);
  const pairs = known.pairs ? page.bytes(known.pairs) : null;
  const state = { peer: known.source, frame: known.start, way: "out", timer: 0 };

  const { share, height, percent } = page.shareScale(known);
  const isOwn = (source) => source === known.source;
  // The requester's trace is the most accurate; lists use one measure for all peers.
  const held = (source, peer) =>
    share(
      isOwn(source) && state.way === "out"
        ? own[state.frame * n + peer]
        : pairs[(state.frame * n + source) * n + peer],
    );
  const arrival = (source, peer) =>
    isOwn(source) && state.way === "out"
      ? known.ownArrival[peer]
      : known.pairsArrival[source][peer];
  const present = (peer) => rounds[state.frame] >= (known.joined?.[peer] ?? 0);
  const since = (round) => (round === null ? "never" : String(round));
  const name = (peer) => known.names[peer];
  const Name = (peer) => `P${known.names[peer].slice(1)}`;
  const effective = (values) => {
    const total = values.reduce((sum, value) => sum + value, 0);
    if (total === 0) return 0;
    return Math.exp(-values.reduce(
      (sum, value) => sum + (value ? (value / total) * Math.log(value / total) : 0), 0));
  };

  function list(way) {
    const kept = state.way;
    state.way = way;
    const rows = [];
    for (let other = 0; other < n; other++) {
      if (other === state.peer || !present(other)) continue;
      const [source, peer] = way === "out" ? [state.peer, other] : [other, state.peer];
      rows.push({ other, share: held(source, peer), since: arrival(source, peer) });
    }
    state.way = kept;
    rows.sort((a, b) => b.share - a.share || a.other - b.other);
    return rows;
  }

  function table(way) {
    const rows = list(way);
    const now = rounds[state.frame];
    const reached = rows.filter((row) => row.since !== null && row.since <= now);
    const table = document.createElement("table");
    table.className = way;
    table.createCaption().textContent =
      way === "out"
        ? `${Name(state.peer)} has reached ${reached.length} of ${rows.length} others`
        : `${Name(state.peer)} has been reached by ${reached.length} of ${rows.length} others`;
    const head = table.createTHead().insertRow();
    for (const text of [way === "out" ? "peer" : "source", "fraction", "reached in round"]) {
      const cell = document.createElement("th");
      cell.scope = "col";
      cell.textContent = text;
      head.append(cell);
    }
    const body = table.createTBody();
    for (const row of rows.filter((row) => row.share > 0).slice(0, 8)) {
      const line = body.insertRow();
      for (const text of [name(row.other), percent(row.share), since(row.since)])
        line.insertCell().textContent = text;
    }
    return table;
  }

  function tellPeers() {
    const box = find("peers");
    if (!present(state.peer)) {
      const words = document.createElement("p");
      words.textContent = `${Name(state.peer)} joins after round ${known.joined[state.peer]}.`;
      box.replaceChildren(words);
      return;
    }
    if (pairs) {
      const words = document.createElement("p");
      words.className = "soft";
      const measured = isOwn(state.peer) ? known.ownMeasured : known.pairsMeasured;
      const same = measured === known.pairsMeasured;
      words.textContent =
        `First table: the peers most influenced by ${name(state.peer)}, based on ${measured}. ` +
        `Second table: the peers that influence it most` +
        (same ? "." : `, based on a different measure: ${known.pairsMeasured}.`);
      box.replaceChildren(table("out"), table("in"), words);
      return;
    }
    const words = document.createElement("p");
    const value = own[state.frame * n + state.peer];
    words.textContent = isOwn(state.peer)
      ? `${Name(state.peer)} keeps ${percent(share(value))} of its influence.`
      : `${Name(state.peer)} holds ${percent(share(value))} of ${name(known.source)}'s ` +
        `influence; reached in round: ${since(known.ownArrival[state.peer])}.`;
    box.replaceChildren(words);
  }

  // Names the selected peer and the most affected ones, unless all peers are named.
  function labels(centre, values) {
    if (spec.data.some((trace) => trace.name === "names")) return [];
    const most = [...values.keys()]
      .filter((peer) => peer !== centre && values[peer] > 0)
      .sort((a, b) => values[b] - values[a] || a - b);
    const taken = [];
    return [centre, ...most.slice(0, 5)].flatMap((peer) => {
      const text = /\((.*)\)$/.exec(name(peer))?.[1] ?? (peers.text ? "" : String(peer));
      if (!text) return [];
      const short = text.length > 24 ? `${text.slice(0, 23)}…` : text;
      const [x, y, reach] = [unit * peers.x[peer], unit * peers.y[peer], 3.3 * short.length + 3];
      let best = { cost: Infinity };
      for (const far of [4, 16, 30, 48, 70, 100])
        for (let turn = 0; turn < 6.28; turn += Math.PI / 8) {
          const [dx, dy] = [reach, 8].map((half, k) => (k ? Math.cos(turn) : Math.sin(turn)) * (half + far + peers.marker.size / 2));
          const hits = (u, v, wide, high) => Math.abs(u - x - dx) < reach + wide && Math.abs(v - y - dy) < 8 + high;
          const outside = Math.abs(x + dx) + reach > place.clientWidth / 2 || Math.abs(y + dy) > unit * corner[1];
          if (outside || taken.some((box) => hits(...box))) continue;
          const radius = peers.marker.size / 2;
          const hidden = peers.x.filter((u, k) => hits(unit * u, unit * peers.y[k], radius, radius));
          const cost = far + 80 * hidden.length;
          if (cost < best.cost) best = { cost, dx, dy };
        }
      if (best.cost === Infinity) return [];
      taken.push([x + best.dx, y + best.dy, reach, 8]);
      return [{
        text: page.escape(short), x: peers.x[peer], y: peers.y[peer], ax: best.dx, ay: -best.dy,
        standoff: peers.marker.size / 2, arrowhead: 0, arrowwidth: 0.8, arrowcolor: "var(--ink)",
        bgcolor: "var(--paper)", borderpad: 0, font: { size: 11 },
      }];
    });
  }

  function show() {
    const all = [...Array(n).keys()];
    const centre = pairs ? state.peer : known.source;
    const values = all.map((other) =>
      state.way === "out" ? held(centre, other) : held(other, centre));
    const whom = page.escape(name(centre));
    const levels = values.map((value, peer) => (present(peer) ? height(value) : known.absentColour));
    const dark = (level) => level !== known.band && level > 0.5 * Math.log10(known.low);
    peers.marker.color = levels;
    peers.textfont.color = levels.map((level) =>
      level === known.band ? "var(--ink)" : dark(level) ? "#ffffff" : "#1c2128");
    peers.hovertext = all.map((other) => {
      const [from, to] = state.way === "out" ? [centre, other] : [other, centre];
      const first = `<b>${page.escape(name(other))}</b><br>`;
      if (!present(other)) return `${first}not yet joined`;
      return state.way === "out"
        ? `${first}holds ${percent(values[other])} of ${whom}'s influence` +
            `<br>reached in round: ${since(arrival(from, to))}`
        : `${first}${whom} holds ${percent(values[other])} of its influence` +
            `<br>reached in round: ${since(arrival(from, to))}`;
    });
    const marked = centre;
    spec.layout.annotations = labels(centre, values);
    ring.x = [peers.x[marked]];
    ring.y = [peers.y[marked]];
    const count = all.filter(present).length;
    const where =
      state.way === "out"
        ? `${name(centre)}'s influence is spread over ${effective(values).toFixed(1)} of ${count} peers`
        : `${name(centre)} is influenced by ${values.filter((v) => v > 0).length} of ${count} peers`;
    const text = `round ${rounds[state.frame]}: ${present(centre) ? where : `${name(centre)} has not joined yet`}`;
    find("now").textContent = text;
    find("round").value = state.frame;
    find("round").setAttribute("aria-valuetext", text);
    tellPeers();
    return redraw();
  }

  function stop() {
    clearTimeout(state.timer);
    state.timer = 0;
    find("play").textContent = "Play";
  }

  function step() {
    state.frame = Math.min(state.frame + 1, rounds.length - 1);
    show();
    if (state.frame === rounds.length - 1) stop();
    else state.timer = setTimeout(step, 120);
  }

  // Nodes shrink until they do not overlap, but stay large enough to click.
  const corner = [spec.layout.xaxis.range[1], spec.layout.yaxis.range[1]];
  const unit = Math.min((place.clientWidth - 10) / corner[0], (place.clientHeight - 90) / corner[1]) / 2;
  let nearest = Infinity;
  for (let i = 0; i < Math.min(n, 2000); i++)
    for (let k = 0; k < i; k++)
      nearest = Math.min(nearest, Math.hypot(peers.x[i] - peers.x[k], peers.y[i] - peers.y[k]) || Infinity);
  const fitting = Math.max(0.88 * unit * nearest, 4) / peers.marker.size;
  const uncut = Math.max(0.3 * unit, 20) / (ring.marker.size + 3); // by the figure's edge
  const scale = Math.min(1, place.clientWidth / 520, fitting, uncut);
  if (scale * peers.marker.size < 10) Object.assign(peers, { mode: "markers", text: null });
  peers.marker.size *= scale;
  ring.marker.size *= scale;
  peers.textfont.size *= Math.max(scale, 0.8);
  figure.querySelectorAll(".controls").forEach((part) => (part.hidden = false));
  place.addEventListener("peer", (event) => {
    state.peer = event.detail;
    show();
  });
  find("way").addEventListener("change", (event) => {
    state.way = event.target.value;
    show();
  });
  find("round").addEventListener("input", (event) => {
    stop();
    state.frame = Number(event.target.value);
    show();
  });
  find("play").addEventListener("click", () => {
    if (state.timer) return stop();
    if (state.frame === rounds.length - 1) state.frame = -1;
    find("play").textContent = "Pause";
    step();
  });
  show();
  return () =>
    place.on("plotly_click", (event) => {
      const point = event.points.find((each) => each.data.name === "peers");
      if (!point) return;
      if (pairs) return page.choosePeer(point.pointNumber);
      state.peer = point.pointNumber;
      show();
    });
};
