// Keeps this node's status up to date while the page is visible. Each request costs the node some processor time, and
// many pages may be open, so what seldom changes is read seldom.
import { get } from "./api.js";
import { setNow } from "./clock.js";
import { incidentsOf } from "./incidents.js";

const WEEK_S = 7 * 86_400;
/**
 * What the page reads beside the status, and how often. All of it is read a second after a problem or the leader has
 * changed, too.
 */
const SOURCES = [
  { name: "links", path: "/v1/links", everyMs: 2000, emptyMs: 30_000, of: ({ links }) => links },
  { name: "agents", path: "/v1/agents", everyMs: 5000, emptyMs: 30_000, of: ({ agents }) => agents },
  { name: "incidents", path: `/v1/history/events?seconds=${WEEK_S}&limit=200`, everyMs: 10_000, emptyMs: 10_000, of: incidentsOf },
];
const SOON_MS = 1000;
/** The status is read every two seconds. This is less, because timers are not exact. */
const STATUS_MS = 1900;
const SILENCE_MS = 4500;
/** A longer time between two looks means that the tab was hidden or frozen, or that the computer slept. */
const PAUSE_MS = 2000;
/** The time span of the curves. */
export const WINDOW_MS = 60_000;
const NOW_MS = 3500;

/** Rates per second, as {at, entries, flows, keys}, newest last; null: unknown. */
class Rates {
  constructor() {
    this.samples = [];
  }

  /** Takes the node's own figures, which it measures once a second. */
  add(at, { entries_per_second: entries = null, flows_per_second: flows = null, keys_per_second: keys = null }) {
    this.samples.push({ at, entries, flows, keys });
    while (at - this.samples[0].at > WINDOW_MS + NOW_MS) this.samples.shift();
  }

  /** Takes the rates from before the page was open, as the node's history has them. */
  addPast({ nodes, first_ms: first, step_ms: step, count, now_ms: now }, id) {
    const { figures } = nodes.find((node) => node.id === id) ?? {};
    if (!figures) return;
    const begins = this.samples[0]?.at ?? performance.now();
    const at = (place) => performance.now() - (now - first - place * step);
    const past = Array.from({ length: count }, (_, place) => ({ at: at(place), entries: figures.entries_per_second[place], flows: figures.flows_per_second[place], keys: figures.keys_per_second[place] }));
    this.samples.unshift(...past.filter((sample) => sample.at < begins));
  }

  /** The mean rate of the last seconds. */
  now(name) {
    const newest = this.samples.at(-1)?.at;
    const values = this.samples.filter((sample) => newest - sample.at < NOW_MS && sample[name] !== null).map((sample) => sample[name]);
    return values.length ? values.reduce((sum, value) => sum + value, 0) / values.length : null;
  }
}

export class Live {
  constructor() {
    this.status = null;
    this.rates = new Rates();
    this.seenAt = -Infinity;
    this.lookedAt = -Infinity;
    /** When the page last resumed its requests. The node cannot be blamed for the silence before that. */
    this.resumedAt = -Infinity;
    this.link = "connecting";
    this.listeners = [];
    this.polling = false;
    /** The links to other datacenters. */
    this.links = [];
    this.agents = [];
    /** The latest incidents. */
    this.incidents = [];
    this.sources = SOURCES.map((source) => ({ ...source, nextAt: -Infinity }));
    /** The leader and the problems of the last status. */
    this.sign = "";
  }

  /** Whether the page has lost its node: the data is old, and no action is possible. */
  get cut() {
    return this.link === "unreachable" || this.link === "refused";
  }

  get isSilent() {
    return performance.now() - Math.max(this.seenAt, this.resumedAt) > SILENCE_MS;
  }

  onChange(listener) {
    this.listeners.push(listener);
  }

  start() {
    document.addEventListener("visibilitychange", () => this.look());
    setInterval(() => this.look(), 1000);
    this.look();
  }

  /** Runs once a second. */
  look() {
    if (document.hidden || this.link === "refused") return; // without a session each request would be refused
    const now = performance.now();
    if (now - this.lookedAt > PAUSE_MS) this.resumedAt = now;
    this.lookedAt = now;
    if (now - this.seenAt >= STATUS_MS) this.poll();
    if (this.status && this.isSilent) this.setLink("unreachable");
    if (!this.cut) for (const source of this.sources) if (now >= source.nextAt) this.read(source);
    this.tell();
  }

  async read(source) {
    source.nextAt = Infinity;
    let waitMs = source.everyMs;
    try {
      const found = source.of(await get(source.path));
      this[source.name] = found;
      if (!found.length) waitMs = source.emptyMs;
    } catch (error) {
      if (error.status === 404) waitMs = Infinity; // a node of an older version; the status shows whether this one answers
    }
    source.nextAt = Math.min(source.nextAt, performance.now() + waitMs);
  }

  async poll() {
    if (this.polling) return;
    this.polling = true;
    try {
      this.take(await get("/v1/status"));
    } catch (error) {
      if (error.status === 401) this.setLink("refused");
      else if (this.isSilent || !this.status) this.setLink("unreachable");
    } finally {
      this.polling = false;
    }
  }

  take(status) {
    this.seenAt = performance.now();
    this.seenTime = Date.now();
    if (status.now_ms) setNow(status.now_ms); // nodes of an older version do not send it
    if (!this.status) this.readPast(status.id);
    const sign = JSON.stringify([status.leader, status.term, status.headline?.concerns.map(({ kind, subject }) => [kind, subject])]);
    if (sign !== this.sign) for (const source of this.sources) source.nextAt = Math.min(source.nextAt, this.seenAt + SOON_MS);
    this.sign = sign;
    this.status = status;
    this.rates.add(this.seenAt, status.figures?.[status.id] ?? {});
    this.link = "live";
    this.tell();
  }

  async readPast(id) {
    const figures = ["entries", "flows", "keys"].map((name) => `figure=${name}_per_second`).join("&");
    const series = await get(`/v1/history?seconds=60&points=12&${figures}`).catch(() => null); // older versions have no history
    if (series) this.rates.addPast(series, id);
  }

  setLink(link) {
    this.link = link;
    this.tell();
  }

  tell() {
    for (const listener of this.listeners) listener(this);
  }
}
