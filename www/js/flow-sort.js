// The orders of the flow table. The node sorts all matching flows, by traffic or expiry; this page sorts only the flows
// that it shows.
import { backendName } from "./flow-row.js";

const names = new Intl.Collator("en", { numeric: true, sensitivity: "base" });

/** A sort key for an endpoint: 10.0.0.9 comes before 10.0.0.10, and all IPv4 addresses before IPv6. */
function place({ address, port }) {
  if (!address.includes(":")) return `4${address.split(".").map((part) => part.padStart(3, "0")).join(".")} ${String(port).padStart(5, "0")}`;
  const [head, tail] = address.split("::").map((side) => side.split(":").filter(Boolean));
  const parts = tail ? [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail] : head;
  return `6${parts.map((part) => part.padStart(4, "0")).join(":")} ${String(port).padStart(5, "0")}`;
}

const ORDERS = {
  protocol: (flow) => String(flow.protocol),
  source: (flow) => place(flow.source),
  destination: (flow) => place(flow.destination),
  state: (flow) => flow.tcp_state,
  backend: backendName,
  origin: (flow) => flow.origin,
};

/** The orders that the node supports, with its names for them: the most traffic first, and the next to expire first. */
const RANKS = { "-traffic": "bytes", expires: "expires" };

export const rankOf = (name) => (Object.hasOwn(RANKS, name) ? RANKS[name] : "");
const isOwn = (name) => Object.hasOwn(ORDERS, name.replace(/^-/, ""));
export const isOrder = (name) => Boolean(rankOf(name)) || isOwn(name);

/**
 * The order after a click on a column's head: ascending, then descending, then unsorted, as far as the column has them.
 */
export function nextOrder(column, now) {
  const ways = [column, `-${column}`].filter(isOrder);
  return ways[ways.indexOf(now) + 1] ?? "";
}

/**
 * A sorted copy of the list, by "source" or, in descending order, "-source". Orders of the node leave the list as it
 * came.
 */
export function inOrder(flows, name) {
  if (!isOwn(name)) return flows;
  const of = ORDERS[name.replace(/^-/, "")];
  const way = name.startsWith("-") ? -1 : 1;
  return flows
    .map((flow) => [of(flow), flow])
    .sort(([one], [other]) => way * names.compare(one, other))
    .map(([, flow]) => flow);
}
