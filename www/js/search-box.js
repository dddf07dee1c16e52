// The search field in the header: "/" focuses it. Enter opens the only match, or else the list of results.
import { byId, h, setText } from "./dom.js";
import { isAddress } from "./format.js";
import { address } from "./router.js";
import { search } from "./search.js";

export class Finder {
  constructor(router, live) {
    const form = byId("find");
    const field = form.elements.text;
    let latest = 0;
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
      const request = (latest += 1);
      const url = await destinationOf(text, live);
      if (request !== latest) return;
      field.blur();
      if (url.startsWith("#")) router.go(url);
      else location.assign(url);
    });
  }
}

async function destinationOf(text, live) {
  if (isAddress(text)) return address("client", { address: text });
  const { matches } = await search(text, live);
  return matches.length === 1 && !matches[0].isSimilar ? matches[0].url : address("search", { text });
}

/** The view that lists the matches of a search, or says that there are none. */
export class SearchResults {
  constructor(live) {
    this.live = live;
    this.text = "";
  }

  address() {
    return address("search", { text: this.text });
  }

  async open(parameters) {
    const text = parameters.get("text") ?? "";
    this.text = text;
    setText(byId("search-sub"), "Searching …");
    byId("search-rows").replaceChildren();
    byId("search-hint").hidden = byId("search-errors").hidden = true;
    const { matches, errors } = await search(text, this.live);
    if (text !== this.text) return;
    setText(byId("search-sub"), matches.length ? `${matches.length} ${matches.length === 1 ? "result" : "results"} for “${text}”` : `Nothing found for “${text}”`);
    byId("search-rows").replaceChildren(...matches.map(({ label, detail, url }) => h("li", {}, h("a", { href: url }, label), " ", h("span", { class: "faint" }, detail))));
    byId("search-hint").hidden = matches.length > 0;
    byId("search-errors").hidden = !errors.length;
    setText(byId("search-errors"), `The search is incomplete: ${errors.join("; ")}`);
  }

  close() {}
}
