// Small area chart without axes.
import { svgElement } from "./dom.js";

/** Returns {svg, draw(points, max)}. A point is {x, value}, with x from 0 to 1 and a null value for missing data. */
export function createAreaChart() {
  const svg = svgElement("svg", { viewBox: "0 0 1000 34", preserveAspectRatio: "none", "aria-hidden": "true" });
  const [area, line] = ["area", "line"].map((name) => svgElement("path", { class: name }));
  svg.append(area, line);
  const draw = (points, max) => {
    const segments = [[]];
    for (const { x, value } of points) {
      if (value === null) segments.push([]);
      else segments.at(-1).push(`${(1000 * x).toFixed(1)} ${(32 - (30 * value) / max).toFixed(1)}`);
    }
    const nonEmpty = segments.filter((segment) => segment.length);
    const xOf = (point) => point.split(" ")[0];
    line.setAttribute("d", nonEmpty.map((segment) => `M${segment.join("L")}${segment.length === 1 ? "h1" : ""}`).join(""));
    area.setAttribute("d", nonEmpty.map((segment) => `M${xOf(segment[0])} 34L${segment.join("L")}L${xOf(segment.at(-1))} 34Z`).join(""));
  };
  return { svg, draw };
}
