// Table of the agents that report to the cluster, with their hosts and states.
import { byId, h, setClass, setText } from "./dom.js";
import { formatCompact, formatDuration, formatLag } from "./format.js";
import { KeyedList } from "./keyed-list.js";

export const STATE_LEVELS = { ready: "good", "not ready": "warn", silent: "bad" };
const COVERAGE_MIN = 0.99;

export class AgentTable {
  constructor() {
    this.rows = new KeyedList(byId("agents-rows"), { key: (agent) => agent.instance, create: () => createRow() });
  }

  /** An operator is working on the `evacuatedHosts`, so the states of their agents are no problems. */
  update({ agents }, evacuatedHosts) {
    byId("agents").hidden = !agents.length;
    if (agents.length) this.rows.show(agents.map((agent) => ({ ...agent, isEvacuated: evacuatedHosts.has(agent.host) })), { isRefresh: true });
  }
}

function createRow() {
  const state = h("span");
  const host = h("strong");
  const listenOn = h("span", { class: "muted" });
  const cells = Object.fromEntries(
    [["kind", "Agent"], ["coverage", "Coverage"], ["pending", "Pending"], ["lag", "Lag"], ["details", "Details"]].map((
      [name, label],
    ) => [name, h("td", { "data-label": label })]),
  );
  for (const name of ["coverage", "pending", "lag"]) setClass(cells[name], "num");
  const root = h(
    "tr",
    {},
    cells.kind,
    h("td", { class: "clip", "data-label": "Host" }, host, " ", listenOn),
    h("td", { "data-label": "State" }, state),
    cells.coverage,
    cells.pending,
    cells.lag,
    cells.details,
  );
  return {
    root,
    update(agent) {
      setText(cells.kind, agent.kind);
      setText(host, agent.host);
      setText(listenOn, agent.place);
      setText(state, agent.isEvacuated ? "evacuated" : agent.state);
      setClass(state, `role ${(!agent.isEvacuated && STATE_LEVELS[agent.state]) || "idle"}`);
      setText(cells.coverage, agent.coverage === null ? "–" : `${(Math.floor(agent.coverage * 1000) / 10).toFixed(1)} %`);
      setClass(cells.coverage, `num${!agent.isEvacuated && agent.coverage !== null && agent.coverage < COVERAGE_MIN ? " degraded" : ""}`);
      setText(cells.pending, formatCompact(agent.waiting));
      setText(cells.lag, agent.lag_ms < 1000 ? formatDuration(agent.lag_ms) : formatLag(agent.lag_ms));
      setText(cells.details, agent.state === "silent" ? `no report for ${formatDuration(agent.heard_ms)}` : agent.problem || agent.about);
    },
  };
}
