// The list of all problems, the worst first, each with its duration and the next step: a remedy, a place that shows
// more, a command, the runbook, and a text for the chat.
import { copyButton } from "./clipboard.js";
import { h, setAttribute, setClass, setText } from "./dom.js";
import { lasting } from "./format.js";
import { WORDS } from "./health.js";
import { stepOf } from "./alert-link.js";
import { Rows } from "./keyed-list.js";
import { openRunbook } from "./runbook.js";

export class Concerns {
  constructor(container) {
    this.container = container;
    this.rows = new Rows(container, { key: (concern) => JSON.stringify([concern.kind, concern.subject, concern.kind === "alarm" ? concern.text : ""]), make });
  }

  /** `nowMs`: the cluster's time. */
  show(concerns, nowMs, live) {
    this.container.hidden = !concerns.length;
    this.rows.show(concerns.map((concern, place) => ({ ...concern, nowMs, isWorst: !place, step: stepOf(concern, live) })), { hold: true });
  }
}

function make() {
  const word = h("span", { class: "unseen" });
  const text = h("strong");
  const since = h("span", { class: "since" });
  const advice = h("span", { class: "advice" });
  const step = h("a");
  const command = h("code");
  const copied = h("span", { class: "to-copy" }, command, copyButton("Copy", () => command.textContent));
  const link = h("a", { target: "_blank", rel: "noopener", onclick: openRunbook }, "Runbook");
  let effect = "";
  const chat = copyButton("Copy for the chat", () => [`${text.textContent} ${since.textContent}`.trim(), effect, advice.textContent, command.textContent, location.href].filter(Boolean).join("\n"));
  const root = h("li", {}, h("p", {}, word, text, " ", since), h("p", { class: "what-to-do" }, advice), h("p", { class: "steps" }, step, copied, link, chat));
  const update = (concern) => {
    ({ effect } = concern);
    setClass(root, `concern ${concern.level}`);
    setText(word, `${WORDS[concern.level] ?? concern.level}: `);
    setText(text, concern.text);
    setText(since, concern.since_ms ? `for ${lasting(concern.nowMs - concern.since_ms)}` : "");
    setText(advice, concern.advice ? `What to do: ${concern.advice}.` : "");
    step.hidden = !concern.step;
    setClass(step, concern.isWorst ? "button primary" : "button");
    setText(step, concern.step?.text ?? "");
    if (concern.step) setAttribute(step, "href", concern.step.url);
    copied.hidden = !concern.command;
    setText(command, concern.command ?? "");
    link.hidden = !concern.runbook;
    if (concern.runbook) {
      setAttribute(link, "href", `docs/operations.md#${encodeURIComponent(concern.runbook)}`);
      setAttribute(link, "aria-label", `Runbook: ${concern.text}`);
    }
  };
  return { root, update };
}
