// Health summary at the top of every view. It comes from the node, except when the node is unreachable, which only the
// browser can detect. The overview also includes the outcome of a failover.
import { formatDuration } from "./format.js";

export const LEVEL_LABELS = { bad: "Critical", warn: "Warning", unknown: "Health unknown" };
/** What replaces "Healthy" for an outcome of the failover status. Until that has loaded, the summary is not green. */
const FAILOVER_HEADLINES = {
  loading: () => ({ level: "idle" }),
  unknown: ({ state }) => ({ level: "unknown", text: `It is unknown whether a failover would succeed. ${state}` }),
  unsafe: ({ state }) => ({ level: "warn", text: `Warning: a failover is at risk. ${state}` }),
};

/**
 * Returns {level: good|unknown|warn|bad|idle, text, alerts, suggestPeers}. `suggestPeers` is set if the web UI of
 * another node would be more useful. With alerts, `oneLine` is the text for views that do not list them.
 */
export function healthSummary(store, failoverOutcome) {
  const { status, connection } = store;
  if (connection === "unauthorized") return { level: "bad", text: "Unauthorized: your session has expired, or the access tokens have changed.", alerts: [] };
  if (!status) return connection === "unreachable" ? { level: "bad", text: "Unreachable: this node is not responding.", alerts: [] } : { level: "idle", text: "Loading…", alerts: [] };
  if (connection === "unreachable") {
    const elapsed = formatDuration(5000 * Math.round((Date.now() - store.lastSeenEpochMs) / 5000));
    return { level: "bad", suggestPeers: true, text: `Unreachable: ${status.name} has not responded for ${elapsed}. The data shown is stale.`, alerts: [] };
  }
  const suggestPeers = !status.ready || !status.leader;
  const { concerns: alerts, ...headline } = status.headline ?? legacyHeadline(status);
  const [mostSevere] = alerts;
  if (!mostSevere) return { ...headline, ...FAILOVER_HEADLINES[failoverOutcome]?.(headline), alerts, suggestPeers };
  const label = LEVEL_LABELS[headline.level] ?? headline.level;
  return { ...headline, alerts, oneLine: headline.text, text: [`${label}.`, mostSevere.effect, headline.state].filter(Boolean).join(" "), suggestPeers };
}

/** Builds a `headline` for an older node, which knows only its own alarms. It never reports the cluster as healthy. */
function legacyHeadline(status) {
  const alerts = status.alarms.map((alarm) => createAlert("alarm", "warn", status.name, alarm));
  if (!status.ready) alerts.unshift(createAlert("not-ready", "bad", status.name, `${status.name} is not ready (${status.not_ready_reason || "starting"})`));
  else if (!status.leader) alerts.unshift(createAlert("no-leader", "bad", status.name, `no leader in term ${status.term}`));
  for (const peer of status.peers) if (!peer.connected) alerts.push(createAlert("member-silent", "warn", peer.name, `${peer.name} is not responding`));
  alerts.push(createAlert("untold", "unknown", status.name, `${status.name} runs ${status.version}, which does not report the alarms of other nodes, links and agents`));
  const connected = `${1 + status.peers.filter((peer) => peer.connected).length} of ${1 + status.peers.length} connected.`;
  const state = status.leader ? `${status.leader_name} is the leader in term ${status.term}, ${connected}` : connected;
  return { level: alerts[0].level, concerns: alerts, state, text: `${LEVEL_LABELS[alerts[0].level]}: ${alerts[0].text}. ${state}` };
}

const createAlert = (kind, level, subject, text) => ({ kind, level, subject, text, advice: "", runbook: "", since_ms: 0 });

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
  if (status.open_access) notices.push({ level: "warn", text: "Open access: anyone who can reach this node can change the cluster without a token.", links: [{ name: "Require tokens", url: "docs/access.md" }] });
  return notices;
}
