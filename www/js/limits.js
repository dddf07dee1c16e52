// Limits view: the keys that are currently rate limited, the rule that each exceeded, and the frontends that reject it.
import { get } from "./api.js";
import { resetLimit } from "./client.js";
import { byId, h, setText } from "./dom.js";
import { formatCompact, formatCount, formatDuration, formatRate, isAddress } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { setEnabled } from "./permissions.js";
import { PollingView } from "./polling-view.js";
import { viewUrl } from "./router.js";

const REFRESH_MS = 2000;
const ROWS_MAX = 1000;
/** Extracts the IP address from a rate limit key such as `192.0.2.7` or `address=192.0.2.7`. */
const extractAddress = (key) => key.split(/[\s,;|&=]+/).find(isAddress);
const perSecond = (value) => `${formatRate(value)}/s`;

/** Returns whether a rate limit key, such as `address=192.0.2.7`, equals `text` or has it as a component. */
export const matchesLimitKey = ({ key }, text) => key === text || [/[\s,;|&]+/, /[\s,;|&=]+/].some((separator) => key.split(separator).includes(text));

export const limitKey = (entry) => JSON.stringify([entry.name, entry.key, entry.window_s]);

export class LimitsView extends PollingView {
  constructor(router) {
    super();
    this.rule = "";
    byId("limits-all").addEventListener("click", () => router.go(viewUrl("limits")));
    this.rows = new KeyedList(byId("limits-rows"), { key: limitKey, create: createRow });
  }

  url() {
    return viewUrl("limits", { rule: this.rule });
  }

  open(parameters) {
    this.rule = parameters.get("rule") ?? "";
    this.isOpen = true;
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const message = byId("limits-empty");
    try {
      const { limited } = await get("/v1/limits?consistency=stale");
      if (!this.isOpen) return;
      this.show(limited);
    } catch (error) {
      if (!this.isOpen) return;
      message.hidden = false;
      setText(message, error.message);
    }
    this.scheduleRefresh(REFRESH_MS);
  }

  show(limited) {
    const visible = this.rule ? limited.filter((entry) => entry.name === this.rule) : limited;
    const total = visible.reduce((sum, entry) => sum + entry.per_second, 0);
    const note = visible.length > ROWS_MAX ? `; the busiest ${formatCount(ROWS_MAX)} are shown` : "";
    setText(byId("limits-sub"), visible.length ? `${formatCount(visible.length)} rate limited, ${perSecond(total)} rejected${note}` : "");
    setText(byId("limits-summary"), describeTop(visible));
    byId("limits-all").hidden = !this.rule;
    // Sort by name: rows that moved on every refresh would be hard to click.
    this.rows.show(visible.slice(0, ROWS_MAX).sort((a, b) => a.name.localeCompare(b.name) || a.key.localeCompare(b.key)), { isRefresh: true });
    byId("limits-table").hidden = !visible.length;
    const empty = byId("limits-empty");
    empty.hidden = visible.length > 0;
    setText(
      empty,
      this.rule ? `No keys are currently limited by ${this.rule}.` : "No keys are rate limited: no frontend has rejected a request in the last 10 seconds.",
    );
  }
}

/** Returns a sentence that names the key with the highest rejection rate. */
function describeTop([top]) {
  return top ? `${top.key || "(empty)"} has the most rejections: ${perSecond(top.per_second)} by ${top.name}.` : "";
}

export function createRow(entry) {
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const cells = {
    limit: cell("Limit", ""),
    rate: cell("Rejection rate", "num"),
    rejected: cell("Rejected in window", "num"),
    resetsIn: cell("Resets in", "num"),
    frontends: cell("Frontends", "clients"),
  };
  const name = entry.key || "(empty)";
  const address = extractAddress(entry.key);
  const keyLabel = address ? h("a", { href: viewUrl("client", { address }), title: "Show client details" }, name) : name;
  const button = h("button", { type: "button", class: "quiet", "aria-label": `Reset the rate limit for ${name}`, onclick: () => resetLimit(entry) }, "Reset…");
  const root = h(
    "tr",
    {},
    cell("Key", "first name", keyLabel),
    cell("Rule", "first name", h("a", { href: viewUrl("limits", { rule: entry.name }), title: "Filter by this rule" }, entry.name)),
    cells.limit,
    cells.rate,
    cells.rejected,
    cells.resetsIn,
    cells.frontends,
    cell("", "end", button),
  );
  let rendered = "";
  const update = (latest) => {
    setText(cells.limit, `${formatCount(latest.limit)} per ${formatDuration(1000 * latest.window_s).replace(/ 0 (s|min|h)$/, "")}`);
    setText(cells.rate, perSecond(latest.per_second));
    setText(cells.rejected, formatCount(latest.refused));
    setText(cells.resetsIn, latest.resets_ms > 0 ? formatDuration(latest.resets_ms) : "expired");
    setEnabled(button, true, "write_sticks");
    const serialized = JSON.stringify(latest.front_ends);
    if (serialized === rendered) return;
    rendered = serialized;
    cells.frontends.replaceChildren(
      ...latest.front_ends.flatMap((
        frontend,
        index,
      ) => [index ? ", " : "", h("span", {}, frontend.name, h("small", { class: "muted" }, ` ${formatCompact(frontend.refused)}`))]),
    );
  };
  return { root, update };
}
