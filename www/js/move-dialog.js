// The dialog that begins an evacuation, a return or a drill.
import { post } from "./api.js";
import { confirmDialog } from "./dialog.js";
import { h } from "./dom.js";
import { formatNames } from "./format.js";

/** The button, the name, the effect and the meaning of `force` for each action. */
export const MOVE_ACTIONS = {
  evacuate: {
    label: "Evacuate",
    noun: "Evacuation of",
    describe: (hosts) => `The traffic of all services moves away from ${hosts} until you return it. The move is undone if the connections stop.`,
    force: "Force it even if the failover is not safe, and keep it even if the traffic does not verify it",
  },
  return: {
    label: "Return",
    noun: "Return to",
    describe: (hosts) => `The traffic of all services can pass ${hosts} again. The move is undone if the connections stop.`,
    force: "Return at once, without checking the balancers or watching the connections",
  },
  drill: {
    label: "Drill",
    noun: "Drill of",
    describe: (hosts) => `The real traffic of all services moves away from ${hosts}, and then back. A move is undone if the connections stop.`,
    force: "Force it even if the failover is not safe",
  },
};

/** Begins a move of an item of `indexPlaces` after a confirmation. Resolves to its ID, or to null. */
export async function beginMove({ name, hosts, evacuationReasons }, action) {
  const { label, describe, force: forceText } = MOVE_ACTIONS[action];
  const reason = h("input", { name: "reason", maxlength: 200, autocomplete: "off" });
  const force = h("input", { type: "checkbox", name: "force" });
  const id = crypto.getRandomValues(new BigUint64Array(1))[0].toString(16); // confirming again after a timeout begins no second move
  const hasBegun = await confirmDialog({
    title: `${label} ${name}?`,
    text: describe(formatNames(hosts)),
    fields: [
      h("p", { class: "overridden" }, action === "return" ? formatNames(evacuationReasons) : null),
      h("label", { class: "field" }, "Reason (optional)", reason),
      h("label", { class: "check" }, force, ` ${forceText}`),
    ],
    confirmLabel: label,
    onConfirm: () => post("/v1/failover/moves", { action, place: name, reason: reason.value, force: force.checked, id }),
  });
  return hasBegun ? id : null;
}
