// Search for services, their sessions and their balancers.
import { get, queryString } from "./api.js";
import { STATUS_PATH } from "./backend-dialog.js";
import { countOf } from "./backend-problems.js";
import { backendName } from "./flow-row.js";
import { formatNames } from "./format.js";
import { viewUrl } from "./router.js";
import { isServiceName, parseSessionHash, parseSessionsLabel, serviceAddress, sessionAddress, sessionLabels, sessionUrl } from "./session-flow.js";

const QUERY = "?skip_sessions=true&consistency=stale";
const MATCHES_MAX = 10;
/** Limits the length of a request's URL. */
const ADDRESSES_PER_REQUEST = 50;

/** Requests what the other functions search, as promises: the `failover` status of the services, and all their `names`. */
export function loadServices() {
  const failover = get(`/v1/failover/status${QUERY}`).then(({ services }) => services);
  const stored = get("/v1/services").then(({ carriers }) => carriers.map(({ name }) => ({ name: parseSessionsLabel(name) })));
  const lists = [failover, stored, get(STATUS_PATH + QUERY).then(({ services }) => services), get("/v1/agents/summary").then(({ groups }) => groups)];
  const names = Promise.allSettled(lists).then((results) =>
    [...new Set(results.flatMap(({ value = [] }) => value.map(({ name }) => name)))].filter(isServiceName)
  );
  return { failover, names };
}

/** Finds sessions by their key or their displayed hash. The key is hashed here for each service, and is not sent. */
export async function searchSessions(text, { names }) {
  const addresses = [parseSessionHash(text), ...(await names).map((name) => sessionAddress(name, text))].filter(Boolean);
  const requests = [];
  while (addresses.length) requests.push(get(`/v1/flows${queryString({ address: addresses.splice(0, ADDRESSES_PER_REQUEST), consistency: "stale" })}`));
  const sessions = (await Promise.all(requests)).flatMap(({ flows }) => flows).filter((flow) => sessionLabels(flow)?.protocol === "session");
  return sessions.map((flow) => {
    const { source: hash, destination: service } = sessionLabels(flow);
    const url = viewUrl("flows", { address: serviceAddress(service), flow: flow.id, of: flow.origin });
    return { label: `Session ${hash} of ${service}`, detail: `on ${backendName(flow)}`, url };
  });
}

/** Returns the names that contain the text as [name, isPartial], an exact match first. */
function selectNames(names, text) {
  const query = text.toLowerCase();
  const matches = [...new Set(names)].filter((name) => name.toLowerCase().includes(query)).map((name) => [name, name.toLowerCase() !== query]);
  return matches.sort(([, a], [, b]) => a - b).slice(0, MATCHES_MAX);
}

export function searchServices(text, _store, { failover, names }) {
  const toFailoverMatches = (services) =>
    selectNames(services.map(({ name }) => name), text).map(([name, isPartial]) => {
      const { balancers, outcome } = services.find((service) => service.name === name);
      return {
        label: `Service ${name}`,
        detail: `${countOf(balancers.length, "balancer")}, failover ${outcome}`,
        url: viewUrl("overview", { service: name }),
        isPartial,
      };
    });
  const toSessionMatches = (all) =>
    selectNames(all, text).map(([name, isPartial]) => ({ label: `Sessions of ${name}`, detail: "", url: sessionUrl(name, ""), isPartial }));
  return [failover.then(toFailoverMatches), names.then(toSessionMatches)];
}

/** Finds each host once: in the picture of the datacenters, or else among the balancers or agents that have no service. */
export function searchBalancers(text, _store, { failover }) {
  const find = async () => {
    const [services, { balancers, agents }] = await Promise.all([failover.catch(() => []), get(`/v1/agents/summary${queryString({ search: text })}`)]);
    const reports = [
      ...services.flatMap(({ name, balancers }) => balancers.map((item) => ({ ...item, name, target: { host: item.host } }))),
      ...balancers.map((item) => ({ ...item, target: { balancer: item.host } })),
      ...agents.map((item) => ({ ...item, name: `${item.kind} agent`, target: { agents: "yes" } })),
    ];
    return selectNames(reports.map(({ host }) => host), text).map(([host, isPartial]) => {
      const own = reports.filter((item) => item.host === host);
      return { label: `Balancer ${host}`, detail: formatNames([...new Set(own.map(({ name }) => name))]), url: viewUrl("overview", own[0].target), isPartial };
    });
  };
  return [find()];
}
