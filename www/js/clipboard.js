// Copies text for the user. A page without TLS has no clipboard of its own, except on this host.
import { h, toast } from "./dom.js";

export async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const field = h("textarea", { class: "unseen", value: text, "aria-hidden": "true" });
    (document.querySelector("dialog[open]") ?? document.body).append(field);
    const focused = document.activeElement;
    field.select();
    const isCopied = document.execCommand("copy");
    field.remove();
    focused?.focus?.();
    if (!isCopied) return toast("This browser does not let the page copy.", "bad");
  }
  return toast("Copied.");
}

/** A button that copies what `textOf()` returns. */
export const copyButton = (label, textOf) => h("button", { type: "button", class: "quiet", onclick: () => copy(textOf()) }, label);
