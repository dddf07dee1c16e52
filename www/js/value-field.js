// Input for a key's value. Text is editable. Binary values are shown as a hex dump and can be replaced from a file.
import { decodeText } from "./api.js";
import { h, setText } from "./dom.js";
import { hexDump } from "./hex.js";
import { TextBuffer } from "./text-buffer.js";

export class ValueField {
  /** `onChange()` is called after each edit. */
  constructor({ rows = 14, readonly = false, label = "Value", onChange = () => {} } = {}) {
    this.readonly = readonly;
    this.label = label;
    this.labelText = h("span");
    this.textarea = h("textarea", { name: "value", spellcheck: "false", autocomplete: "off", rows });
    this.root = h("label", { class: "field" }, this.labelText, this.textarea);
    this.textarea.addEventListener("input", (event) => {
      this.buffer.applyEdit(this.textarea.value, this.textarea.selectionEnd, event.inputType?.startsWith("history"));
      onChange();
    });
    this.bytes = new Uint8Array();
  }

  set bytes(bytes) {
    const text = decodeText(bytes);
    this.raw = bytes;
    this.buffer = text === null ? null : new TextBuffer(text);
    this.textarea.value = this.buffer ? this.buffer.normalized : hexDump(bytes);
    this.textarea.readOnly = this.readonly || !this.buffer;
    this.textarea.wrap = this.buffer ? "soft" : "off";
    setText(this.labelText, this.buffer ? this.label : `${this.label} (binary: shown as hex; load a file to replace it)`);
  }

  get bytes() {
    return this.buffer ? new TextEncoder().encode(this.buffer.text) : this.raw;
  }

  /** Description of the value's format: its encoding and line endings, or "binary". */
  get formatLabel() {
    return this.buffer ? this.buffer.formatLabel : "binary";
  }

  equals(bytes) {
    const current = this.bytes;
    return current.length === bytes.length && current.every((byte, index) => byte === bytes[index]);
  }
}
