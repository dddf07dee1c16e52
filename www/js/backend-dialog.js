// The dialog that drains, disables or enables a backend.
import { get, post, queryString } from "./api.js";
import { confirmDialog } from "./dialog.js";
import { h, setText, toast } from "./dom.js";
import { formatEventTime } from "./format.js";

export const STATUS_PATH = "/v1/backends/status";
/** The button that sets each state. */
export const ACTIONS = { enabled: "Enable", draining: "Drain", disabled: "Disable" };
const EFFECTS = {
  enabled: (service) => `It gets new sessions of ${service} again.`,
  draining: (service) => `It keeps its sessions of ${service}, and gets no new ones in any datacenter.`,
  disabled: (service) => `It gets no more requests of ${service} in any datacenter. Its sessions move to other backends, which can log their users out.`,
};
const DEADLINES_MIN = { none: 0, "5 minutes": 5, "15 minutes": 15, "30 minutes": 30, "1 hour": 60, "2 hours": 120, "8 hours": 480, "24 hours": 1440 };

/** Sets a backend's state after a confirmation. Resolves to whether it did. */
export async function changeState(backend, state) {
  const { service, address } = backend;
  const reason = h("input", { name: "reason", maxlength: 200, autocomplete: "off" });
  const deadline = h("select", { name: "deadline" }, Object.entries(DEADLINES_MIN).map(([text, minutes]) => h("option", { value: minutes }, text)));
  const overridden = h("p", { class: "overridden" });
  const force = h("input", { type: "checkbox", name: "force" });
  const forceField = h("label", { class: "check", hidden: true }, force, " Force the change, although no usable backend remains");
  let shown;
  const showCurrent = (current) => {
    shown = current;
    setText(overridden, describeOverride(current, state, backend.now));
  };
  const onConfirm = async () => {
    const { services } = await get(STATUS_PATH + queryString({ service, address, skip_sessions: true }));
    const current = services[0]?.backends[0] ?? shown; // the node explains an unknown address
    if (current.state !== shown.state || current.changed_ms !== shown.changed_ms) {
      showCurrent(current);
      throw new Error(`The state has changed in the meantime, and is now “${current.state}”. Confirm again to override it.`);
    }
    await post(STATUS_PATH, {
      service,
      address,
      state,
      reason: reason.value,
      force: force.checked,
      ...(Number(deadline.value) ? { deadline_after_ms: 60_000 * deadline.value } : {}),
    }).catch((error) => {
      if (error.reason === "LAST_USABLE_BACKEND") forceField.hidden = false;
      throw error;
    });
  };
  showCurrent(backend);
  const isChanged = await confirmDialog({
    title: `${ACTIONS[state]} ${address}?`,
    text: EFFECTS[state](service),
    fields: [
      overridden,
      state !== "enabled" && h("label", { class: "field" }, "Reason (optional)", reason),
      state === "draining" && h("label", { class: "field" }, "Deadline, after which it is disabled and its remaining sessions move", deadline),
      forceField,
    ],
    confirmLabel: ACTIONS[state],
    danger: state === "disabled",
    onConfirm,
  });
  if (isChanged) toast(`${address} is ${state}.`);
  return isChanged;
}

/** Describes the stored state that a change replaces, and any drain that it does not end. */
function describeOverride(backend, state, now) {
  const sentences = [];
  if (backend.state !== "enabled") {
    const facts = [
      `since ${formatEventTime(backend.changed_ms, now)}`,
      backend.changed_by && `set by ${backend.changed_by}`,
      backend.owner && `owner ${backend.owner}`,
      backend.deadline_ms && `deadline ${formatEventTime(backend.deadline_ms, now)}`,
    ];
    sentences.push(
      `This overrides “${backend.state}” (${facts.filter(Boolean).join(", ")}).`,
      backend.reason ? `Reason: ${backend.reason}` : "No reason was given.",
    );
  }
  if (backend.state === "disabled" && state === "draining") sentences.push("Sessions that have not moved yet return to it.");
  if (state === "enabled" && backend.drains_itself) sentences.push("It keeps draining while its health endpoint asks for that.");
  else if (state === "enabled" && backend.draining_in_file) sentences.push("It keeps draining while the agents' files or DNS say so.");
  return sentences.join("\n");
}
