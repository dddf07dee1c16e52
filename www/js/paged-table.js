// A table that the node searches and pages. It is read again and again while its view is open.
import { byId, setAttribute, setText } from "./dom.js";
import { count } from "./format.js";
import { Repeating } from "./polling-view.js";

const PAGE = 50;
const REFRESH_MS = 2500;
/**
 * A search may go through millions of rows. The pause before the next one is this many times as long as the search took.
 */
const REST_SHARE = 5;

/**
 * Removes the index from a parameter's name in an error message: the REST interface calls the only address
 * `address[0]`.
 */
const plainly = (message) => message.replace(/^(\w+)\[0\]/, "$1");

/**
 * A subclass has `rows`, `address(changes)`, `find(isWanted)`, which reads a page, and `show(found, hold)`. `asked` is
 * what the page's address says.
 */
export class PagedTable extends Repeating {
  /** `name` begins the ids of the table's elements. */
  constructor(name, router) {
    super();
    Object.assign(this, { name, router, number: 0, asked: { page: 1, cursor: "" } });
    this.before = new Map([["", null]]); // cursor of a page → cursor of the page before it
    this.form = this.part("form");
    this.part("back").addEventListener("click", () => this.turn(-1));
    this.part("next").addEventListener("click", () => this.turn(1));
    this.part("live").addEventListener("change", () => this.load({ hold: true }));
  }

  part(id) {
    return byId(`${this.name}-${id}`);
  }

  /** Shows the search of this address, or repeats it. */
  go(hash) {
    if (hash === location.hash) this.load();
    else this.router.go(hash);
  }

  turn(step) {
    const { page, cursor } = this.asked;
    if (step > 0) this.before.set(this.next, cursor);
    const known = this.before.get(cursor);
    this.router.go(this.address(step > 0 ? { page: page + 1, cursor: this.next } : known ? { page: page - 1, cursor: known } : { page: 1, cursor: "" }));
    scrollTo(0, 0);
  }

  /** The page that an address names, as {page, cursor}. */
  pageIn(parameters) {
    const cursor = parameters.get("cursor") ?? "";
    return { page: cursor ? Math.max(2, Number.parseInt(parameters.get("page"), 10) || 2) : 1, cursor };
  }

  close() {
    super.close();
    this.number += 1;
  }

  /** Loads the page, and repeats that while the view is open. A later call replaces one in progress. */
  async load({ hold = false } = {}) {
    const number = ++this.number;
    const begun = performance.now();
    const problem = this.part("error");
    clearTimeout(this.timer);
    if (!hold) this.setOld(true); // the rows do not match the new search yet
    try {
      const found = await this.find(() => number === this.number);
      if (number !== this.number) return;
      problem.hidden = true;
      this.setOld(false);
      this.show(found, hold);
    } catch (error) {
      if (number !== this.number) return;
      const hasRows = this.rows.parts.size > 0;
      setText(problem, this.isOld && hasRows && error.status !== 400 ? `${error.message}. The rows below are those of before.` : plainly(error.message));
      problem.hidden = hold && error.status === 0; // then the headline above the view already says that the node does not answer
      this.part("back").disabled = this.asked.page < 2;
      if (error.status === 400) this.part("table").hidden = true; // the rows would be those of the last valid search
    }
    if (this.part("live").checked) this.repeat(Math.max(REFRESH_MS, REST_SHARE * (performance.now() - begun)));
  }

  setOld(isOld) {
    this.isOld = isOld;
    const table = this.part("table");
    table.classList.toggle("old", isOld);
    setAttribute(table, "aria-busy", isOld ? "true" : null);
  }

  /**
   * Reads a whole page. `read({limit, cursor})` may return only a part of it, as {rows, cursor}, with the cursor of the
   * rest.
   */
  async readPage(read, isWanted) {
    const rows = [];
    let { cursor } = this.asked;
    do {
      const part = await read({ limit: PAGE - rows.length, cursor });
      rows.push(...part.rows);
      ({ cursor } = part);
    } while (cursor && rows.length < PAGE && isWanted());
    return { rows, cursor };
  }

  /** Shows the rows of a page, or the text `nothing` if there are none. `cursor` is that of the next page. */
  showPage({ rows, cursor }, hold, nothing) {
    const { page } = this.asked;
    const first = (page - 1) * PAGE;
    this.next = cursor;
    const held = this.rows.show(rows, { hold });
    const range = rows.length ? `${count(first + 1)} to ${count(first + rows.length)}` : "";
    setText(this.part("range"), held ? `${range}, not moved while text is selected` : range);
    this.part("back").disabled = page < 2;
    setText(this.part("back"), page > 2 && !this.before.get(this.asked.cursor) ? "First page" : "Previous");
    this.part("next").disabled = !cursor;
    this.part("table").hidden = !rows.length;
    this.part("empty").hidden = rows.length > 0;
    setText(this.part("empty"), nothing);
  }
}
