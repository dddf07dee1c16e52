// A dialog with all details of one flow. It is updated while it is open, and has a button to delete the flow.
import { call, get, post, query } from "./api.js";
import { cutQuestion, cutResult } from "./cut-messages.js";
import { ask, closeDialogs, look } from "./dialog.js";
import { h, setText, toast } from "./dom.js";
import { pageAt } from "./node-urls.js";
import { bytes, count, endpoint, expires, isNever, time } from "./format.js";
import { enable } from "./permissions.js";

const REFRESH_MS = 2500;
/** The states of connections that have ended: there is nothing to cut off. */
const ENDED = ["TIME_WAIT", "CLOSE"];

function deadline(ms) {
  if (!ms) return "none";
  return isNever(ms) ? "never" : `${time(ms)} (in ${expires(ms)})`;
}

function describe(flow) {
  return {
    Protocol: flow.zone ? `${flow.protocol}, zone ${flow.zone}` : flow.protocol,
    Source: endpoint(flow.source),
    Destination: endpoint(flow.destination),
    Reply: flow.reply ? `${endpoint(flow.reply.source)} to ${endpoint(flow.reply.destination)}` : "the way back, no NAT",
    State: `${flow.tcp_state}${flow.flags.length ? ` (${flow.flags.join(", ")})` : ""}`,
    Backend: [flow.backend_name, flow.backend && endpoint(flow.backend)].filter(Boolean).join(" at ") || "–",
    Out: `${bytes(flow.bytes_original)} in ${count(flow.packets_original)} packets`,
    Back: `${bytes(flow.bytes_reply)} in ${count(flow.packets_reply)} packets`,
    Mark: `0x${flow.mark.toString(16)}`,
    Updated: time(flow.updated_ms),
    Deadline: deadline(flow.deadline_ms),
    Origin: flow.origin,
    Id: flow.id,
  };
}

/** A note for a flow of another datacenter. It can only be cut off there, so the note links to that datacenter's page. */
function elsewhere(origin, { links }) {
  const endpoint = links.find((link) => link.datacenter === origin)?.endpoint;
  const where = endpoint ? h("a", { href: `${pageAt(endpoint)}${location.hash}`, rel: "noopener" }, `the page of ${origin}`) : `a page of ${origin}`;
  return [`This flow belongs to ${origin}. To cut it off, use `, where, "."];
}

/** Shows the flow of this id and origin until its dialog is closed. */
export async function showFlow(id, origin, live) {
  const path = `/v1/flows/${encodeURIComponent(id)}`;
  const note = h("p", { role: "status" }, "Asking this node …");
  const list = h("dl", { class: "facts pick" });
  let flow = null;
  const remove = h("button", { type: "button", class: "danger-quiet", disabled: true, onclick: () => removeFlow(path, flow) }, "Delete this record …");
  const cut = h("button", { type: "button", class: "danger-quiet", id: "flow-cut", disabled: true, onclick: () => cutFlow(flow, live) }, "Cut off …");
  const foreign = h("p", { class: "note", hidden: true });
  const update = async () => {
    try {
      flow = await get(`${path}${query({ origin, consistency: "stale" })}`);
      const isOwn = flow.origin === live.status?.datacenter;
      const isLinked = live.links.some((link) => link.datacenter === flow.origin);
      enable(remove, isOwn || isLinked, "write_flows");
      enable(cut, isOwn && !ENDED.includes(flow.tcp_state), "write_flows");
      if (!isOwn && foreign.hidden) foreign.append(...elsewhere(flow.origin, live));
      foreign.hidden = isOwn;
      setText(note, "");
      const facts = Object.entries(describe(flow));
      if (!list.children.length) list.append(...facts.map(([name]) => h("div", {}, h("dt", {}, name), h("dd", { class: "mono" }))));
      facts.forEach(([, value], place) => setText(list.children[place].lastChild, value));
    } catch (error) {
      remove.disabled = cut.disabled = true;
      const gone = flow ? "This flow is not in the table any more. This is what was last known of it." : "This flow is not in the table: it has ended, or was deleted.";
      setText(note, error.status === 404 ? gone : error.message);
    }
  };
  const closed = look({ title: "Flow", content: [note, foreign, list], actions: [remove, cut] });
  update();
  const timer = setInterval(update, REFRESH_MS);
  await closed;
  clearInterval(timer);
}

async function cutFlow(flow, live) {
  let result;
  const done = await ask({
    title: "Cut this connection off?",
    text: await cutQuestion(live),
    fields: [h("p", { class: "key-title mono" }, `${flow.protocol} ${endpoint(flow.source)} to ${endpoint(flow.destination)}`)],
    confirm: "Cut off",
    danger: true,
    work: async () => {
      result = await post(`/v1/flows/cut${query({ id: flow.id })}`);
    },
  });
  if (!done) return;
  toast(...cutResult(result.cut, result.gateways, result.cut ? "The connection is cut off." : "The connection had ended already."));
  closeDialogs();
}

async function removeFlow(path, flow) {
  const deleted = await ask({
    title: "Delete this record?",
    text: "The flow is deleted here and in all linked datacenters: a load balancer that takes it over does not know its backend. An agent that still sees it writes it again.",
    fields: [h("p", { class: "key-title mono" }, `${flow.protocol} ${endpoint(flow.source)} to ${endpoint(flow.destination)}`)],
    confirm: "Delete",
    danger: true,
    work: () => call("DELETE", path),
  });
  if (!deleted) return;
  toast("The record is deleted.");
  closeDialogs();
}
