// The editor of one key: shows, changes, creates and deletes it. It asks before it discards the user's edits, and
// before it overwrites a change that others made meanwhile.
import { call, get, keyName, keyPath, revisionOf, toBytes } from "./api.js";
import { ask } from "./dialog.js";
import { byId, h, setText, toast } from "./dom.js";
import { bytes as sizeOf, count } from "./format.js";
import { enable } from "./permissions.js";
import { ValueField } from "./value-field.js";

const VALUE_BYTES_MAX = 512 * 1024;

export const isSameKey = (one, other) => one === other || (Boolean(one && other) && keyPath(one) === keyPath(other));

export class Editor {
  /** `written(key)` is called when the user has created, changed or deleted a key here; null: deleted. */
  constructor({ written }) {
    this.root = byId("keys-editor");
    this.written = written;
    this.close();
    addEventListener("beforeunload", (event) => {
      if (this.isDirty) event.preventDefault();
    });
  }

  get isDirty() {
    if (!this.field) return false;
    return !this.field.holds(this.saved) || (this.name !== null && this.name.value !== this.name.defaultValue);
  }

  close(text = "Choose a key to see its value.") {
    this.key = null; // the open key; null: none, or a new one
    this.name = null; // the input field for the name of a new key
    this.field = null;
    this.saved = new Uint8Array(); // the value at `revision`
    this.revision = 0;
    this.isDisputed = false; // others have changed the key meanwhile, and the user has not decided yet which value to keep
    this.isOld = false; // the value was read without a leader
    this.isGoing = false; // the user deletes the key, so a check that does not find it reports nothing
    this.root.replaceChildren(h("p", { class: "empty" }, text));
  }

  /** The question to ask before the key is closed; null if there are no unsaved edits. */
  get question() {
    if (!this.isDirty) return null;
    const name = this.key ? keyName(this.key) : this.name.value;
    return () =>
      ask({
        title: "Throw away what you changed?",
        text: "It is not saved.",
        fields: name ? [h("p", { class: "key-title mono" }, name)] : [],
        confirm: "Throw away",
        cancel: "Keep editing",
        danger: true,
      });
  }

  /** Opens a key. With `again` the present message stays until the answer comes. */
  async open(key, { again = false } = {}) {
    if (this.key && isSameKey(key, this.key)) return;
    if (!again) this.close("Asking this node …");
    this.key = key;
    try {
      const { found, isOld } = await this.read(key);
      if (this.key !== key) return;
      this.showKey(found);
      if (isOld) this.showOld();
      if (this.root.getBoundingClientRect().top > innerHeight / 2) this.root.scrollIntoView(); // below the list, on a phone
    } catch (error) {
      if (this.key !== key) return;
      this.close(error.status === 404 ? `There is no key ${keyName(key)}.` : error.message);
    }
  }

  /** Reads the key from the cluster. Without a leader it reads this node's own copy, which may be old. */
  async read(key) {
    try {
      return { found: await get(keyPath(key)), isOld: false };
    } catch (error) {
      if (error.status !== 503) throw error;
      return { found: await get(`${keyPath(key)}?serializable`), isOld: true };
    }
  }

  showOld() {
    this.isOld = true;
    this.trouble.replaceChildren(h("p", {}, "As this node knows it: the cluster has no leader now, so the value may be old, and nothing can be saved."));
    this.trouble.hidden = false;
    this.update();
  }

  showKey(found) {
    this.field = new ValueField({ changed: () => this.update() });
    this.facts = h("dl", { class: "facts inline" });
    this.trouble = h("div", { class: "trouble", role: "alert", hidden: true });
    this.save = h("button", { type: "submit", class: "primary", id: "key-save", title: "Ctrl+S" }, "Save");
    this.removal = h("button", { type: "button", class: "danger-quiet", id: "key-delete", onclick: () => this.remove() }, "Delete …");
    this.revert = h("button", { type: "button", id: "key-revert", onclick: () => this.undo() }, "Undo changes");
    const path = keyPath(found);
    this.show(
      h("h2", { class: "key-title mono" }, keyName(found)),
      this.facts,
      this.field.root,
      this.trouble,
      h(
        "div",
        { class: "buttons" },
        this.removal,
        h("a", { class: "button", href: `${path}?raw`, download: keyName(found).split("/").filter(Boolean).at(-1) ?? "value" }, "Download"),
        this.fileButton(),
        this.revert,
        this.save,
      ),
    );
    this.take(found);
  }

  /** Shows the form for a new key. `back` is the address without it. */
  showNew(prefix, back) {
    this.close();
    this.name = h("input", { name: "key", id: "key-name", required: true, autocomplete: "off", spellcheck: "false", value: prefix });
    this.name.defaultValue = prefix;
    this.field = new ValueField({ changed: () => this.update() });
    this.trouble = h("div", { class: "trouble", role: "alert", hidden: true });
    this.save = h("button", { type: "submit", class: "primary", id: "key-save", title: "Ctrl+S" }, "Create");
    this.show(
      h("h2", {}, "New key"),
      h("label", { class: "field" }, "Key", this.name),
      this.field.root,
      this.trouble,
      h("div", { class: "buttons" }, h("a", { class: "button", href: back }, "Cancel"), this.fileButton(), this.save),
    );
    this.name.focus();
  }

  show(...parts) {
    const submit = (event) => {
      event.preventDefault();
      this.write();
    };
    const form = h("form", { onsubmit: submit }, ...parts);
    form.addEventListener("keydown", (event) => {
      if (!(event.ctrlKey || event.metaKey) || event.key !== "s") return;
      event.preventDefault();
      if (!this.save.disabled) form.requestSubmit();
    });
    this.root.replaceChildren(form);
  }

  fileButton() {
    const file = h("input", { type: "file", id: "key-file", class: "unseen", tabindex: "-1", "aria-label": "A file with the value" });
    file.addEventListener("change", () => this.load(file));
    return [file, h("button", { type: "button", onclick: () => file.click() }, "From a file …")];
  }

  async load(input) {
    const [file] = input.files;
    input.value = "";
    if (!file) return;
    if (file.size > VALUE_BYTES_MAX) {
      toast(`${file.name} has ${sizeOf(file.size)}; a value has at most ${sizeOf(VALUE_BYTES_MAX)}.`, "bad");
      return;
    }
    const { field } = this;
    const content = new Uint8Array(await file.arrayBuffer());
    if (!field.holds(this.saved) && !(await this.question())) return;
    field.bytes = content;
    this.update();
  }

  /** Shows the cluster's present value, and continues from it. */
  take(found) {
    const value = toBytes(found.value, found.value_encoding);
    if (!this.field.holds(value)) this.field.bytes = value;
    this.saved = value;
    this.base(found);
  }

  /** Makes the user's text an edit of this revision. */
  base(found) {
    this.revision = found.mod_revision;
    const facts = { Revision: count(found.mod_revision), "Made at": count(found.create_revision), Version: count(found.version), Size: sizeOf(this.saved.length), Form: "" };
    if (!this.facts.children.length) this.facts.append(...Object.keys(facts).map((name) => h("div", {}, h("dt", {}, name), h("dd"))));
    Object.values(facts).forEach((text, place) => setText(this.facts.children[place].lastChild, text));
    this.settle();
    this.update();
  }

  settle() {
    this.isDisputed = false;
    this.isOld = false;
    this.trouble.hidden = true;
  }

  update() {
    if (!this.key) return;
    setText(this.facts.lastChild.lastChild, this.field.form);
    const isDirty = this.isDirty;
    enable(this.save, isDirty && !this.isDisputed && !this.isOld, "write_keys");
    enable(this.removal, !this.isOld, "write_keys");
    this.revert.disabled = !isDirty;
  }

  async undo() {
    if (!(await this.question?.())) return;
    this.field.bytes = this.saved;
    this.update();
    this.check();
  }

  /** Saves the edited value, unless the key has changed since it was read. */
  async write() {
    const key = this.key ?? { key: this.name.value, key_encoding: "utf-8" };
    const { field } = this;
    const value = field.bytes;
    const condition = this.revision ? { "If-Match": `"${this.revision}"` } : { "If-None-Match": "*" };
    this.save.disabled = true;
    this.settle();
    try {
      const answer = await call("PUT", keyPath(key), { body: value, headers: { "Content-Type": "application/octet-stream", ...condition } });
      toast(this.key ? "Saved." : "Created.");
      if (field !== this.field) return;
      this.saved = value;
      this.revision = answer.revision;
      if (this.name) this.close();
      else await this.check(true);
      this.written(key);
    } catch (error) {
      if (field !== this.field) return;
      if (error.status === 409 && this.key) await this.check(true);
      else this.complain(error.status === 409 ? "There is a key of this name already." : error.message);
    }
  }

  complain(message) {
    this.trouble.replaceChildren(h("p", {}, message));
    this.trouble.hidden = false;
    this.save.disabled = false;
  }

  /**
   * Checks whether others have changed the key. Without unsaved edits the new value is shown; otherwise the user has to
   * decide.
   */
  async check(always = false) {
    const { key, field } = this;
    if (!key || !field || this.isGoing) return;
    const isPast = () => field !== this.field || this.isGoing;
    if (!always && !this.isOld && ((await revisionOf(key)) === this.revision || isPast())) return;
    const found = await get(keyPath(key)).catch((error) => {
      if (error.status === 404) return null;
      throw error;
    });
    if (isPast()) return;
    if (found && (found.mod_revision === this.revision || !this.isDirty)) {
      if (this.isDirty) this.base(found);
      else this.take(found);
    } else this.showConflict(found);
  }

  /** Asks the user which value to keep. `found` is the cluster's present one; null: the key was deleted. */
  showConflict(found) {
    const theirs = new ValueField({ rows: 6, readonly: true, label: "What the cluster has now" });
    if (found) theirs.bytes = toBytes(found.value, found.value_encoding);
    const keep = () => {
      this.saved = found ? theirs.bytes : new Uint8Array();
      this.revision = found?.mod_revision ?? 0;
      this.write();
    };
    this.trouble.replaceChildren(
      h("p", {}, found ? "Somebody else changed this key meanwhile. What you typed is not saved." : "This key was deleted meanwhile. Above is what was known of it."),
      ...(found ? [theirs.root] : []),
      h(
        "div",
        { class: "buttons" },
        found ? h("button", { type: "button", id: "key-theirs", onclick: () => this.take(found) }, "Take theirs") : null,
        h("button", { type: "button", id: "key-mine", class: "danger", onclick: keep }, found ? "Save mine over it" : "Make it again"),
      ),
    );
    this.trouble.hidden = false;
    this.isDisputed = true;
    this.update();
  }

  async remove() {
    const { key, revision } = this;
    const lost = this.isDirty ? "What you changed is thrown away with it. " : "";
    const done = await ask({
      title: "Delete this key?",
      fields: [h("p", { class: "key-title mono" }, keyName(key)), h("p", {}, `${lost}Its older revisions can be read until they are compacted.`)],
      confirm: "Delete",
      danger: true,
      work: async () => {
        this.isGoing = true;
        try {
          await call("DELETE", keyPath(key), { headers: { "If-Match": `"${revision}"` } });
        } catch (error) {
          this.isGoing = false;
          throw error.status === 409 ? new Error("Somebody else changed this key meanwhile. Look at it again first.") : error;
        }
      },
    });
    if (!done) return;
    toast("Deleted.");
    if (isSameKey(key, this.key)) this.close();
    this.written(null);
  }
}
