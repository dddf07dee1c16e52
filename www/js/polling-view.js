// What the views share that read the node again and again while they are open.
import { hasDialog } from "./dialog.js";

const LOOK_MS = 1000;

/** A subclass has `load()`, which ends with `repeat`. */
export class Repeating {
  constructor() {
    this.isOpen = false;
  }

  close() {
    clearTimeout(this.timer);
    this.isOpen = false;
  }

  /** Loads again after this time. If the page is hidden or has a dialog then, it waits for the end of that. */
  repeat(waitMs) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => {
      if (document.hidden || hasDialog()) this.repeat(LOOK_MS);
      else this.load({ hold: true });
    }, waitMs);
  }
}
