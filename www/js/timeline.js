// The last hour: a band for each node, each direction of a link, and the agents, with its problems in colour. Below
// them a curve of how long a write took. So what broke first is the leftmost colour.
import { get } from "./api.js";
import { ticksOf } from "./chart.js";
import { makeCurve } from "./area-chart.js";
import { byId, h, setClass, setText } from "./dom.js";
import { behind, duration, minuteOf, share } from "./format.js";
import { graphsAt, spanOf } from "./incidents.js";
import { Rows } from "./keyed-list.js";

export const HOUR_MS = 3_600_000;
const POINTS = 120;
const REFRESH_MS = 30_000;
/** The latest points, of which the nodes may not have told yet. */
const FRESH = 2;
const LEVELS = ["info", "good", "unknown", "warn", "bad"];
const worse = (a, b) => (LEVELS.indexOf(a) > LEVELS.indexOf(b) ? a : b);

export class LastHour {
  constructor(router) {
    this.router = router;
    this.bands = new Rows(byId("hour-bands"), { key: (band) => band.name, make: () => this.makeBand() });
    /** Node → the times [from, to] of the last hour of which no node knows its figures; null: those of any node. Nothing is known yet. */
    this.gaps = new Map([[null, [[null, null]]]]);
    this.loadedAt = -Infinity;
    this.curve = makeCurve();
    byId("hour-curve").append(this.curve.svg);
    byId("hour-curve").addEventListener("click", (event) => this.go(event));
  }

  update({ status, links, agents, incidents, cut }) {
    const nowMs = status.now_ms;
    const problems = incidents.filter(({ level, to_ms: to, from_ms: from }) => level !== "info" && level !== "good" && (!to || (from !== to && nowMs - to < HOUR_MS)));
    const about = (test) => problems.filter(test);
    const nodes = [{ ...status, connected: true }, ...status.peers].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const bands = nodes.map((node) => {
      const { processor } = (node.connected && status.figures?.[node.id]) || {};
      const value = node.connected ? (Number.isFinite(processor) ? `${share(processor)} cpu` : "") : "no answer";
      return { name: node.name, gaps: this.gaps.get(node.id), note: node.id === status.leader ? "leads" : "", value, problems: about(({ kind, subject }) => subject === node.name && !kind.startsWith("link-") && !kind.startsWith("agent-")) };
    });
    for (const link of links) {
      const there = link.datacenter;
      const ofLink = (isOut) => about(({ kind, subject }) => subject === there && kind.startsWith("link-") && kind.startsWith("link-out-") === isOut);
      bands.push({ name: `${there} → ${status.datacenter}`, value: link.state === "live" ? `${behind(link.lagMs)} behind` : link.state, problems: ofLink(false) });
      bands.push({ name: `${status.datacenter} → ${there}`, value: link.outState === "live" ? `${behind(link.outLagMs)} behind` : link.outState, problems: ofLink(true) });
    }
    if (agents.length) {
      const silent = agents.filter(({ state }) => state !== "ready").length;
      bands.push({ name: "agents", note: String(agents.length), value: silent ? `${silent} not ready` : "all ready", problems: about(({ kind }) => kind.startsWith("agent-")) });
    }
    this.bands.show(bands.map((band) => ({ ...band, gaps: band.gaps ?? this.gaps.get(null), nowMs })));
    this.nowMs = nowMs;
    if (!cut && performance.now() - this.loadedAt > REFRESH_MS) this.load();
  }

  makeBand() {
    const name = h("span", { class: "band-name" });
    const note = h("span", { class: "faint" });
    const bar = h("span", { class: "band", "aria-hidden": "true", onclick: (event) => this.go(event) });
    const value = h("span", { class: "band-value" });
    const told = h("span", { class: "unseen" });
    const root = h("li", {}, h("span", {}, name, " ", note), bar, value, told);
    let drawn = "";
    const update = (band) => {
      const level = band.problems.filter(({ to_ms: to }) => !to).reduce((worst, one) => worse(worst, one.level), "good");
      setClass(root, `band-row ${level}`);
      setText(name, band.name);
      setText(note, band.note ?? "");
      setText(value, band.value);
      setText(told, band.problems.map((one) => `${one.text}, ${spanOf(one, band.nowMs)}`).join("; "));
      const unknown = band.gaps.map(([from, to]) => ({ level: "unknown", text: "not known", from_ms: from, to_ms: to, times: 1 }));
      const spans = [...unknown, ...band.problems.flatMap((one) => episodesOf(one, band.nowMs))].map((one) => placed(one, band.nowMs)).sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
      const now = JSON.stringify(spans);
      if (now === drawn) return;
      drawn = now;
      bar.replaceChildren(...spans.map(drawSpan));
    };
    return { root, update };
  }

  /** Shows the graphs of the moment that was clicked. */
  go(event) {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    this.router.go(graphsAt(this.nowMs - HOUR_MS * (1 - (event.clientX - left) / width)));
  }

  async load() {
    this.loadedAt = performance.now();
    try {
      const series = await get(`/v1/history?seconds=${HOUR_MS / 1000}&points=${POINTS}&figure=commit_ms&figure=processor`);
      this.gaps = gapsOf(series);
      this.draw(series);
    } catch {
      // Ignored: the status shows whether the node answers, and older versions have no history.
    }
  }

  /** Draws the slowest node's median of each step. */
  draw({ nodes, count, first_ms: first, step_ms: step, now_ms: now }) {
    const values = Array.from({ length: count }, (_, place) => {
      const known = nodes.map(({ figures }) => figures.commit_ms[place]).filter((value) => value !== null);
      return known.length ? Math.max(...known) : null;
    });
    const known = values.filter((value) => value !== null);
    const usual = [...known].sort((a, b) => a - b)[known.length >> 1];
    const latest = known.at(-1);
    const times = latest / usual;
    byId("hour-writes").hidden = !known.length;
    if (!known.length) return;
    this.curve.draw(values.map((value, place) => ({ x: 1 - (now - first - (place + 0.5) * step) / HOUR_MS, value })), Math.max(10, ...known));
    setText(byId("hour-latest"), `${latest < 10 ? `${latest.toFixed(1)} ms` : duration(latest)}${times >= 3 ? `, ×${Math.round(times)}` : ""}`);
    setClass(byId("hour-latest"), `band-value${times >= 3 && latest > 50 ? " late" : ""}`);
    const ticks = ticksOf(now - HOUR_MS, now).filter((at) => now - at < 0.94 * HOUR_MS && now - at > 0.06 * HOUR_MS);
    byId("hour-axis").replaceChildren(
      ...ticks.map((at) => {
        const tick = h("span", {}, minuteOf(at));
        tick.style.left = `${100 * (1 - (now - at) / HOUR_MS)}%`;
        return tick;
      }),
    );
  }
}

/** The times without figures of each node; null: without those of any node. What began just now may have none yet. */
function gapsOf({ nodes, count, first_ms: first, step_ms: step }) {
  const gapsWhere = (isUnknown) => {
    const gaps = [];
    for (let place = 0; place < count - FRESH; place += 1) {
      if (!isUnknown(place)) continue;
      if (gaps.at(-1)?.[1] === first + place * step) gaps.at(-1)[1] += step;
      else gaps.push([place ? first + place * step : null, first + (place + 1) * step]);
    }
    return gaps;
  };
  const isMissing = ({ figures }, place) => figures.processor[place] === null;
  return new Map([[null, gapsWhere((place) => nodes.every((node) => isMissing(node, place)))], ...nodes.map((node) => [node.id, gapsWhere((place) => isMissing(node, place))])]);
}

/**
 * The periods of the last hour in which an incident's problem was present. A problem whose start is not known yet has
 * only just been found.
 */
function episodesOf(incident, nowMs) {
  const episodes = incident.episodes?.length ? incident.episodes : [incident];
  const visible = episodes.filter(({ to_ms: to }) => !to || nowMs - to < HOUR_MS);
  return visible.map(({ from_ms: from, to_ms: to }) => ({ ...incident, from_ms: from || to || nowMs, to_ms: to, times: 1 }));
}

/** Where a problem is on its band, in thousandths. Its end, and the start of a short one, may be drawn too wide. */
function placed({ level, text, from_ms: from, to_ms: to, times }, nowMs) {
  const place = (ms) => Math.min(1000, Math.max(0, Math.round(1000 * (1 - (nowMs - ms) / HOUR_MS))));
  const left = place(from || nowMs - HOUR_MS);
  return { level, left, width: place(to || nowMs) - left, title: `${text}\n${spanOf({ from_ms: from, to_ms: to, times }, nowMs).replace(/, \d.*/, "")}` };
}

function drawSpan({ level, left, width, title }) {
  const span = h("i", { class: level, title });
  span.style.left = `min(${left / 10}%, 100% - 3px)`;
  span.style.width = `max(${width / 10}%, 3px)`;
  return span;
}
