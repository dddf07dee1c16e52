// Time series chart of one metric: a line per node, event annotations, and a cursor that follows the pointer or the
// arrow keys. A table below the chart lists the same values.
import { UNSTORED_STEPS } from "./cluster-store.js";
import { h, setAttribute, setClass, setText, svgElement } from "./dom.js";
import { formatMinute, formatTime } from "./format.js";
import { LEVELS, splitEpisodes } from "./incidents.js";

const WIDTH = 600;
const HEIGHT = 130;
const PADDING_TOP = 6;
const TABLE_ROWS = 30;
const PALETTE_SIZE = 6;
/** Minimum distance between two annotation lines, in viewBox units. */
const ANNOTATION_GAP = 4;

/** Returns the CSS class of a series. After the last color, the palette repeats with dashed lines. */
const seriesClass = (index) => `series-${index % PALETTE_SIZE}${index < PALETTE_SIZE ? "" : " dashed"}`;

const TICK_STEPS_MS = [300_000, 900_000, 7_200_000, 21_600_000];
const TICKS_MAX = 5;
/** Tick labels closer to an edge than this fraction of the width would overflow. */
const EDGE_MARGIN = 0.05;

/** Returns round tick times between `startMs` and `endMs`, aligned to the browser's time zone. */
export function timeTicks(startMs, endMs) {
  const step = TICK_STEPS_MS.find((candidate) => (endMs - startMs) / candidate <= TICKS_MAX) ?? TICK_STEPS_MS.at(-1);
  const zoneOffsetMs = new Date(startMs).getTimezoneOffset() * 60_000;
  const ticks = [];
  for (let timeMs = Math.ceil((startMs - zoneOffsetMs) / step) * step + zoneOffsetMs; timeMs < endMs; timeMs += step) ticks.push(timeMs);
  return ticks;
}

/**
 * Rounds up to 1, 1.5, 2, 3, 5, 7.5 or 10 times a power of 10 (for other bases, to a power of 2), so that the axis does
 * not rescale with every sample.
 */
export function niceCeiling(value, base = 10) {
  if (!(value > 0)) return 1;
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const steps = base === 10 ? [1, 1.5, 2, 3, 5, 7.5, 10] : [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024];
  return (steps.find((step) => step * unit >= value * 0.999999) ?? base) * unit;
}

/** Draws incidents as shaded regions, the worst on top, and point events as vertical lines. Adjacent lines are merged. */
function createAnnotations(incidents, startMs, rangeMs) {
  const toX = (ms) => Math.min(WIDTH, Math.max(0, ((ms - startMs) / rangeMs) * WIDTH));
  const usedSlots = new Set();
  const annotations = [];
  const worstFirst = incidents.flatMap(splitEpisodes).sort((a, b) => LEVELS.indexOf(b.level) - LEVELS.indexOf(a.level));
  for (const { level, from_ms: from, to_ms: to } of worstFirst) {
    const [left, right] = [toX(from || startMs), toX(to || startMs + rangeMs)];
    if (from !== to && level !== "info" && right > 0) {
      annotations.unshift(
        svgElement("rect", { class: `region ${level}`, x: left.toFixed(1), y: 0, width: Math.max(2, right - left).toFixed(1), height: HEIGHT }),
      );
    } else if (from >= startMs && !usedSlots.has(Math.round(left / ANNOTATION_GAP))) {
      usedSlots.add(Math.round(left / ANNOTATION_GAP));
      annotations.push(svgElement("path", { class: `annotation ${level}`, d: `M${left.toFixed(1)} 0V${HEIGHT}` }));
    }
  }
  return annotations;
}

/** Returns a node's latest value, or null if that no longer describes the present. */
const findCurrent = ({ isUnreachable }, values) => (isUnreachable ? null : values.slice(-UNSTORED_STEPS - 1).findLast((value) => value !== null) ?? null);

export class Chart {
  /** `format(value)` formats a value. `onMove(index)` is called when the cursor moves, with null when it leaves. */
  constructor({ name, label, format, base, onMove }) {
    Object.assign(this, { name, label, format, base, onMove });
    this.lines = svgElement("g", { class: "lines" });
    this.annotations = svgElement("g", { class: "annotations" });
    this.cursor = svgElement("path", { class: "cursor", d: "" });
    this.svg = svgElement("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
    this.svg.append(
      svgElement("path", { class: "gridline", d: `M0 ${PADDING_TOP}H${WIDTH}M0 ${(HEIGHT + PADDING_TOP) / 2}H${WIDTH}` }),
      svgElement("path", { class: "baseline", d: `M0 ${HEIGHT - 1}H${WIDTH}` }),
      this.annotations,
      this.lines,
      this.cursor,
    );
    this.maxLabel = h("span", { class: "axis-max" });
    this.plot = h("div", { class: "plot", role: "slider", tabindex: "0", "aria-label": `${label} over time`, "aria-valuemin": "0" }, this.maxLabel, this.svg);
    this.legend = h("ul", { class: "legend" });
    this.ticks = svgElement("path", { class: "gridline", d: "" });
    this.svg.prepend(this.ticks);
    this.xAxis = h("p", { class: "x-axis" });
    this.body = h("tbody");
    this.head = h("tr");
    this.table = h(
      "details",
      { class: "values" },
      h("summary", {}, "Show as table"),
      h("div", { class: "scroll" }, h("table", {}, h("caption", { class: "sr-only" }, `${label}, newest first`), h("thead", {}, this.head), this.body)),
    );
    this.table.addEventListener("toggle", () => this.renderTable());
    this.root = h("figure", { class: "panel chart" }, h("figcaption", {}, label), this.legend, this.plot, this.xAxis, this.table);
    this.plot.addEventListener("pointermove", (event) => this.onPointerMove(event));
    this.plot.addEventListener("pointerleave", () => onMove(null));
    this.plot.addEventListener("blur", () => onMove(null));
    this.plot.addEventListener("keydown", (event) => this.onKeyDown(event));
  }

  /** Draws a /v1/history response and the incidents of the same time range. */
  draw(series, incidents) {
    this.series = series;
    const { nodes, count, first_ms: startMs, step_ms: step } = series;
    const values = nodes.map((node) => node.figures[this.name]);
    const samples = values.flat().filter((value) => value !== null);
    this.yMax = niceCeiling(Math.max(...samples, 0), this.base);
    this.root.hidden = !samples.length;
    setText(this.maxLabel, this.format(this.yMax));
    this.lines.replaceChildren(
      ...values.map((nodeValues, index) => svgElement("path", { class: `line ${seriesClass(index)}`, d: this.linePath(nodeValues, count) })),
    );
    this.annotations.replaceChildren(...createAnnotations(incidents, startMs, step * count));
    this.drawTicks(startMs, step * count);
    setAttribute(this.plot, "aria-valuemax", String(count - 1));
    if (this.legend.children.length !== nodes.length) {
      this.legend.replaceChildren(...nodes.map((_, index) => h("li", { class: seriesClass(index) }, h("span"), " ", h("strong"))));
    }
    this.setCursor(this.cursorIndex ?? null);
    this.renderTable();
  }

  drawTicks(startMs, rangeMs) {
    const ticks = timeTicks(startMs, startMs + rangeMs).map((timeMs) => [timeMs, (timeMs - startMs) / rangeMs]);
    setAttribute(this.ticks, "d", ticks.map(([, fraction]) => `M${(fraction * WIDTH).toFixed(1)} ${PADDING_TOP}V${HEIGHT}`).join(""));
    this.xAxis.replaceChildren(
      ...ticks.filter(([, fraction]) => fraction > EDGE_MARGIN && fraction < 1 - EDGE_MARGIN).map(([timeMs, fraction]) => {
        const label = h("span", {}, formatMinute(timeMs));
        label.style.setProperty("left", `${(100 * fraction).toFixed(1)}%`);
        return label;
      }),
    );
  }

  linePath(values, count) {
    const points = [];
    let isPenDown = false;
    values.forEach((value, index) => {
      if (value === null) {
        isPenDown = false;
        return;
      }
      const x = (((index + 0.5) / count) * WIDTH).toFixed(1);
      const y = (HEIGHT - 1 - (Math.min(value, this.yMax) / this.yMax) * (HEIGHT - 1 - PADDING_TOP)).toFixed(1);
      const isIsolated = !isPenDown && (values[index + 1] ?? null) === null;
      points.push(`${isPenDown ? "L" : "M"}${x} ${y}${isIsolated ? "h1" : ""}`);
      isPenDown = true;
    });
    return points.join("");
  }

  /** Moves the cursor to a sample and shows its values. With null, hides the cursor and shows the latest values. */
  setCursor(index) {
    this.cursorIndex = index;
    if (!this.series) return;
    const { nodes, count, first_ms: startMs, step_ms: step } = this.series;
    const descriptions = nodes.map((node, nodeIndex) => {
      const values = node.figures[this.name];
      const value = index === null ? findCurrent(node, values) : values[index];
      const [name, valueLabel] = this.legend.children[nodeIndex].querySelectorAll("span, strong");
      setText(name, node.name);
      setText(valueLabel, value === null ? "–" : this.format(value));
      return `${node.name} ${value === null ? "no data" : this.format(value)}`;
    });
    const x = index === null ? 0 : ((index + 0.5) / count) * WIDTH;
    setAttribute(this.cursor, "d", index === null ? "" : `M${x.toFixed(1)} 0V${HEIGHT}`);
    setClass(this.xAxis, index === null ? "x-axis" : "x-axis has-cursor");
    setAttribute(this.xAxis, "data-at", index === null ? null : formatTime(startMs + (index + 0.5) * step));
    setAttribute(this.plot, "aria-valuenow", String(index ?? count - 1));
    setAttribute(this.plot, "aria-valuetext", `${index === null ? "latest" : formatTime(startMs + index * step)}: ${descriptions.join(", ")}`);
  }

  onPointerMove(event) {
    const { left, width } = this.plot.getBoundingClientRect();
    this.moveCursor(Math.floor(((event.clientX - left) / width) * this.series.count));
  }

  onKeyDown(event) {
    const last = this.series.count - 1;
    const current = this.cursorIndex ?? last;
    const target = { ArrowLeft: current - 1, ArrowRight: current + 1, PageUp: current - 10, PageDown: current + 10, Home: 0, End: last }[event.key];
    if (event.key === "Escape") this.onMove(null);
    if (target === undefined) return;
    event.preventDefault();
    this.moveCursor(target);
  }

  moveCursor(index) {
    this.onMove(Math.max(0, Math.min(this.series.count - 1, index)));
  }

  /** Renders the table only while it is expanded, because each metric has hundreds of cells. */
  renderTable() {
    if (!this.table.open || !this.series) return;
    const { nodes, count, first_ms: startMs, step_ms: step } = this.series;
    this.head.replaceChildren(h("th", { scope: "col" }, "Time"), ...nodes.map((node) => h("th", { scope: "col", class: "num" }, node.name)));
    const stride = Math.max(1, Math.ceil(count / TABLE_ROWS));
    const rows = [];
    const last = Math.max(...nodes.map((node) => node.figures[this.name].findLastIndex((value) => value !== null)));
    for (let index = last; index >= 0; index -= stride) {
      const cells = nodes.map((node) => node.figures[this.name][index]);
      if (cells.some((value) => value !== null)) {
        rows.push(h(
          "tr",
          {},
          h("th", { scope: "row" }, formatTime(startMs + index * step)),
          ...cells.map((value) => h("td", { class: "num" }, value === null ? "–" : this.format(value))),
        ));
      }
    }
    this.body.replaceChildren(...rows);
  }
}
