// Renders a list of items as keyed DOM elements. Updates happen in place, which preserves focus, selection and scroll
// position.

const { document, getSelection } = globalThis;

export class KeyedList {
  /**
   * `key(item)` identifies an item. `create(item)` returns {root, update(item)} and is called once per displayed key.
   */
  constructor(container, { key, create }) {
    this.container = container;
    this.key = key;
    this.create = create;
    this.rowsByKey = new Map();
  }

  /** Whether the user has selected text in this list, for example to copy it. */
  get hasSelection() {
    const selection = getSelection();
    return selection.rangeCount > 0 && !selection.isCollapsed && selection.getRangeAt(0).intersectsNode(this.container);
  }

  /**
   * Renders the items in order. With `isRefresh`, a list that contains selected text is frozen: its rows keep their
   * positions, and rows of removed items are dimmed. Returns whether the list was frozen.
   */
  show(items, { isRefresh = false } = {}) {
    const itemsByKey = new Map(items.map((item) => [this.key(item), item]));
    if (isRefresh && this.hasSelection) {
      const range = getSelection().getRangeAt(0);
      for (const [key, row] of this.rowsByKey) {
        row.root.classList.toggle("removed", !itemsByKey.has(key));
        if (itemsByKey.has(key) && !range.intersectsNode(row.root)) row.update(itemsByKey.get(key));
      }
      return true;
    }
    const focusIndex = this.removeMissing(itemsByKey);
    for (const [key, item] of itemsByKey) {
      if (!this.rowsByKey.has(key)) this.rowsByKey.set(key, this.create(item));
      const row = this.rowsByKey.get(key);
      row.root.classList.remove("removed");
      row.update(item);
    }
    this.reorder([...itemsByKey.keys()].map((key) => this.rowsByKey.get(key).root));
    if (focusIndex >= 0) this.restoreFocus(isRefresh ? focusIndex : 0);
    return false;
  }

  /** Restores the focus after the focused row was removed: to the row now at its index, or the first of a new list. */
  restoreFocus(index) {
    const { children } = this.container;
    const root = children[Math.min(index, children.length - 1)];
    root?.querySelector("a, button")?.focus({ preventScroll: true });
  }

  /** Removes the rows that are not in `itemsByKey`. Returns the index of the removed row that had the focus, or -1. */
  removeMissing(itemsByKey) {
    let focusIndex = -1;
    for (const [key, row] of this.rowsByKey) {
      if (itemsByKey.has(key)) continue;
      if (row.root.contains(document.activeElement)) focusIndex = [...this.container.children].indexOf(row.root);
      row.root.remove();
      this.rowsByKey.delete(key);
    }
    return focusIndex;
  }

  /** Reorders the rows. Moving the focused row would blur it, so the other rows are moved around it. */
  reorder(roots) {
    if (!roots.length) return;
    const anchor = Math.max(0, roots.findIndex((root) => root.contains(document.activeElement)));
    if (roots[anchor].parentNode !== this.container) this.container.prepend(roots[anchor]);
    for (let index = anchor - 1; index >= 0; index -= 1) {
      if (roots[index + 1].previousElementSibling !== roots[index]) roots[index + 1].before(roots[index]);
    }
    for (let index = anchor + 1; index < roots.length; index += 1) {
      if (roots[index - 1].nextElementSibling !== roots[index]) roots[index - 1].after(roots[index]);
    }
  }
}
