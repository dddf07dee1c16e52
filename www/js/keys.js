// The keys as a tree, split at "/", with the editor for one of them. The page's address has the prefix and the key.
import { get, keyName, keyPath, query } from "./api.js";
import { csvButton } from "./csv.js";
import { byId, h, setAttribute, setText } from "./dom.js";
import { Editor, isSameKey } from "./key-editor.js";
import { count } from "./format.js";
import { allows, ownPrefixes } from "./permissions.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";

const PAGE = 500;
const REFRESH_MS = 2500;
const SAVED_AT_ONCE = 200;
const COLUMNS = Object.fromEntries(["key", "key_encoding", "value", "value_encoding", "mod_revision", "version", "lease"].map((name) => [name, (key) => key[name]]));

/** Nodes of these versions list no folders. */
const OLDER = /^0\.[1-3]\./;

/** Joins the keys of a page to folders, as newer nodes do for all keys. */
function inFolders(page, prefix) {
  const folders = new Map();
  const keys = page.keys.filter(({ key, key_encoding: encoding }) => {
    const at = encoding === "utf-8" ? key.indexOf("/", prefix.length + 1) : -1;
    if (at >= 0) folders.set(key.slice(0, at + 1), (folders.get(key.slice(0, at + 1)) ?? 0) + 1);
    return at < 0;
  });
  return { ...page, keys, folders: [...folders].map(([name, number]) => ({ prefix: name, prefix_encoding: "utf-8", keys: number })) };
}

/** A key as a parameter of the address: text unchanged, other bytes in base64. */
const parameterOf = (key) => (key.key_encoding === "base64" ? { key64: key.key } : { key: key.key });

function keyIn(parameters) {
  if (parameters.get("key")) return { key: parameters.get("key"), key_encoding: "utf-8" };
  const text = parameters.get("key64") ?? "";
  return text && /^(?:[\w+/]{4})*(?:[\w+/]{2}==|[\w+/]{3}=)?$/.test(text) ? { key: text, key_encoding: "base64" } : null;
}

export class Keys {
  constructor(router) {
    this.router = router;
    this.prefix = null;
    this.keys = [];
    this.folders = [];
    this.cursor = "";
    this.isOpen = false;
    this.seen = { revision: -1, at: -Infinity };
    this.wanted = null; // the key in the address
    this.editor = new Editor({ written: (key) => this.written(key) });
    this.rows = new Rows(byId("keys-list"), { key: (item) => item.id, make: makeItem });
    this.crumbs = new Rows(byId("keys-crumbs"), { key: (crumb) => crumb.id, make: makeCrumb });
    byId("keys-form").addEventListener("submit", (event) => {
      event.preventDefault();
      router.go(this.address(byId("keys-prefix").value));
    });
    byId("keys-more").addEventListener("click", () => this.load(true));
    byId("keys-save").append(csvButton("keys", COLUMNS, (cursor) => this.readAll(cursor)));
  }

  /** A large page of all keys below the prefix, with their values, for a file. */
  async readAll(cursor) {
    const page = await get(`/v1/kv${query({ prefix: this.prefix, limit: SAVED_AT_ONCE, cursor, serializable: true })}`);
    return { things: page.keys, cursor: page.cursor };
  }

  /** The address of the list below a prefix, with the key that is open now, or with another one. */
  address(prefix = this.prefix, open = this.opened) {
    return address("keys", { prefix, ...open });
  }

  get opened() {
    if (this.editor.name) return { new: "yes" };
    return this.editor.key ? parameterOf(this.editor.key) : {};
  }

  /** The question to ask before `route` is shown; null: none. */
  guard(route) {
    const stays = route.view === "keys" && (this.editor.name ? route.parameters.has("new") : isSameKey(keyIn(route.parameters), this.editor.key));
    return stays ? null : this.editor.question;
  }

  open(parameters) {
    const prefix = parameters.get("prefix") ?? "";
    const key = keyIn(parameters);
    this.wanted = key;
    const isMoved = prefix !== this.prefix || !this.isOpen;
    this.isOpen = true;
    this.prefix = prefix;
    if (parameters.has("new")) {
      if (!this.editor.name) this.editor.showNew(prefix, this.address(prefix, {}));
    } else if (!key) this.editor.close();
    else if (!isSameKey(key, this.editor.key)) this.editor.open(key);
    byId("keys-new").href = this.address(prefix, { new: "yes" });
    if (isMoved) {
      byId("keys-prefix").value = prefix;
      this.load();
    } else this.showList();
  }

  close() {
    this.isOpen = false;
    this.editor.close();
  }

  /** Called with each status. Reads the keys again if the revision has changed, so that the writes of others appear. */
  update({ status, cut }) {
    byId("keys-new").hidden = !allows("write_keys");
    this.version = status?.version ?? this.version;
    const now = performance.now();
    if (status?.leader && !cut && this.editor.isOld) this.editor.check().catch(() => {});
    if (!status || cut || status.revision === this.seen.revision || now - this.seen.at < REFRESH_MS) return;
    this.seen = { revision: status.revision, at: now };
    if (this.keys.length + this.folders.length <= PAGE) this.load(false, { hold: true });
    if (this.wanted && !this.editor.key) this.editor.open(this.wanted, { again: true }); // it did not exist before, but may now
    else this.editor.check().catch(() => this.lookAgain());
  }

  /** Called after a failed request: the next status then counts as a new revision, and the keys are read again. */
  lookAgain() {
    this.seen.revision = -1;
  }

  written(key) {
    this.router.go(this.address(this.prefix, key ? parameterOf(key) : {}));
    this.load();
  }

  async load(more = false, { hold = false } = {}) {
    const { prefix } = this;
    const empty = byId("keys-empty");
    if (!this.version) return; // the first status calls `update`, which loads the keys
    const isOlder = OLDER.test(this.version);
    try {
      const found = await get(`/v1/kv${query({ prefix, delimiter: isOlder ? "" : "/", limit: PAGE, cursor: more ? this.cursor : "", keys_only: true, serializable: true })}`);
      const page = isOlder ? inFolders(found, prefix) : found;
      if (prefix !== this.prefix) return;
      this.keys = more ? [...this.keys, ...page.keys] : page.keys;
      this.folders = more ? [...this.folders, ...page.folders] : page.folders;
      this.cursor = page.cursor;
      const number = this.folders.reduce((sum, folder) => sum + folder.keys, this.keys.length) + page.remaining;
      setText(byId("keys-sub"), `${count(number)} ${prefix ? "below this prefix" : number === 1 ? "key" : "keys"}, revision ${count(page.revision)}`);
      byId("keys-more").hidden = !page.cursor;
      setText(byId("keys-more"), `Show more (${count(page.remaining)} left)`);
      empty.hidden = number > 0;
      setText(empty, prefix ? `No key begins with ${prefix}` : "There are no keys yet. Make the first one with “New key”.");
      this.showList(hold);
    } catch (error) {
      if (prefix !== this.prefix) return;
      this.lookAgain();
      if (hold && this.keys.length + this.folders.length) return; // what was read before stays visible
      const own = [401, 403].includes(error.status) && !prefix ? ownPrefixes() : [];
      this.keys = [];
      this.folders = own.map((each) => ({ prefix: each, prefix_encoding: "utf-8", keys: null }));
      this.showList();
      setText(byId("keys-sub"), own.length ? "You may see the keys below these prefixes" : "");
      byId("keys-more").hidden = true;
      empty.hidden = own.length > 0;
      setText(empty, error.message);
    }
  }

  /** Shows the folders first, with the number of keys in each, then the keys at this level. */
  showList(hold = false) {
    const short = (name) => name.slice(this.prefix.length) || name;
    const items = this.folders.map((folder) => {
      const name = keyName({ key: folder.prefix, key_encoding: folder.prefix_encoding });
      return { id: `folder ${name}`, kind: "folder", name: short(name), note: folder.keys === null ? "" : count(folder.keys), href: this.address(name), isCurrent: false };
    });
    const leaves = this.keys.map((key) => {
      const isText = key.key_encoding === "utf-8";
      const name = isText ? short(key.key) : short(keyName(key));
      return { id: keyPath(key), kind: "key", name, note: isText ? `v${count(key.version)}` : "binary", href: this.address(this.prefix, parameterOf(key)), isCurrent: isSameKey(key, this.editor.key) };
    });
    this.rows.show([...items, ...leaves], { hold });
    this.showCrumbs();
  }

  showCrumbs() {
    const crumbs = [{ id: "", text: "all keys", href: this.address("") }];
    let at = 0;
    for (;;) {
      const slash = this.prefix.indexOf("/", at + (at === 0 ? 1 : 0));
      if (slash < 0) break;
      const prefix = this.prefix.slice(0, slash + 1);
      crumbs.push({ id: prefix, text: this.prefix.slice(at, slash + 1), href: this.address(prefix) });
      at = slash + 1;
    }
    if (at < this.prefix.length) crumbs.push({ id: this.prefix, text: `${this.prefix.slice(at)}…`, href: this.address(this.prefix) });
    this.crumbs.show(crumbs);
  }
}

function makeCrumb() {
  const root = h("a");
  const update = ({ text, href }) => {
    setText(root, text);
    setAttribute(root, "href", href);
  };
  return { root, update };
}

function makeItem({ kind }) {
  const name = h("span", { class: "name" });
  const note = h("span", { class: "faint" });
  const link = h("a", { class: kind }, name, note);
  const update = (item) => {
    setText(name, item.name);
    setText(note, item.note);
    setAttribute(link, "href", item.href);
    setAttribute(link, "aria-current", item.isCurrent ? "true" : null);
  };
  return { root: h("li", {}, link), update };
}
