// Modal dialogs for confirmations and details. They close when the user navigates away.
import { h } from "./dom.js";

const { document } = globalThis;

const openDialogs = new Set();

/** Closes all dialogs. Called on navigation. */
export function closeDialogs() {
  for (const dialog of [...openDialogs].reverse()) dialog.close();
}

export const hasDialog = () => openDialogs.size > 0;

function openModal(title, form, isWide = false) {
  const dialog = h("dialog", { "aria-label": title, class: isWide ? "wide" : null }, form);
  document.body.append(dialog);
  openDialogs.add(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      openDialogs.delete(dialog);
      dialog.remove();
      resolve();
    });
  });
}

/**
 * Shows a confirmation dialog, with the `fields` elements between the text and the buttons. The dialog stays open until
 * `onConfirm` (async, may throw) completes. Resolves to true if the user confirmed and `onConfirm` succeeded.
 */
export async function confirmDialog({ title, text, fields = [], confirmLabel, cancelLabel = "Cancel", danger = false, onConfirm = async () => {} }) {
  let succeeded = false;
  let pending = null;
  const errorMessage = h("p", { class: "form-error", role: "alert", hidden: true });
  const confirmButton = h("button", { type: "submit", class: danger ? "danger" : "primary" }, confirmLabel);
  const cancelButton = h("button", { type: "button", onclick: () => form.parentElement.close() }, cancelLabel);
  const submit = async (event) => {
    event.preventDefault();
    confirmButton.disabled = true;
    errorMessage.hidden = true;
    try {
      await onConfirm();
      succeeded = true;
      form.parentElement?.close();
    } catch (error) {
      errorMessage.textContent = error.message;
      errorMessage.hidden = false;
      confirmButton.disabled = false;
    }
  };
  const form = h(
    "form",
    { method: "dialog", onsubmit: (event) => (pending = submit(event)) },
    h("h2", {}, title),
    text ? h("p", {}, text) : null,
    ...fields,
    errorMessage,
    h("div", { class: "buttons" }, cancelButton, confirmButton),
  );
  const closed = openModal(title, form);
  (form.querySelector("input, select, textarea") ?? cancelButton).focus();
  await closed;
  await pending; // the dialog can close while onConfirm is running; its result still counts
  return succeeded;
}

/** Shows a dialog with a Close button and optional `actions` buttons. Resolves when the dialog closes. */
export function showDialog({ title, content, actions = [], isWide = false }) {
  const closeButton = h("button", { type: "submit", class: "primary" }, "Close");
  const form = h("form", { method: "dialog" }, h("h2", {}, title), ...content, h("div", { class: "buttons" }, ...actions, closeButton));
  const closed = openModal(title, form, isWide);
  closeButton.focus();
  return closed;
}
