// State timeline of the last hour, or since the start of a younger cluster. It has one band per node, per link
// direction and for the agents, colored during incidents. A write latency chart follows.
// The leftmost colored span shows what failed first.
import { get } from "./api.js";
import { createAreaChart } from "./area-chart.js";
import { timeTicks } from "./chart.js";
import { UNSTORED_STEPS } from "./cluster-store.js";
import { byId, h, setClass, setText } from "./dom.js";
import { formatDuration, formatLag, formatMinute, formatPercent } from "./format.js";
import { findClusterStart, formatTimeRange, historyUrl, LEVELS, splitEpisodes } from "./incidents.js";
import { KeyedList } from "./keyed-list.js";

export const HOUR_MS = 3_600_000;
const POINTS = 120;
const SPAN_MIN_MS = 10_000;
/** The shortest time range that the history API accepts. */
const HISTORY_MIN_S = 60;
const REFRESH_MIN_MS = 2000;
const maxLevel = (a, b) => (LEVELS.indexOf(a) > LEVELS.indexOf(b) ? a : b);

export class Timeline {
  constructor(router) {
    this.router = router;
    this.bands = new KeyedList(byId("timeline-bands"), { key: (band) => band.name, create: () => this.createBand() });
    /**
     * Maps a node ID to the [from, to] ranges for which no node has its metrics. The null key holds the ranges without
     * metrics of any node. Initially the entire hour is unknown.
     */
    this.gaps = new Map([[null, [[null, null]]]]);
    this.loadedAt = -Infinity;
    this.spanMs = HOUR_MS;
    this.latencyChart = createAreaChart();
    byId("latency-chart").append(this.latencyChart.svg);
    byId("latency-chart").addEventListener("click", (event) => this.openHistory(event));
  }

  update({ status, links, agents, fleet, incidents, isDisconnected }) {
    const nowMs = status.now_ms;
    this.spanMs = Math.max(SPAN_MIN_MS, Math.min(HOUR_MS, nowMs - findClusterStart(incidents)));
    setText(byId("timeline-title"), this.spanMs < HOUR_MS ? "Since the start" : "Last hour");
    const recent = incidents.filter(({ level, to_ms: to, from_ms: from }) =>
      level !== "info" && level !== "good" && (!to || (from !== to && nowMs - to < HOUR_MS))
    );
    const incidentsWhere = (predicate) => recent.filter(predicate);
    const nodes = [{ ...status, connected: true }, ...status.peers].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const bands = nodes.map((node) => {
      const { processor: cpu } = (node.connected && status.figures?.[node.id]) || {};
      const value = node.connected ? (Number.isFinite(cpu) ? `${formatPercent(cpu)} CPU` : "") : "unreachable";
      return {
        name: node.name,
        gaps: this.gaps.get(node.id),
        note: node.id === status.leader ? "leader" : "",
        value,
        incidents: incidentsWhere(({ kind, subject }) => subject === node.name && !kind.startsWith("link-") && !kind.startsWith("agent-")),
      };
    });
    for (const link of links) {
      const remote = link.datacenter;
      const linkIncidents = (isOutbound) =>
        incidentsWhere(({ kind, subject }) => subject === remote && kind.startsWith("link-") && kind.startsWith("link-out-") === isOutbound);
      // An outage of both directions has only the inbound alert. Once it has ended, no record shows whether it was one.
      const outages = linkIncidents(false).filter(({ kind, to_ms: to }) => kind === "link-down" && (to || link.outState === link.state))
        .map((incident) => (incident.to_ms ? { ...incident, level: "unknown" } : incident));
      bands.push({
        name: `${remote} → ${status.datacenter}`,
        value: link.state === "live" ? `${formatLag(link.lagMs)} behind` : link.state,
        incidents: linkIncidents(false),
      });
      bands.push({
        name: `${status.datacenter} → ${remote}`,
        value: link.outState === "live" ? `${formatLag(link.outLagMs)} behind` : link.outState,
        incidents: [...linkIncidents(true), ...outages],
      });
    }
    if (fleet.groups.length) {
      const sum = (field) => fleet.groups.reduce((total, group) => total + group[field], 0);
      const notReady = sum("balancers") - sum("ready");
      bands.push({
        name: "balancers",
        note: String(sum("balancers")),
        value: notReady ? `${notReady} not ready` : "all ready",
        incidents: incidentsWhere(({ kind }) => kind.startsWith("balancer-")),
      });
    }
    if (agents.length) {
      const notReady = agents.filter(({ state }) => state !== "ready").length;
      bands.push({
        name: "agents",
        note: String(agents.length),
        value: notReady ? `${notReady} not ready` : "all ready",
        incidents: incidentsWhere(({ kind }) => kind.startsWith("agent-")),
      });
    }
    this.bands.show(bands.map((band) => ({ ...band, gaps: band.gaps ?? this.gaps.get(null), nowMs, spanMs: this.spanMs })));
    this.nowMs = nowMs;
    if (!isDisconnected && performance.now() - this.loadedAt > Math.max(REFRESH_MIN_MS, this.spanMs / POINTS)) this.load();
  }

  createBand() {
    const name = h("span", { class: "band-name" });
    const note = h("span", { class: "muted" });
    const bar = h("span", { class: "band", "aria-hidden": "true", onclick: (event) => this.openHistory(event) });
    const value = h("span", { class: "band-value" });
    const description = h("span", { class: "sr-only" });
    const root = h("li", {}, h("span", {}, name, " ", note), bar, value, description);
    let rendered = "";
    const update = (band) => {
      const level = band.incidents.filter(({ to_ms: to }) => !to).reduce((worst, incident) => maxLevel(worst, incident.level), "good");
      setClass(root, `band-row ${level}`);
      setText(name, band.name);
      setText(note, band.note ?? "");
      setText(value, band.value);
      setText(description, band.incidents.map((incident) => `${incident.text}, ${formatTimeRange(incident, band.nowMs)}`).join("; "));
      const unknown = band.gaps.map(([from, to]) => ({ level: "unknown", text: "no data", from_ms: from, to_ms: to }));
      const spans = [...unknown, ...band.incidents.flatMap((incident) => visibleEpisodes(incident, band.nowMs))].map((incident) => layoutSpan(incident, band))
        .sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
      const serialized = JSON.stringify(spans);
      if (serialized === rendered) return;
      rendered = serialized;
      bar.replaceChildren(...spans.map(createSpan));
    };
    return { root, update };
  }

  /** Opens the History view at the clicked time. */
  openHistory(event) {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    this.router.go(historyUrl(this.nowMs - this.spanMs * (1 - (event.clientX - left) / width)));
  }

  async load() {
    this.loadedAt = performance.now();
    try {
      const series = await get(
        `/v1/history?seconds=${Math.max(HISTORY_MIN_S, Math.ceil(this.spanMs / 1000))}&points=${POINTS}&figure=commit_ms&figure=processor`,
      );
      this.gaps = findGaps(series);
      this.draw(series);
    } catch {
      // Ignore the error: the status poll reports an unreachable node.
    }
  }

  /** Draws the highest median write latency of any node for each step. */
  draw({ nodes, count, first_ms: startMs, step_ms: step, now_ms: now }) {
    const values = Array.from({ length: count }, (_, index) => {
      const samples = nodes.map(({ figures: metrics }) => metrics.commit_ms[index]).filter((value) => value !== null);
      return samples.length ? Math.max(...samples) : null;
    });
    const samples = values.filter((value) => value !== null);
    const median = [...samples].sort((a, b) => a - b)[samples.length >> 1];
    const latest = samples.at(-1);
    const ratio = latest / median;
    byId("latency-row").hidden = !samples.length;
    if (!samples.length) return;
    const points = values.map((value, index) => ({ x: Math.min(1, 1 - (now - startMs - (index + 0.5) * step) / this.spanMs), value }));
    const unstored = count - 1 - values.findLastIndex((value) => value !== null);
    if (unstored <= UNSTORED_STEPS) points.splice(count - unstored, unstored, { x: 1, value: latest });
    this.latencyChart.draw(points, Math.max(10, ...samples));
    setText(byId("latency-value"), `${latest < 10 ? `${latest.toFixed(1)} ms` : formatDuration(latest)}${ratio >= 3 ? `, ×${Math.round(ratio)}` : ""}`);
    setClass(byId("latency-value"), `band-value${ratio >= 3 && latest > 50 ? " degraded" : ""}`);
    const ticks = timeTicks(now - this.spanMs, now).filter((timeMs) => now - timeMs < 0.94 * this.spanMs && now - timeMs > 0.06 * this.spanMs);
    byId("timeline-axis").replaceChildren(
      ...ticks.map((timeMs) => {
        const tick = h("span", {}, formatMinute(timeMs));
        tick.style.left = `${100 * (1 - (now - timeMs) / this.spanMs)}%`;
        return tick;
      }),
    );
  }
}

/** Returns the ranges without metrics by node ID, and under null those of all nodes. Skips the most recent points. */
function findGaps({ nodes, count, first_ms: startMs, step_ms: step }) {
  const gapsWhere = (isUnknown) => {
    const gaps = [];
    for (let index = 0; index < count - UNSTORED_STEPS; index += 1) {
      if (!isUnknown(index)) continue;
      if (gaps.at(-1)?.[1] === startMs + index * step) gaps.at(-1)[1] += step;
      else gaps.push([index ? startMs + index * step : null, startMs + (index + 1) * step]);
    }
    return gaps;
  };
  const isMissing = ({ figures: metrics }, index) => metrics.processor[index] === null;
  return new Map([
    [null, gapsWhere((index) => nodes.every((node) => isMissing(node, index)))],
    ...nodes.map((node) => [node.id, gapsWhere((index) => isMissing(node, index))]),
  ]);
}

/**
 * Returns the periods of the last hour in which an incident was active. An incident without a start time was only just
 * detected.
 */
function visibleEpisodes(incident, nowMs) {
  const visible = splitEpisodes(incident).filter(({ to_ms: to }) => !to || nowMs - to < HOUR_MS);
  return visible.map(({ from_ms: from, to_ms: to }) => ({ ...incident, episodes: [], from_ms: from || to || nowMs, to_ms: to }));
}

/**
 * Returns the position of an incident on its band, in thousandths. Its end, and the start of a short incident, may be
 * drawn too wide.
 */
function layoutSpan({ level, text, from_ms: from, to_ms: to }, { nowMs, spanMs }) {
  const toPosition = (ms) => Math.min(1000, Math.max(0, Math.round(1000 * (1 - (nowMs - ms) / spanMs))));
  const left = toPosition(from || nowMs - spanMs);
  return {
    level,
    left,
    width: toPosition(to || nowMs) - left,
    title: `${text}\n${formatTimeRange({ from_ms: from, to_ms: to }, nowMs).replace(/, \d.*/, "")}`,
  };
}

function createSpan({ level, left, width, title }) {
  const span = h("i", { class: level, title });
  span.style.left = `min(${left / 10}%, 100% - 3px)`;
  span.style.width = `max(${width / 10}%, 3px)`;
  return span;
}
