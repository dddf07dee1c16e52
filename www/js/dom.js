// DOM helpers. They avoid innerHTML, so data from the cluster is never interpreted as markup.

const { document } = globalThis;

const BIDI_CONTROLS = /[\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

/** Escapes bidirectional control characters, so that a name is displayed as it is stored. */
export const escapeBidi = (text) => String(text).replace(BIDI_CONTROLS, (character) => `\\u${character.charCodeAt(0).toString(16)}`);

/** Creates an element, as in h("p", {class: "x", onclick: f}, "text", child). Skips null children. */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "value") element.value = value;
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(
    ...children.flat().filter((child) => child !== null && child !== undefined && child !== false).map((
      child,
    ) => (typeof child === "string" ? escapeBidi(child) : child)),
  );
  return element;
}

/** Creates an SVG element. */
export function svgElement(tag, attributes = {}, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.textContent = text;
  return element;
}

export const byId = (id) => document.getElementById(id);

/** Sets the text only if it has changed, which preserves selection and focus and keeps screen readers quiet. */
export function setText(element, text) {
  const escaped = escapeBidi(text);
  if (element.textContent !== escaped) element.textContent = escaped;
}

export function setClass(element, name) {
  if (element.className !== name) element.className = name;
}

/** Sets an attribute only if it has changed; null removes it. */
export function setAttribute(element, name, value) {
  if (element.getAttribute(name) === value) return;
  if (value === null) element.removeAttribute(name);
  else element.setAttribute(name, value);
}

export function toast(message, kind = "good") {
  const element = h("div", { class: `toast ${kind}` }, message);
  byId("toasts").append(element);
  setTimeout(() => element.remove(), kind === "bad" ? 9000 : 4500);
}
