// The texts of the dialogs that cut connections off. Only gateways close connections; without one, records are only marked.
import { get } from "./api.js";
import { count } from "./format.js";

const connected = (gateways) => (gateways === 1 ? "1 gateway is connected" : `${count(gateways)} gateways are connected`);

/** What a cut will do. The page's own list of agents may be 30 s old, so it only serves if the request fails. */
export async function cutQuestion(live) {
  const { agents } = await get("/v1/agents").catch(() => live);
  const gateways = agents.filter((agent) => agent.kind === "conntrack" && agent.state !== "silent").length;
  if (!gateways) return "No gateway is connected to this cluster, so no connection will be closed here. The records are only marked as cut off.";
  return `${connected(gateways)}. Gateways close the connections permanently, and both ends see them break. New connections of the same client are not blocked.`;
}

/** The arguments of the toast after `number` records were marked. An older node does not report `gateways`. */
export function cutResult(number, gateways, success) {
  if (number && gateways === 0) return [`${count(number)} ${number === 1 ? "record" : "records"} marked. No gateway is connected to this cluster, so no connection was closed here.`, "bad"];
  return [number && gateways ? `${success} ${connected(gateways)}.` : success];
}
