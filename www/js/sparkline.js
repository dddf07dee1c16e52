// A curve of a rate over the last minute, with its scale and time, and a description for screen readers.
import { ceilingOf } from "./chart.js";
import { h, setText, shape } from "./dom.js";
import { compact } from "./format.js";
import { WINDOW_MS } from "./cluster-store.js";

const WIDTH = 240;
const HEIGHT = 48;
const TOP = 2;
const GAP_MS = 7000;

export class Sparkline {
  /** `label` names the rate. */
  constructor(label) {
    this.label = label;
    this.area = shape("path", { class: "area" });
    this.line = shape("path", { class: "line" });
    this.svg = shape("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
    this.svg.append(shape("path", { class: "scale", d: `M0 ${TOP}H${WIDTH}` }), shape("path", { class: "base", d: `M0 ${HEIGHT - 1}H${WIDTH}` }), this.area, this.line);
    this.most = h("span", { class: "most" });
    const times = h("span", { class: "times" }, h("span", {}, "1 min ago"), h("span", {}, "now"));
    this.root = h("div", { class: "spark", role: "img" }, this.most, this.svg, times);
  }

  /**
   * Draws [{at, value}], oldest first, as of the time `now`. A null, or a time without samples, interrupts the line.
   */
  draw(samples, now) {
    const seen = samples.filter((sample) => now - sample.at <= WINDOW_MS);
    const values = seen.map((sample) => sample.value).filter((value) => value !== null);
    const scale = ceilingOf(Math.max(1, ...values));
    const runs = [];
    let before = null;
    for (const { at, value } of seen) {
      if (value !== null) {
        const point = [(WIDTH * (1 - (now - at) / WINDOW_MS)).toFixed(1), (HEIGHT - 1 - (value / scale) * (HEIGHT - 1 - TOP)).toFixed(1)];
        if (before !== null && at - before < GAP_MS) runs.at(-1).push(point);
        else runs.push([point]);
      }
      before = value === null ? null : at;
    }
    const path = (points) => points.map((point) => point.join(" ")).join("L");
    this.line.setAttribute("d", runs.map((run) => `M${path(run)}`).join(""));
    this.area.setAttribute("d", runs.map((run) => `M${run[0][0]} ${HEIGHT}L${path(run)}V${HEIGHT}Z`).join(""));
    setText(this.most, `${compact(scale)}/s`);
    const span = values.length ? `between ${compact(Math.min(...values))} and ${compact(Math.max(...values))} per second` : "not known";
    this.root.setAttribute("aria-label", `${this.label} in the last minute: ${span}`);
  }
}
