// The state of cut connections, and the messages for cutting them. Only gateways close connections; without one, the records are only marked.
import { get } from "./api.js";
import { formatCount } from "./format.js";

/** TCP states of closed connections, which cannot be cut. */
const CLOSED_STATES = ["TIME_WAIT", "CLOSE"];
const EXTENSIONS_PREFIX = "RFX1";
const CUT_EXTENSION = 2;

/** Returns whether an operator has cut a flow. The format is defined in rocinante/flows/extensions.py. */
export function isCut(flow) {
  const data = atob(flow.application_data ?? "");
  if (!data.startsWith(EXTENSIONS_PREFIX)) return false;
  for (let offset = EXTENSIONS_PREFIX.length; offset < data.length; offset += 2 + data.charCodeAt(offset + 1)) {
    if (data.charCodeAt(offset) === CUT_EXTENSION) return true;
  }
  return false;
}

export const canBeCut = (flow) => !CLOSED_STATES.includes(flow.tcp_state) && !isCut(flow);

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
  if (!count) return ["Nothing was cut: the connections have already ended, or belong to another datacenter.", "bad"];
  if (gateways === 0) {
    return [
      `${formatCount(count)} ${count === 1 ? "record" : "records"} marked. No gateway is connected to this cluster, so no connection was closed here.`,
      "bad",
    ];
  }
  return [gateways ? `${successMessage} ${describeGateways(gateways)}.` : successMessage];
}
