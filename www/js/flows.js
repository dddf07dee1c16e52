// Flows view. The node filters and paginates the flows, and the URL holds the filter.
import { get, queryString } from "./api.js";
import { copyButton } from "./clipboard.js";
import { csvButton } from "./csv.js";
import { confirmDialog } from "./dialog.js";
import { byId, h, setAttribute, setText } from "./dom.js";
import { showFlow } from "./flow-details.js";
import { createRow, flowKey } from "./flow-row.js";
import { isValidSort, nextSort, serverOrder, sortExport, sortFlows } from "./flow-sort.js";
import { formatCount, formatEndpoint, stateName } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { PagedTable } from "./paged-table.js";
import { parseRoute, viewUrl } from "./router.js";
import { flowLabels, formatAddressFilter, parseAddressFilter, sessionUrl } from "./session-flow.js";

const TCP_STATES = ["SYN_SENT", "SYN_SENT2", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT", "CLOSE", "NONE"];
const FILTER_FIELDS = ["address", "port", "protocol", "backend", "origin"];
const EXPORT_PAGE_SIZE = 1000;
const COLUMNS = {
  protocol: (flow) => flowLabels(flow).protocol,
  source: (flow) => flowLabels(flow).source,
  destination: (flow) => flowLabels(flow).destination,
  tcp_state: (flow) => flow.tcp_state,
  backend: (flow) => flow.backend && formatEndpoint(flow.backend),
  ...Object.fromEntries(
    ["backend_name", "packets_original", "bytes_original", "packets_reply", "bytes_reply", "updated_ms", "deadline_ms", "origin", "id"].map((
      name,
    ) => [name, (flow) => flow[name]]),
  ),
};

export class FlowsView extends PagedTable {
  constructor(router, store) {
    super("flows", router);
    this.store = store;
    this.filter = { state: [] };
    this.rows = new KeyedList(byId("flows-rows"), { key: flowKey, create: (flow) => createRow(flow, (current) => this.openDetails(current)) });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.search(this.filter.state);
    });
    byId("flows-clear").addEventListener("click", () => {
      this.form.reset();
      this.search([]);
    });
    const filtersButton = byId("flows-more");
    filtersButton.addEventListener("click", () => {
      const isOpen = this.form.classList.toggle("open");
      setAttribute(filtersButton, "aria-expanded", String(isOpen));
    });
    this.chips = TCP_STATES.map((state) =>
      h(
        "button",
        { type: "button", class: `chip state-${state.toLowerCase()}`, "aria-pressed": "false", onclick: () => this.toggleState(state) },
        state === "NONE" ? "no TCP state" : stateName(state),
      )
    );
    byId("flows-states").append(...this.chips);
    const findButton = h("button", { type: "button", id: "flows-find-session", onclick: () => this.findSession() }, "Find session…");
    byId("flows-clear").after(findButton);
    byId("flows-copy").append(
      copyButton("Copy as command", () => this.cliCommand()),
      csvButton("flows", COLUMNS, (cursor) => this.fetchExportPage(cursor), (flows) => sortExport(flows, this.params.sort)),
    );
    this.headers = [...byId("flows-table").querySelectorAll("[data-sort]")];
    for (const header of this.headers) header.firstElementChild.addEventListener("click", () => this.sort(header.dataset.sort));
  }

  async findSession() {
    const service = h("input", { name: "service", required: true, autocomplete: "off", spellcheck: "false" });
    const key = h("input", { name: "key", autocomplete: "off", spellcheck: "false" });
    let url = "";
    const confirmed = await confirmDialog({
      title: "Find a session",
      text: "The key is hashed in this browser and is not sent. Leave it empty to list all sessions of the service.",
      fields: [h("label", { class: "field" }, "Service", service), h("label", { class: "field" }, "Key (cookie value, user or session ID)", key)],
      confirmLabel: "Find",
      onConfirm: () => (url = sessionUrl(service.value.trim(), key.value.trim())),
    });
    if (confirmed) this.go(url);
  }

  /** Returns the CLI command that lists the flows matching the current filter. */
  cliCommand() {
    const options = Object.entries(this.filter).filter(([, value]) => value.length);
    const shellQuote = (value) => (/^[\w.:/,[\]-]+$/.test(value) ? value : `'${value.replaceAll("'", "'\\''")}'`);
    return ["rocinante", "-c", this.store.status.endpoint, "flow", "list", ...options.flatMap(([name, value]) => [`--${name}`, shellQuote(String(value))])]
      .join(" ");
  }

  /** Fetches one page of matching flows for the CSV export. */
  async fetchExportPage(cursor) {
    const page = await get(`/v1/flows${queryString({ ...this.filter, limit: EXPORT_PAGE_SIZE, cursor, consistency: "stale" })}`);
    return { items: page.flows, cursor: page.cursor };
  }

  toggleState(state) {
    const { state: states } = this.filter;
    this.search(states.includes(state) ? states.filter((other) => other !== state) : [...states, state]);
  }

  search(states) {
    const filter = Object.fromEntries(FILTER_FIELDS.map((name) => [name, this.form.elements[name].value.trim()]));
    this.go(viewUrl("flows", { ...filter, address: parseAddressFilter(filter.address), state: states, sort: this.params.sort }));
  }

  /** Sorts by a column. Returns to the first page, because the node may return the flows in a different order. */
  sort(column) {
    this.router.go(this.url({ sort: nextSort(column, this.params.sort), page: 1, cursor: "" }));
  }

  /** Returns the URL of the current view with `changes` applied. */
  url(changes = {}) {
    const { sort, page, cursor } = { ...this.params, ...changes };
    return viewUrl("flows", { ...this.filter, sort, page: page > 1 ? page : "", cursor, flow: changes.flow, of: changes.of });
  }

  open(parameters) {
    const param = (name) => parameters.get(name) ?? "";
    const filter = {
      ...Object.fromEntries(FILTER_FIELDS.map((name) => [name, param(name)])),
      state: parameters.getAll("state").filter((state) => TCP_STATES.includes(state)),
    };
    const params = { sort: isValidSort(param("sort")) ? param("sort") : "", ...this.parsePage(parameters) };
    const isUnchanged = this.isOpen && JSON.stringify([filter, params]) === JSON.stringify([this.filter, this.params]);
    this.filter = filter;
    this.params = params;
    this.isOpen = true;
    if (!isUnchanged) {
      for (const name of FILTER_FIELDS) this.form.elements[name].value = filter[name];
      this.form.elements.address.value = formatAddressFilter(filter.address);
      this.renderControls();
      this.load();
    }
    if (param("flow")) this.showDetailsDialog(param("flow"), param("of"));
  }

  renderControls() {
    this.chips.forEach((chip, index) => chip.setAttribute("aria-pressed", String(this.filter.state.includes(TCP_STATES[index]))));
    const { sort } = this.params;
    for (const header of this.headers) {
      const direction = sort.startsWith("-") ? "descending" : "ascending";
      setAttribute(header, "aria-sort", sort.replace(/^-/, "") === header.dataset.sort ? direction : null);
    }
  }

  openDetails(flow) {
    this.router.go(this.url({ flow: flow.id, of: flow.origin }));
  }

  async showDetailsDialog(id, origin) {
    await showFlow(id, origin, this.store);
    if (parseRoute(location.hash).parameters.get("flow") !== id) return; // the dialog closed because the user navigated away
    this.router.back(this.url());
    this.load({ isRefresh: true });
  }

  async fetchResults(isCurrent) {
    let total = 0;
    let matching = null;
    const fetchBatch = async (paging) => {
      const count = this.isFiltered && matching === null ? "true" : "";
      const result = await get(`/v1/flows${queryString({ ...this.filter, order: serverOrder(this.params.sort), count, ...paging, consistency: "stale" })}`);
      ({ total } = result);
      matching ??= result.matching ?? null;
      return { rows: result.flows, cursor: result.cursor };
    };
    const page = await this.fetchPage(fetchBatch, isCurrent);
    return { ...page, total, matching: matching ?? total };
  }

  get isFiltered() {
    return Object.values(this.filter).some((value) => value.length > 0);
  }

  show({ rows, cursor, total, matching }, isRefresh) {
    const { page, sort } = this.params;
    setText(byId("flows-sub"), this.isFiltered ? `${formatCount(matching)} of ${formatCount(total)} match` : `${formatCount(total)} in the table`);
    this.showPage({ rows: sortFlows(rows, sort), cursor }, isRefresh, this.emptyMessage(page, total));
    const isSinglePage = page === 1 && !cursor;
    const note = byId("flows-note");
    note.hidden = !sort || Boolean(serverOrder(sort)) || isSinglePage;
    setText(note, "Sorted within this page only. Sort by traffic or expiry to sort all matching flows.");
  }

  emptyMessage(page, total) {
    if (page > 1) return "No more flows. The previous page was the last.";
    if (!total) return "No flows yet. Write some with POST /v1/flows, or start “rocinante agent sniff”.";
    const hint = this.filter.backend ? " Enter a backend as address and port, or by its full name." : "";
    return this.isFiltered ? `None of the ${formatCount(total)} flows matches.${hint}` : "All flows have expired and will be removed shortly.";
  }
}
