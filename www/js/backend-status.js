// The state, health and sessions of all services' backends, with the problems first.
//
// A change of state moves rows, which must not redirect a click to another backend. The table is therefore not updated
// while the pointer is on a row's buttons. That cannot protect a finger, or a pointer that is still on its way, so a
// button also ignores clicks for a moment after it has moved.
import { get } from "./api.js";
import { changeState, STATUS_PATH } from "./backend-dialog.js";
import { arrangeRows, summarize } from "./backend-problems.js";
import { COLUMNS, createBackendRow, showLines } from "./backend-row.js";
import { h, setText, toast } from "./dom.js";
import { KeyedList } from "./keyed-list.js";

const REACTION_MS = 700;

export class BackendStatusPanel {
  /** `reload` is called after a change. */
  constructor(root, reload) {
    this.reload = reload;
    /** The counts for the page's heading, or "" if there is no service. */
    this.summary = "";
    this.pendingRows = null;
    this.isPointerOnButtons = false;
    /**
     * The row that the user has changed, or null. The change appears at once, also if the dialog has left the pointer on
     * a button, and the page follows the row to its new place.
     */
    this.changedRow = null;
    this.movedAt = new WeakMap();
    this.body = h("tbody", {
      onpointerover: (event) => this.trackPointer(event.pointerType !== "touch" && event.target.closest(".end") !== null),
      onpointerleave: () => this.trackPointer(false),
    });
    const header = h(
      "tr",
      {},
      COLUMNS.map(([title, name]) => h("th", { scope: "col", class: name === "num" ? name : null }, title)),
      h("th", { scope: "col" }, h("span", { class: "sr-only" }, "Actions")),
    );
    this.table = h(
      "div",
      { class: "table-wrap service-status", hidden: true },
      h("table", { class: "grid" }, h("caption", { class: "sr-only" }, "Status of the backends"), h("thead", {}, header), this.body),
    );
    this.error = h("p", { class: "form-error", role: "alert", hidden: true });
    this.pauseNotice = h("p", { class: "toast paused", hidden: true }, "The table is paused while you point at its buttons.");
    root.append(this.error, this.table, this.pauseNotice);
    const factories = { heading: createHeading, notes: createNotes, backend: (row) => createBackendRow(row, (...action) => this.act(...action)) };
    this.rows = new KeyedList(this.body, { key: ({ key }) => key, create: (row) => factories[row.kind](row) });
  }

  async load() {
    try {
      const { services, now_ms: now } = await get(`${STATUS_PATH}?consistency=stale`);
      this.summary = services.length ? summarize(services) : "";
      this.pendingRows = arrangeRows(services).map((row) => ({ ...row, now }));
      this.error.hidden = true;
      this.render();
    } catch (error) {
      this.error.hidden = error.status === 403; // the table below explains it
      setText(this.error, `Cannot update the status of the backends: ${error.message}`);
    }
  }

  trackPointer(isOnButtons) {
    this.isPointerOnButtons = isOnButtons;
    if (!isOnButtons) this.render();
  }

  render() {
    const isPaused = this.isPointerOnButtons && !this.changedRow;
    this.pauseNotice.hidden = !isPaused;
    if (isPaused || !this.pendingRows) return;
    const before = this.locateButtons();
    const focused = this.body.querySelector("button:focus");
    const preventScroll = !focused?.matches(":focus-visible");
    this.table.hidden = !this.pendingRows.length;
    this.rows.show(this.pendingRows, { isRefresh: true });
    // The button of the new state is hidden, and would drop the focus.
    if (focused?.hidden) focused.parentElement.querySelector("button:not([hidden])").focus({ preventScroll });
    this.pendingRows = null;
    this.changedRow?.scrollIntoView({ block: "nearest" });
    this.changedRow = null;
    if (!before.size) return;
    for (const [button, top] of this.locateButtons()) {
      if (!before.has(button) || Math.abs(top - before.get(button)) > 1) this.movedAt.set(button, performance.now());
    }
  }

  locateButtons() {
    return new Map([...this.body.querySelectorAll("button:not([hidden])")].map((button) => [button, button.getBoundingClientRect().top]));
  }

  async act(event, backend, state) {
    const row = event.currentTarget.closest("tr");
    const isKeyboard = event.detail === 0; // the focus moves with its row
    if (!isKeyboard && event.timeStamp - (this.movedAt.get(event.currentTarget) ?? -Infinity) < REACTION_MS) {
      toast("The rows have just moved. Check the backend, and click again.", "bad");
    } else if (await changeState(backend, state)) {
      this.pendingRows = null;
      this.changedRow = row;
      this.reload();
    }
  }
}

const createWideRow = (name, content) => h("tr", { class: name }, h("td", { colspan: COLUMNS.length + 1 }, content));

function createHeading({ title }) {
  const details = h("small", { class: "muted" });
  return { root: createWideRow("group", h("h2", {}, title, " ", details)), update: ({ summary }) => setText(details, summary) };
}

function createNotes() {
  const lines = h("div");
  return { root: createWideRow("notes", lines), update: ({ notes }) => showLines(lines, notes) };
}
