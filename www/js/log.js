// The last entries of this node's log, newest first. The page's address has their number and the filter.
import { get } from "./api.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { bytes, count } from "./format.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";

const REFRESH_MS = 2000;
const COMMANDS_MAX = 6;

export class Log {
  constructor(router) {
    this.isCommitted = false;
    this.last = byId("log-last");
    this.rows = new Rows(byId("log-rows"), { key: (entry) => `${entry.term} ${entry.index}`, make: makeRow });
    this.usual = this.last.value;
    byId("log-all").addEventListener("click", () => router.go(this.address(false)));
    byId("log-committed").addEventListener("click", () => router.go(this.address(true)));
    this.last.addEventListener("change", () => router.go(this.address()));
  }

  address(isCommitted = this.isCommitted) {
    return address("log", { only: isCommitted ? "committed" : "", last: this.last.value === this.usual ? "" : this.last.value });
  }

  open(parameters) {
    this.isCommitted = parameters.get("only") === "committed";
    const last = parameters.get("last");
    this.last.value = [...this.last.options].some((option) => option.value === last) ? last : this.usual;
    setAttribute(byId("log-all"), "aria-pressed", String(!this.isCommitted));
    setAttribute(byId("log-committed"), "aria-pressed", String(this.isCommitted));
    this.load();
    clearInterval(this.timer);
    this.timer = setInterval(() => {
      if (!document.hidden && byId("log-live").checked) this.load({ hold: true });
    }, REFRESH_MS);
  }

  close() {
    clearInterval(this.timer);
  }

  async load({ hold = false } = {}) {
    const path = `${this.isCommitted ? "/v1/committed" : "/v1/log"}?last=${this.last.value}`;
    this.path = path;
    const empty = byId("log-empty");
    try {
      const log = await get(path);
      if (path !== this.path) return;
      const held = this.rows.show(log.entries.reverse(), { hold });
      setText(byId("log-sub"), `index ${count(log.first_index)} to ${count(log.last_index)}, committed up to ${count(log.commit)}${held ? "; the table waits while text is selected" : ""}`);
      empty.hidden = log.entries.length > 0;
      setText(empty, "The log is empty: everything is in the snapshot, or nothing has happened yet.");
      byId("log-table").hidden = log.entries.length === 0;
    } catch (error) {
      if (path !== this.path) return;
      empty.hidden = false;
      setText(empty, error.message);
    }
  }
}

/** Creates the row of an entry. Only its last cell ever changes, when the entry is committed. */
function makeRow(entry) {
  const shown = entry.commands.slice(0, COMMANDS_MAX);
  const more = entry.commands.length - shown.length;
  const commands = [...shown.map((line) => h("span", { class: "command mono" }, line)), more > 0 ? h("span", { class: "faint" }, `and ${count(more)} more`) : null];
  const committed = h("span");
  const root = h(
    "tr",
    {},
    h("td", { class: "num", "data-label": "Index" }, count(entry.index)),
    h("td", { class: "num", "data-label": "Term" }, count(entry.term)),
    h("td", { class: "kind", "data-label": "Kind" }, entry.kind),
    h("td", { class: "commands", "data-label": "Commands" }, ...(shown.length ? commands : [h("span", { class: "faint" }, entry.kind === "commands" ? "–" : entry.kind)])),
    h("td", { class: "num", "data-label": "Size" }, bytes(entry.size_bytes)),
    h("td", { "data-label": "Committed" }, committed),
  );
  const update = (now) => {
    setText(committed, now.committed ? "yes" : "not yet");
    setClass(committed, now.committed ? "yes" : "faint");
  };
  return { root, update };
}
