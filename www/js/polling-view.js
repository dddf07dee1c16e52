// Base class for views that poll the node while they are open.
import { hasDialog } from "./dialog.js";

const { document } = globalThis;

const POSTPONE_MS = 1000;

/** Subclasses implement `load()`, which must end by calling `scheduleRefresh()`. */
export class PollingView {
  constructor() {
    this.isOpen = false;
  }

  close() {
    clearTimeout(this.timer);
    this.isOpen = false;
  }

  /** Reloads after `waitMs`. The reload is postponed while the tab is hidden or a dialog is open. */
  scheduleRefresh(waitMs) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => {
      if (document.hidden || hasDialog()) this.scheduleRefresh(POSTPONE_MS);
      else this.load({ isRefresh: true });
    }, waitMs);
  }
}
