// A small curve with an area below it, without a scale.
import { shape } from "./dom.js";

/** {svg, draw(points, most)}: draws points {x: 0 to 1, value}, of which the highest is `most`; null: not known. */
export function makeCurve() {
  const svg = shape("svg", { viewBox: "0 0 1000 34", preserveAspectRatio: "none", "aria-hidden": "true" });
  const [area, line] = ["area", "line"].map((name) => shape("path", { class: name }));
  svg.append(area, line);
  const draw = (points, most) => {
    const runs = [[]];
    for (const { x, value } of points) {
      if (value === null) runs.push([]);
      else runs.at(-1).push(`${(1000 * x).toFixed(1)} ${(32 - (30 * value) / most).toFixed(1)}`);
    }
    const known = runs.filter((run) => run.length);
    const xOf = (point) => point.split(" ")[0];
    line.setAttribute("d", known.map((run) => `M${run.join("L")}${run.length === 1 ? "h1" : ""}`).join(""));
    area.setAttribute("d", known.map((run) => `M${xOf(run[0])} 34L${run.join("L")}L${xOf(run.at(-1))} 34Z`).join(""));
  };
  return { svg, draw };
}
