// A map of the links between datacenters. This one is at the left, and the datacenters that it is linked to are beside
// it. Those that it reaches through a hub are behind the hub. An arrow shows the direction of the flows, and its label
// how far behind they are.
import { setAttribute, setText, shape } from "./dom.js";
import { behind, linkLevel } from "./format.js";

const BOX = { width: 92, height: 30 };
const GAP = 100;
const ROW = 66;
const NAME_MAX = 10;
/** Half of the distance between the two arrows of a link. */
const APART = 6;
/** The length of an arrow's level part at the other datacenter, where its label stands. */
const LEVEL = 66;

/** The position of each datacenter, as {column, row}. One that is reached through a hub is in the column behind it. */
export function places(own, links) {
  const found = new Map();
  const names = new Set(links.map((link) => link.datacenter));
  const isDirect = (link) => link.via === link.datacenter || !names.has(link.via);
  let row = 0;
  for (const hub of links.filter(isDirect)) {
    const behindIt = links.filter((link) => !isDirect(link) && link.via === hub.datacenter);
    found.set(hub.datacenter, { column: 1, row: row + Math.max(0, behindIt.length - 1) / 2 });
    behindIt.forEach((link, at) => found.set(link.datacenter, { column: 2, row: row + at, from: hub.datacenter }));
    row += Math.max(1, behindIt.length);
  }
  found.set(own, { column: 0, row: (row - 1) / 2 });
  return { found, rows: row };
}

export class LinkMap {
  constructor(container) {
    this.container = container;
    this.drawn = "";
  }

  /** `own` is this datacenter's name. */
  draw(own, links) {
    const said = JSON.stringify([own, links.map((link) => [link.datacenter, link.via, link.state, behind(link.lagMs), link.outState, behind(link.outLagMs)])]);
    if (said === this.drawn) return;
    this.drawn = said;
    const { found, rows } = places(own, links);
    const columns = Math.max(...[...found.values()].map((place) => place.column));
    const width = (columns + 1) * BOX.width + columns * GAP + 2;
    const height = rows * ROW;
    const svg = shape("svg", { viewBox: `0 0 ${width} ${height}`, role: "img" });
    setAttribute(svg, "aria-label", links.map((link) => words(own, link)).join(" "));
    for (const link of links) svg.append(...arrows(found.get(link.datacenter), found.get(found.get(link.datacenter).from ?? own), link));
    for (const [name, place] of found) svg.append(box(name, place, name === own));
    this.container.replaceChildren(svg);
    setAttribute(this.container, "class", `panel map columns-${columns}`);
  }
}

function words(own, link) {
  const here = { starting: "have not come yet", down: `do not come, and are ${behind(link.lagMs)} old`, refused: "are refused" }[link.state] ?? `are here, ${behind(link.lagMs)} behind`;
  const there = { starting: "may be there or not", down: "do not get there", refused: "do not get there", paused: "do not get there, because the link is paused there" }[link.outState] ?? `are there, ${behind(link.outLagMs)} behind`;
  return `Flows of ${link.datacenter} ${here}; those of ${own} ${there}.`;
}

const left = (place) => 1 + place.column * (BOX.width + GAP);
const middle = (place) => (place.row + 0.5) * ROW;

function box(name, place, isOwn) {
  const group = shape("g", { class: isOwn ? "place own" : "place" });
  const text = shape("text", { x: left(place) + BOX.width / 2, y: middle(place) + 4.5 });
  const letters = [...name];
  setText(text, letters.length > NAME_MAX ? `${letters.slice(0, NAME_MAX - 1).join("")}…` : name);
  group.append(shape("title", {}, name), shape("rect", { x: left(place), y: middle(place) - BOX.height / 2, width: BOX.width, height: BOX.height, rx: 7 }), text);
  return group;
}

/** The arrow for the other datacenter's flows to this one, and below it the one for the opposite direction. */
function arrows(far, near, link) {
  const [x, end] = [left(near) + BOX.width + 3, left(far) - 3];
  const bend = end - LEVEL;
  const [y, level] = [middle(near), middle(far)];
  return [
    ...arrow([[end, level - APART], [bend, level - APART], [x, y - APART]], link.state),
    lag(end - LEVEL / 2, level - APART - 5, link.state, link.lagMs),
    // A datacenter that reads through a hub does not report here how far it is.
    ...arrow([[x, y + APART], [bend, level + APART], [end, level + APART]], link.outState),
    lag(end - LEVEL / 2, level + APART + 13, link.outState === "starting" ? "?" : link.outState, link.outLagMs),
  ];
}

function arrow(points, state) {
  const [[x1, y1], [x2, y2]] = points.slice(-2);
  const length = Math.hypot(x2 - x1, y2 - y1);
  const [dx, dy] = [(x2 - x1) / length, (y2 - y1) / length];
  const at = (back, aside) => `${(x2 - dx * back - dy * aside).toFixed(1)} ${(y2 - dy * back + dx * aside).toFixed(1)}`;
  const kind = `arrow ${linkLevel(state)}`;
  return [
    shape("path", { class: kind, d: `M${points.slice(0, -1).map((point) => point.join(" ")).join("L")}L${at(6, 0)}` }),
    shape("path", { class: `${kind} head`, d: `M${at(0, 0)}L${at(8, 4)}L${at(8, -4)}Z` }),
  ];
}

function lag(x, y, state, ms) {
  return shape("text", { class: `lag ${linkLevel(state)}`, x, y }, ["live", "syncing"].includes(state) ? behind(ms) : state);
}
