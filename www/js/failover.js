// The top of the overview: whether a failover would succeed, the recent moves, a picture of the datacenters, and the
// scenarios that are not safe. It is hidden if there is no balancer, or if the user may not read the backends.
import { get } from "./api.js";
import { STATUS_PATH } from "./backend-dialog.js";
import { showLines } from "./backend-row.js";
import { createDatacenterCard } from "./datacenter-card.js";
import { byId, h, setClass, setText } from "./dom.js";
import { arrangeDatacenters, indexPlaces, isRunning, listLinkProblems, listRisks, losesBackends, OUTCOME_LEVELS } from "./failover-model.js";
import { RiskTable } from "./failover-risks.js";
import { formatEventTime } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { beginMove } from "./move-dialog.js";
import { MoveList } from "./move-list.js";
import { hasPermission } from "./permissions.js";
import { PollingView } from "./polling-view.js";
import { viewUrl } from "./router.js";

const QUERY = "?skip_sessions=true&consistency=stale";
const REFRESH_MS = 4000;
const MOVE_REFRESH_MS = 700;
/** The time for which that interval remains after a move has been requested or seen, because the reports follow later. */
const MOVE_AFTERMATH_MS = 5000;
/** An older response is outdated even if no request has failed, as after the tab was hidden. */
const AGE_MAX_MS = 20_000;

export class FailoverPanel extends PollingView {
  constructor(store, router) {
    super();
    this.store = store;
    /** The last responses as {failover, service, selected, backendServices, at}, or null. */
    this.data = null;
    /** The error of the last request, or null. */
    this.error = null;
    /** Identifies the latest call of `load`, so that the response to an earlier one is ignored. */
    this.loadCount = 0;
    this.cards = new KeyedList(byId("datacenters"), { key: ({ name }) => name, create: createDatacenterCard });
    this.moves = new MoveList();
    this.moveSeenAt = -Infinity;
    this.risks = new RiskTable();
    this.select = byId("failover-service");
    this.options = new KeyedList(this.select, { key: ({ name }) => name, create: createOption });
    this.select.addEventListener("change", () => router.go(viewUrl("overview", { service: this.select.value })));
  }

  /** The URL selects a `service`, and marks a `host`. */
  open(parameters) {
    this.service = parameters.get("service") ?? "";
    this.foundHost = parameters.get("host");
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const loadCount = ++this.loadCount;
    const result = await fetchData(this.service).then((data) => ({ data, error: null }), (error) => (isUnavailable(error) ? { data: null, error } : { error }));
    if (!this.isOpen || loadCount !== this.loadCount) return;
    Object.assign(this, result);
    if (result.data?.failover.moves.some(isRunning)) this.moveSeenAt = performance.now();
    if (!isUnavailable(this.error)) this.scheduleRefresh(performance.now() - this.moveSeenAt < MOVE_AFTERMATH_MS ? MOVE_REFRESH_MS : REFRESH_MS);
    this.store.notify();
  }

  async requestMove(place, action) {
    const id = await beginMove(place, action);
    if (!id || !this.isOpen) return;
    this.moveSeenAt = performance.now();
    this.moves.follow(id);
    this.load();
  }

  /** Whether the cluster has balancers to show. If no request has succeeded, its agents are the evidence. */
  get isShown() {
    if (this.data) return this.data.failover.services.length > 0;
    const { agents, groups } = this.store.fleet;
    return Boolean(this.error) && !isUnavailable(this.error) && agents.length + groups.length > 0;
  }

  /** Why the picture may no longer be true, or "". */
  get outdatedReason() {
    const { status, isDisconnected } = this.store;
    if (this.error) return this.error.message;
    if (isDisconnected) return "This node is not responding";
    if (!status?.leader) return "This node has no leader, so it receives no reports";
    return performance.now() - this.data.at > AGE_MAX_MS ? "Waiting for this node's response" : "";
  }

  get isLoading() {
    return !this.data && !this.error;
  }

  /** Returns the evacuated hosts of a datacenter. */
  listEvacuatedHosts(name) {
    const balancers = this.data?.failover.services.flatMap((service) => service.balancers) ?? [];
    return new Set(balancers.filter(({ state, datacenter }) => state === "evacuated" && datacenter === name).map(({ host }) => host));
  }

  update({ status, links }) {
    byId("failover").hidden = !this.isShown;
    if (!this.isShown) return;
    const { data, outdatedReason } = this;
    const outcome = outdatedReason ? "unknown" : data.selected.outcome;
    const lastUpdate = data ? `The picture shows the state at ${formatEventTime(data.failover.now_ms, status.now_ms)}.` : "";
    const isLossy = outcome === "safe" && listServices(data).some(({ scenarios }) => scenarios.some(losesBackends));
    setText(byId("failover-outcome"), outdatedReason ? "outdated" : isLossy ? "loses backends" : outcome);
    setClass(byId("failover-outcome"), `role ${isLossy ? "warn" : OUTCOME_LEVELS[outcome]}`);
    setText(byId("failover-summary"), outdatedReason ? `${outdatedReason.replace(/\.$/, "")}. ${lastUpdate}` : data.selected.summary);
    byId("failover-picture").hidden = !data;
    byId("failover-picture").classList.toggle("outdated", Boolean(outdatedReason));
    const inputs = [data, links, status.datacenter, hasPermission("failover")];
    if (data && inputs.some((input, index) => input !== this.drawnInputs?.[index])) this.draw(data, status.datacenter, links);
    this.drawnInputs = inputs;
  }

  draw({ failover, service, backendServices }, local, links) {
    this.select.parentElement.hidden = failover.services.length < 2;
    this.options.show([{ name: "" }, ...failover.services]);
    this.select.value = service;
    const services = listServices({ failover, service });
    const datacenters = arrangeDatacenters(services, backendServices, local, links);
    const loadMax = Math.max(1, ...datacenters.flatMap(({ hosts }) => hosts.map(({ load }) => load.total)));
    setClass(byId("datacenters"), `datacenters${datacenters.length > 1 ? " linked" : ""}`);
    byId("datacenters").style.setProperty("--remotes", datacenters.length - 1);
    const moves = {
      findPlace: indexPlaces(failover.services), // a move ignores the selected service
      isRunning: failover.moves.some(isRunning),
      nowMs: failover.now_ms,
      begin: (place, action) => this.requestMove(place, action),
    };
    this.moves.show(failover.moves, failover.now_ms);
    this.cards.show(datacenters.map((datacenter) => ({ ...datacenter, local, loadMax, moves, foundHost: this.foundHost })), { isRefresh: true });
    showLines(byId("failover-links"), listLinkProblems(services));
    this.risks.show(listRisks(services));
  }
}

/** Returns the selected service, or all. */
const listServices = ({ failover, service }) => failover.services.filter(({ name }) => [name, ""].includes(service));

/** Whether the user may not read the backends. */
const isUnavailable = (error) => error?.status === 403;

/** `selected` is the status of the requested service, or that of all if it has no balancer. */
async function fetchData(requested) {
  const failover = await get(`/v1/failover/status${QUERY}`);
  const backendServices = failover.services.length ? (await get(STATUS_PATH + QUERY)).services : [];
  const service = failover.services.some(({ name }) => name === requested) ? requested : "";
  const selected = service ? await get(`/v1/failover/status${QUERY}&service=${encodeURIComponent(service)}`) : failover;
  return { failover, service, selected, backendServices, at: performance.now() };
}

function createOption({ name }) {
  const root = h("option", { value: name });
  return { root, update: ({ outcome }) => setText(root, name ? `${name}: ${outcome}` : "All services") };
}
