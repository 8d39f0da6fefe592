"use strict";
// Shared by all reports: draws figures in the theme's colours, at the window's width.
//
// A figure is `<div class="chart" data-hook="...">` followed by its specification as
// JSON. A string "var(--name)" anywhere in it refers to a colour of the style sheet.
// A hook receives the element, the specification and a redraw function. It changes the
// specification, never the drawing, so its changes survive a change of theme. It is
// called before the first drawing; a function that it returns is called afterwards.

const page = { hooks: {}, charts: new Map() };

page.colour = (name) =>
  getComputedStyle(document.documentElement).getPropertyValue(name).trim();

page.resolve = function (value) {
  if (typeof value === "string") {
    const found = /^var\((--[a-z-]+)\)$/.exec(value);
    return found ? page.colour(found[1]) : value;
  }
  if (Array.isArray(value)) return value.map(page.resolve);
  if (value === null || typeof value !== "object") return value;
  return Object.fromEntries(
    Object.entries(value).map(([key, inner]) => [key, page.resolve(inner)]),
  );
};

page.element = (tag, properties) => Object.assign(document.createElement(tag), properties);

// plotly interprets some HTML tags in strings.
page.escape = (text) =>
  text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");

page.themed = function (layout) {
  const axis = {
    gridcolor: "var(--line)",
    linecolor: "var(--soft)",
    zerolinecolor: "var(--line)",
    tickcolor: "var(--soft)",
    automargin: true,
    fixedrange: true,
  };
  const named = (own) => (own.title ? { title: { standoff: 12, ...own.title } } : {});
  const own = Object.fromEntries(
    Object.entries(layout).map(([key, value]) =>
      /^[xy]axis\d*$/.test(key) ? [key, { ...axis, ...value, ...named(value) }] : [key, value],
    ),
  );
  return page.resolve({
    xaxis: axis,
    yaxis: axis,
    paper_bgcolor: "rgba(0,0,0,0)",
    plot_bgcolor: "rgba(0,0,0,0)",
    margin: { l: 55, r: 24, t: 15, b: 45 },
    dragmode: false,
    hovermode: "closest",
    legend: { orientation: "h", x: 0, y: -0.25, yanchor: "top" },
    ...own,
    font: { family: "system-ui, sans-serif", size: 12, color: "var(--ink)", ...own.font },
    hoverlabel: {
      bgcolor: "var(--tint)",
      bordercolor: "var(--soft)",
      font: { color: "var(--ink)" },
      ...own.hoverlabel,
    },
  });
};

// Lays out `layout.panels` (see `in_panels`) in as many columns as fit the width.
page.inPanels = function (place, { data, layout: { panels, ...layout } }) {
  if (!panels) {
    place.style.height = "";
    return { data, layout: { ...layout, height: place.clientHeight } };
  }
  const { titles, each, yaxes } = panels;
  const count = titles.length * each;
  const width = layout.width - 90;
  const fit = Math.max(1, Math.min(count === 4 ? 2 : 3, count, Math.floor(width / 270)));
  const columns = each === 1 ? fit : fit >= each ? each : 1;
  const rows = Math.ceil(count / columns);
  const wrap = (text) =>
    text.match(new RegExp(`\\S.{0,${Math.floor((width * Math.min(each, columns)) / columns / 8)}}(?=\\s|$)|\\S+`, "g")) ?? [];
  const above = 8 + 16 * Math.max(...titles.map((title) => wrap(title).length));
  const [high, between, gap] = [200, 60, 90 / width];
  const total = rows * (above + high + between) - between;
  const names = [...new Set(data.map((trace) => trace.name))];
  const longest = Math.max(0, ...names.map((name) => Math.min(name.length, 36)));
  const legend = 22 * Math.ceil(names.length / Math.max(1, Math.floor(width / (7 * longest + 50))));
  const suffix = (k) => (k ? k + 1 : "");
  const own = { annotations: [] };
  for (let k = 0; k < count; k++) {
    const left = ((k % columns) * (1 + gap)) / columns;
    const top = 1 - (Math.floor(k / columns) * (above + high + between) + above) / total;
    const x = { domain: [left, Math.min(1, left + (1 + gap) / columns - gap)], anchor: `y${suffix(k)}` };
    const y = { domain: [Math.max(0, top - high / total), top], anchor: `x${suffix(k)}` };
    if (k % columns && !yaxes.length) y.title = { text: "" };
    own[`xaxis${suffix(k)}`] = { ...layout.xaxis, ...x, automargin: false };
    own[`yaxis${suffix(k)}`] = { ...layout.yaxis, ...yaxes[k], ...y, automargin: false };
    if (k % each === 0)
      own.annotations.push({
        text: `<b>${wrap(titles[k / each]).map(page.escape).join("<br>")}</b>`, align: "left", showarrow: false,
        xref: "paper", yref: "paper", x: left, y: top, xanchor: "left", yanchor: "bottom",
      });
  }
  place.style.height = `${total + legend + 80}px`;
  const seen = new Set();
  return {
    data: data.map(({ panel, ...trace }) => ({
      ...trace, xaxis: `x${suffix(panel)}`, yaxis: `y${suffix(panel)}`,
      legendgroup: trace.name, showlegend: !seen.has(trace.name) && !!seen.add(trace.name),
    })),
    layout: {
      ...layout, ...own, height: total + legend + 80, margin: { l: 75, r: 15, t: legend + 25, b: 55 },
      legend: { orientation: "h", x: 0, y: 1, yanchor: "bottom", traceorder: "normal" },
    },
  };
};

page.draw = function (place, spec, width = place.clientWidth) {
  const { data, layout } = page.inPanels(place, { ...spec, layout: { ...spec.layout, width } });
  // A marker at 0 % lies on its axis.
  const unclipped = data.map((trace) => ({ ...trace, cliponaxis: false }));
  return Plotly.react(place, page.resolve(unclipped), page.themed(layout), { displayModeBar: false });
};

page.start = async function () {
  for (const place of document.querySelectorAll(".chart")) {
    const text = place.parentElement.querySelector('script[type="application/json"]');
    const spec = JSON.parse(text.textContent);
    place.textContent = "";
    place.classList.add("drawn");
    page.charts.set(place, spec);
    let ready = false;
    const hook = page.hooks[place.dataset.hook];
    const then = hook?.(place, spec, () => (ready ? page.draw(place, spec) : undefined));
    ready = true;
    await page.draw(place, spec);
    then?.();
    let width = place.clientWidth;
    new ResizeObserver(() =>
      requestAnimationFrame(() => {
        if (width === place.clientWidth || page.printing) return;
        width = place.clientWidth;
        place.dispatchEvent(new Event("fit"));
        page.draw(place, spec);
      }),
    ).observe(place);
    performance.mark(place.id); // read by benchmarks/page.py
    await new Promise((resolve) => setTimeout(resolve)); // keeps the page responsive
  }
  document.documentElement.dataset.drawn = "yes";
};

page.redraw = () => page.charts.forEach((spec, place) => page.draw(place, spec));

// --- theme and print ----------------------------------------------------------------

page.dark = () => {
  const chosen = document.documentElement.dataset.theme;
  return chosen ? chosen === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
};

page.addThemeButton = function () {
  const button = page.element("button", { className: "button theme", type: "button" });
  const name = () => (button.textContent = page.dark() ? "Light theme" : "Dark theme");
  button.addEventListener("click", () => {
    document.documentElement.dataset.theme = page.dark() ? "light" : "dark";
    name();
    page.redraw();
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
    name();
    page.redraw();
  });
  name();
  document.querySelector("main").prepend(button);
};

page.fitToPaper = function (printing) {
  const width = 660; // pixels of an A4 or letter page between its margins
  const theme = document.documentElement.dataset.theme;
  // Expand collapsed parts for printing, except evidence, which is private to its owner.
  if (printing) page.folded = document.querySelectorAll(".claim:not([open]), .printed:not([open])");
  page.folded?.forEach((part) => (part.open = printing));
  if (printing) {
    page.before = theme;
    document.documentElement.dataset.theme = "light";
  } else if (page.before) document.documentElement.dataset.theme = page.before;
  else delete document.documentElement.dataset.theme;
  page.printing = printing;
  page.charts.forEach((spec, place) => page.draw(place, spec, printing ? width : undefined));
};

// --- contents -----------------------------------------------------------------------

page.markContents = function () {
  const links = [...document.querySelectorAll("nav a")];
  const begun = (link) =>
    document.getElementById(link.getAttribute("href").slice(1))?.getBoundingClientRect().top <
    innerHeight / 4;
  const mark = function () {
    const current = links.findLast(begun) ?? links[0];
    for (const link of links) link.setAttribute("aria-current", link === current);
  };
  window.addEventListener("scroll", mark, { passive: true });
  mark();
};

window.page = page;
document.addEventListener("DOMContentLoaded", () => {
  page.addThemeButton();
  window.addEventListener("beforeprint", () => page.fitToPaper(true));
  window.addEventListener("afterprint", () => page.fitToPaper(false));
  page.markContents();
  page.started = page.start();
});
