// A list of elements for a list of things. An update changes only the elements whose things have changed, so that
// focus, selection and scroll position stay.

export class Rows {
  /** `key(thing)` identifies a thing. `make(thing)` creates {root, update(thing)}, once for each key that is shown. */
  constructor(container, { key, make }) {
    this.container = container;
    this.key = key;
    this.make = make;
    this.parts = new Map();
  }

  /** Whether the user has selected text in this list, perhaps to copy it. */
  get isSelected() {
    const selection = getSelection();
    return selection.rangeCount > 0 && !selection.isCollapsed && selection.getRangeAt(0).intersectsNode(this.container);
  }

  /**
   * Shows these things, in this order. With `hold`, a list with selected text keeps its rows in their places, and rows
   * whose thing no longer exists are marked. Returns whether the rows were kept.
   */
  show(things, { hold = false } = {}) {
    const wanted = new Map(things.map((thing) => [this.key(thing), thing]));
    if (hold && this.isSelected) {
      const range = getSelection().getRangeAt(0);
      for (const [key, part] of this.parts) {
        part.root.classList.toggle("gone", !wanted.has(key));
        if (wanted.has(key) && !range.intersectsNode(part.root)) part.update(wanted.get(key));
      }
      return true;
    }
    const lost = this.drop(wanted);
    for (const [key, thing] of wanted) {
      if (!this.parts.has(key)) this.parts.set(key, this.make(thing));
      const part = this.parts.get(key);
      part.root.classList.remove("gone");
      part.update(thing);
    }
    this.arrange([...wanted.keys()].map((key) => this.parts.get(key).root));
    if (lost >= 0) this.focus(hold ? lost : 0);
    return false;
  }

  /** Sets the focus after the focused row was removed: to the row in its place, or to the first row of a new list. */
  focus(place) {
    const { children } = this.container;
    const root = children[Math.min(place, children.length - 1)];
    root?.querySelector("a, button")?.focus({ preventScroll: true });
  }

  /** Removes the rows that are not in `wanted`. Returns the position of the one that had the focus, or -1. */
  drop(wanted) {
    let lost = -1;
    for (const [key, part] of this.parts) {
      if (wanted.has(key)) continue;
      if (part.root.contains(document.activeElement)) lost = [...this.container.children].indexOf(part.root);
      part.root.remove();
      this.parts.delete(key);
    }
    return lost;
  }

  /**
   * Puts the rows in order. The row with the focus is not moved, because it would lose the focus; the others are moved
   * around it.
   */
  arrange(roots) {
    if (!roots.length) return;
    const place = Math.max(0, roots.findIndex((root) => root.contains(document.activeElement)));
    if (roots[place].parentNode !== this.container) this.container.prepend(roots[place]);
    for (let at = place - 1; at >= 0; at -= 1) {
      if (roots[at + 1].previousElementSibling !== roots[at]) roots[at + 1].before(roots[at]);
    }
    for (let at = place + 1; at < roots.length; at += 1) {
      if (roots[at - 1].nextElementSibling !== roots[at]) roots[at - 1].after(roots[at]);
    }
  }
}
