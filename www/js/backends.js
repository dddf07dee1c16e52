// The backends and services with the most flows: their present traffic and their busiest clients. A click shows the
// flows.
import { get } from "./api.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { bytes, compact, count, lasting, share, stateName } from "./format.js";
import { Repeating } from "./polling-view.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";

const REFRESH_MS = 3000;
const KINDS = { backends: "Backends", services: "Services" };
const ORDERS = { flows: (carrier) => carrier.flows, traffic: (carrier) => carrier.bytes_per_second ?? 0 };
/** Without a sample from some seconds ago, the rate is not known yet. */
const rateOf = (value) => (value === null ? "measuring …" : `${bytes(value)}/s`);

export class Backends extends Repeating {
  constructor(router) {
    super();
    this.kind = "backends";
    this.order = "flows";
    this.buttons = Object.entries(KINDS).map(([kind, text]) => h("button", { type: "button", onclick: () => router.go(this.address({ kind })) }, text));
    byId("backends-kinds").append(...this.buttons);
    this.heads = [...byId("backends-table").querySelectorAll("[data-order]")];
    for (const head of this.heads) head.firstElementChild.addEventListener("click", () => router.go(this.address({ order: head.dataset.order })));
    this.rows = new Rows(byId("backends-rows"), { key: (carrier) => `${carrier.kind} ${carrier.name} ${carrier.address}`, make: makeRow });
  }

  address(changes = {}) {
    const { kind, order } = { kind: this.kind, order: this.order, ...changes };
    return address("backends", { of: kind === "backends" ? "" : kind, order: order === "flows" ? "" : order });
  }

  open(parameters) {
    this.kind = parameters.get("of") === "services" ? "services" : "backends";
    this.order = parameters.get("order") === "traffic" ? "traffic" : "flows";
    this.buttons.forEach((button, place) => setAttribute(button, "aria-pressed", String(Object.keys(KINDS)[place] === this.kind)));
    for (const head of this.heads) setAttribute(head, "aria-sort", head.dataset.order === this.order ? "descending" : null);
    setText(byId("backends-title"), KINDS[this.kind]);
    setText(byId("backends-name"), this.kind === "backends" ? "Backend" : "Service");
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const { kind } = this;
    const note = byId("backends-empty");
    try {
      const found = await get(`/v1/${kind}`);
      if (!this.isOpen || kind !== this.kind) return;
      this.show(found);
    } catch (error) {
      if (!this.isOpen || kind !== this.kind) return;
      note.hidden = false;
      setText(note, error.status === 404 ? "This node is of a version that does not add up its flows. “rocinante flow count” does." : error.message);
    }
    this.repeat(REFRESH_MS);
  }

  show(found) {
    const { carriers } = found;
    const about = found.is_exact ? "" : "about ";
    setText(byId("backends-sub"), `${about}${count(found.count)} with ${count(found.flows)} flows${found.bytes_per_second === null ? "" : `, ${rateOf(found.bytes_per_second)}`}`);
    setText(byId("backends-first"), firstOf(found, this.kind));
    const largest = Math.max(...carriers.map((carrier) => carrier.share), 0);
    const inOrder = [...carriers].sort((one, other) => ORDERS[this.order](other) - ORDERS[this.order](one));
    this.rows.show(inOrder.map((carrier) => ({ ...carrier, kind: this.kind, part: carrier.share / largest, about })), { hold: true });
    byId("backends-table").hidden = !carriers.length;
    const empty = byId("backends-empty");
    empty.hidden = carriers.length > 0;
    setText(empty, found.flows ? "The flows name no backend." : "There are no flows yet.");
  }
}

/** A sentence that names the backend with the most flows, and since when it has had them. */
function firstOf({ carriers, first_since_ms: since, now_ms: now }, kind) {
  const [first] = carriers;
  if (!first) return "";
  const time = kind === "services" ? "" : since ? `, for ${lasting(now - since)}` : ", for less than a minute";
  return `${first.name} has most flows: ${share(first.share)}${time}.`;
}

function makeRow({ kind }) {
  const name = h("a");
  const where = h("small", { class: "faint mono" });
  const bar = h("span", { class: "bar", "aria-hidden": "true" });
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const cells = { flows: cell("Flows", "num"), share: cell("Share", "share"), traffic: cell("Traffic now", "num"), states: cell("States", "states"), clients: cell("Busiest clients", "clients") };
  const part = h("span");
  cells.share.append(part, bar);
  const root = h("tr", {}, cell(KINDS[kind].slice(0, -1), "first name", name, where), cells.flows, cells.share, cells.traffic, cells.states, cells.clients);
  let shown = "";
  const update = (carrier) => {
    setText(name, carrier.name);
    setClass(name, kind === "services" || carrier.name === carrier.address ? "endpoint" : "");
    setText(where, kind === "backends" && carrier.address !== carrier.name ? carrier.address : ""); // several may have the same name
    setAttribute(name, "href", flowsOf(carrier));
    const about = carrier.about ? "≈ " : "";
    setText(cells.flows, `${about}${count(carrier.flows)}`);
    setText(part, share(carrier.share));
    bar.style.setProperty("--part", carrier.part.toFixed(3));
    setText(cells.traffic, rateOf(carrier.bytes_per_second));
    const details = JSON.stringify([carrier.states, carrier.clients]);
    if (details === shown) return;
    shown = details;
    const states = Object.entries(carrier.states).sort(([, one], [, other]) => other - one);
    cells.states.replaceChildren(...states.map(([state, number]) => h("span", {}, `${state === "NONE" ? "UDP/other" : stateName(state)} ${about}${compact(number)}`)));
    const clients = carrier.clients.map((client) => h("a", { href: flowsOf(carrier, client.address) }, client.address, h("small", { class: "faint" }, client.bytes_per_second ? ` ${rateOf(client.bytes_per_second)}` : ` ${about}${compact(client.flows)}`)));
    cells.clients.replaceChildren(...clients);
    setClass(cells.clients, "clients mono");
  };
  return { root, update };
}

/** The address of the flow list for a backend or a service, or for only one client of it. */
export function flowsOf(carrier, client = "") {
  if (carrier.kind === "backends") return address("flows", { backend: carrier.address || carrier.name, address: client });
  const [, host, port] = /^\[?(.*?)\]?:(\d+)$/.exec(carrier.address);
  return address("flows", { address: client || host, port });
}
