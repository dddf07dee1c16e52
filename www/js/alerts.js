// List of active alerts, most severe first. Each shows its age and next steps: remediation advice, a link to details, a
// command, the runbook, and a summary to paste into a chat.
import { alertLink } from "./alert-link.js";
import { copyButton } from "./clipboard.js";
import { h, setAttribute, setClass, setText } from "./dom.js";
import { formatAge } from "./format.js";
import { LEVEL_LABELS } from "./health.js";
import { KeyedList } from "./keyed-list.js";
import { openRunbook } from "./runbook.js";

export const describeRemedy = (alert) => (alert?.advice ? `Suggested action: ${alert.advice}.` : "");

export class AlertList {
  constructor(container) {
    this.container = container;
    this.rows = new KeyedList(container, {
      key: (alert) => JSON.stringify([alert.kind, alert.subject, alert.kind === "alarm" ? alert.text : ""]),
      create: createRow,
    });
  }

  /** Renders the alerts. `nowMs` is the cluster time. */
  show(alerts, nowMs, store) {
    this.container.hidden = !alerts.length;
    this.rows.show(alerts.map((alert, index) => ({ ...alert, nowMs, isMostSevere: !index, details: alertLink(alert, store) })), { isRefresh: true });
  }
}

function createRow() {
  const severity = h("span", { class: "sr-only" });
  const text = h("strong");
  const since = h("span", { class: "since" });
  const advice = h("span", { class: "advice" });
  const detailsLink = h("a");
  const command = h("code");
  const commandBox = h("span", { class: "copyable" }, command, copyButton("Copy", () => command.textContent));
  const runbookLink = h("a", { target: "_blank", rel: "noopener", onclick: openRunbook }, "Runbook");
  let effect = "";
  const copySummary = copyButton(
    "Copy summary",
    () => [`${text.textContent} ${since.textContent}`.trim(), effect, advice.textContent, command.textContent, location.href].filter(Boolean).join("\n"),
  );
  const root = h(
    "li",
    {},
    h("p", {}, severity, text, " ", since),
    h("p", { class: "remediation" }, advice),
    h("p", { class: "alert-actions" }, detailsLink, commandBox, runbookLink, copySummary),
  );
  const update = (alert) => {
    ({ effect } = alert);
    setClass(root, `alert ${alert.level}`);
    setText(severity, `${LEVEL_LABELS[alert.level] ?? alert.level}: `);
    setText(text, alert.text);
    setText(since, alert.since_ms ? `for ${formatAge(alert.nowMs - alert.since_ms)}` : "");
    setText(advice, describeRemedy(alert));
    detailsLink.hidden = !alert.details;
    setClass(detailsLink, alert.isMostSevere ? "button primary" : "button");
    setText(detailsLink, alert.details?.text ?? "");
    if (alert.details) setAttribute(detailsLink, "href", alert.details.url);
    commandBox.hidden = !alert.command;
    setText(command, alert.command ?? "");
    runbookLink.hidden = !alert.runbook;
    if (alert.runbook) {
      setAttribute(runbookLink, "href", `docs/alerts.md#${encodeURIComponent(alert.runbook)}`);
      setAttribute(runbookLink, "aria-label", `Runbook: ${alert.text}`);
    }
  };
  return { root, update };
}
