// Dialog with the details of one flow and buttons to delete or cut it. It refreshes while it is open.
import { get, post, queryString, requestJson } from "./api.js";
import { canBeCut, cutResultToast, cutWarning, isCut } from "./cut-messages.js";
import { closeDialogs, confirmDialog, showDialog } from "./dialog.js";
import { h, setText, toast } from "./dom.js";
import { formatBytes, formatCount, formatDateTime, formatEndpoint, formatExpiry, isNever } from "./format.js";
import { endpointUrl } from "./node-urls.js";
import { setEnabled } from "./permissions.js";
import { describeFlow, sessionLabels } from "./session-flow.js";

const REFRESH_MS = 2500;

function formatDeadline(ms) {
  if (!ms) return "none";
  return isNever(ms) ? "never" : `${formatDateTime(ms)} (in ${formatExpiry(ms)})`;
}

function flowProperties(flow) {
  const properties = connectionProperties(flow);
  const session = sessionLabels(flow);
  if (!session) return properties;
  const { Backend, Updated, Deadline, Origin, ID } = properties;
  const Type =
    { listing: "listing: an affinity agent has this backend in its file", status: "status: a backend's state, or a balancer's report" }[session.protocol] ??
      "session";
  return { Type, Service: session.destination, "Hash of the key": session.source, Backend, Updated, Deadline, Origin, ID };
}

function connectionProperties(flow) {
  return {
    Protocol: flow.zone ? `${flow.protocol}, zone ${flow.zone}` : flow.protocol,
    Source: formatEndpoint(flow.source),
    Destination: formatEndpoint(flow.destination),
    Reply: flow.reply ? `${formatEndpoint(flow.reply.source)} to ${formatEndpoint(flow.reply.destination)}` : "reverse of the original (no NAT)",
    State: `${isCut(flow) ? "cut off" : flow.tcp_state}${flow.flags.length ? ` (${flow.flags.join(", ")})` : ""}`,
    Backend: [flow.backend_name, flow.backend && formatEndpoint(flow.backend)].filter(Boolean).join(" at ") || "–",
    "Original traffic": `${formatBytes(flow.bytes_original)} in ${formatCount(flow.packets_original)} packets`,
    "Reply traffic": `${formatBytes(flow.bytes_reply)} in ${formatCount(flow.packets_reply)} packets`,
    Mark: `0x${flow.mark.toString(16)}`,
    Updated: formatDateTime(flow.updated_ms),
    Deadline: formatDeadline(flow.deadline_ms),
    Origin: flow.origin,
    ID: flow.id,
  };
}

/**
 * Returns the note for a flow of another datacenter. The flow can be cut only there, so the note links to its web UI.
 */
function remoteFlowNote(origin, { links }) {
  const endpoint = links.find((link) => link.datacenter === origin)?.endpoint;
  const target = endpoint
    ? h("a", { href: `${endpointUrl(endpoint)}${location.hash}`, rel: "noopener" }, `the web UI of ${origin}`)
    : `the web UI of ${origin}`;
  return [`This flow belongs to ${origin}. To cut it, use `, target, "."];
}

/** Shows the flow with this ID and origin. Resolves when the dialog closes. */
export async function showFlow(id, origin, store) {
  const path = `/v1/flows/${encodeURIComponent(id)}`;
  const statusMessage = h("p", { role: "status" }, "Loading…");
  const list = h("dl", { class: "properties selectable" });
  let flow = null;
  const deleteButton = h("button", { type: "button", class: "danger-quiet", disabled: true, onclick: () => deleteFlow(path, flow) }, "Delete record…");
  const cutButton = h(
    "button",
    { type: "button", class: "danger-quiet", id: "flow-cut", disabled: true, onclick: () => cutFlow(flow, store) },
    "Cut connection…",
  );
  const remoteNote = h("p", { class: "note", hidden: true });
  const update = async () => {
    try {
      flow = await get(`${path}${queryString({ origin, consistency: "stale" })}`);
      const isLocal = flow.origin === store.status?.datacenter;
      const isLinked = store.links.some((link) => link.datacenter === flow.origin);
      setEnabled(deleteButton, isLocal || isLinked, isLocal && sessionLabels(flow) ? "write_sessions" : "write_flows");
      setEnabled(cutButton, isLocal && canBeCut(flow), "write_flows");
      cutButton.hidden = Boolean(sessionLabels(flow));
      if (!isLocal && !remoteNote.querySelector("a")) remoteNote.replaceChildren(...remoteFlowNote(flow.origin, store)); // the links may load later
      remoteNote.hidden = isLocal || cutButton.hidden;
      setText(statusMessage, "");
      const properties = Object.entries(flowProperties(flow));
      if (!list.children.length) list.append(...properties.map(([name]) => h("div", {}, h("dt", {}, name), h("dd", { class: "mono" }))));
      properties.forEach(([, value], index) => setText(list.children[index].lastChild, value));
    } catch (error) {
      deleteButton.disabled = cutButton.disabled = true;
      const notFoundMessage = flow ? "This flow is no longer in the table. Showing its last known state." : "Flow not found: it has expired or was deleted.";
      setText(statusMessage, error.status === 404 ? notFoundMessage : error.message);
    }
  };
  const closed = showDialog({ title: "Flow", content: [statusMessage, remoteNote, list], actions: [deleteButton, cutButton] });
  update();
  const timer = setInterval(update, REFRESH_MS);
  await closed;
  clearInterval(timer);
}

async function cutFlow(flow, store) {
  let result;
  const confirmed = await confirmDialog({
    title: "Cut this connection?",
    text: await cutWarning(store),
    fields: [h("p", { class: "key-title mono" }, describeFlow(flow))],
    confirmLabel: "Cut connection",
    danger: true,
    onConfirm: async () => {
      result = await post(`/v1/flows/cut${queryString({ id: flow.id })}`);
    },
  });
  if (!confirmed) return;
  toast(...cutResultToast(result.cut, result.gateways, "Connection cut."));
  closeDialogs();
}

async function deleteFlow(path, flow) {
  const isSession = sessionLabels(flow)?.protocol === "session";
  const deleted = await confirmDialog({
    title: isSession ? "Delete this session?" : "Delete this record?",
    text: isSession
      ? "The session is deleted here and in all linked datacenters. Its next request may go to another backend, which would log the user out."
      : "The flow is deleted here and in all linked datacenters, so a load balancer that takes it over will not know its backend. An agent that still tracks the flow will write it again.",
    fields: [h("p", { class: "key-title mono" }, describeFlow(flow))],
    confirmLabel: "Delete",
    danger: true,
    onConfirm: () => requestJson("DELETE", path),
  });
  if (!deleted) return;
  toast("Record deleted.");
  closeDialogs();
}
