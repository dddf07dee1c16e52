// The backends, services and clients whose flows differ most from those of the hour before, and who makes their growth.
import { get } from "./api.js";
import { flowsOf } from "./backends.js";
import { makeCurve } from "./area-chart.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { count, isAddress, share } from "./format.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";

/** The nodes compare once a minute. */
const REFRESH_MS = 20_000;
/** Minutes after which the nodes know what is ordinary. */
const LEARNING = 10;
/** The share of unanswered connections from which on it is a part of the cause. */
const UNANSWERED = 0.2;

export class Unusual {
  constructor() {
    this.rows = new Rows(byId("unusual-rows"), { key: ({ kind, name }) => `${kind} ${name}`, make });
    this.nextAt = 0;
  }

  update({ cut }) {
    if (!cut && performance.now() >= this.nextAt) this.load();
  }

  async load() {
    this.nextAt = Infinity;
    let waitMs = REFRESH_MS;
    try {
      this.show(await get("/v1/history/changes"));
    } catch (error) {
      byId("unusual").hidden = true;
      if ([401, 403, 404].includes(error.status)) waitMs = Infinity; // the caller may not read flows, or the node is older
    }
    this.nextAt = performance.now() + waitMs;
  }

  show({ minutes, changes }) {
    byId("unusual").hidden = !minutes;
    const nothing = "No backend, service or client has twice the flows of the hour before, or half of them.";
    const learning = `Collecting a baseline (${LEARNING + 1 - minutes} min left).`;
    setText(byId("unusual-sub"), minutes <= LEARNING ? learning : changes.length ? "Flows now, against the hour before" : nothing);
    this.rows.show(changes, { hold: true });
    byId("unusual-rows").closest(".table-wrap").hidden = !changes.length;
  }
}

function make({ kind, name }) {
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const curve = makeCurve();
  const cells = { flows: cell("Flows", "num"), curve: cell("Last hour", "curve", curve.svg), change: cell("Change", "change"), cause: cell("Cause", "cause") };
  const root = h("tr", {}, cell("Who", "first name", h("a", { href: placeOf(kind, name) }, name), h("small", { class: "faint" }, kind)), ...Object.values(cells));
  let shown = "";
  const update = (change) => {
    setText(cells.flows, count(change.flows));
    setText(cells.change, changeOf(change));
    setClass(cells.change, `change${change.flows > change.usual ? " more" : ""}`);
    const now = JSON.stringify(change);
    if (now === shown) return;
    shown = now;
    const last = change.curve.length - 1;
    curve.draw(change.curve.map((value, place) => ({ x: last ? place / last : 1, value })), Math.max(1, ...change.curve));
    setAttribute(curve.svg, "class", change.flows > change.usual ? "more" : null);
    cells.cause.replaceChildren(...causeOf(change));
  };
  return { root, update };
}

const placeOf = (kind, name) => (kind === "client" ? address("client", { address: name }) : flowsOf({ kind: `${kind}s`, name, address: kind === "service" ? name.split(" ").at(-1) : "" }));

/** "×10 for 2 min". */
function changeOf({ flows, usual, curve }) {
  const isOther = (value) => Math.abs(value - usual) > Math.abs(flows - usual) / 2;
  const minutes = [...curve].reverse().findIndex((value) => !isOther(value));
  const time = minutes > 0 ? ` for ${minutes} min` : "";
  if (!usual) return `new${time}`;
  if (!flows) return `none left${time}`;
  const times = flows / usual;
  return `${times >= 1 ? `×${times < 10 ? times.toFixed(1) : count(times)}` : `−${share(1 - times)}`}${time}`;
}

function causeOf({ makers, unanswered, flows, usual }) {
  const links = makers.map((maker) => h("a", { href: placeOf(isAddress(maker.name) ? "client" : "backend", maker.name) }, maker.name));
  const made = makers.reduce((sum, maker) => sum + maker.share, 0);
  const words = [];
  if (makers.length) words.push(`${share(Math.min(1, made))} of the growth`);
  else if (flows > usual) words.push("spread over many clients");
  if (unanswered >= UNANSWERED) words.push(`${share(unanswered)} of the connections have no answer`);
  return [...links.flatMap((link) => [link, " "]), h("span", { class: "faint" }, words.join(", "))];
}
