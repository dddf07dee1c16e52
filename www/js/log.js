// Log view: the latest entries of this node's Raft log, newest first. The URL holds the entry count and the filter.
import { get } from "./api.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { formatBytes, formatCount } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { viewUrl } from "./router.js";

const { document } = globalThis;

const REFRESH_MS = 2000;
const COMMANDS_MAX = 6;

export class LogView {
  constructor(router) {
    this.committedOnly = false;
    this.countSelect = byId("log-last");
    this.rows = new KeyedList(byId("log-rows"), { key: (entry) => `${entry.term} ${entry.index}`, create: createRow });
    this.defaultCount = this.countSelect.value;
    byId("log-all").addEventListener("click", () => router.go(this.url(false)));
    byId("log-committed").addEventListener("click", () => router.go(this.url(true)));
    this.countSelect.addEventListener("change", () => router.go(this.url()));
  }

  url(committedOnly = this.committedOnly) {
    return viewUrl("log", { only: committedOnly ? "committed" : "", last: this.countSelect.value === this.defaultCount ? "" : this.countSelect.value });
  }

  open(parameters) {
    this.committedOnly = parameters.get("only") === "committed";
    const last = parameters.get("last");
    this.countSelect.value = [...this.countSelect.options].some((option) => option.value === last) ? last : this.defaultCount;
    setAttribute(byId("log-all"), "aria-pressed", String(!this.committedOnly));
    setAttribute(byId("log-committed"), "aria-pressed", String(this.committedOnly));
    this.load();
    clearInterval(this.timer);
    this.timer = setInterval(() => {
      if (!document.hidden && byId("log-live").checked) this.load({ isRefresh: true });
    }, REFRESH_MS);
  }

  close() {
    clearInterval(this.timer);
  }

  async load({ isRefresh = false } = {}) {
    const path = `${this.committedOnly ? "/v1/committed" : "/v1/log"}?last=${this.countSelect.value}`;
    this.path = path;
    const empty = byId("log-empty");
    try {
      const log = await get(path);
      if (path !== this.path) return;
      const isFrozen = this.rows.show(log.entries.reverse(), { isRefresh });
      setText(
        byId("log-sub"),
        `index ${formatCount(log.first_index)} to ${formatCount(log.last_index)}, committed up to ${formatCount(log.commit)}${
          isFrozen ? "; updates paused while text is selected" : ""
        }`,
      );
      empty.hidden = log.entries.length > 0;
      setText(empty, "The log is empty: all entries were compacted into the snapshot, or nothing has been written yet.");
      byId("log-table").hidden = log.entries.length === 0;
    } catch (error) {
      if (path !== this.path) return;
      empty.hidden = false;
      setText(empty, error.message);
    }
  }
}

/** Creates the row for an entry. Only the last cell ever changes, when the entry is committed. */
function createRow(entry) {
  const visible = entry.commands.slice(0, COMMANDS_MAX);
  const hiddenCount = entry.commands.length - visible.length;
  const commands = [
    ...visible.map((line) => h("span", { class: "command mono" }, line)),
    hiddenCount > 0 ? h("span", { class: "muted" }, `and ${formatCount(hiddenCount)} more`) : null,
  ];
  const committed = h("span");
  const root = h(
    "tr",
    {},
    h("td", { class: "num", "data-label": "Index" }, formatCount(entry.index)),
    h("td", { class: "num", "data-label": "Term" }, formatCount(entry.term)),
    h("td", { class: "kind", "data-label": "Kind" }, entry.kind),
    h(
      "td",
      { class: "commands", "data-label": "Commands" },
      ...(visible.length ? commands : [h("span", { class: "muted" }, entry.kind === "commands" ? "–" : entry.kind)]),
    ),
    h("td", { class: "num", "data-label": "Size" }, formatBytes(entry.size_bytes)),
    h("td", { "data-label": "Committed" }, committed),
  );
  const update = (latest) => {
    setText(committed, latest.committed ? "yes" : "not yet");
    setClass(committed, latest.committed ? "yes" : "muted");
  };
  return { root, update };
}
