// Incident list. An incident is a problem with a start and an end, which the node derives from the events of all nodes.
import { h, setAttribute, setClass, setText } from "./dom.js";
import { formatAge, formatEventTime } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { viewUrl } from "./router.js";

/**
 * Returns the incidents in a /v1/history/events response, newest first, as {kind, subject, level, text, from_ms, to_ms,
 * times, episodes}. `to_ms` is 0 while the incident is ongoing, and `from_ms` is 0 if its start is unknown.
 */
export const parseIncidents = ({ incidents }) => incidents.reverse();

/** Number of an incident's latest occurrences whose times are listed. */
const EPISODES_MAX = 3;
/** The severities, the worst last. */
export const LEVELS = ["info", "good", "unknown", "warn", "bad"];

/** Time within which the nodes of a new cluster normally start and elect their first leader. */
const BOOTSTRAP_MS = 60_000;

/** Returns the time at which the cluster was first started, or 0 if the incidents do not reach back to it. */
export function findClusterStart(incidents) {
  const bootstrap = incidents.findLast(({ kind }) => kind === "bootstrap");
  const oldestMs = Math.min(...incidents.map(({ from_ms: from, to_ms: to }) => from || to).filter(Boolean));
  return bootstrap && bootstrap.from_ms - oldestMs < BOOTSTRAP_MS ? oldestMs : 0;
}

/** Removes what is part of every cluster's normal start: the first event of each of these kinds, or of each node. */
export function omitClusterStart(incidents) {
  const startMs = findClusterStart(incidents);
  const seen = new Set();
  const isRoutine = ({ kind, level, subject, from_ms: from }) => {
    const key = kind === "started" ? `${kind} ${subject}` : kind;
    const isFirst = !seen.has(key);
    seen.add(key);
    return isFirst && level === "info" && from - startMs < BOOTSTRAP_MS && ["started", "leader", "bootstrap", "busiest-backend"].includes(kind);
  };
  return startMs ? [...incidents].reverse().filter((incident) => !isRoutine(incident)).reverse() : incidents;
}

/** Returns one incident for each period in which it was active, oldest first. */
export const splitEpisodes = (
  incident,
) => (incident.episodes?.length ? incident.episodes.map((episode) => ({ ...incident, ...episode, episodes: [] })) : [incident]);

/** Formats the periods of an incident, such as "2 times: 12:42:10 – 12:42:40, 30 s; 12:44:10 – now, 5 s". */
export function formatTimeRange(incident, nowMs) {
  const episodes = splitEpisodes(incident);
  const periods = episodes.slice(-EPISODES_MAX).map((episode) => formatPeriod(episode, nowMs)).join("; ");
  if (episodes.length === 1) return periods;
  return `${episodes.length} times${episodes.length > EPISODES_MAX ? ` since ${formatEventTime(incident.from_ms, nowMs)}, most recently` : ""}: ${periods}`;
}

function formatPeriod({ from_ms: from, to_ms: to }, nowMs) {
  const start = from && formatEventTime(from, nowMs);
  if (!to) return !from ? "now" : `${start} – now, ${formatAge(nowMs - from)}`;
  if (!from) return formatEventTime(to, nowMs);
  return from === to ? start : `${start} – ${formatEventTime(to, nowMs)}, ${formatAge(to - from)}`;
}

/** Returns the URL of the History view with the cursor at a timestamp. */
export const historyUrl = (ms) => viewUrl("history", { at: Math.round(ms) });

export class IncidentList {
  /** `onHighlight(ms)` receives the start time of the hovered or focused incident, and null when the user leaves it. */
  constructor(container, { onHighlight = null } = {}) {
    this.rows = new KeyedList(container, {
      key: (incident) => `${incident.kind} ${incident.subject} ${incident.from_ms || incident.to_ms} ${incident.text}`,
      create: (incident) => createRow(incident, onHighlight),
    });
  }

  show(incidents, nowMs) {
    this.rows.show(incidents.map((incident) => ({ ...incident, nowMs })), { isRefresh: true });
  }
}

function createRow(initial, onHighlight) {
  const statusLabel = h("span", { class: "sr-only" });
  const text = h("a");
  const timeRange = h("span", { class: "muted" });
  const root = h("li", {}, statusLabel, text, timeRange);
  if (onHighlight) {
    for (const name of ["pointerenter", "focusin"]) root.addEventListener(name, () => onHighlight(initial.from_ms || initial.to_ms));
    for (const name of ["pointerleave", "focusout"]) root.addEventListener(name, () => onHighlight(null));
  }
  const update = (incident) => {
    const isResolved = incident.to_ms > 0;
    setClass(root, `incident ${isResolved ? "resolved" : incident.level}`);
    setText(statusLabel, isResolved ? "" : "Ongoing: ");
    setText(text, incident.text);
    setAttribute(text, "href", historyUrl(incident.from_ms || incident.to_ms || incident.nowMs));
    setText(timeRange, formatTimeRange(incident, incident.nowMs));
  };
  return { root, update };
}
