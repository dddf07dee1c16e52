// Hash router for URLs of the form #/view?name=value. The URL holds the full state of a view, so views can be shared,
// reloaded and reached with the back button.

const { history } = globalThis;

/** Parses "#/keys?prefix=a%2Fb" into {view, parameters}. Malformed input yields an unknown view name. */
export function parseRoute(hash) {
  const [, view, search] = /^#?\/?([^?]*)\??(.*)$/s.exec(hash);
  return { view: view || "overview", parameters: new URLSearchParams(search) };
}

/** Returns the URL of a view. Omits empty parameters and repeats a parameter for each element of an array. */
export function viewUrl(view, parameters = {}) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    for (const item of Array.isArray(value) ? value : [value]) {
      if (item !== "" && item !== null && item !== undefined) search.append(name, item);
    }
  }
  const text = search.toString().replaceAll("%2F", "/").replaceAll("%3A", ":").replaceAll("%2C", ",");
  return `#/${view === "overview" ? "" : view}${text ? `?${text}` : ""}`;
}

/** Calls `onRoute(route)` whenever the URL changes and the guard allows it. There is one instance. */
export class Router {
  constructor(onRoute) {
    this.onRoute = onRoute;
    this.current = { at: 0, hash: null };
    this.guard = null;
    this.isPrompting = false;
  }

  /**
   * Sets the navigation guard. `guard(route)` may return a function that prompts the user and resolves to whether to
   * navigate.
   */
  setGuard(guard) {
    this.guard = guard;
  }

  start() {
    // Browsers report a hash change with either or both of these events.
    addEventListener("popstate", () => this.handleNavigation());
    addEventListener("hashchange", () => this.handleNavigation());
    this.handleNavigation();
  }

  /** Navigates to a URL and adds a history entry, like a link. */
  go(hash) {
    if (hash !== location.hash) location.hash = hash;
  }

  /** Replaces the URL of the current history entry without rendering. */
  replace(hash) {
    if (this.isPrompting || this.current.hash !== location.hash) return; // another navigation is in progress
    history.replaceState(history.state, "", hash);
    this.current.hash = location.hash;
  }

  /**
   * Returns from a dialog to the URL underneath it. Goes back in the history if the user came from that URL, and
   * replaces the current URL otherwise.
   */
  back(hash) {
    if (history.state?.from === hash) history.back();
    else this.replace(hash);
  }

  /**
   * Returns the index of the current history entry. Each entry stores its index, so that a canceled navigation can be
   * undone, and the URL from which it was opened.
   */
  historyIndex() {
    if (!Number.isInteger(history.state?.at)) history.replaceState({ at: this.current.at + 1, from: this.current.hash }, "");
    return history.state.at;
  }

  async handleNavigation() {
    const index = this.historyIndex();
    if (this.isPrompting || (index === this.current.at && location.hash === this.current.hash)) return;
    const prompt = this.guard?.(parseRoute(location.hash));
    if (prompt) {
      this.isPrompting = true;
      const confirmed = await prompt();
      this.isPrompting = false;
      if (!confirmed) {
        const delta = this.current.at - this.historyIndex();
        if (delta) history.go(delta);
        return;
      }
    }
    this.current = { at: this.historyIndex(), hash: location.hash };
    this.onRoute(parseRoute(location.hash));
  }
}
