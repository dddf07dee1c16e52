// History view: up to 24 hours of metrics for all nodes, annotated with events. The nodes store both.
import { get, queryString } from "./api.js";
import { Chart } from "./chart.js";
import { clusterNow } from "./clock.js";
import { byId, h, setAttribute, setText } from "./dom.js";
import { formatBytes, formatCompact, formatDuration, formatPercent } from "./format.js";
import { IncidentList, parseIncidents } from "./incidents.js";
import { PollingView } from "./polling-view.js";
import { viewUrl } from "./router.js";

const RANGES = [
  [900, "15 minutes"],
  [3600, "1 hour"],
  [21_600, "6 hours"],
  [86_400, "24 hours"],
];
const DEFAULT_RANGE_S = 3600;
const POINTS = 240;
const perSecond = (value) => `${formatCompact(value)}/s`;
const milliseconds = (value) => (value < 10 ? `${value.toFixed(1)} ms` : formatDuration(value));
const METRICS = [
  { name: "entries_per_second", label: "Log entries", format: perSecond },
  { name: "flows_per_second", label: "Flow updates", format: perSecond },
  { name: "keys_per_second", label: "Key writes", format: perSecond },
  { name: "commit_ms", label: "Write latency (median)", format: milliseconds },
  { name: "commit_p99_ms", label: "Write latency (p99)", format: milliseconds },
  { name: "sync_ms", label: "fsync latency", format: milliseconds },
  { name: "flows", label: "Flows", format: formatCompact },
  { name: "keys", label: "Keys", format: formatCompact },
  { name: "processor", label: "CPU (% of one core)", format: formatPercent },
  { name: "memory_bytes", label: "Memory", format: formatBytes, base: 1024 },
  { name: "disk_free_bytes", label: "Free disk space", format: formatBytes, base: 1024 },
  { name: "log_bytes", label: "Log size", format: formatBytes, base: 1024 },
  { name: "lag_entries", label: "Replication lag (entries)", format: formatCompact },
  { name: "link_lag_ms", label: "Link lag", format: milliseconds },
];

export class HistoryView extends PollingView {
  constructor(router, store) {
    super();
    this.store = store;
    this.seconds = DEFAULT_RANGE_S;
    this.buttons = RANGES.map(([seconds, text]) => h("button", { type: "button", onclick: () => router.go(this.url(seconds)) }, text));
    byId("history-ranges").append(...this.buttons);
    this.charts = METRICS.map((metric) => new Chart({ ...metric, onMove: (index) => this.setCursor(index) }));
    byId("history-charts").append(...this.charts.map((chart) => chart.root));
    this.incidents = new IncidentList(byId("history-events"), { onHighlight: (ms) => this.setCursorTime(ms) });
  }

  url(seconds = this.seconds) {
    return viewUrl("history", { seconds: seconds === DEFAULT_RANGE_S ? "" : seconds });
  }

  open(parameters) {
    const requested = Number.parseInt(parameters.get("seconds"), 10);
    this.cursorMs = Number.parseInt(parameters.get("at"), 10) || 0;
    const minSeconds = this.cursorMs ? (clusterNow() - this.cursorMs) / 1000 : DEFAULT_RANGE_S;
    const smallestRange = RANGES.find(([seconds]) => seconds >= Math.max(minSeconds, DEFAULT_RANGE_S)) ?? RANGES.at(-1);
    this.seconds = RANGES.some(([seconds]) => seconds === requested) ? requested : smallestRange[0];
    this.buttons.forEach((button, index) => setAttribute(button, "aria-pressed", String(RANGES[index][0] === this.seconds)));
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const { seconds } = this;
    const errorMessage = byId("history-error");
    try {
      const [series, eventLog] = await Promise.all([
        get(`/v1/history${queryString({ seconds, points: POINTS, figure: METRICS.map((metric) => metric.name) })}`),
        get(`/v1/history/events${queryString({ seconds })}`),
      ]);
      if (!this.isOpen || seconds !== this.seconds) return;
      for (const node of series.nodes) node.isUnreachable = this.store.status?.peers.some(({ id, connected }) => id === node.id && !connected);
      this.series = series;
      const incidents = parseIncidents(eventLog);
      for (const chart of this.charts) chart.draw(series, incidents);
      if (this.cursorMs) this.setCursorTime(this.cursorMs);
      this.incidents.show(incidents, eventLog.now_ms);
      byId("history-none").hidden = incidents.length > 0;
      errorMessage.hidden = series.nodes.length > 0;
      setText(errorMessage, "No data for this time range yet. Nodes record their metrics every few seconds.");
    } catch (error) {
      if (!this.isOpen || seconds !== this.seconds) return;
      errorMessage.hidden = false;
      setText(errorMessage, error.message);
    }
    this.scheduleRefresh(Math.max(5000, seconds * 4));
  }

  setCursor(index) {
    for (const chart of this.charts) chart.setCursor(index);
  }

  /** Moves the cursor of all charts to a timestamp, or hides it if `ms` is null. */
  setCursorTime(ms) {
    if (ms === null || !this.series) return this.setCursor(null);
    const index = Math.floor((ms - this.series.first_ms) / this.series.step_ms);
    return this.setCursor(index >= 0 && index < this.series.count ? index : null);
  }
}
