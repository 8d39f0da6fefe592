"use strict";
// Peer selector. The report embeds the figures and text of every peer as deflated JSON;
// selecting a peer swaps them in.

page.bytes = function (text) {
  const letters = atob(text);
  const found = new Uint8Array(letters.length);
  for (let k = 0; k < found.length; k++) found[k] = letters.charCodeAt(k);
  return found; // Uint8Array.from with a function takes about ten times as long
};

{
  const element = (id) => document.getElementById(id);
  const choice = element("peer");
  let packed;

  const unpack = function (peer) {
    packed ??= JSON.parse(element("of-peers").textContent);
    const stream = new Blob([page.bytes(packed[peer])]).stream();
    return new Response(stream.pipeThrough(new DecompressionStream("deflate"))).json();
  };

  const replace = function ({ name, title, alt, ...parts }) {
    const place = element(name);
    const spec = Object.assign(page.charts.get(place), parts);
    place.parentElement.querySelector(".title").textContent = title;
    place.setAttribute("aria-label", alt);
    place.dispatchEvent(new CustomEvent("peer", { detail: Number(choice.value) }));
    return page.draw(place, spec);
  };

  page.choosePeer = async function (peer) {
    choice.value = String(peer);
    const [{ words, figures }] = await Promise.all([unpack(peer), page.started]);
    if (choice.value !== String(peer)) return; // superseded by a later selection
    for (const [id, text] of Object.entries(words)) element(id).textContent = text;
    await Promise.all(figures.map(replace));
    document.documentElement.dataset.peer = peer;
  };

  if (choice) {
    choice.closest(".controls").hidden = false;
    choice.addEventListener("change", () => page.choosePeer(choice.value));
  }
}
