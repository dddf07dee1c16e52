// Keys view: a tree of keys split at "/", and the key editor. The URL holds the prefix and the open key.
import { get, keyName, keyPath, queryString } from "./api.js";
import { csvButton } from "./csv.js";
import { byId, h, setAttribute, setText } from "./dom.js";
import { formatCount } from "./format.js";
import { isSameKey, KeyEditor } from "./key-editor.js";
import { KeyedList } from "./keyed-list.js";
import { hasPermission, readablePrefixes } from "./permissions.js";
import { viewUrl } from "./router.js";

const PAGE_SIZE = 500;
const REFRESH_MS = 2500;
const EXPORT_PAGE_SIZE = 200;
const COLUMNS = Object.fromEntries(
  ["key", "key_encoding", "value", "value_encoding", "mod_revision", "version", "lease"].map((name) => [name, (key) => key[name]]),
);

/** Encodes a key as a URL parameter: text as is, binary keys in base64. */
const keyToParams = (key) => (key.key_encoding === "base64" ? { key64: key.key } : { key: key.key });

function keyFromParams(parameters) {
  if (parameters.get("key")) return { key: parameters.get("key"), key_encoding: "utf-8" };
  const text = parameters.get("key64") ?? "";
  return text && /^(?:[\w+/]{4})*(?:[\w+/]{2}==|[\w+/]{3}=)?$/.test(text) ? { key: text, key_encoding: "base64" } : null;
}

export class KeysView {
  constructor(router) {
    this.router = router;
    this.prefix = null;
    this.keys = [];
    this.folders = [];
    this.cursor = "";
    this.isOpen = false;
    this.lastLoad = { revision: -1, at: -Infinity };
    this.requestedKey = null; // the key in the URL
    this.editor = new KeyEditor({ onWrite: (key) => this.onWrite(key) });
    this.rows = new KeyedList(byId("keys-list"), { key: (item) => item.id, create: createListItem });
    this.breadcrumbs = new KeyedList(byId("keys-crumbs"), { key: (crumb) => crumb.id, create: createBreadcrumb });
    byId("keys-form").addEventListener("submit", (event) => {
      event.preventDefault();
      router.go(this.url(byId("keys-prefix").value));
    });
    byId("keys-more").addEventListener("click", () => this.load(true));
    byId("keys-save").append(csvButton("keys", COLUMNS, (cursor) => this.fetchExportPage(cursor)));
  }

  /** Fetches one page of keys and values under the prefix for the CSV export. */
  async fetchExportPage(cursor) {
    const page = await get(`/v1/kv${queryString({ prefix: this.prefix, limit: EXPORT_PAGE_SIZE, cursor, serializable: true })}`);
    return { items: page.keys, cursor: page.cursor };
  }

  /** Returns the URL that lists a prefix. By default it keeps the current key open. */
  url(prefix = this.prefix, editorParams = this.editorParams) {
    return viewUrl("keys", { prefix, ...editorParams });
  }

  get editorParams() {
    if (this.editor.nameInput) return { new: "yes" };
    return this.editor.key ? keyToParams(this.editor.key) : {};
  }

  /** Navigation guard. Returns the prompt to show before navigating to `route`, or null. */
  guard(route) {
    const keepsEditor = route.view === "keys" &&
      (this.editor.nameInput ? route.parameters.has("new") : isSameKey(keyFromParams(route.parameters), this.editor.key));
    return keepsEditor ? null : this.editor.discardPrompt;
  }

  open(parameters) {
    const prefix = parameters.get("prefix") ?? "";
    const key = keyFromParams(parameters);
    this.requestedKey = key;
    const needsReload = prefix !== this.prefix || !this.isOpen;
    this.isOpen = true;
    this.prefix = prefix;
    if (parameters.has("new")) {
      if (!this.editor.nameInput) this.editor.showNew(prefix, this.url(prefix, {}));
    } else if (!key) this.editor.close();
    else if (!isSameKey(key, this.editor.key)) this.editor.open(key);
    byId("keys-new").href = this.url(prefix, { new: "yes" });
    if (needsReload) {
      byId("keys-prefix").value = prefix;
      this.load();
    } else this.showList();
  }

  close() {
    this.isOpen = false;
    this.editor.close();
  }

  /** Handles a status update. Reloads the keys if the revision has changed, to show the writes of other clients. */
  update({ status, isDisconnected }) {
    byId("keys-new").hidden = !hasPermission("write_keys");
    const now = performance.now();
    if (status?.leader && !isDisconnected && this.editor.isStale) this.editor.checkForChanges().catch(() => {});
    if (!status || isDisconnected || status.revision === this.lastLoad.revision || now - this.lastLoad.at < REFRESH_MS) return;
    this.lastLoad = { revision: status.revision, at: now };
    if (this.keys.length + this.folders.length <= PAGE_SIZE) this.load(false, { isRefresh: true });
    if (this.requestedKey && !this.editor.key) this.editor.open(this.requestedKey, { isRetry: true }); // it may have been created since the last attempt
    else this.editor.checkForChanges().catch(() => this.invalidate());
  }

  /** Forces a reload on the next status update. Called after a failed request. */
  invalidate() {
    this.lastLoad.revision = -1;
  }

  onWrite(key) {
    this.router.go(this.url(this.prefix, key ? keyToParams(key) : {}));
    this.load();
  }

  async load(append = false, { isRefresh = false } = {}) {
    const { prefix } = this;
    const empty = byId("keys-empty");
    try {
      const page = await get(
        `/v1/kv${queryString({ prefix, delimiter: "/", limit: PAGE_SIZE, cursor: append ? this.cursor : "", keys_only: true, serializable: true })}`,
      );
      if (prefix !== this.prefix) return;
      this.keys = append ? [...this.keys, ...page.keys] : page.keys;
      this.folders = append ? [...this.folders, ...page.folders] : page.folders;
      this.cursor = page.cursor;
      const total = this.folders.reduce((sum, folder) => sum + folder.keys, this.keys.length) + page.remaining;
      setText(byId("keys-sub"), `${formatCount(total)} ${prefix ? "under this prefix" : total === 1 ? "key" : "keys"}, revision ${formatCount(page.revision)}`);
      byId("keys-more").hidden = !page.cursor;
      setText(byId("keys-more"), `Show more (${formatCount(page.remaining)} remaining)`);
      empty.hidden = total > 0;
      setText(empty, prefix ? `No keys with the prefix ${prefix}` : "No keys yet. Click “New key” to create one.");
      this.showList(isRefresh);
    } catch (error) {
      if (prefix !== this.prefix) return;
      this.invalidate();
      if (isRefresh && this.keys.length + this.folders.length) return; // keep the previous list visible
      const readable = [401, 403].includes(error.status) && !prefix ? readablePrefixes() : [];
      this.keys = [];
      this.folders = readable.map((readablePrefix) => ({ prefix: readablePrefix, prefix_encoding: "utf-8", keys: null }));
      this.showList();
      setText(byId("keys-sub"), readable.length ? "You have access to these prefixes" : "");
      byId("keys-more").hidden = true;
      empty.hidden = readable.length > 0;
      setText(empty, error.message);
    }
  }

  /** Renders the folders with their key counts, followed by the keys at this level. */
  showList(isRefresh = false) {
    const stripPrefix = (name) => name.slice(this.prefix.length) || name;
    const items = this.folders.map((folder) => {
      const name = keyName({ key: folder.prefix, key_encoding: folder.prefix_encoding });
      return {
        id: `folder ${name}`,
        kind: "folder",
        name: stripPrefix(name),
        note: folder.keys === null ? "" : formatCount(folder.keys),
        href: this.url(name),
        isCurrent: false,
      };
    });
    const leaves = this.keys.map((key) => {
      const isText = key.key_encoding === "utf-8";
      const name = isText ? stripPrefix(key.key) : stripPrefix(keyName(key));
      return {
        id: keyPath(key),
        kind: "key",
        name,
        note: isText ? `v${formatCount(key.version)}` : "binary",
        href: this.url(this.prefix, keyToParams(key)),
        isCurrent: isSameKey(key, this.editor.key),
      };
    });
    this.rows.show([...items, ...leaves], { isRefresh });
    this.showBreadcrumbs();
  }

  showBreadcrumbs() {
    const crumbs = [{ id: "", text: "all keys", href: this.url("") }];
    let start = 0;
    for (;;) {
      const slash = this.prefix.indexOf("/", start + (start === 0 ? 1 : 0));
      if (slash < 0) break;
      const prefix = this.prefix.slice(0, slash + 1);
      crumbs.push({ id: prefix, text: this.prefix.slice(start, slash + 1), href: this.url(prefix) });
      start = slash + 1;
    }
    if (start < this.prefix.length) crumbs.push({ id: this.prefix, text: `${this.prefix.slice(start)}…`, href: this.url(this.prefix) });
    this.breadcrumbs.show(crumbs);
  }
}

function createBreadcrumb() {
  const root = h("a");
  const update = ({ text, href }) => {
    setText(root, text);
    setAttribute(root, "href", href);
  };
  return { root, update };
}

function createListItem({ kind }) {
  const name = h("span", { class: "name" });
  const note = h("span", { class: "muted" });
  const link = h("a", { class: kind }, name, note);
  const update = (item) => {
    setText(name, item.name);
    setText(note, item.note);
    setAttribute(link, "href", item.href);
    setAttribute(link, "aria-current", item.isCurrent ? "true" : null);
  };
  return { root: h("li", {}, link), update };
}
