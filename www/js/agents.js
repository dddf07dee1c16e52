// The table of the agents beside the cluster, with their hosts and their state.
import { byId, h, setClass, setText } from "./dom.js";
import { behind, compact, duration } from "./format.js";
import { Rows } from "./keyed-list.js";

const LEVELS = { ready: "good", "not ready": "warn", silent: "bad" };
const COVERED_LEAST = 0.99;

export class Agents {
  constructor() {
    this.rows = new Rows(byId("agents-rows"), { key: (agent) => agent.instance, make: () => makeRow() });
  }

  update({ agents }) {
    byId("agents").hidden = !agents.length;
    if (agents.length) this.rows.show(agents, { hold: true });
  }
}

function makeRow() {
  const state = h("span");
  const host = h("strong");
  const place = h("span", { class: "faint" });
  const cells = Object.fromEntries([["kind", "Agent"], ["covered", "Covered"], ["waiting", "Waiting"], ["lag", "Behind"], ["about", "What it says"]].map(([name, label]) => [name, h("td", { "data-label": label })]));
  for (const name of ["covered", "waiting", "lag"]) setClass(cells[name], "num");
  const root = h("tr", {}, cells.kind, h("td", { class: "clip", "data-label": "Host" }, host, " ", place), h("td", { "data-label": "State" }, state), cells.covered, cells.waiting, cells.lag, cells.about);
  return {
    root,
    update(agent) {
      setText(cells.kind, agent.kind);
      setText(host, agent.host);
      setText(place, agent.place);
      setText(state, agent.state);
      setClass(state, `role ${LEVELS[agent.state] ?? "idle"}`);
      setText(cells.covered, agent.coverage === null ? "–" : `${(Math.floor(agent.coverage * 1000) / 10).toFixed(1)} %`);
      setClass(cells.covered, `num${agent.coverage !== null && agent.coverage < COVERED_LEAST ? " late" : ""}`);
      setText(cells.waiting, compact(agent.waiting));
      setText(cells.lag, agent.lag_ms < 1000 ? duration(agent.lag_ms) : behind(agent.lag_ms));
      setText(cells.about, agent.state === "silent" ? `has said nothing for ${duration(agent.heard_ms)}` : agent.problem || agent.about);
    },
  };
}
