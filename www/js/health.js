// Health summary at the top of every view. It comes from the node, except when the node is unreachable, which only the
// browser can detect.
import { formatDuration } from "./format.js";

export const LEVEL_LABELS = { bad: "Critical", warn: "Warning", unknown: "Health unknown" };

/**
 * Returns {level: good|unknown|warn|bad|idle, text, alerts, suggestPeers}. `suggestPeers` is set if the web UI of
 * another node would be more useful.
 */
export function healthSummary(store) {
  const { status, connection } = store;
  if (connection === "unauthorized") return { level: "bad", text: "Unauthorized: your session has expired, or the access tokens have changed.", alerts: [] };
  if (!status) {
    return connection === "unreachable"
      ? { level: "bad", text: "Unreachable: this node is not responding.", alerts: [] }
      : { level: "idle", text: "Loading…", alerts: [] };
  }
  if (connection === "unreachable") {
    const elapsed = formatDuration(5000 * Math.round((Date.now() - store.lastSeenEpochMs) / 5000));
    return { level: "bad", suggestPeers: true, text: `Unreachable: ${status.name} has not responded for ${elapsed}. The data shown is stale.`, alerts: [] };
  }
  const suggestPeers = !status.ready || !status.leader;
  const { concerns: alerts, ...headline } = status.headline;
  return { ...headline, alerts, suggestPeers };
}

/** Returns the title of the browser tab. The most severe alert comes first, because a tab shows only a few words. */
export function documentTitle({ level, alerts }, status, view) {
  const base = `${view ? `${view} – ` : ""}${status.name} in ${status.cluster} – Rocinante`;
  if (level === "good" || level === "idle") return base;
  return alerts.length ? `(${alerts.length}) ${alerts[0].text} – ${base}` : `! ${base}`;
}

/** Returns notices about permanent conditions that the user must not overlook. */
export function persistentNotices(store) {
  const { status } = store;
  if (!status) return [];
  const notices = [];
  if (status.storage === "memory") notices.push({ level: "warn", text: "In-memory storage: this node does not persist data. Its data is lost when it stops." });
  if (status.open_access) {
    notices.push({
      level: "warn",
      text: "Open access: anyone who can reach this node can change the cluster without a token.",
      links: [{ name: "Require tokens", url: "docs/access.md" }],
    });
  }
  return notices;
}
