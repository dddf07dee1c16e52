// The flow table. The node filters and pages the flows, and the page's address has the filter.
import { get, query } from "./api.js";
import { copyButton } from "./clipboard.js";
import { csvButton } from "./csv.js";
import { byId, h, setAttribute, setText } from "./dom.js";
import { showFlow } from "./flow-details.js";
import { inOrder, isOrder, nextOrder, rankOf } from "./flow-sort.js";
import { flowKey, makeRow } from "./flow-row.js";
import { count, endpoint, stateName } from "./format.js";
import { PagedTable } from "./paged-table.js";
import { address, parse } from "./router.js";
import { Rows } from "./keyed-list.js";

const STATES = ["SYN_SENT", "SYN_SENT2", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT", "CLOSE", "NONE"];
const FIELDS = ["address", "port", "protocol", "backend", "origin"];
const SAVED_AT_ONCE = 1000;
const COLUMNS = {
  protocol: (flow) => flow.protocol,
  source: (flow) => endpoint(flow.source),
  destination: (flow) => endpoint(flow.destination),
  tcp_state: (flow) => flow.tcp_state,
  backend: (flow) => flow.backend && endpoint(flow.backend),
  ...Object.fromEntries(["backend_name", "packets_original", "bytes_original", "packets_reply", "bytes_reply", "updated_ms", "deadline_ms", "origin", "id"].map((name) => [name, (flow) => flow[name]])),
};

export class Flows extends PagedTable {
  constructor(router, live) {
    super("flows", router);
    this.live = live;
    this.filter = { state: [] };
    this.rows = new Rows(byId("flows-rows"), { key: flowKey, make: (flow) => makeRow(flow, (now) => this.details(now)) });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.search(this.filter.state);
    });
    byId("flows-clear").addEventListener("click", () => {
      this.form.reset();
      this.search([]);
    });
    const more = byId("flows-more");
    more.addEventListener("click", () => {
      const isOpen = this.form.classList.toggle("open");
      setAttribute(more, "aria-expanded", String(isOpen));
    });
    this.chips = STATES.map((state) =>
      h("button", { type: "button", class: `chip state-${state.toLowerCase()}`, "aria-pressed": "false", onclick: () => this.toggle(state) }, state === "NONE" ? "no TCP state" : stateName(state)),
    );
    byId("flows-states").append(...this.chips);
    byId("flows-copy").append(copyButton("Copy as a command", () => this.command()), csvButton("flows", COLUMNS, (cursor) => this.readAll(cursor)));
    this.heads = [...byId("flows-table").querySelectorAll("[data-sort]")];
    for (const head of this.heads) head.firstElementChild.addEventListener("click", () => this.sort(head.dataset.sort));
  }

  /** The command that lists the flows of the present filter. */
  command() {
    const options = Object.entries(this.filter).filter(([, value]) => value.length);
    const quoted = (value) => (/^[\w.:/,[\]-]+$/.test(value) ? value : `'${value.replaceAll("'", "'\\''")}'`);
    return ["rocinante", "-c", this.live.status.endpoint, "flow", "list", ...options.flatMap(([name, value]) => [`--${name}`, quoted(String(value))])].join(" ");
  }

  /** A large page of all flows that match, for a file. */
  async readAll(cursor) {
    const page = await get(`/v1/flows${query({ ...this.filter, limit: SAVED_AT_ONCE, cursor, consistency: "stale" })}`);
    return { things: page.flows, cursor: page.cursor };
  }

  toggle(state) {
    const { state: states } = this.filter;
    this.search(states.includes(state) ? states.filter((one) => one !== state) : [...states, state]);
  }

  search(states) {
    const filter = Object.fromEntries(FIELDS.map((name) => [name, this.form.elements[name].value.trim()]));
    this.go(address("flows", { ...filter, state: states, sort: this.asked.sort }));
  }

  /** Sorts by a column. Begins with the first page, because the node may return the flows in another order. */
  sort(column) {
    this.router.go(this.address({ sort: nextOrder(column, this.asked.sort), page: 1, cursor: "" }));
  }

  /** The address of the present view with these changes. */
  address(changes = {}) {
    const { sort, page, cursor } = { ...this.asked, ...changes };
    return address("flows", { ...this.filter, sort, page: page > 1 ? page : "", cursor, flow: changes.flow, of: changes.of });
  }

  open(parameters) {
    const text = (name) => parameters.get(name) ?? "";
    const filter = { ...Object.fromEntries(FIELDS.map((name) => [name, text(name)])), state: parameters.getAll("state").filter((state) => STATES.includes(state)) };
    const asked = { sort: isOrder(text("sort")) ? text("sort") : "", ...this.pageIn(parameters) };
    const isSame = this.isOpen && JSON.stringify([filter, asked]) === JSON.stringify([this.filter, this.asked]);
    this.filter = filter;
    this.asked = asked;
    this.isOpen = true;
    if (!isSame) {
      for (const name of FIELDS) this.form.elements[name].value = filter[name];
      this.showAsked();
      this.load();
    }
    if (text("flow")) this.watch(text("flow"), text("of"));
  }

  showAsked() {
    this.chips.forEach((chip, place) => chip.setAttribute("aria-pressed", String(this.filter.state.includes(STATES[place]))));
    const { sort } = this.asked;
    for (const head of this.heads) {
      const way = sort.startsWith("-") ? "descending" : "ascending";
      setAttribute(head, "aria-sort", sort.replace(/^-/, "") === head.dataset.sort ? way : null);
    }
  }

  details(flow) {
    this.router.go(this.address({ flow: flow.id, of: flow.origin }));
  }

  async watch(id, origin) {
    await showFlow(id, origin, this.live);
    if (parse(location.hash).parameters.get("flow") !== id) return; // the dialog was closed because the user went to another address
    this.router.back(this.address());
    this.load({ hold: true });
  }

  async find(isWanted) {
    let total = 0;
    let matching = null;
    const read = async (part) => {
      const count = this.isFiltered && matching === null ? "true" : "";
      const found = await get(`/v1/flows${query({ ...this.filter, order: rankOf(this.asked.sort), count, ...part, consistency: "stale" })}`);
      ({ total } = found);
      matching ??= found.matching ?? null;
      return { rows: found.flows, cursor: found.cursor };
    };
    const page = await this.readPage(read, isWanted);
    return { ...page, total, matching: matching ?? total };
  }

  get isFiltered() {
    return Object.values(this.filter).some((value) => value.length > 0);
  }

  show({ rows, cursor, total, matching }, hold) {
    const { page, sort } = this.asked;
    setText(byId("flows-sub"), this.isFiltered ? `${count(matching)} of ${count(total)} match` : `${count(total)} in the table`);
    this.showPage({ rows: inOrder(rows, sort), cursor }, hold, this.nothing(page, total));
    const isWhole = page === 1 && !cursor;
    const note = byId("flows-note");
    note.hidden = !sort || Boolean(rankOf(sort)) || isWhole;
    setText(note, "Sorted within this page only. By traffic and by expiry the node sorts all that match.");
  }

  nothing(page, total) {
    if (page > 1) return "There are no more flows: the page before was the last.";
    if (!total) return "There are no flows yet. Write some with POST /v1/flows, or start “rocinante agent sniff”.";
    const hint = this.filter.backend ? " A backend is found by its address and port, or by its whole name." : "";
    return this.isFiltered ? `None of the ${count(total)} flows matches.${hint}` : "All flows have ended; the node is about to forget them.";
  }
}
