// The last verification of a host or datacenter, and the buttons that move its traffic.
import { h, setClass, setText } from "./dom.js";
import { formatAge, formatEventTime, formatNames } from "./format.js";
import { MOVE_ACTIONS } from "./move-dialog.js";
import { setEnabled } from "./permissions.js";

/**
 * Returns {root, update(place, moves)} for an item of `indexPlaces`, or for undefined if there are only proxies. `moves` is
 * {isRunning, nowMs, begin(place, action)}.
 */
export function createMoveControls(name) {
  const [summary, details, unverified] = [h("summary"), h("p"), h("span", { class: "muted" }, "Not verified yet")];
  const verification = h("details", {}, summary, details);
  let begin;
  const buttons = Object.entries(MOVE_ACTIONS).map(([action, { label }]) =>
    h("button", { type: "button", value: action, "aria-label": `${label} ${name}`, onclick: () => begin(action) }, label)
  );
  const root = h("div", { class: "move-controls" }, verification, unverified, h("span", { class: "move-buttons" }, buttons));
  const update = (place, moves) => {
    root.hidden = !place;
    if (!place) return;
    begin = (action) => moves.begin(place, action);
    for (const button of buttons) {
      button.hidden = button.value === "return" ? !place.canReturn : place.isEvacuated;
      setEnabled(button, !moves.isRunning, "failover");
    }
    const move = place.verification;
    [verification.hidden, unverified.hidden] = [!move, Boolean(move)];
    if (!move) return;
    const scope = move.services.length ? ` for ${formatNames(move.services)}` : "";
    const result = move.has_succeeded ? "Verified" : move.has_interrupted ? "Verification failed" : "Not verified";
    setText(summary, `${result} ${formatAge(moves.nowMs - move.updated_ms)} ago${scope}`);
    setClass(summary, move.has_interrupted ? "failed" : "muted");
    setText(details, `${formatEventTime(move.updated_ms, moves.nowMs)}: ${move.message}`);
  };
  return { root, update };
}
