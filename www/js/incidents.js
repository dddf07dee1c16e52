// Incidents: problems with their beginning and their end, as the node has joined them from the events of all nodes.
import { h, setAttribute, setClass, setText } from "./dom.js";
import { lasting, momentOf } from "./format.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";

/**
 * The incidents of an answer of /v1/history/events, newest first: {kind, subject, level, text, from_ms, to_ms, times,
 * episodes}. `to_ms` is 0 while the problem lasts, `from_ms` if its beginning is not known. Nodes of version 0.3.0 send
 * events alone, and those of 0.4.0 no episodes.
 */
export const incidentsOf = ({ incidents, events }) => (incidents ?? events.map((event) => ({ ...event, from_ms: event.at_ms, to_ms: event.at_ms, times: 1 }))).reverse();

/** "12:42:10 – 13:01:16, 19 min, came and went 69 times". */
export function spanOf({ from_ms: from, to_ms: to, times }, nowMs) {
  const begun = from && momentOf(from, nowMs);
  const often = times > 1 ? `, came and went ${times} times` : "";
  if (!to) return !from ? "now" : `${begun} – now, ${lasting(nowMs - from)}${often}`;
  if (!from) return momentOf(to, nowMs);
  return from === to ? `${begun}${often}` : `${begun} – ${momentOf(to, nowMs)}, ${lasting(to - from)}${often}`;
}

/** The address of the graphs around a moment. */
export const graphsAt = (ms) => address("history", { at: Math.round(ms) });

export class IncidentList {
  /** `onMark(ms)` is called when the pointer or the focus is on an incident, with its beginning; null: it has left. */
  constructor(container, { onMark = null } = {}) {
    this.rows = new Rows(container, { key: (one) => `${one.kind} ${one.subject} ${one.from_ms || one.to_ms} ${one.text}`, make: (one) => make(one, onMark) });
  }

  show(incidents, nowMs) {
    this.rows.show(incidents.map((incident) => ({ ...incident, nowMs })), { hold: true });
  }
}

function make(first, onMark) {
  const word = h("span", { class: "unseen" });
  const text = h("a");
  const span = h("span", { class: "faint" });
  const root = h("li", {}, word, text, span);
  if (onMark) {
    for (const name of ["pointerenter", "focusin"]) root.addEventListener(name, () => onMark(first.from_ms || first.to_ms));
    for (const name of ["pointerleave", "focusout"]) root.addEventListener(name, () => onMark(null));
  }
  const update = (one) => {
    const isOver = one.to_ms > 0;
    setClass(root, `incident ${isOver ? "past" : one.level}`);
    setText(word, isOver ? "" : "lasts: ");
    setText(text, one.text);
    setAttribute(text, "href", graphsAt(one.from_ms || one.to_ms || one.nowMs));
    setText(span, spanOf(one, one.nowMs));
  };
  return { root, update };
}
