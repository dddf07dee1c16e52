// Topology map of the links between datacenters. The local datacenter is on the left, directly linked ones are in the
// second column, and those reached through a hub in the third. Arrows show the direction of replication and its lag.
import { setAttribute, setText, svgElement } from "./dom.js";
import { formatLag, linkLevel } from "./format.js";

const BOX = { width: 92, height: 30 };
const COLUMN_GAP = 100;
const ROW_HEIGHT = 66;
const NAME_MAX = 10;
/** Half the distance between the two arrows of a link. */
const ARROW_OFFSET = 6;
/** Length of the horizontal, labeled segment of an arrow at the remote datacenter. */
const LABEL_SEGMENT = 66;

/** Returns {positions, rows}, where `positions` maps each datacenter to {column, row}. */
export function layoutDatacenters(local, links) {
  const positions = new Map();
  const names = new Set(links.map((link) => link.datacenter));
  const isDirect = (link) => link.via === link.datacenter || !names.has(link.via);
  let row = 0;
  for (const hub of links.filter(isDirect)) {
    const spokes = links.filter((link) => !isDirect(link) && link.via === hub.datacenter);
    positions.set(hub.datacenter, { column: 1, row: row + Math.max(0, spokes.length - 1) / 2 });
    spokes.forEach((link, index) => positions.set(link.datacenter, { column: 2, row: row + index, from: hub.datacenter }));
    row += Math.max(1, spokes.length);
  }
  positions.set(local, { column: 0, row: (row - 1) / 2 });
  return { positions, rows: row };
}

export class LinkMap {
  constructor(container) {
    this.container = container;
    this.rendered = "";
  }

  /** Draws the map. `local` is the name of this datacenter. */
  draw(local, links) {
    const serialized = JSON.stringify([
      local,
      links.map((link) => [link.datacenter, link.via, link.state, formatLag(link.lagMs), link.outState, formatLag(link.outLagMs)]),
    ]);
    if (serialized === this.rendered) return;
    this.rendered = serialized;
    const { positions, rows } = layoutDatacenters(local, links);
    const columns = Math.max(...[...positions.values()].map((position) => position.column));
    const width = (columns + 1) * BOX.width + columns * COLUMN_GAP + 2;
    const height = rows * ROW_HEIGHT;
    const svg = svgElement("svg", { viewBox: `0 0 ${width} ${height}`, role: "img" });
    setAttribute(svg, "aria-label", links.map((link) => describeLink(local, link)).join(" "));
    for (const link of links) svg.append(...createArrows(positions.get(link.datacenter), positions.get(positions.get(link.datacenter).from ?? local), link));
    for (const [name, position] of positions) svg.append(createBox(name, position, name === local));
    this.container.replaceChildren(svg);
    setAttribute(this.container, "class", `panel map columns-${columns}`);
  }
}

export function describeLink(local, link) {
  const inbound = { starting: "starting", down: `down, ${formatLag(link.lagMs)} behind`, refused: "refused" }[link.state] ?? `${formatLag(link.lagMs)} behind`;
  const outbound = { starting: "unknown", down: "down", refused: "down", paused: `paused in ${link.datacenter}` }[link.outState] ??
    `${formatLag(link.outLagMs)} behind`;
  return `Replication from ${link.datacenter}: ${inbound}; from ${local}: ${outbound}.`;
}

const leftX = (position) => 1 + position.column * (BOX.width + COLUMN_GAP);
const centerY = (position) => (position.row + 0.5) * ROW_HEIGHT;

function createBox(name, position, isLocal) {
  const group = svgElement("g", { class: isLocal ? "datacenter local" : "datacenter" });
  const text = svgElement("text", { x: leftX(position) + BOX.width / 2, y: centerY(position) + 4.5 });
  const letters = [...name];
  setText(text, letters.length > NAME_MAX ? `${letters.slice(0, NAME_MAX - 1).join("")}…` : name);
  group.append(
    svgElement("title", {}, name),
    svgElement("rect", { x: leftX(position), y: centerY(position) - BOX.height / 2, width: BOX.width, height: BOX.height, rx: 7 }),
    text,
  );
  return group;
}

/** Creates the inbound arrow of a link and the outbound arrow below it. */
function createArrows(far, near, link) {
  const [x, end] = [leftX(near) + BOX.width + 3, leftX(far) - 3];
  const bend = end - LABEL_SEGMENT;
  const [y, farY] = [centerY(near), centerY(far)];
  return [
    ...createArrow([[end, farY - ARROW_OFFSET], [bend, farY - ARROW_OFFSET], [x, y - ARROW_OFFSET]], link.state),
    createLagLabel(end - LABEL_SEGMENT / 2, farY - ARROW_OFFSET - 5, link.state, link.lagMs),
    // A datacenter that replicates through a hub does not report its lag to this one.
    ...createArrow([[x, y + ARROW_OFFSET], [bend, farY + ARROW_OFFSET], [end, farY + ARROW_OFFSET]], link.outState),
    createLagLabel(end - LABEL_SEGMENT / 2, farY + ARROW_OFFSET + 13, link.outState === "starting" ? "?" : link.outState, link.outLagMs),
  ];
}

function createArrow(points, state) {
  const [[x1, y1], [x2, y2]] = points.slice(-2);
  const length = Math.hypot(x2 - x1, y2 - y1);
  const [dx, dy] = [(x2 - x1) / length, (y2 - y1) / length];
  const pointAt = (back, aside) => `${(x2 - dx * back - dy * aside).toFixed(1)} ${(y2 - dy * back + dx * aside).toFixed(1)}`;
  const className = `arrow ${linkLevel(state)}`;
  return [
    svgElement("path", { class: className, d: `M${points.slice(0, -1).map((point) => point.join(" ")).join("L")}L${pointAt(6, 0)}` }),
    svgElement("path", { class: `${className} head`, d: `M${pointAt(0, 0)}L${pointAt(8, 4)}L${pointAt(8, -4)}Z` }),
  ];
}

function createLagLabel(x, y, state, ms) {
  return svgElement("text", { class: `lag ${linkLevel(state)}`, x, y }, ["live", "syncing"].includes(state) ? formatLag(ms) : state);
}
