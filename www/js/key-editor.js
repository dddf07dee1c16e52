// Editor that views, updates, creates and deletes one key. It prompts before discarding unsaved edits and before
// overwriting a concurrent change.
import { fetchRevision, get, keyName, keyPath, requestJson, toBytes } from "./api.js";
import { confirmDialog } from "./dialog.js";
import { byId, h, setText, toast } from "./dom.js";
import { formatBytes, formatCount } from "./format.js";
import { setEnabled } from "./permissions.js";
import { ValueField } from "./value-field.js";

const { innerHeight } = globalThis;

const VALUE_BYTES_MAX = 512 * 1024;

export const isSameKey = (a, b) => a === b || (Boolean(a && b) && keyPath(a) === keyPath(b));

export class KeyEditor {
  /** `onWrite(key)` is called after the user creates or updates a key, and with null after a deletion. */
  constructor({ onWrite }) {
    this.root = byId("keys-editor");
    this.onWrite = onWrite;
    this.close();
    addEventListener("beforeunload", (event) => {
      if (this.isDirty) event.preventDefault();
    });
  }

  get isDirty() {
    if (!this.field) return false;
    return !this.field.equals(this.savedValue) || (this.nameInput !== null && this.nameInput.value !== this.nameInput.defaultValue);
  }

  close(text = "Select a key to view its value.") {
    this.key = null; // the open key; null if there is none or it is new
    this.nameInput = null; // the input field for the name of a new key
    this.field = null;
    this.savedValue = new Uint8Array(); // the value at `revision`
    this.revision = 0;
    this.hasConflict = false; // a concurrent change is waiting for the user to resolve it
    this.isStale = false; // the value was read without a leader
    this.isDeleting = false; // a deletion is in flight, so a missing key is not a conflict
    this.root.replaceChildren(h("p", { class: "empty" }, text));
  }

  /** Function that prompts the user to discard unsaved edits, or null if there are none. */
  get discardPrompt() {
    if (!this.isDirty) return null;
    const name = this.key ? keyName(this.key) : this.nameInput.value;
    return () =>
      confirmDialog({
        title: "Discard unsaved changes?",
        text: "Your changes will be lost.",
        fields: name ? [h("p", { class: "key-title mono" }, name)] : [],
        confirmLabel: "Discard",
        cancelLabel: "Keep editing",
        danger: true,
      });
  }

  /** Opens a key. With `isRetry`, the current message stays until the response arrives. */
  async open(key, { isRetry = false } = {}) {
    if (this.key && isSameKey(key, this.key)) return;
    if (!isRetry) this.close("Loading…");
    this.key = key;
    try {
      const { entry, isStale } = await this.read(key);
      if (this.key !== key) return;
      this.showKey(entry);
      if (isStale) this.showStaleWarning();
      if (this.root.getBoundingClientRect().top > innerHeight / 2) this.root.scrollIntoView(); // on a phone, the editor is below the list
    } catch (error) {
      if (this.key !== key) return;
      this.close(error.status === 404 ? `Key ${keyName(key)} not found.` : error.message);
    }
  }

  /** Reads the key from the cluster. Without a leader, falls back to this node's possibly stale copy. */
  async read(key) {
    try {
      return { entry: await get(keyPath(key)), isStale: false };
    } catch (error) {
      if (error.status !== 503) throw error;
      return { entry: await get(keyPath(key, "serializable")), isStale: true };
    }
  }

  showStaleWarning() {
    this.isStale = true;
    this.alertBox.replaceChildren(h("p", {}, "Read from this node only: the cluster has no leader, so the value may be stale and cannot be saved."));
    this.alertBox.hidden = false;
    this.update();
  }

  showKey(entry) {
    this.field = new ValueField({ onChange: () => this.update() });
    this.properties = h("dl", { class: "properties inline" });
    this.alertBox = h("div", { class: "editor-alert", role: "alert", hidden: true });
    this.saveButton = h("button", { type: "submit", class: "primary", id: "key-save", title: "Ctrl+S" }, "Save");
    this.deleteButton = h("button", { type: "button", class: "danger-quiet", id: "key-delete", onclick: () => this.remove() }, "Delete…");
    this.revertButton = h("button", { type: "button", id: "key-revert", onclick: () => this.revert() }, "Revert changes");
    this.show(
      h("h2", { class: "key-title mono" }, keyName(entry)),
      this.properties,
      this.field.root,
      this.alertBox,
      h(
        "div",
        { class: "buttons" },
        this.deleteButton,
        h("a", { class: "button", href: keyPath(entry, "raw"), download: keyName(entry).split("/").filter(Boolean).at(-1) ?? "value" }, "Download"),
        this.fileButton(),
        this.revertButton,
        this.saveButton,
      ),
    );
    this.resetTo(entry);
  }

  /** Shows the form for a new key. Its Cancel button links to `cancelUrl`. */
  showNew(prefix, cancelUrl) {
    this.close();
    this.nameInput = h("input", { name: "key", id: "key-name", required: true, autocomplete: "off", spellcheck: "false", value: prefix });
    this.nameInput.defaultValue = prefix;
    this.field = new ValueField({ onChange: () => this.update() });
    this.alertBox = h("div", { class: "editor-alert", role: "alert", hidden: true });
    this.saveButton = h("button", { type: "submit", class: "primary", id: "key-save", title: "Ctrl+S" }, "Create");
    this.show(
      h("h2", {}, "New key"),
      h("label", { class: "field" }, "Key", this.nameInput),
      this.field.root,
      this.alertBox,
      h("div", { class: "buttons" }, h("a", { class: "button", href: cancelUrl }, "Cancel"), this.fileButton(), this.saveButton),
    );
    this.nameInput.focus();
  }

  show(...children) {
    const submit = (event) => {
      event.preventDefault();
      this.save();
    };
    const form = h("form", { onsubmit: submit }, ...children);
    form.addEventListener("keydown", (event) => {
      if (!(event.ctrlKey || event.metaKey) || event.key !== "s") return;
      event.preventDefault();
      if (!this.saveButton.disabled) form.requestSubmit();
    });
    this.root.replaceChildren(form);
  }

  fileButton() {
    const file = h("input", { type: "file", id: "key-file", class: "sr-only", tabindex: "-1", "aria-label": "File that contains the value" });
    file.addEventListener("change", () => this.loadFile(file));
    return [file, h("button", { type: "button", onclick: () => file.click() }, "Load from file…")];
  }

  async loadFile(input) {
    const [file] = input.files;
    input.value = "";
    if (!file) return;
    if (file.size > VALUE_BYTES_MAX) {
      toast(`${file.name} is ${formatBytes(file.size)}; the maximum value size is ${formatBytes(VALUE_BYTES_MAX)}.`, "bad");
      return;
    }
    const { field } = this;
    const content = new Uint8Array(await file.arrayBuffer());
    if (!field.equals(this.savedValue) && !(await this.discardPrompt())) return;
    field.bytes = content;
    this.update();
  }

  /** Replaces the editor's content with the stored value. */
  resetTo(entry) {
    const value = toBytes(entry.value, entry.value_encoding);
    if (!this.field.equals(value)) this.field.bytes = value;
    this.savedValue = value;
    this.rebase(entry);
  }

  /** Rebases the user's edits on the revision of `entry`. */
  rebase(entry) {
    this.revision = entry.mod_revision;
    const properties = {
      Revision: formatCount(entry.mod_revision),
      "Create revision": formatCount(entry.create_revision),
      Version: formatCount(entry.version),
      Size: formatBytes(this.savedValue.length),
      Format: "",
    };
    if (!this.properties.children.length) this.properties.append(...Object.keys(properties).map((name) => h("div", {}, h("dt", {}, name), h("dd"))));
    Object.values(properties).forEach((text, index) => setText(this.properties.children[index].lastChild, text));
    this.clearAlert();
    this.update();
  }

  clearAlert() {
    this.hasConflict = false;
    this.isStale = false;
    this.alertBox.hidden = true;
  }

  update() {
    if (!this.key) return;
    setText(this.properties.lastChild.lastChild, this.field.formatLabel);
    const isDirty = this.isDirty;
    setEnabled(this.saveButton, isDirty && !this.hasConflict && !this.isStale, "write_keys");
    setEnabled(this.deleteButton, !this.isStale, "write_keys");
    this.revertButton.disabled = !isDirty;
  }

  async revert() {
    if (!(await this.discardPrompt?.())) return;
    this.field.bytes = this.savedValue;
    this.update();
    this.checkForChanges();
  }

  /** Saves the edited value unless the key has changed since it was read. */
  async save() {
    const key = this.key ?? { key: this.nameInput.value, key_encoding: "utf-8" };
    const { field } = this;
    const value = field.bytes;
    const condition = this.revision ? { "If-Match": `"${this.revision}"` } : { "If-None-Match": "*" };
    this.saveButton.disabled = true;
    this.clearAlert();
    try {
      const result = await requestJson("PUT", keyPath(key), { body: value, headers: { "Content-Type": "application/octet-stream", ...condition } });
      toast(this.key ? "Saved." : "Created.");
      if (field !== this.field) return;
      this.savedValue = value;
      this.revision = result.revision;
      if (this.nameInput) this.close();
      else await this.checkForChanges(true);
      this.onWrite(key);
    } catch (error) {
      if (field !== this.field) return;
      if (error.status === 409 && this.key) await this.checkForChanges(true);
      else this.showError(error.status === 409 ? "A key with this name already exists." : error.message);
    }
  }

  showError(message) {
    this.alertBox.replaceChildren(h("p", {}, message));
    this.alertBox.hidden = false;
    this.saveButton.disabled = false;
  }

  /**
   * Checks for a concurrent change. Loads the new value if there are no unsaved edits, and shows a conflict otherwise.
   */
  async checkForChanges(force = false) {
    const { key, field } = this;
    if (!key || !field || this.isDeleting) return;
    const isSuperseded = () => field !== this.field || this.isDeleting;
    if (!force && !this.isStale && ((await fetchRevision(key)) === this.revision || isSuperseded())) return;
    const entry = await get(keyPath(key)).catch((error) => {
      if (error.status === 404) return null;
      throw error;
    });
    if (isSuperseded()) return;
    if (entry && (entry.mod_revision === this.revision || !this.isDirty)) {
      if (this.isDirty) this.rebase(entry);
      else this.resetTo(entry);
    } else this.showConflict(entry);
  }

  /** Prompts the user to resolve a conflict. `entry` is the stored key, or null if it was deleted. */
  showConflict(entry) {
    const theirs = new ValueField({ rows: 6, readonly: true, label: "Current value in the cluster" });
    if (entry) theirs.bytes = toBytes(entry.value, entry.value_encoding);
    const overwrite = () => {
      this.savedValue = entry ? theirs.bytes : new Uint8Array();
      this.revision = entry?.mod_revision ?? 0;
      this.save();
    };
    this.alertBox.replaceChildren(
      h(
        "p",
        {},
        entry
          ? "This key was modified by another client. Your changes have not been saved."
          : "This key was deleted by another client or has expired. Its last known value is shown above.",
      ),
      ...(entry ? [theirs.root] : []),
      h(
        "div",
        { class: "buttons" },
        entry ? h("button", { type: "button", id: "key-theirs", onclick: () => this.resetTo(entry) }, "Use current value") : null,
        h("button", { type: "button", id: "key-mine", class: "danger", onclick: overwrite }, entry ? "Overwrite" : "Recreate"),
      ),
    );
    this.alertBox.hidden = false;
    this.hasConflict = true;
    this.update();
  }

  async remove() {
    const { key, revision } = this;
    const discardNote = this.isDirty ? "Your unsaved changes will be discarded. " : "";
    const confirmed = await confirmDialog({
      title: "Delete this key?",
      fields: [h("p", { class: "key-title mono" }, keyName(key)), h("p", {}, `${discardNote}Older revisions remain readable until they are compacted.`)],
      confirmLabel: "Delete",
      danger: true,
      onConfirm: async () => {
        this.isDeleting = true;
        try {
          await requestJson("DELETE", keyPath(key), { headers: { "If-Match": `"${revision}"` } });
        } catch (error) {
          this.isDeleting = false;
          throw error.status === 409 ? new Error("This key was modified by another client. Review it before deleting it.") : error;
        }
      },
    });
    if (!confirmed) return;
    toast("Deleted.");
    if (isSameKey(key, this.key)) this.close();
    this.onWrite(null);
  }
}
