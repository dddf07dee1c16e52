// The field for a key's value. Text can be edited; other bytes are shown in hex, and can be replaced by a file.
import { textOf } from "./api.js";
import { h, setText } from "./dom.js";
import { hexDump } from "./hex.js";
import { TextValue } from "./text-buffer.js";

export class ValueField {
  /** `changed()` is called after each edit. */
  constructor({ rows = 14, readonly = false, label = "Value", changed = () => {} } = {}) {
    this.readonly = readonly;
    this.label = label;
    this.name = h("span");
    this.area = h("textarea", { name: "value", spellcheck: "false", autocomplete: "off", rows });
    this.root = h("label", { class: "field" }, this.name, this.area);
    this.area.addEventListener("input", (event) => {
      this.text.edit(this.area.value, this.area.selectionEnd, event.inputType?.startsWith("history"));
      changed();
    });
    this.bytes = new Uint8Array();
  }

  set bytes(bytes) {
    const text = textOf(bytes);
    this.raw = bytes;
    this.text = text === null ? null : new TextValue(text);
    this.area.value = this.text ? this.text.shown : hexDump(bytes);
    this.area.readOnly = this.readonly || !this.text;
    this.area.wrap = this.text ? "soft" : "off";
    setText(this.name, this.text ? this.label : `${this.label} (not text: shown in hex, replaced by a file)`);
  }

  get bytes() {
    return this.text ? new TextEncoder().encode(this.text.text) : this.raw;
  }

  /** A description of the value: its encoding and line ends, or "binary". */
  get form() {
    return this.text ? this.text.form : "binary";
  }

  holds(bytes) {
    const own = this.bytes;
    return own.length === bytes.length && own.every((byte, place) => byte === bytes[place]);
  }
}
