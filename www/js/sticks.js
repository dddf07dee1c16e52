// Stick tables view: looks up entries of HAProxy stick tables and shows their servers and counters.
import { bytePath, get, queryString, requestJson } from "./api.js";
import { confirmDialog } from "./dialog.js";
import { byId, h, setText, toast } from "./dom.js";
import { formatCount } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { PagedTable } from "./paged-table.js";
import { setEnabled } from "./permissions.js";
import { viewUrl } from "./router.js";
import { createRow, stickKey } from "./stick-row.js";

const { document } = globalThis;

const FILTER_FIELDS = ["table", "key", "server"];
/** Prefix of the cluster's internal tables, such as those for rate limits. */
const INTERNAL_PREFIX = "rocinante/";

/** Returns the API path of a table. The empty name selects all tables. */
export const stickTablePath = (table) => bytePath("/v1/stick/", new TextEncoder().encode(table));

/** Returns whether a table, or the table of an entry, is not internal. */
export const isUserTable = ({ table }) => !table.startsWith(INTERNAL_PREFIX);

/** Clears an entry after confirmation. Returns whether it was cleared. */
export async function clearEntry({ table, key, source }) {
  const isCleared = await confirmDialog({
    title: "Clear this entry?",
    text: "The entry is removed in every datacenter. A load balancer that still has it writes it again on next use.",
    fields: [h("p", { class: "key-title mono" }, `${key} in ${table}`)],
    confirmLabel: "Clear",
    danger: true,
    // The empty string is a key too, and `queryString` would omit it.
    onConfirm: () => requestJson("DELETE", `${stickTablePath(table)}?${new URLSearchParams({ key, ...(source && { source }) })}`),
  });
  if (isCleared) toast("Entry cleared.");
  return isCleared;
}

export class StickTablesView extends PagedTable {
  constructor(router) {
    super("sticks", router);
    this.params = { table: "", key: "", server: "", sum: "", page: 1, cursor: "" };
    this.rows = new KeyedList(byId("sticks-rows"), { key: stickKey, create: (entry) => createRow(entry, (current) => this.clear(current)) });
    this.tableOptions = new KeyedList(byId("sticks-tables"), {
      key: (name) => name,
      create: (name) => ({ root: h("option", { value: name }, name || "all tables"), update: () => {} }),
    });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.search();
    });
    for (const name of ["table", "sum"]) this.form.elements[name].addEventListener("change", () => this.search());
    byId("sticks-clear").addEventListener("click", () => {
      this.form.reset();
      this.search();
    });
    byId("sticks-drain").addEventListener("click", () => this.drain());
  }

  search() {
    const params = Object.fromEntries(FILTER_FIELDS.map((name) => [name, this.form.elements[name].value]));
    params.server = params.server.trim(); // do not trim the key: spaces can be part of it, and the node ignores them around an address
    this.go(viewUrl("sticks", { ...params, sum: this.form.elements.sum.checked ? "yes" : "" }));
  }

  /** Returns the URL of the current view with `changes` applied. */
  url(changes = {}) {
    const params = { ...this.params, ...changes };
    return viewUrl("sticks", { ...params, page: params.page > 1 ? params.page : "" });
  }

  open(parameters) {
    const param = (name) => parameters.get(name) ?? "";
    const params = { ...Object.fromEntries(FILTER_FIELDS.map((name) => [name, param(name)])), sum: param("sum") && "yes", ...this.parsePage(parameters) };
    const isUnchanged = this.isOpen && JSON.stringify(params) === JSON.stringify(this.params);
    this.params = params;
    this.isOpen = true;
    if (isUnchanged) return;
    for (const name of ["key", "server"]) this.form.elements[name].value = params[name];
    this.form.elements.sum.checked = Boolean(params.sum);
    this.load();
  }

  async fetchResults(isCurrent) {
    const { table, key, server, sum } = this.params;
    const tables = (await get("/v1/stick?consistency=stale")).tables.filter(isUserTable);
    const fetchBatch = async (paging) => {
      const { entries, cursor } = await get(`${stickTablePath(table)}${queryString({ key, server, sum, ...paging, consistency: "stale" })}`);
      return { rows: entries, cursor };
    };
    return { tables, ...(tables.length ? await this.fetchPage(fetchBatch, isCurrent) : { rows: [], cursor: "" }) };
  }

  show({ tables, rows, cursor }, isRefresh) {
    const { key, server, table, sum } = this.params;
    const names = [...new Set([...tables.map((item) => item.table), ...(table ? [table] : [])])];
    const total = tables.reduce((subtotal, item) => subtotal + item.entries, 0);
    setText(byId("sticks-sub"), `${formatCount(total)} ${total === 1 ? "entry" : "entries"}`);
    this.tableOptions.show(["", ...names]);
    const select = this.form.elements.table;
    if (document.activeElement !== select) select.value = table;
    const drainButton = byId("sticks-drain");
    drainButton.hidden = !server || !table || Boolean(key) || Boolean(sum) || rows.length === 0;
    setEnabled(drainButton, true, "write_sticks");
    setText(drainButton, `Clear all entries for ${server}…`);
    const emptyMessage = key || server ? "No matching entries: the key is not assigned to a server, or its entry has expired." : "This table is empty.";
    this.showPage(
      { rows, cursor },
      isRefresh,
      tables.length ? emptyMessage : "No stick tables yet. Run “rocinante agent haproxy” to replicate them from HAProxy.",
    );
  }

  async clear(entry) {
    if (await clearEntry(entry)) this.load();
  }

  /** Clears all entries of a server in batches, so that its clients are rebalanced to other servers. */
  async drain() {
    const { table, server } = this.params;
    let total = 0;
    const cleared = await confirmDialog({
      title: `Clear all entries for ${server}?`,
      text: "On all load balancers, the next request of these clients can go to any server. Entries with a request in flight are written again.",
      fields: [h("p", { class: "key-title mono" }, `${server} in ${table}`)],
      confirmLabel: "Clear all",
      danger: true,
      onConfirm: async () => {
        let cursor = "";
        do {
          const batch = await requestJson("DELETE", `${stickTablePath(table)}${queryString({ server, cursor })}`);
          total += batch.cleared;
          ({ cursor } = batch);
        } while (cursor);
      },
    });
    if (!cleared) return;
    toast(`${formatCount(total)} ${total === 1 ? "entry" : "entries"} cleared.`);
    this.load();
  }
}
