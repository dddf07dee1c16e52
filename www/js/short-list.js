// A keyed list that shows its first items, and counts the others next to a button that shows them too.
import { h, setAttribute, setText } from "./dom.js";
import { formatCount, formatTally } from "./format.js";
import { KeyedList } from "./keyed-list.js";

export class ShortList {
  /** `getCategory(item)` returns the word by which a hidden item is counted. The caller places `footer`. */
  constructor(container, { key, create, limit, getCategory }) {
    Object.assign(this, { limit, getCategory, isExpanded: false });
    this.rows = new KeyedList(container, { key, create });
    this.summary = h("span");
    this.button = h("button", { type: "button", class: "quiet", onclick: () => this.toggle() });
    this.footer = h("p", { class: "short-list-footer muted" }, this.summary, this.button);
  }

  toggle() {
    this.isExpanded = !this.isExpanded;
    this.show(this.items, { isRefresh: false });
  }

  show(items, { isRefresh = true } = {}) {
    this.items = items;
    const isLong = items.length > this.limit + 1; // the footer needs a row too
    const shown = isLong && !this.isExpanded ? items.slice(0, this.limit) : items;
    const hidden = items.slice(shown.length);
    this.rows.show(shown, { isRefresh });
    this.footer.hidden = !isLong;
    setText(this.summary, hidden.length ? `${formatCount(hidden.length)} more: ${formatTally(hidden.map(this.getCategory))}` : "");
    setText(this.button, this.isExpanded ? "Show fewer" : "Show all");
    setAttribute(this.button, "aria-expanded", String(this.isExpanded));
  }
}
