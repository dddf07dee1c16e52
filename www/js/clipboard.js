// Copies text to the clipboard. Without TLS the Clipboard API is available only on localhost, hence the fallback.
import { h, toast } from "./dom.js";

const { document } = globalThis;

export async function copyToClipboard(text) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const field = h("textarea", { class: "sr-only", value: text, "aria-hidden": "true" });
    (document.querySelector("dialog[open]") ?? document.body).append(field);
    const focused = document.activeElement;
    field.select();
    const isCopied = document.execCommand("copy");
    field.remove();
    focused?.focus?.();
    if (!isCopied) return toast("The browser denied access to the clipboard.", "bad");
  }
  return toast("Copied.");
}

/** Creates a button that copies the result of `getText()`. */
export const copyButton = (label, getText) => h("button", { type: "button", class: "quiet", onclick: () => copyToClipboard(getText()) }, label);
