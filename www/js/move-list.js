// The phase of each running evacuation, return or drill, and the results of the recent ones.
import { byId, h, setClass, setText, toast } from "./dom.js";
import { isRunning } from "./failover-model.js";
import { formatEventTime, stateName } from "./format.js";
import { MOVE_ACTIONS } from "./move-dialog.js";
import { ShortList } from "./short-list.js";

const describeTitle = (move) => `${MOVE_ACTIONS[move.action]?.noun ?? "Move of"} ${move.place}`;
const describeState = (move) => stateName(isRunning(move) ? move.phase : move.outcome);

export class MoveList {
  constructor() {
    this.rows = new ShortList(byId("failover-move-rows"), { key: ({ id }) => id, create: createRow, limit: 1, getCategory: describeState });
    byId("failover-moves").append(this.rows.footer);
    this.awaitedId = null;
  }

  /** Focuses the list, and announces the result of this move when it has finished. */
  follow(id) {
    this.awaitedId = id;
    byId("failover-moves").focus();
  }

  show(moves, nowMs) {
    this.rows.limit = Math.max(1, moves.filter(isRunning).length);
    this.rows.show(moves.map((move) => ({ ...move, nowMs })).sort((a, b) => isRunning(b) - isRunning(a)));
    const awaited = moves.find((move) => move.id === this.awaitedId && !isRunning(move));
    if (!awaited) return;
    this.awaitedId = null;
    toast(`${describeTitle(awaited)}: ${describeState(awaited)}.`, awaited.has_succeeded ? "good" : "bad");
  }
}

/** A move can succeed without a verification, which is neither green nor a problem. */
function findLevel(move) {
  if (isRunning(move)) return "running";
  if (!move.has_succeeded) return "warn";
  return move.outcome === "moved" ? "good" : "idle";
}

function createRow() {
  const [title, state, origin, message] = [h("strong"), h("span"), h("span", { class: "muted" }), h("p")];
  const root = h("li", {}, title, state, origin, message);
  const update = (move) => {
    setText(title, describeTitle(move));
    setText(state, describeState(move));
    setClass(state, `role ${findLevel(move)}`);
    const facts = [
      `started ${formatEventTime(move.started_ms, move.nowMs)}`,
      move.requested_by && `by ${move.requested_by}`,
      move.owner && `owner ${move.owner}`,
    ];
    setText(origin, facts.filter(Boolean).join(", "));
    setText(message, move.message);
  };
  return { root, update };
}
