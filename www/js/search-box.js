// Search box in the header. "/" focuses it. Enter opens the match if there is exactly one, and the result list
// otherwise.
import { byId, h, setText } from "./dom.js";
import { viewUrl } from "./router.js";
import { search } from "./search.js";

export class SearchBox {
  constructor(router, store) {
    const form = byId("search-box");
    const field = form.elements.text;
    let latestRequestId = 0;
    addEventListener("keydown", (event) => {
      const isTyping = event.target.closest?.("input, select, textarea, dialog");
      if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
      event.preventDefault();
      field.focus();
      field.select();
    });
    field.addEventListener("keydown", (event) => {
      if (event.key === "Escape") field.blur();
    });
    form.addEventListener("submit", async (event) => {
      event.preventDefault();
      const text = field.value.trim();
      if (!text) return;
      const requestId = (latestRequestId += 1);
      const url = await resolveSearchUrl(text, store);
      if (requestId !== latestRequestId) return;
      field.blur();
      if (url.startsWith("#")) router.go(url);
      else location.assign(url);
    });
  }
}

async function resolveSearchUrl(text, store) {
  const { matches } = await search(text, store);
  return matches.length === 1 && !matches[0].isPartial ? matches[0].url : viewUrl("search", { text });
}

/** Lists the results of a search. */
export class SearchView {
  constructor(store) {
    this.store = store;
    this.text = "";
  }

  url() {
    return viewUrl("search", { text: this.text });
  }

  async open(parameters) {
    const text = parameters.get("text") ?? "";
    this.text = text;
    setText(byId("search-sub"), "Searching…");
    byId("search-rows").replaceChildren();
    byId("search-hint").hidden = byId("search-errors").hidden = true;
    const { matches, errors } = await search(text, this.store);
    if (text !== this.text) return;
    setText(byId("search-sub"), matches.length ? `${matches.length} ${matches.length === 1 ? "result" : "results"} for “${text}”` : `No results for “${text}”`);
    byId("search-rows").replaceChildren(
      ...matches.map(({ label, detail, url }) => h("li", {}, h("a", { href: url }, label), " ", h("span", { class: "muted" }, detail))),
    );
    byId("search-hint").hidden = matches.length > 0;
    byId("search-errors").hidden = !errors.length;
    setText(byId("search-errors"), `Results may be incomplete: ${errors.join("; ")}`);
  }

  close() {}
}
