// Sparkline of a rate over the last minute, with axis labels and a description for screen readers.
import { niceCeiling } from "./chart.js";
import { SAMPLE_GAP_MAX_MS, WINDOW_MS } from "./cluster-store.js";
import { h, setText, svgElement } from "./dom.js";
import { formatCompact } from "./format.js";

const WIDTH = 240;
const HEIGHT = 48;
const PADDING_TOP = 2;

export class Sparkline {
  /** `label` names the rate. */
  constructor(label) {
    this.label = label;
    this.area = svgElement("path", { class: "area" });
    this.line = svgElement("path", { class: "line" });
    this.svg = svgElement("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
    this.svg.append(
      svgElement("path", { class: "gridline", d: `M0 ${PADDING_TOP}H${WIDTH}` }),
      svgElement("path", { class: "baseline", d: `M0 ${HEIGHT - 1}H${WIDTH}` }),
      this.area,
      this.line,
    );
    this.maxLabel = h("span", { class: "axis-max" });
    const xAxis = h("span", { class: "x-axis" }, h("span", {}, "1 min ago"), h("span", {}, "now"));
    this.root = h("div", { class: "spark", role: "img" }, this.maxLabel, this.svg, xAxis);
  }

  /** Draws [{at, value}], oldest first, ending at `now`. A null value or a gap between samples breaks the line. */
  draw(samples, now) {
    const visible = samples.filter((sample) => now - sample.at <= WINDOW_MS);
    const values = visible.map((sample) => sample.value).filter((value) => value !== null);
    const yMax = niceCeiling(Math.max(1, ...values));
    const segments = [];
    let previousAt = null;
    for (const { at, value } of visible) {
      if (value !== null) {
        const point = [(WIDTH * (1 - (now - at) / WINDOW_MS)).toFixed(1), (HEIGHT - 1 - (value / yMax) * (HEIGHT - 1 - PADDING_TOP)).toFixed(1)];
        if (previousAt !== null && at - previousAt < SAMPLE_GAP_MAX_MS) segments.at(-1).push(point);
        else segments.push([point]);
      }
      previousAt = value === null ? null : at;
    }
    const path = (points) => points.map((point) => point.join(" ")).join("L");
    this.line.setAttribute("d", segments.map((segment) => `M${path(segment)}`).join(""));
    this.area.setAttribute("d", segments.map((segment) => `M${segment[0][0]} ${HEIGHT}L${path(segment)}V${HEIGHT}Z`).join(""));
    setText(this.maxLabel, `${formatCompact(yMax)}/s`);
    const range = values.length ? `between ${formatCompact(Math.min(...values))} and ${formatCompact(Math.max(...values))} per second` : "no data";
    this.root.setAttribute("aria-label", `${this.label} in the last minute: ${range}`);
  }
}
