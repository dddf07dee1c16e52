// Global search across nodes, datacenters, services, balancers, sessions, flows, backends, stick tables, rate limits and keys.
import { get, queryString } from "./api.js";
import { flowsUrl } from "./backends.js";
import { formatCount, isAddress } from "./format.js";
import { matchesLimitKey } from "./limits.js";
import { nodeUrl } from "./node-urls.js";
import { viewUrl } from "./router.js";
import { loadServices, searchBalancers, searchServices, searchSessions } from "./search-services.js";
import { describeFlow } from "./session-flow.js";
import { isUserTable, stickTablePath } from "./sticks.js";

const PARTIAL_MATCHES_MAX = 10;
/** A session key of this length may be a credential, so it is not sent in other queries once its session is found. */
const SECRET_LENGTH_MIN = 16;
const ENDPOINT = /^\[?([\da-f.:]+?)\]?:(\d+)$/i;
const FLOW = /^(?:(tcp|udp|sctp)\s+)?(\S+)\s*(?:-?>|→|\s)\s*(\S+)$/i;
const FLOW_ID = /^([\da-f]{32}|[\da-f]{80})$/i;
const NETWORK = /^([\da-f.:]+)\/\d+$/i;
const flowCount = (count) => `${formatCount(count)} ${count === 1 ? "flow" : "flows"}`;

/**
 * Returns {matches, errors}. A match is {label, detail, url, isPartial}. `errors` explains why a source could not be
 * searched, so that a missing permission does not look like an empty result.
 */
export async function search(text, store) {
  if (!text) return { matches: [], errors: [] };
  const services = loadServices();
  const results = await Promise.allSettled([searchSessions(text, services)]);
  if (isAddress(text)) results.push({ value: [{ label: `Client or backend ${text}`, detail: "", url: viewUrl("client", { address: text }) }] });
  else if (!results[0].value?.length || text.length < SECRET_LENGTH_MIN) {
    results.push(...await Promise.allSettled(SOURCES.flatMap((source) => source(text, store, services))));
  }
  // 400: the text is not a valid value of that filter.
  const failures = results.filter(({ reason }) => reason && reason.status !== 400);
  const matches = results.flatMap(({ value }) => value ?? []);
  const exact = matches.filter(({ isPartial }) => !isPartial);
  return { matches: exact.length ? exact : matches, errors: [...new Set(failures.map(({ reason }) => reason.message))] };
}

/** Each source returns an array of promises, each of which resolves to an array of matches. */
const SOURCES = [searchNodes, searchServices, searchBalancers, searchFlows, searchBackendNames, searchStickTables, searchLimits, searchKeys];

function searchNodes(text, { status, links }) {
  if (!status) return [];
  const peer = status.peers.find(({ name }) => name === text);
  const matches = [];
  if (peer || text === status.name) {
    matches.push({ label: `Node ${text}`, detail: "", url: peer?.rest && peer.connected ? nodeUrl(peer, status) : viewUrl("overview") });
  }
  const link = links.find(({ datacenter }) => datacenter === text);
  if (link) matches.push({ label: `Link from ${text}`, detail: link.state, url: viewUrl("overview") });
  return [matches];
}

function parseEndpoint(text) {
  const [, host, port] = ENDPOINT.exec(text) ?? [];
  return host && isAddress(host) ? { address: host, port } : null;
}

/** Returns text that is equal for all spellings of an endpoint. */
const toCanonical = ({ address, port }) => `${address.includes(":") ? new URL(`http://[${address}]`).hostname : address} ${Number(port)}`;

/** Returns the flow filters that the text could represent, as [label, filter] pairs. */
function flowFilters(text, { status, links }) {
  const filters = [[`Backend ${text}`, { backend: text }]];
  if (isAddress(NETWORK.exec(text)?.[1] ?? text)) filters.push([`Flows from or to ${text}`, { address: text }]);
  else if (parseEndpoint(text)) filters.push([`Flows from or to ${text}`, parseEndpoint(text)]);
  else if (/^\d+$/.test(text) && Number(text) < 65_536) filters.push([`Port ${text}`, { port: text }]);
  if (text === status?.datacenter || links.some(({ datacenter }) => datacenter === text)) filters.push([`Flows written in ${text}`, { origin: text }]);
  return filters;
}

const toFlowMatch = (flow, filter = {}) => ({
  label: `Flow ${describeFlow(flow)}`,
  detail: `of ${flow.origin}`,
  url: viewUrl("flows", { ...filter, flow: flow.id, of: flow.origin }),
});

async function searchFlowId(id) {
  const flow = await get(`/v1/flows/${id}?consistency=stale`).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
  return flow ? [toFlowMatch(flow)] : [];
}

/** Finds the flows between two endpoints. A service has too many flows for one page, so either end is tried. */
async function searchEndpoints(protocol, first, second) {
  for (const [near, far] of [[first, second], [second, first]]) {
    const filter = { ...near, protocol: protocol.toLowerCase() };
    const { flows } = await get(`/v1/flows${queryString({ ...filter, consistency: "stale" })}`);
    const found = flows.filter((flow) => [flow.source, flow.destination].map(toCanonical).includes(toCanonical(far)));
    if (found.length) return found.map((flow) => toFlowMatch(flow, filter));
  }
  return [];
}

function searchFlows(text, store) {
  const [, protocol = "", source = "", destination = ""] = FLOW.exec(text) ?? [];
  if (parseEndpoint(source) && parseEndpoint(destination)) return [searchEndpoints(protocol, parseEndpoint(source), parseEndpoint(destination))];
  if (FLOW_ID.test(text)) return [searchFlowId(text.toLowerCase())];
  return flowFilters(text, store).map(async ([label, filter]) => {
    const { flows: count } = await get(`/v1/flows/count${queryString({ ...filter, consistency: "stale" })}`);
    return count ? [{ label, detail: flowCount(count), url: viewUrl("flows", filter) }] : [];
  });
}

function searchBackendNames(text) {
  const partialMatches = ({ carriers: backends }) =>
    backends.filter(({ name }) => name.toLowerCase().includes(text.toLowerCase())).slice(0, PARTIAL_MATCHES_MAX);
  const toMatch = (backend) => ({
    label: `Backend ${backend.name}`,
    detail: flowCount(backend.flows),
    url: flowsUrl({ ...backend, kind: "backends" }),
    isPartial: true,
  });
  return [get("/v1/backends").then((response) => partialMatches(response).map(toMatch))];
}

function searchStickTables(text) {
  const labels = { key: `Stick table entries with the key ${text}`, server: `Stick table entries for the server ${text}` };
  return Object.entries(labels).map(async ([name, label]) => {
    const { entries } = await get(`${stickTablePath("")}${queryString({ [name]: text, limit: 1, consistency: "stale" })}`);
    return entries.some(isUserTable) ? [{ label, detail: "", url: viewUrl("sticks", { [name]: text }) }] : [];
  });
}

function searchLimits(text) {
  const toMatches = ({ limited }) => {
    const rules = new Set(limited.filter((entry) => entry.name === text || matchesLimitKey(entry, text)).map(({ name }) => name));
    return [...rules].map((rule) => ({ label: `Limit ${rule}`, detail: rule === text ? "" : `rejects ${text}`, url: viewUrl("limits", { rule }) }));
  };
  return [get("/v1/limits?consistency=stale").then(toMatches)];
}

function searchKeys(text) {
  const toMatches = (response) => (response.keys.length ? [{ label: `Keys with the prefix ${text}`, detail: "", url: viewUrl("keys", { prefix: text }) }] : []);
  return [get(`/v1/kv${queryString({ prefix: text, limit: 1, keys_only: true, serializable: true })}`).then(toMatches)];
}
