// Sticky sessions, which are stored as flows. The mapping is defined in rocinante/flows/session.py.
import { formatEndpoint } from "./format.js";
import { viewUrl } from "./router.js";
import { sha256Hex } from "./sha256.js";

const SERVICE = /^[A-Za-z][\w.-]{0,62}$/;
const STORED_NAME = /^[A-Za-z]([\w.-]{0,15}|[\w.-]{7}~[\da-f]{7})$/;
/** A flow ID: zone, IPv6, protocol 253, the service, the hash, and the ports. */
const SESSION_ID = /^.{4}06fd(?<name>.{32})ff(?<hash>.{12}).{22}(?<port>.{4})$/;
const FILTER_PREFIX = "sessions of ";

const abbreviate = (service) => (service.length > 16 ? `${service.slice(0, 8)}~${sha256Hex(new TextEncoder().encode(service)).slice(0, 7)}` : service);
const packService = (service) => [...abbreviate(service)].map((letter) => letter.charCodeAt(0).toString(16)).join("").padEnd(32, "0");
const formatIpv6 = (digits) => digits.padEnd(32, "0").match(/.{4}/g).join(":");
const hashKey = (service, key) => sha256Hex(new TextEncoder().encode(`${service}\0${key}`)).slice(0, 30);

export const isServiceName = (name) => SERVICE.test(name);
export const serviceAddress = (service) => formatIpv6(packService(service));
/** Returns the source address of a session. */
export const sessionAddress = (service, key) => formatIpv6(`ff${hashKey(service, key)}`);

/** Returns the network of the sessions whose hash is displayed as `text`, or null if that is no hash. */
export function parseSessionHash(text) {
  const digits = /^#?([\da-f]{12})$/i.exec(text)?.[1];
  return digits ? `${formatIpv6(`ff${digits}`)}/56` : null;
}

/** Returns the service that 32 hex digits stand for, or "". */
function unpackService(digits) {
  const name = digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16))).replace(/\0+$/, "");
  return STORED_NAME.test(name) ? name : "";
}

/** Returns {protocol, source, destination} for a session or listing, and null for any other flow. */
export function sessionLabels({ id }) {
  const { name = "", hash, port } = SESSION_ID.exec(id)?.groups ?? {};
  const service = unpackService(name);
  return service ? { protocol: port === "0001" ? "listing" : "session", source: `#${hash}`, destination: service } : null;
}

export const flowLabels = (flow) =>
  sessionLabels(flow) ?? { protocol: String(flow.protocol), source: formatEndpoint(flow.source), destination: formatEndpoint(flow.destination) };

export function describeFlow(flow) {
  const { protocol, source, destination } = flowLabels(flow);
  return `${protocol} ${source} ${sessionLabels(flow) ? "of" : "to"} ${destination}`;
}

/** Returns the URL of a session, or without a key that of all sessions of the service. Throws for an invalid name. */
export function sessionUrl(service, key) {
  if (!SERVICE.test(service)) throw new Error("A service name has at most 63 letters, digits, “.”, “_” and “-”, and starts with a letter.");
  return viewUrl("flows", { address: serviceAddress(service), flow: key && `fde706fd${packService(service)}ff${hashKey(service, key)}00000000` });
}

/** Returns "web" for "sessions of web", and "" for other text. */
export const parseSessionsLabel = (text) => (text.startsWith(FILTER_PREFIX) ? text.slice(FILTER_PREFIX.length) : "");

/** Converts "sessions of web" to the address filter of that service. Other text is returned unchanged. */
export function parseAddressFilter(text) {
  const service = parseSessionsLabel(text);
  return (SERVICE.test(service) || STORED_NAME.test(service)) ? serviceAddress(service) : text;
}

/** The inverse of `parseAddressFilter`. */
export function formatAddressFilter(address) {
  const isCandidate = /^([\da-f]{4}:)+(:|[\da-f]{4}|0)$/.test(address);
  const service = isCandidate && unpackService(address.replaceAll(":", "").padEnd(32, "0"));
  return service ? FILTER_PREFIX + service : address;
}
