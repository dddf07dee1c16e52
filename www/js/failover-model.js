// Arranges the failover status, the backends and the links by datacenter, with the problems first. The node decides
// every outcome; this module only combines those of several services.
import { findProblem, PROBLEMS } from "./backend-problems.js";

/** The severity of each outcome, the worst first. */
export const OUTCOME_LEVELS = { unsafe: "bad", unknown: "unknown", unprotected: "warn", safe: "good" };
/** The severity of each state of a balancer, the worst first. */
export const BALANCER_LEVELS = {
  failed: "bad",
  silent: "bad",
  degraded: "warn",
  stopped: "warn",
  unknown: "unknown",
  withdrawn: "idle",
  evacuated: "idle",
  active: "good",
  standby: "good",
};
/** The kinds of balancers that can be evacuated. */
const MOVABLE_KINDS = ["gateway", "director"];

const compareNames = new Intl.Collator("en", { numeric: true }).compare;
const compareBy = (levels) => {
  const order = Object.keys(levels);
  return (a, b) => order.indexOf(a) - order.indexOf(b);
};
const compareOutcomes = compareBy(OUTCOME_LEVELS);
const compareStates = compareBy(BALANCER_LEVELS);
const unique = (items) => [...new Set(items)];

/** Returns the items in lists that have equal keys. */
function groupBy(items, getKey) {
  const groups = new Map();
  for (const item of items) {
    const key = JSON.stringify(getKey(item));
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return [...groups.values()];
}

const listOf = (services, field) => services.flatMap((service) => service[field].map((item) => ({ ...item, service: service.name })));

/** Adds up the connections and sessions. `isPartial` is set if a count is unknown. */
function sumLoads(loads) {
  const sum = (field) => (loads.some((load) => Number.isFinite(load[field])) ? loads.reduce((total, load) => total + (load[field] ?? 0), 0) : null);
  const [connections, sessions] = [sum("connections"), sum("sessions")];
  return { connections, sessions, total: connections + sessions, isPartial: loads.some((load) => !Number.isFinite(load.connections ?? load.sessions)) };
}

/** Combines a host's balancers of all services. The host has the worst of their states. */
function mergeHost(balancers, scenarios) {
  const [{ host, state }] = balancers.sort((a, b) => compareStates(a.state, b.state));
  const serviceCount = unique(balancers.map(({ service }) => service)).length;
  const reasons = groupBy(balancers.filter(({ reason }) => reason), ({ reason }) => reason).map((group) => {
    const services = unique(group.map(({ service }) => service));
    return { text: group[0].reason, services: services.length < serviceCount ? services : [] };
  });
  const kinds = unique(balancers.map(({ kind }) => kind));
  return {
    host,
    state,
    reasons,
    kinds,
    isMovable: kinds.some((kind) => MOVABLE_KINDS.includes(kind)),
    load: sumLoads(balancers),
    outcome: scenarios?.[0].outcome ?? "safe",
  };
}

/** Sorts the hosts with a problem of their own first, and then those that no other host could replace. */
function compareHosts(a, b) {
  const areReady = [a, b].every(({ state }) => BALANCER_LEVELS[state] === "good");
  return (areReady && compareOutcomes(a.outcome, b.outcome)) || compareStates(a.state, b.state) || compareNames(a.host, b.host);
}

/** Returns [{address, condition}], the problems first. An address that several services share counts once. */
function listBackends(backends) {
  const order = [...PROBLEMS, "up", "unchecked"];
  const conditions = backends.map((backend) => ({ address: backend.address, condition: findProblem(backend) || backend.health }));
  conditions.sort((a, b) => order.indexOf(a.condition) - order.indexOf(b.condition));
  return groupBy(conditions, ({ address }) => address).map(([worst]) => worst);
}

/**
 * Returns the datacenters, the local one first. `services` are from the failover status, and `backendServices` from the
 * status of the backends. `scenarios` are those of losing the datacenter, the worst first.
 */
export function arrangeDatacenters(services, backendServices, local, links) {
  const balancers = listOf(services, "balancers");
  const backends = listOf(backendServices.filter(({ name }) => services.some((service) => service.name === name)), "backends");
  const scenarios = listOf(services, "scenarios").sort((a, b) => compareOutcomes(a.outcome, b.outcome));
  const remotes = unique([...links, ...balancers].map(({ datacenter }) => datacenter)).filter((name) => name !== local).sort(compareNames);
  const totalLoad = sumLoads(balancers);
  return [local, ...remotes].map((name) => {
    const isHere = ({ datacenter }) => datacenter === name;
    const hostScenarios = new Map(
      groupBy(scenarios.filter((scenario) => isHere(scenario) && !scenario.is_datacenter), ({ place }) => place).map((group) => [group[0].place, group]),
    );
    const load = sumLoads(balancers.filter(isHere));
    return {
      name,
      isLocal: name === local,
      link: links.find(isHere),
      load,
      share: remotes.length && totalLoad.total && !totalLoad.isPartial ? load.total / totalLoad.total : null,
      hosts: groupBy(balancers.filter(isHere), ({ host }) => host).map((group) => mergeHost(group, hostScenarios.get(group[0].host))).sort(compareHosts),
      backends: listBackends(backends.filter(({ datacenters }) => datacenters.includes(name))),
      scenarios: scenarios.filter((scenario) => scenario.is_datacenter && scenario.place === name),
    };
  });
}

/**
 * Returns the scenarios that are not safe, the worst first. Places and services with the same result share one, in which
 * `lost` and `ending` are the sums of the services, for the place with the most.
 */
export function listRisks(services) {
  const risks = listOf(services, "scenarios").filter(({ outcome }) => outcome !== "safe");
  risks.sort((a, b) => compareOutcomes(a.outcome, b.outcome) || b.is_datacenter - a.is_datacenter || compareNames(a.place, b.place));
  const getResult = (risk) => [risk.outcome, risk.result, risk.is_datacenter, risk.taken_over_by, risk.successors];
  const sum = (group, field) => group.reduce((total, risk) => total + (risk[field] ?? 0), 0);
  const max = (group, field) => Math.max(...group.map((risk) => risk[field]));
  const byPlace = groupBy(risks, (risk) => [risk.place, getResult(risk)]).map((group) => ({
    ...group[0],
    services: unique(group.map(({ service }) => service)),
    lost: sum(group, "lost"),
    ending: sum(group, "lost_with_backends"),
  }));
  return groupBy(byPlace, (risk) => [risk.services, getResult(risk)]).map((group) => ({
    ...group[0],
    places: group.map(({ place }) => place),
    lost: max(group, "lost"),
    ending: max(group, "ending"),
  }));
}

/** Whether a scenario is safe only for the users whose backends survive. */
export const losesBackends = (scenario) => scenario.is_datacenter && scenario.outcome === "safe" && scenario.lost_with_backends !== 0;

export const isRunning = (move) => move.phase !== "finished";

/** Returns the newest verification, or a failed one. It names its `services` if the place has others too. */
function selectVerification(verifications, serviceCount) {
  const [move] = verifications.sort((a, b) => b.has_interrupted - a.has_interrupted || a.has_succeeded - b.has_succeeded || b.updated_ms - a.updated_ms);
  const services = verifications.filter(({ id }) => id === move.id).map(({ service }) => service);
  return move && { ...move, services: services.length < serviceCount ? services : [] };
}

/**
 * Returns a function that finds the place of a name, if it has gateways or directors. As for the node, the name is
 * case-insensitive, and covers the hosts that have it in all datacenters.
 */
export function indexPlaces(services) {
  const index = (items) => new Map(groupBy(items, ({ place }) => place.toLowerCase()).map((group) => [group[0].place.toLowerCase(), group]));
  const movable = listOf(services, "balancers").filter(({ kind }) => MOVABLE_KINDS.includes(kind));
  const members = index(movable.flatMap((balancer) => [balancer.host, balancer.datacenter].map((place) => ({ ...balancer, place }))));
  const verifications = index(listOf(services, "verifications"));
  return (name) => {
    const balancers = members.get(name.toLowerCase());
    if (!balancers) return undefined;
    const evacuated = balancers.filter(({ state }) => state === "evacuated");
    const isCoveredByOthers = ({ evacuated_as: places = [] }) => places.length && !places.some((place) => place.toLowerCase() === name.toLowerCase());
    return {
      name,
      canReturn: !evacuated.every(isCoveredByOthers),
      hosts: unique(balancers.map(({ host, datacenter }) => `${host} in ${datacenter}`)),
      isEvacuated: evacuated.length === balancers.length,
      evacuationReasons: unique(evacuated.map(({ reason }) => reason)),
      verification: selectVerification(verifications.get(name.toLowerCase()) ?? [], unique(balancers.map(({ service }) => service)).length),
    };
  };
}

export const listLinkProblems = (services) => unique(services.flatMap((service) => service.link_problems));
