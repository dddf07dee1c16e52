// Backends view: the status of each service's backends, and the top backends or services by flow count, with their
// current traffic and top clients. Each row links to its flows.
import { get } from "./api.js";
import { BackendStatusPanel } from "./backend-status.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { formatAge, formatBytes, formatCompact, formatCount, formatPercent, stateName } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { PollingView } from "./polling-view.js";
import { viewUrl } from "./router.js";

const REFRESH_MS = 3000;
const KINDS = { backends: "Backends", services: "Services" };
const SORT_KEYS = { flows: (target) => target.flows, traffic: (target) => target.bytes_per_second ?? 0 };
/** Formats a byte rate. The rate is null until the node has a sample that is a few seconds old. */
const formatByteRate = (value) => (value === null ? "measuring…" : `${formatBytes(value)}/s`);

export class BackendsView extends PollingView {
  constructor(router) {
    super();
    this.status = new BackendStatusPanel(byId("backend-status"), () => this.load());
    this.kind = "backends";
    this.order = "flows";
    this.buttons = Object.entries(KINDS).map(([kind, text]) => h("button", { type: "button", onclick: () => router.go(this.url({ kind })) }, text));
    byId("backends-kinds").append(...this.buttons);
    this.headers = [...byId("backends-table").querySelectorAll("[data-order]")];
    for (const header of this.headers) header.firstElementChild.addEventListener("click", () => router.go(this.url({ order: header.dataset.order })));
    this.rows = new KeyedList(byId("backends-rows"), { key: (target) => `${target.kind} ${target.name} ${target.address}`, create: createRow });
  }

  url(changes = {}) {
    const { kind, order } = { kind: this.kind, order: this.order, ...changes };
    return viewUrl("backends", { of: kind === "backends" ? "" : kind, order: order === "flows" ? "" : order });
  }

  open(parameters) {
    this.kind = parameters.get("of") === "services" ? "services" : "backends";
    this.order = parameters.get("order") === "traffic" ? "traffic" : "flows";
    this.buttons.forEach((button, index) => setAttribute(button, "aria-pressed", String(Object.keys(KINDS)[index] === this.kind)));
    for (const header of this.headers) setAttribute(header, "aria-sort", header.dataset.order === this.order ? "descending" : null);
    setText(byId("backends-title"), KINDS[this.kind]);
    setText(byId("backends-name"), this.kind === "backends" ? "Backend" : "Service");
    byId("backend-status").hidden = this.kind !== "backends";
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const { kind } = this;
    const message = byId("backends-empty");
    try {
      const statusLoaded = kind === "backends" && this.status.load();
      const result = await get(`/v1/${kind}`).finally(() => statusLoaded);
      if (!this.isOpen || kind !== this.kind) return;
      this.show(result);
    } catch (error) {
      if (!this.isOpen || kind !== this.kind) return;
      byId("backends-table").hidden = byId("backends-traffic").hidden = true;
      const status = kind === "backends" && error.status === 403 ? this.status.summary : "";
      setText(byId("backends-sub"), status);
      setText(byId("backends-summary"), "");
      message.hidden = false;
      setText(message, status ? "The traffic of these backends is shown only with the permission “flows: read”." : error.message);
    }
    this.scheduleRefresh(REFRESH_MS);
  }

  show(result) {
    const { carriers: targets } = result;
    const approxPrefix = result.is_exact ? "" : "about ";
    const traffic = `${approxPrefix}${formatCount(result.count)} with ${formatCount(result.flows)} flows${
      result.bytes_per_second === null ? "" : `, ${formatByteRate(result.bytes_per_second)}`
    }`;
    const status = this.kind === "backends" ? this.status.summary : "";
    setText(byId("backends-sub"), status || traffic);
    byId("backends-traffic").hidden = !status;
    setText(byId("backends-traffic-sub"), traffic);
    setText(byId("backends-summary"), describeTop(result, this.kind));
    const largest = Math.max(...targets.map((target) => target.share), 0);
    const sorted = [...targets].sort((a, b) => SORT_KEYS[this.order](b) - SORT_KEYS[this.order](a));
    this.rows.show(sorted.map((target) => ({ ...target, kind: this.kind, barFraction: target.share / largest, approxPrefix })), { isRefresh: true });
    byId("backends-table").hidden = !targets.length;
    const empty = byId("backends-empty");
    empty.hidden = targets.length > 0;
    setText(empty, result.flows ? "No flow has a backend." : "No flows yet.");
  }
}

/** Returns a sentence that names the top backend or service and, for a backend, how long it has been on top. */
function describeTop({ carriers: targets, first_since_ms: since, now_ms: now }, kind) {
  const [top] = targets;
  if (!top) return "";
  const age = kind === "services" ? "" : since ? `, for ${formatAge(now - since)}` : ", for less than a minute";
  return `${top.name} has the most flows: ${formatPercent(top.share)}${age}.`;
}

function createRow({ kind }) {
  const name = h("a");
  const addressLabel = h("small", { class: "muted mono" });
  const bar = h("span", { class: "bar", "aria-hidden": "true" });
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const cells = {
    flows: cell("Flows", "num"),
    share: cell("Share", "share"),
    traffic: cell("Current traffic", "num"),
    states: cell("States", "states"),
    clients: cell("Top clients", "clients"),
  };
  const shareLabel = h("span");
  cells.share.append(shareLabel, bar);
  const root = h(
    "tr",
    {},
    cell(KINDS[kind].slice(0, -1), "first name", name, addressLabel),
    cells.flows,
    cells.share,
    cells.traffic,
    cells.states,
    cells.clients,
  );
  let rendered = "";
  const update = (target) => {
    setText(name, target.name);
    setClass(name, kind === "services" || target.name === target.address ? "endpoint" : "");
    setText(addressLabel, kind === "backends" && target.address !== target.name ? target.address : ""); // names are not unique
    setAttribute(name, "href", flowsUrl(target));
    const approxPrefix = target.approxPrefix ? "≈ " : "";
    setText(cells.flows, `${approxPrefix}${formatCount(target.flows)}`);
    setText(shareLabel, formatPercent(target.share));
    bar.style.setProperty("--fraction", target.barFraction.toFixed(3));
    setText(cells.traffic, formatByteRate(target.bytes_per_second));
    const details = JSON.stringify([target.states, target.clients]);
    if (details === rendered) return;
    rendered = details;
    const states = Object.entries(target.states).sort(([, countA], [, countB]) => countB - countA);
    cells.states.replaceChildren(
      ...states.map(([state, flows]) => h("span", {}, `${state === "NONE" ? "no TCP state" : stateName(state)} ${approxPrefix}${formatCompact(flows)}`)),
    );
    const clients = target.clients.map((client) =>
      h(
        "a",
        { href: flowsUrl(target, client.address) },
        client.address,
        h(
          "small",
          { class: "muted" },
          client.bytes_per_second ? ` ${formatByteRate(client.bytes_per_second)}` : ` ${approxPrefix}${formatCompact(client.flows)}`,
        ),
      )
    );
    cells.clients.replaceChildren(...clients);
    setClass(cells.clients, "clients mono");
  };
  return { root, update };
}

/** Returns the URL of the flows of a backend or service, optionally filtered by client. */
export function flowsUrl(target, client = "") {
  if (target.kind === "backends") return viewUrl("flows", { backend: target.address || target.name, address: client });
  const [, host, port] = /^\[?(.*?)\]?:(\d+)$/.exec(target.address);
  return viewUrl("flows", { address: client || host, port });
}
