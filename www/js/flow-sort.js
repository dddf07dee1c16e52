// Sorting of the flow table. The node sorts all matching flows by traffic or expiry. Other columns are sorted in the
// browser, within the current page only.
import { backendName, flowState } from "./flow-row.js";

const collator = new Intl.Collator("en", { numeric: true, sensitivity: "base" });

/** Returns a sort key that puts 10.0.0.9 before 10.0.0.10, and IPv4 before IPv6. */
function endpointSortKey({ address, port }) {
  if (!address.includes(":")) return `4${address.split(".").map((part) => part.padStart(3, "0")).join(".")} ${String(port).padStart(5, "0")}`;
  const [head, tail] = address.split("::").map((side) => side.split(":").filter(Boolean));
  const parts = tail ? [...head, ...Array(8 - head.length - tail.length).fill("0"), ...tail] : head;
  return `6${parts.map((part) => part.padStart(4, "0")).join(":")} ${String(port).padStart(5, "0")}`;
}

const CLIENT_SORT_KEYS = {
  protocol: (flow) => String(flow.protocol),
  source: (flow) => endpointSortKey(flow.source),
  destination: (flow) => endpointSortKey(flow.destination),
  state: flowState,
  backend: backendName,
  origin: (flow) => flow.origin,
};

/** The node's orders, for an export, which can have more rows than the node sorts. */
const SERVER_SORT_KEYS = {
  "-traffic": (flow) => -(flow.bytes_original + flow.bytes_reply),
  expires: (flow) => Number(flow.deadline_ms) || Number.MAX_VALUE,
};

/** Maps the sorts that the node supports to its `order` parameter: highest traffic first, earliest expiry first. */
const SERVER_ORDERS = { "-traffic": "bytes", expires: "expires" };

export const serverOrder = (sort) => (Object.hasOwn(SERVER_ORDERS, sort) ? SERVER_ORDERS[sort] : "");
const isClientSort = (sort) => Object.hasOwn(CLIENT_SORT_KEYS, sort.replace(/^-/, ""));
export const isValidSort = (sort) => Boolean(serverOrder(sort)) || isClientSort(sort);

/** Returns the sort after a click on a column header: ascending, descending, unsorted. Skips unsupported directions. */
export function nextSort(column, current) {
  const cycle = [column, `-${column}`].filter(isValidSort);
  return cycle[cycle.indexOf(current) + 1] ?? "";
}

/**
 * Returns a copy sorted by a column ("source", or "-source" for descending). Server-side sorts return `flows` as is.
 */
export function sortFlows(flows, sort) {
  if (!isClientSort(sort)) return flows;
  const sortKey = CLIENT_SORT_KEYS[sort.replace(/^-/, "")];
  const direction = sort.startsWith("-") ? -1 : 1;
  return flows
    .map((flow) => [sortKey(flow), flow])
    .sort(([a], [b]) => direction * collator.compare(a, b))
    .map(([, flow]) => flow);
}

/** Returns flows that arrived in no order, sorted by any valid sort. */
export const sortExport = (
  flows,
  sort,
) => (serverOrder(sort) ? flows.sort((a, b) => SERVER_SORT_KEYS[sort](a) - SERVER_SORT_KEYS[sort](b)) : sortFlows(flows, sort));
