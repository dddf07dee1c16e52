// Who is limited now: the keys that front ends refuse, the rule that each has broken, and where it was refused.
import { get } from "./api.js";
import { letIn } from "./client.js";
import { byId, h, setText } from "./dom.js";
import { compact, count, duration, isAddress, rate } from "./format.js";
import { Repeating } from "./polling-view.js";
import { enable } from "./permissions.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";

const REFRESH_MS = 2000;
/** The address in a limited key: `192.0.2.7`, or `address=192.0.2.7`. */
const addressIn = (key) => key.split(/[\s,;|&=]+/).find(isAddress);
const perSecond = (value) => `${rate(value)}/s`;

/** Whether a limited key, such as `address=192.0.2.7`, is this text or has it as one of its parts. */
export const isAbout = ({ key }, text) => key === text || [/[\s,;|&]+/, /[\s,;|&=]+/].some((separator) => key.split(separator).includes(text));

export const limitKey = (one) => JSON.stringify([one.name, one.key, one.window_s]);

export class Limits extends Repeating {
  constructor(router) {
    super();
    this.rule = "";
    byId("limits-all").addEventListener("click", () => router.go(address("limits")));
    this.rows = new Rows(byId("limits-rows"), { key: limitKey, make: makeRow });
  }

  address() {
    return address("limits", { rule: this.rule });
  }

  open(parameters) {
    this.rule = parameters.get("rule") ?? "";
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const note = byId("limits-empty");
    try {
      const { limited } = await get("/v1/limits?consistency=stale");
      if (!this.isOpen) return;
      this.show(limited);
    } catch (error) {
      if (!this.isOpen) return;
      note.hidden = false;
      setText(note, error.status === 404 ? "This node is of a version that has no limits over all front ends." : error.message);
    }
    this.repeat(REFRESH_MS);
  }

  show(limited) {
    const shown = this.rule ? limited.filter((one) => one.name === this.rule) : limited;
    const total = shown.reduce((sum, one) => sum + one.per_second, 0);
    setText(byId("limits-sub"), shown.length ? `${count(shown.length)} limited now, ${perSecond(total)} refused` : "");
    setText(byId("limits-first"), firstOf(shown));
    byId("limits-all").hidden = !this.rule;
    // In the order of their names: rows that changed places every two seconds could not be clicked.
    this.rows.show([...shown].sort((a, b) => a.name.localeCompare(b.name) || a.key.localeCompare(b.key)), { hold: true });
    byId("limits-table").hidden = !shown.length;
    const empty = byId("limits-empty");
    empty.hidden = shown.length > 0;
    setText(empty, this.rule ? `${this.rule} limits nobody now.` : "Nobody is limited now: no front end has refused anything in the last ten seconds.");
  }
}

/** A sentence that names the key with the most refusals. */
function firstOf([first]) {
  return first ? `${first.key || "(empty)"} is refused most: ${perSecond(first.per_second)} by ${first.name}.` : "";
}

export function makeRow(one) {
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const cells = { limit: cell("Allowed", ""), now: cell("Refused now", "num"), refused: cell("In this window", "num"), ends: cell("Window ends in", "num"), where: cell("Front ends", "clients") };
  const name = one.key || "(empty)";
  const found = addressIn(one.key);
  const who = found ? h("a", { href: address("client", { address: found }), title: "All about it" }, name) : name;
  const button = h("button", { type: "button", class: "quiet", "aria-label": `Let ${name} in`, onclick: () => letIn(one) }, "Let in …");
  const root = h("tr", {}, cell("Who", "first name", who), cell("Rule", "first name", h("a", { href: address("limits", { rule: one.name }), title: "Only this rule" }, one.name)), cells.limit, cells.now, cells.refused, cells.ends, cells.where, cell("", "end", button));
  let shown = "";
  const update = (now) => {
    setText(cells.limit, `${count(now.limit)} in ${duration(1000 * now.window_s).replace(/ 0 (s|min|h)$/, "")}`);
    setText(cells.now, perSecond(now.per_second));
    setText(cells.refused, count(now.refused));
    setText(cells.ends, now.resets_ms > 0 ? duration(now.resets_ms) : "is over");
    enable(button, true, "write_sticks");
    const where = JSON.stringify(now.front_ends);
    if (where === shown) return;
    shown = where;
    cells.where.replaceChildren(...now.front_ends.flatMap((each, place) => [place ? ", " : "", h("span", {}, each.name, h("small", { class: "faint" }, ` ${compact(each.refused)}`))]));
  };
  return { root, update };
}
