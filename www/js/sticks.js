// HAProxy's stick tables: finds an address, and shows the server that it sticks to and its counters.
import { bytePath, call, get, query } from "./api.js";
import { ask } from "./dialog.js";
import { byId, h, setText, toast } from "./dom.js";
import { count } from "./format.js";
import { PagedTable } from "./paged-table.js";
import { enable } from "./permissions.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";
import { makeRow, stickKey } from "./stick-row.js";

const FIELDS = ["table", "key", "server"];
/** Tables of the cluster itself, such as those of limits, begin with this. */
const OWN = "rocinante/";

/** The path of a table. The empty name stands for all tables. */
export const pathOf = (table) => bytePath("/v1/stick/", new TextEncoder().encode(table));

/** Whether a table or an entry is not of the cluster itself. */
export const isOfUsers = ({ table }) => !table.startsWith(OWN);

/** Asks whether to clear an entry. Returns whether it was cleared. */
export async function clearEntry({ table, key, source }) {
  const isCleared = await ask({
    title: "Clear this entry?",
    text: "It is removed in every datacenter. A load balancer that still has it writes it again with its next use.",
    fields: [h("p", { class: "key-title mono" }, `${key} of ${table}`)],
    confirm: "Clear",
    danger: true,
    work: () => call("DELETE", `${pathOf(table)}${query({ key, source })}`),
  });
  if (isCleared) toast("The entry is cleared.");
  return isCleared;
}

export class Sticks extends PagedTable {
  constructor(router) {
    super("sticks", router);
    this.asked = { table: "", key: "", server: "", sum: "", page: 1, cursor: "" };
    this.rows = new Rows(byId("sticks-rows"), { key: stickKey, make: (entry) => makeRow(entry, (now) => this.clear(now)) });
    this.names = new Rows(byId("sticks-tables"), { key: (name) => name, make: (name) => ({ root: h("option", { value: name }, name || "all tables"), update: () => {} }) });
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
    const asked = Object.fromEntries(FIELDS.map((name) => [name, this.form.elements[name].value]));
    asked.server = asked.server.trim(); // a key may begin or end with spaces, and the node ignores spaces around an address
    this.go(address("sticks", { ...asked, sum: this.form.elements.sum.checked ? "yes" : "" }));
  }

  /** The address of the present view with these changes. */
  address(changes = {}) {
    const asked = { ...this.asked, ...changes };
    return address("sticks", { ...asked, page: asked.page > 1 ? asked.page : "" });
  }

  open(parameters) {
    const text = (name) => parameters.get(name) ?? "";
    const asked = { ...Object.fromEntries(FIELDS.map((name) => [name, text(name)])), sum: text("sum") && "yes", ...this.pageIn(parameters) };
    const isSame = this.isOpen && JSON.stringify(asked) === JSON.stringify(this.asked);
    this.asked = asked;
    this.isOpen = true;
    if (isSame) return;
    for (const name of ["key", "server"]) this.form.elements[name].value = asked[name];
    this.form.elements.sum.checked = Boolean(asked.sum);
    this.load();
  }

  async find(isWanted) {
    const { table, key, server, sum } = this.asked;
    const tables = (await get("/v1/stick?consistency=stale")).tables.filter(isOfUsers);
    const read = async (part) => {
      const { entries, cursor } = await get(`${pathOf(table)}${query({ key, server, sum, ...part, consistency: "stale" })}`);
      return { rows: entries, cursor };
    };
    return { tables, ...(tables.length ? await this.readPage(read, isWanted) : { rows: [], cursor: "" }) };
  }

  show({ tables, rows, cursor }, hold) {
    const { key, server, table, sum } = this.asked;
    const names = [...new Set([...tables.map((each) => each.table), ...(table ? [table] : [])])];
    const number = tables.reduce((all, each) => all + each.entries, 0);
    setText(byId("sticks-sub"), `${count(number)} ${number === 1 ? "entry" : "entries"}`);
    this.names.show(["", ...names]);
    const select = this.form.elements.table;
    if (document.activeElement !== select) select.value = table;
    const drain = byId("sticks-drain");
    drain.hidden = !server || !table || Boolean(key) || Boolean(sum) || rows.length === 0;
    enable(drain, true, "write_sticks");
    setText(drain, `Clear all that stick to ${server} …`);
    const nothing = key || server ? "No entry is like this: the address sticks to no server, or its time was over." : "This table is empty.";
    this.showPage({ rows, cursor }, hold, tables.length ? nothing : "There are no stick tables yet. HAProxy's come by “rocinante agent haproxy”.");
  }

  async clear(entry) {
    if (await clearEntry(entry)) this.load();
  }

  /** Clears all entries of a server, a part with each request, so that its clients are sent to other servers. */
  async drain() {
    const { table, server } = this.asked;
    let number = 0;
    const cleared = await ask({
      title: `Clear all that stick to ${server}?`,
      text: "Their next request goes to any server, at all load balancers. One that has a request under way is written again.",
      fields: [h("p", { class: "key-title mono" }, `${server} in ${table}`)],
      confirm: "Clear all",
      danger: true,
      work: async () => {
        let cursor = "";
        do {
          const done = await call("DELETE", `${pathOf(table)}${query({ server, cursor })}`);
          number += done.cleared;
          ({ cursor } = done);
        } while (cursor);
      },
    });
    if (!cleared) return;
    toast(`${count(number)} ${number === 1 ? "entry is" : "entries are"} cleared.`);
    this.load();
  }
}
