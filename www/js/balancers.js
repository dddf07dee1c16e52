// The load balancers that use a flow affinity: one row per name, and the individual ones with a problem or that match
// the search. The node selects and limits both, so the page stays small for any fleet.
import { get } from "./api.js";
import { STATE_LEVELS } from "./agents.js";
import { byId, h, setClass, setText } from "./dom.js";
import { formatCompact, formatCount, formatDuration } from "./format.js";
import { KeyedList } from "./keyed-list.js";

const SEARCH_DELAY_MS = 200;

export class BalancerTables {
  constructor() {
    this.search = byId("balancers-search");
    this.groups = new KeyedList(byId("balancer-groups"), { key: (group) => group.name, create: createGroupRow });
    this.rows = new KeyedList(byId("balancer-rows"), { key: (balancer) => balancer.instance, create: createBalancerRow });
    this.fleet = null;
    this.search.addEventListener("input", () => {
      clearTimeout(this.timer);
      this.timer = setTimeout(() => this.showBalancers(), SEARCH_DELAY_MS);
    });
  }

  update({ fleet }) {
    if (fleet === this.fleet) return;
    this.fleet = fleet;
    byId("balancers").hidden = !fleet.groups.length;
    this.groups.show(fleet.groups, { isRefresh: true });
    this.showBalancers();
  }

  find(text) {
    this.search.value = text;
    this.showBalancers();
  }

  async showBalancers() {
    const text = this.search.value.trim();
    const { balancers = [], matches = 0, error } = text
      ? await get(`/v1/agents/summary?search=${encodeURIComponent(text)}`).catch((error) => ({ error }))
      : this.fleet;
    if (text !== this.search.value.trim()) return; // a newer search has started
    this.rows.show(balancers, { isRefresh: true });
    byId("balancer-list").hidden = !balancers.length;
    const subject = matches > 1 ? `${formatCount(matches)} balancers` : `${matches || "No"} balancer`;
    const [singular, plural] = text ? ["matches", "match"] : ["has a problem", "have a problem"];
    const limit = matches > balancers.length ? `; showing the first ${balancers.length}` : "";
    setText(byId("balancers-note"), error ? `The search failed: ${error.message}` : `${subject} ${matches > 1 ? plural : singular}${limit}.`);
  }
}

const numberCell = (label) => h("td", { class: "num", "data-label": label });

/** Creates the cells that groups and balancers have in common. */
function createCounters() {
  const cells = ["Lag", "Claims", "Fallbacks", "Conflicts"].map(numberCell);
  const [lag, claims, fallbacks, conflicts] = cells;
  const update = (item) => {
    setText(lag, item.state === "silent" ? "–" : formatDuration(item.lag_ms));
    setText(claims, formatCompact(item.claims));
    setText(fallbacks, formatCompact(item.fallbacks));
    setText(conflicts, formatCompact(item.conflicts));
    setClass(conflicts, item.recent_conflicts ? "num degraded" : "num");
  };
  return { cells, update };
}

function createGroupRow() {
  const name = h("strong");
  const size = numberCell("Balancers");
  const state = h("span");
  const counters = createCounters();
  return {
    root: h("tr", {}, h("td", { class: "clip", "data-label": "Name" }, name), h("td", { "data-label": "State" }, state), size, ...counters.cells),
    update(group) {
      const problems = [[group.silent, "silent"], [group.not_ready, "not ready"]].filter(([count]) => count);
      setText(name, group.name);
      setText(size, formatCount(group.balancers));
      setText(state, problems.map(([count, label]) => `${formatCount(count)} ${label}`).join(", ") || "all ready");
      setClass(state, `role ${problems.length ? "warn" : "good"}`);
      counters.update(group);
    },
  };
}

function createBalancerRow() {
  const name = h("td", { class: "clip", "data-label": "Name" });
  const host = h("strong");
  const place = h("span", { class: "muted" });
  const state = h("span");
  const details = h("td", { class: "clip", "data-label": "Details" });
  const counters = createCounters();
  return {
    root: h(
      "tr",
      {},
      name,
      h("td", { class: "clip", "data-label": "Host" }, host, " ", place),
      h("td", { "data-label": "State" }, state),
      ...counters.cells,
      details,
    ),
    update(balancer) {
      setText(name, balancer.name);
      setText(host, balancer.host);
      setText(place, balancer.place);
      setText(state, balancer.state);
      setClass(state, `role ${STATE_LEVELS[balancer.state] ?? "idle"}`);
      setText(details, describe(balancer));
      counters.update(balancer);
    },
  };
}

function describe({ state, heard_ms: heardMs, problem, recent_conflicts: conflicts, about }) {
  if (state === "silent") return `no report for ${formatDuration(heardMs)}`;
  return problem || (conflicts ? `${formatCount(conflicts)} ${conflicts > 1 ? "conflicts" : "conflict"} in the last 5 minutes` : about);
}
