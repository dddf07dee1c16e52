// Base class for tables that the node filters and paginates. The table is polled while its view is open.
import { byId, setAttribute, setText } from "./dom.js";
import { formatCount } from "./format.js";
import { PollingView } from "./polling-view.js";

const { scrollTo } = globalThis;

const PAGE_SIZE = 50;
const REFRESH_MS = 2500;
/** A query may scan millions of rows, so the delay before the next poll is this multiple of the query's duration. */
const POLL_DELAY_FACTOR = 5;

/** Strips the index from a parameter name in an error message. The API reports a single address as `address[0]`. */
const stripParamIndex = (message) => message.replace(/^(\w+)\[0\]/, "$1");

/**
 * Subclasses provide `rows`, `url(changes)`, `fetchResults(isCurrent)`, which fetches one page, and `show(result,
 * isRefresh)`. `params` holds the parsed URL parameters.
 */
export class PagedTable extends PollingView {
  /** `name` is the prefix of the IDs of the table's elements. */
  constructor(name, router) {
    super();
    Object.assign(this, { name, router, requestId: 0, params: { page: 1, cursor: "" } });
    this.previousCursors = new Map([["", null]]); // cursor of a page → cursor of the previous page
    this.form = this.element("form");
    this.element("back").addEventListener("click", () => this.turnPage(-1));
    this.element("next").addEventListener("click", () => this.turnPage(1));
    this.element("live").addEventListener("change", () => this.load({ isRefresh: true }));
  }

  element(id) {
    return byId(`${this.name}-${id}`);
  }

  /** Navigates to a URL, or reruns the query if the URL is already current. */
  go(hash) {
    if (hash === location.hash) this.load();
    else this.router.go(hash);
  }

  turnPage(step) {
    const { page, cursor } = this.params;
    if (step > 0) this.previousCursors.set(this.nextCursor, cursor);
    const previousCursor = this.previousCursors.get(cursor);
    this.router.go(
      this.url(step > 0 ? { page: page + 1, cursor: this.nextCursor } : previousCursor ? { page: page - 1, cursor: previousCursor } : { page: 1, cursor: "" }),
    );
    scrollTo(0, 0);
  }

  /** Returns {page, cursor} from the URL parameters. */
  parsePage(parameters) {
    const cursor = parameters.get("cursor") ?? "";
    return { page: cursor ? Math.max(2, Number.parseInt(parameters.get("page"), 10) || 2) : 1, cursor };
  }

  close() {
    super.close();
    this.requestId += 1;
  }

  /** Loads the page and schedules the next refresh. A later call supersedes one in progress. */
  async load({ isRefresh = false } = {}) {
    const requestId = ++this.requestId;
    const startedAt = performance.now();
    const errorMessage = this.element("error");
    clearTimeout(this.timer);
    if (!isRefresh) this.setStale(true); // the rows are still those of the previous query
    try {
      const result = await this.fetchResults(() => requestId === this.requestId);
      if (requestId !== this.requestId) return;
      errorMessage.hidden = true;
      this.setStale(false);
      this.show(result, isRefresh);
    } catch (error) {
      if (requestId !== this.requestId) return;
      const hasRows = this.rows.rowsByKey.size > 0;
      setText(
        errorMessage,
        this.isStale && hasRows && error.status !== 400 ? `${error.message}. Showing the previous results.` : stripParamIndex(error.message),
      );
      errorMessage.hidden = isRefresh && error.status === 0; // the health summary already reports an unreachable node
      this.element("back").disabled = this.params.page < 2;
      if (error.status === 400) this.element("table").hidden = true; // the rows belong to the last valid query
    }
    if (this.element("live").checked) this.scheduleRefresh(Math.max(REFRESH_MS, POLL_DELAY_FACTOR * (performance.now() - startedAt)));
  }

  setStale(isStale) {
    this.isStale = isStale;
    const table = this.element("table");
    table.classList.toggle("stale", isStale);
    setAttribute(table, "aria-busy", isStale ? "true" : null);
  }

  /**
   * Fetches a full page. `fetchBatch({limit, cursor})` returns {rows, cursor} and may return fewer than `limit` rows.
   */
  async fetchPage(fetchBatch, isCurrent) {
    const rows = [];
    let { cursor } = this.params;
    do {
      const batch = await fetchBatch({ limit: PAGE_SIZE - rows.length, cursor });
      rows.push(...batch.rows);
      ({ cursor } = batch);
    } while (cursor && rows.length < PAGE_SIZE && isCurrent());
    return { rows, cursor };
  }

  /** Renders a page, or `emptyMessage` if it has no rows. `cursor` points to the next page. */
  showPage({ rows, cursor }, isRefresh, emptyMessage) {
    const { page } = this.params;
    const offset = (page - 1) * PAGE_SIZE;
    this.nextCursor = cursor;
    const isFrozen = this.rows.show(rows, { isRefresh });
    const range = rows.length ? `${formatCount(offset + 1)} to ${formatCount(offset + rows.length)}` : "";
    setText(this.element("range"), isFrozen ? `${range}, updates paused while text is selected` : range);
    this.element("back").disabled = page < 2;
    setText(this.element("back"), page > 2 && !this.previousCursors.get(this.params.cursor) ? "First page" : "Previous");
    this.element("next").disabled = !cursor;
    this.element("table").hidden = !rows.length;
    this.element("empty").hidden = rows.length > 0;
    setText(this.element("empty"), emptyMessage);
  }
}
