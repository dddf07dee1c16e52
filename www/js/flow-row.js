// Table row for one flow.
import { isCut } from "./cut-messages.js";
import { h, setClass, setText } from "./dom.js";
import { formatBytes, formatCompact, formatEndpoint, formatExpiry, stateName } from "./format.js";
import { flowLabels } from "./session-flow.js";

const LONG_TEXT_LENGTH = 24;

export const flowKey = (flow) => `${flow.id} ${flow.origin}`;
export const flowState = (flow) => (isCut(flow) ? "CUT_OFF" : flow.tcp_state);
export const backendName = (flow) => flow.backend_name || (flow.backend ? formatEndpoint(flow.backend) : "–");

/** Returns {root, update} for a flow. `showDetails(flow)` is called when the user clicks Details. */
export function createRow(initial, showDetails) {
  let flow = initial;
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const addressCell = (label, text) => cell(label, text.length > LONG_TEXT_LENGTH ? "mono long" : "mono", text);
  const state = h("span");
  const backend = cell("Backend", "");
  const traffic = ["→", "←"].map((arrow) => ({ arrow, size: h("span"), packets: h("small", { class: "muted" }) }));
  const expiry = cell("Expires in", "num");
  const labels = flowLabels(flow);
  const name = `${labels.source} to ${labels.destination}`;
  const root = h(
    "tr",
    {},
    cell("Protocol", "first", labels.protocol),
    addressCell("Source", labels.source),
    addressCell("Destination", labels.destination),
    cell("State", "first", state),
    backend,
    cell("Traffic", "traffic", ...traffic.map((direction) => h("span", {}, `${direction.arrow} `, direction.size, " ", direction.packets))),
    expiry,
    cell("Origin", "clip", flow.origin),
    cell("", "end", h("button", { type: "button", class: "quiet", "aria-label": `Details for ${name}`, onclick: () => showDetails(flow) }, "Details")),
  );
  const update = (latest) => {
    flow = latest;
    const stateText = flowState(flow);
    setText(state, stateText === "NONE" ? "–" : stateName(stateText));
    setClass(state, stateText === "NONE" ? "muted" : `state state-${stateText.toLowerCase()}`);
    const target = backendName(flow);
    setText(backend, target);
    setClass(backend, flow.backend_name ? "clip" : target.length > LONG_TEXT_LENGTH ? "mono long" : "mono");
    const counters = [[flow.bytes_original, flow.packets_original], [flow.bytes_reply, flow.packets_reply]];
    counters.forEach(([size, packets], index) => {
      setText(traffic[index].size, formatBytes(size));
      setText(traffic[index].packets, `${formatCompact(packets)} pkt`);
    });
    setText(expiry, formatExpiry(flow.deadline_ms));
  };
  return { root, update };
}
