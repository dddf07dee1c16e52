// Searches nodes, datacenters, flows, backends, stick tables, limits and keys for a text.
import { get, query } from "./api.js";
import { flowsOf } from "./backends.js";
import { pageOf } from "./node-urls.js";
import { count, isAddress } from "./format.js";
import { isAbout } from "./limits.js";
import { address } from "./router.js";
import { isOfUsers, pathOf } from "./sticks.js";

const SIMILAR_MAX = 10;
const ENDPOINT = /^\[?([\da-f.:]+?)\]?:(\d+)$/i;
const FLOW = /^(?:(tcp|udp|sctp)\s+)?(\S+)\s*(?:-?>|→|\s)\s*(\S+)$/i;
const NETWORK = /^([\da-f.:]+)\/\d+$/i;
const flowCount = (number) => `${count(number)} ${number === 1 ? "flow" : "flows"}`;

/**
 * Returns {matches, errors}. A match is {label, detail, url, isSimilar}. `errors` has the reasons why a source could not
 * be searched, so that a missing right does not look like an empty result.
 */
export async function search(text, live) {
  const results = await Promise.allSettled(text ? SOURCES.flatMap((source) => source(text, live)) : []);
  // 400: the text is not a valid value of that filter. 404: an older node lacks the route.
  const failures = results.filter(({ reason }) => reason && ![400, 404].includes(reason.status));
  const matches = results.flatMap(({ value }) => value ?? []);
  const exact = matches.filter(({ isSimilar }) => !isSimilar);
  return { matches: exact.length ? exact : matches, errors: [...new Set(failures.map(({ reason }) => reason.message))] };
}

/** Each source returns a list of promises, and each promise a list of matches. */
const SOURCES = [nodes, flows, backendNames, sticks, limits, keys];

function nodes(text, { status, links }) {
  if (!status) return [];
  const peer = status.peers.find(({ name }) => name === text);
  const matches = [];
  if (peer || text === status.name) matches.push({ label: `Node ${text}`, detail: "", url: peer?.rest && peer.connected ? pageOf(peer, status) : address("overview") });
  const link = links.find(({ datacenter }) => datacenter === text);
  if (link) matches.push({ label: `Link from ${text}`, detail: link.state, url: address("overview") });
  return [matches];
}

function endpointOf(text) {
  const [, host, port] = ENDPOINT.exec(text) ?? [];
  return host && isAddress(host) ? { address: host, port } : null;
}

/** The flow filters that the text can stand for, as [label, filter]. */
function filtersOf(text, { status, links }) {
  const [, protocol = "", source = "", destination = ""] = FLOW.exec(text) ?? [];
  if (endpointOf(source) && endpointOf(destination)) return [[`Flows of ${source}`, { ...endpointOf(source), protocol: protocol.toLowerCase() }]];
  const filters = [[`Backend ${text}`, { backend: text }]];
  if (isAddress(NETWORK.exec(text)?.[1] ?? text)) filters.push([`Flows from or to ${text}`, { address: text }]);
  else if (endpointOf(text)) filters.push([`Flows from or to ${text}`, endpointOf(text)]);
  else if (/^\d+$/.test(text) && Number(text) < 65_536) filters.push([`Port ${text}`, { port: text }]);
  if (text === status?.datacenter || links.some(({ datacenter }) => datacenter === text)) filters.push([`Flows written in ${text}`, { origin: text }]);
  return filters;
}

function flows(text, live) {
  return filtersOf(text, live).map(async ([label, filter]) => {
    const { flows: number } = await get(`/v1/flows/count${query({ ...filter, consistency: "stale" })}`);
    return number ? [{ label, detail: flowCount(number), url: address("flows", filter) }] : [];
  });
}

function backendNames(text) {
  const similar = ({ carriers }) => carriers.filter(({ name }) => name.toLowerCase().includes(text.toLowerCase())).slice(0, SIMILAR_MAX);
  const matchOf = (carrier) => ({ label: `Backend ${carrier.name}`, detail: flowCount(carrier.flows), url: flowsOf({ ...carrier, kind: "backends" }), isSimilar: true });
  return [get("/v1/backends").then((response) => similar(response).map(matchOf))];
}

function sticks(text) {
  const labels = { key: `Stick table entries with the key ${text}`, server: `Stick table entries of the server ${text}` };
  return Object.entries(labels).map(async ([name, label]) => {
    const { entries } = await get(`${pathOf("")}${query({ [name]: text, limit: 1, consistency: "stale" })}`);
    return entries.some(isOfUsers) ? [{ label, detail: "", url: address("sticks", { [name]: text }) }] : [];
  });
}

function limits(text) {
  const matchesOf = ({ limited }) => {
    const rules = new Set(limited.filter((one) => one.name === text || isAbout(one, text)).map(({ name }) => name));
    return [...rules].map((rule) => ({ label: `Limit ${rule}`, detail: rule === text ? "" : `refuses ${text}`, url: address("limits", { rule }) }));
  };
  return [get("/v1/limits?consistency=stale").then(matchesOf)];
}

function keys(text) {
  const matchesOf = (response) => (response.keys.length ? [{ label: `Keys that begin with ${text}`, detail: "", url: address("keys", { prefix: text }) }] : []);
  return [get(`/v1/kv${query({ prefix: text, limit: 1, keys_only: true, serializable: true })}`).then(matchesOf)];
}
