// Polls this node's status while the tab is visible and notifies listeners. Each request costs the node CPU time and
// many tabs may be open, so data that rarely changes is polled less often.
import { get } from "./api.js";
import { syncClock } from "./clock.js";
import { parseIncidents } from "./incidents.js";

const { document } = globalThis;

const WEEK_S = 7 * 86_400;
/**
 * Resources polled in addition to the status. All are also refreshed one second after the alerts or the leader change.
 */
const SOURCES = [
  { name: "links", path: "/v1/links", intervalMs: 2000, emptyIntervalMs: 30_000, parse: ({ links }) => links },
  {
    name: "fleet",
    path: "/v1/agents/summary",
    intervalMs: 5000,
    emptyIntervalMs: 30_000,
    parse: (summary) => summary,
    isEmpty: ({ agents, groups }) => !agents.length && !groups.length,
  },
  { name: "incidents", path: `/v1/history/events?seconds=${WEEK_S}&limit=200`, intervalMs: 10_000, emptyIntervalMs: 10_000, parse: parseIncidents },
];
const EMPTY_FLEET = { agents: [], groups: [], balancers: [], matches: 0 };
/** For this long after a node's start, balancers and agents are still connecting, so all sources are polled often. */
const STARTUP_MS = 60_000;
const REFRESH_AFTER_CHANGE_MS = 1000;
/** The status is polled every two seconds. This is slightly less to allow for timer jitter. */
const STATUS_INTERVAL_MS = 1900;
const UNREACHABLE_AFTER_MS = 4500;
/** A longer gap between two ticks means that the tab was hidden or frozen, or that the computer was suspended. */
const TICK_GAP_MAX_MS = 2000;
/** Time range of the sparklines. */
export const WINDOW_MS = 60_000;
const AVERAGE_WINDOW_MS = 3500;
/** Samples that are further apart are not joined by a line. */
export const SAMPLE_GAP_MAX_MS = 7000;
/**
 * A node stores a step of its history with its first sample after that step, which can be up to two steps later. Until
 * then, the step continues the previous rate.
 */
export const UNSTORED_STEPS = 3;

/** Samples of per-second rates as {at, entries, flows, keys}, oldest first. Unknown rates are null. */
class RateSamples {
  constructor() {
    this.samples = [];
  }

  /** Adds a sample from the node's own metrics, which it measures once per second. */
  add(at, { entries_per_second: entries = null, flows_per_second: flows = null, keys_per_second: keys = null }) {
    this.samples.push({ at, entries, flows, keys });
    while (at - this.samples[0].at > WINDOW_MS + AVERAGE_WINDOW_MS) this.samples.shift();
  }

  /** Inserts the samples of the node's history that lie between two times, in which the UI did not poll. */
  backfill({ nodes, first_ms: startMs, step_ms: step, count, now_ms: now }, id, fromAt, toAt) {
    const { figures: metrics } = nodes.find((node) => node.id === id) ?? {};
    if (!metrics) return;
    const sampleTime = (index) => performance.now() - (now - startMs - index * step);
    const readRate = (rates, index) => rates[index] ?? (index >= count - UNSTORED_STEPS ? readRate(rates, index - 1) : null);
    const past = Array.from(
      { length: count },
      (_, index) => ({
        at: sampleTime(index),
        entries: readRate(metrics.entries_per_second, index),
        flows: readRate(metrics.flows_per_second, index),
        keys: readRate(metrics.keys_per_second, index),
      }),
    );
    this.samples = [...this.samples, ...past.filter(({ at }) => fromAt < at && at < toAt)].sort((a, b) => a.at - b.at);
  }

  /** Returns the mean rate over the last few seconds. */
  current(name) {
    const newest = this.samples.at(-1)?.at;
    const values = this.samples.filter((sample) => newest - sample.at < AVERAGE_WINDOW_MS && sample[name] !== null).map((sample) => sample[name]);
    return values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null;
  }
}

export class ClusterStore {
  constructor() {
    this.status = null;
    this.rates = new RateSamples();
    this.lastSeenAt = -Infinity;
    this.lastTickAt = -Infinity;
    /** Time at which polling last resumed. The time before it does not count toward the unreachable timeout. */
    this.resumedAt = -Infinity;
    this.connection = "connecting";
    this.listeners = [];
    this.isPolling = false;
    /** The links to other datacenters. */
    this.links = [];
    /** The agents, the groups of balancers, and the balancers with a problem. */
    this.fleet = EMPTY_FLEET;
    /** The latest incidents. */
    this.incidents = [];
    this.sources = SOURCES.map((source) => ({ ...source, nextAt: -Infinity }));
    /** Serialized leader, term and alerts of the last status, for change detection. */
    this.fingerprint = "";
  }

  /** Whether the node is unreachable or rejects the session. The data is then stale and actions are disabled. */
  get isDisconnected() {
    return this.connection === "unreachable" || this.connection === "unauthorized";
  }

  get agents() {
    return this.fleet.agents;
  }

  get isTimedOut() {
    return performance.now() - Math.max(this.lastSeenAt, this.resumedAt) > UNREACHABLE_AFTER_MS;
  }

  onChange(listener) {
    this.listeners.push(listener);
  }

  start() {
    document.addEventListener("visibilitychange", () => this.tick());
    setInterval(() => this.tick(), 1000);
    this.tick();
  }

  /** Runs once per second and starts the requests that are due. */
  tick() {
    if (document.hidden || this.connection === "unauthorized") return; // without a session, every request would be rejected
    const now = performance.now();
    if (now - this.lastTickAt > TICK_GAP_MAX_MS) this.resumedAt = now;
    this.lastTickAt = now;
    if (now - this.lastSeenAt >= STATUS_INTERVAL_MS) this.pollStatus();
    if (this.status && this.isTimedOut) this.setConnection("unreachable");
    if (!this.isDisconnected) { for (const source of this.sources) if (now >= source.nextAt) this.pollSource(source); }
    this.notify();
  }

  async pollSource(source) {
    source.nextAt = Infinity;
    let waitMs = source.intervalMs;
    try {
      const items = source.parse(await get(source.path));
      this[source.name] = items;
      if (source.isEmpty?.(items) ?? !items.length) waitMs = source.emptyIntervalMs;
      if (this.status?.uptime_ms < STARTUP_MS) waitMs = Math.min(waitMs, STATUS_INTERVAL_MS);
    } catch {
      // Ignore the error: the status poll detects failures.
    }
    source.nextAt = Math.min(source.nextAt, performance.now() + waitMs);
  }

  async pollStatus() {
    if (this.isPolling) return;
    this.isPolling = true;
    try {
      this.handleStatus(await get("/v1/status"));
    } catch (error) {
      if (error.status === 401) this.setConnection("unauthorized");
      else if (this.isTimedOut || !this.status) this.setConnection("unreachable");
    } finally {
      this.isPolling = false;
    }
  }

  handleStatus(status) {
    const previousAt = this.lastSeenAt;
    this.lastSeenAt = performance.now();
    this.lastSeenEpochMs = Date.now();
    syncClock(status.now_ms);
    if (this.lastSeenAt - previousAt >= SAMPLE_GAP_MAX_MS) this.backfillRates(status.id, previousAt, this.lastSeenAt);
    const fingerprint = JSON.stringify([status.leader, status.term, status.headline?.concerns.map(({ kind, subject }) => [kind, subject])]);
    if (fingerprint !== this.fingerprint) {
      for (const source of this.sources) source.nextAt = Math.min(source.nextAt, this.lastSeenAt + REFRESH_AFTER_CHANGE_MS);
    }
    this.fingerprint = fingerprint;
    this.status = status;
    this.rates.add(this.lastSeenAt, status.figures?.[status.id] ?? {});
    this.connection = "live";
    this.notify();
  }

  /** Covers the time before the UI was opened, or in which the tab was hidden or the node did not respond. */
  async backfillRates(id, fromAt, toAt) {
    const metricParams = ["entries", "flows", "keys"].map((name) => `figure=${name}_per_second`).join("&");
    const series = await get(`/v1/history?seconds=60&points=12&${metricParams}`).catch(() => null);
    if (series) this.rates.backfill(series, id, fromAt, toAt);
  }

  setConnection(connection) {
    this.connection = connection;
    this.notify();
  }

  notify() {
    for (const listener of this.listeners) listener(this);
  }
}
