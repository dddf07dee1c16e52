// One backend's row in the status table.
import { createAreaChart } from "./area-chart.js";
import { ACTIONS } from "./backend-dialog.js";
import { countOf, isInService } from "./backend-problems.js";
import { h, setAttribute, setClass, setText } from "./dom.js";
import { formatAge, formatCount, formatEventTime } from "./format.js";
import { setEnabled } from "./permissions.js";
import { viewUrl } from "./router.js";

/** The title and class of each column, apart from the buttons. */
export const COLUMNS = [["Backend", "first name"], ["State", "detail"], ["Health", "detail"], ["Sessions", "num"], ["Connections", "num"], [
  "Last hour",
  "history",
]];
const HISTORY_POINTS = 60;
const HEALTH_LEVELS = { up: "good", suspect: "warn", down: "bad" };

const formatKnown = (count) => (Number.isFinite(count) ? formatCount(count) : "unknown");
const describeCount = (count, noun) => (Number.isFinite(count) ? countOf(count, noun) : `an unknown number of ${noun}s`);

/** Returns {root, update(backend)}. A button calls `onAction(event, backend, state)`. */
export function createBackendRow({ service, address }, onAction) {
  const [state, health, sessions, connections] = [h("span"), h("span"), h("span"), h("span")];
  const [places, stateNotes, failures] = [h("div"), h("div"), h("div")];
  const safeToStop = h("span", { class: "role good" }, "safe to stop");
  const chart = createAreaChart();
  const history = h("div", { class: "session-history", role: "img" }, chart.svg);
  let latest;
  const buttons = Object.entries(ACTIONS).map(([name, text]) =>
    h("button", { type: "button", value: name, "aria-label": `${text} ${address} of ${service}`, onclick: (event) => onAction(event, latest, name) }, text)
  );
  const link = h("a", { class: "endpoint", href: viewUrl("flows", { backend: address }) }, address);
  const contents = [[link, places], [state, " ", safeToStop, stateNotes], [health, failures], [sessions], [connections], [history]];
  const root = h(
    "tr",
    {},
    COLUMNS.map(([title, name], index) => h("td", { class: name, "data-label": title }, contents[index])),
    h("td", { class: "end" }, buttons),
  );
  const update = (backend) => {
    latest = backend;
    const time = (ms) => formatEventTime(ms, backend.now);
    showLines(places, [[backend.problem && service, backend.datacenters.join(", ")].filter(Boolean).join(" in ")]);
    setText(state, isInService(backend) || backend.state !== "enabled" ? backend.state : `draining (${backend.drains_itself ? "itself" : "file"})`);
    setClass(state, `verdict ${isInService(backend) ? "" : "warn"}`);
    safeToStop.hidden = !backend.safe_to_stop;
    showLines(stateNotes, isInService(backend) ? [] : [...describeState(backend, time), ...describeProgress(backend, time)]);
    setText(health, backend.failing ? `${backend.health} (${backend.failing} of ${backend.observers} observers)` : backend.health);
    setClass(health, `verdict ${backend.is_flapping && backend.health === "up" ? "warn" : (HEALTH_LEVELS[backend.health] ?? "")}`);
    const notes = [
      backend.holds_sessions && "its sessions stay for now, because it may recover",
      backend.is_flapping && "flapping: no new sessions until it is stable",
    ];
    showLines(failures, [...notes, ...backend.failures.map(({ balancer, since_ms: since, cause }) => `${balancer}: ${cause}, since ${time(since)}`)]);
    setText(sessions, formatKnown(backend.sessions));
    const isUncounted = isInService(backend) && (backend.connections ?? null) === null;
    setText(connections, isUncounted ? "–" : formatKnown(backend.connections));
    setAttribute(connections, "title", isUncounted ? "Counted only while the backend is draining or disabled" : null);
    const counts = backend.sessions === null ? [] : [...backend.session_history, backend.sessions];
    chart.draw(counts.map((value, index) => ({ x: 1 - (counts.length - 1 - index) / HISTORY_POINTS, value })), Math.max(1, ...counts));
    setAttribute(history, "aria-label", counts.length ? `Between ${Math.min(...counts)} and ${Math.max(...counts)} sessions in the last hour` : "No data");
    for (const button of buttons) {
      button.hidden = button.value === backend.state;
      setEnabled(button, true, "write_backends", service);
    }
  };
  return { root, update };
}

/** Says why the backend is out of service, and until when. */
function describeState(backend, time) {
  const selfDrain = backend.drains_itself && "its health endpoint asks for a drain";
  if (backend.state === "enabled") return [selfDrain || "the agents' files drain it, or it has left them or DNS"];
  const change = [`since ${time(backend.changed_ms)}`, backend.changed_by && `by ${backend.changed_by}`, backend.owner && `owner ${backend.owner}`];
  return [backend.reason, change.filter(Boolean).join(", "), selfDrain, backend.deadline_ms && describeDeadline(backend, time), backend.deadline_warning];
}

function describeDeadline({ state, deadline_ms: deadline, cut_sessions: sessions, cut_connections: connections, now }, time) {
  if (state === "disabled") {
    return `the deadline at ${time(deadline)} cut ${describeCount(sessions, "session")} and ${describeCount(connections, "connection")}`;
  }
  return `deadline ${time(deadline)} (${deadline > now ? `in ${formatAge(deadline - now)}` : "due"})`;
}

/** Says what remains before the backend can be stopped. */
function describeProgress(backend, time) {
  const idle = backend.idle_connections > 0 && `not waiting for ${countOf(backend.idle_connections, "idle connection")}`;
  if (backend.safe_to_stop) return [idle];
  const { remaining = [], unconfirmed, earliest_end_ms: end } = backend;
  const usages = remaining.map(({ place, sessions, connections, owners }) =>
    `${place}: ${
      [sessions && countOf(sessions, "session"), connections && countOf(connections, "connection"), owners && `opened by ${owners}`].filter(Boolean).join(", ")
    }`
  );
  const cause = unconfirmed.length && `unconfirmed: ${unconfirmed[0]}${unconfirmed.length > 1 ? ", and more" : ""}`;
  return [
    cause,
    idle,
    ...usages,
    backend.state !== "disabled" && end && `its last session expires at ${time(end)}, unless it is used or released before`,
    ...backend.waiting_for,
  ];
}

/** Shows one small line for each text that is not empty. */
export function showLines(container, texts) {
  const lines = texts.filter(Boolean).map((text) => h("small", { class: "muted" }, text));
  if (container.textContent !== lines.map((line) => line.textContent).join("")) container.replaceChildren(...lines);
}
