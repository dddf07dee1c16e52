// Messages for cutting connections. Only gateways close connections; without one, the records are only marked.
import { get } from "./api.js";
import { formatCount } from "./format.js";

const describeGateways = (gateways) => (gateways === 1 ? "1 gateway is connected" : `${formatCount(gateways)} gateways are connected`);

/** Describes the effect of a cut. The cached agent list may be 30 s old, so it is used only if the request fails. */
export async function cutWarning(store) {
  const { agents } = await get("/v1/agents").catch(() => store);
  const gateways = agents.filter((agent) => ["conntrack", "ipvs"].includes(agent.kind) && agent.state !== "silent").length;
  if (!gateways) return "No gateway is connected to this cluster, so no connection will be closed here. The records are only marked as cut.";
  return `${
    describeGateways(gateways)
  }. Gateways close the connections permanently, and both endpoints see them drop. New connections from the same client are not blocked.`;
}

/** Returns the toast() arguments after `count` records were marked. */
export function cutResultToast(count, gateways, successMessage) {
  if (count && gateways === 0) {
    return [
      `${formatCount(count)} ${count === 1 ? "record" : "records"} marked. No gateway is connected to this cluster, so no connection was closed here.`,
      "bad",
    ];
  }
  return [count && gateways ? `${successMessage} ${describeGateways(gateways)}.` : successMessage];
}
