// Graphs of all nodes' figures for up to a day, with marks for events. The nodes store both.
import { get, query } from "./api.js";
import { Chart } from "./chart.js";
import { clusterNow } from "./clock.js";
import { byId, h, setAttribute, setText } from "./dom.js";
import { bytes, compact, duration, share } from "./format.js";
import { IncidentList, incidentsOf } from "./incidents.js";
import { Repeating } from "./polling-view.js";
import { address } from "./router.js";

const RANGES = [
  [900, "15 minutes"],
  [3600, "1 hour"],
  [21_600, "6 hours"],
  [86_400, "24 hours"],
];
const USUAL = 3600;
const POINTS = 240;
const perSecond = (value) => `${compact(value)}/s`;
const milliseconds = (value) => (value < 10 ? `${value.toFixed(1)} ms` : duration(value));
const FIGURES = [
  { name: "entries_per_second", label: "Log entries", show: perSecond },
  { name: "flows_per_second", label: "Flow updates", show: perSecond },
  { name: "keys_per_second", label: "Key writes", show: perSecond },
  { name: "commit_ms", label: "Write latency (median)", show: milliseconds },
  { name: "commit_p99_ms", label: "Write latency (p99)", show: milliseconds },
  { name: "sync_ms", label: "fsync latency", show: milliseconds },
  { name: "flows", label: "Flows", show: compact },
  { name: "keys", label: "Keys", show: compact },
  { name: "processor", label: "CPU (of one core)", show: share },
  { name: "memory_bytes", label: "Memory", show: bytes, base: 1024 },
  { name: "disk_free_bytes", label: "Free on the disk", show: bytes, base: 1024 },
  { name: "log_bytes", label: "Size of the log", show: bytes, base: 1024 },
  { name: "lag_entries", label: "Entries behind", show: compact },
  { name: "link_lag_ms", label: "Behind other datacenters", show: milliseconds },
];

export class History extends Repeating {
  constructor(router) {
    super();
    this.seconds = USUAL;
    this.buttons = RANGES.map(([seconds, text]) => h("button", { type: "button", onclick: () => router.go(this.address(seconds)) }, text));
    byId("history-ranges").append(...this.buttons);
    this.charts = FIGURES.map((figure) => new Chart({ ...figure, onMove: (place) => this.mark(place) }));
    byId("history-charts").append(...this.charts.map((chart) => chart.root));
    this.incidents = new IncidentList(byId("history-events"), { onMark: (ms) => this.markTime(ms) });
  }

  address(seconds = this.seconds) {
    return address("history", { seconds: seconds === USUAL ? "" : seconds });
  }

  open(parameters) {
    const asked = Number.parseInt(parameters.get("seconds"), 10);
    this.at = Number.parseInt(parameters.get("at"), 10) || 0;
    const least = this.at ? (clusterNow() - this.at) / 1000 : USUAL;
    const fitting = RANGES.find(([seconds]) => seconds >= Math.max(least, USUAL)) ?? RANGES.at(-1);
    this.seconds = RANGES.some(([seconds]) => seconds === asked) ? asked : fitting[0];
    this.buttons.forEach((button, place) => setAttribute(button, "aria-pressed", String(RANGES[place][0] === this.seconds)));
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const { seconds } = this;
    const problem = byId("history-problem");
    try {
      const [series, told] = await Promise.all([get(`/v1/history${query({ seconds, points: POINTS, figure: FIGURES.map((figure) => figure.name) })}`), get(`/v1/history/events${query({ seconds })}`)]);
      if (!this.isOpen || seconds !== this.seconds) return;
      this.series = series;
      const incidents = incidentsOf(told);
      for (const chart of this.charts) chart.draw(series, incidents);
      if (this.at) this.markTime(this.at);
      this.incidents.show(incidents, told.now_ms);
      byId("history-none").hidden = incidents.length > 0;
      problem.hidden = series.nodes.length > 0;
      setText(problem, "Nothing is known of this time yet: the nodes write down their figures every few seconds.");
    } catch (error) {
      if (!this.isOpen || seconds !== this.seconds) return;
      problem.hidden = false;
      setText(problem, error.status === 404 ? "This node is of a version that keeps no history." : error.message);
    }
    this.repeat(Math.max(5000, seconds * 4));
  }

  mark(place) {
    for (const chart of this.charts) chart.mark(place);
  }

  /** Puts the cursor of all charts at a moment; null: takes it away. */
  markTime(ms) {
    if (ms === null || !this.series) return this.mark(null);
    const place = Math.floor((ms - this.series.first_ms) / this.series.step_ms);
    return this.mark(place >= 0 && place < this.series.count ? place : null);
  }
}
