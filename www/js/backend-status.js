// The state, health and sessions of each service's backends, with buttons to drain and enable them.
import { get, post } from "./api.js";
import { createAreaChart } from "./area-chart.js";
import { confirmDialog } from "./dialog.js";
import { h, setAttribute, setClass, setText, toast } from "./dom.js";
import { formatCount, formatEventTime } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { setEnabled } from "./permissions.js";
import { viewUrl } from "./router.js";

const PATH = "/v1/backends/status";
const COLUMNS = ["Backend", "State", "Health", "Sessions", "Last hour"];
const HISTORY_POINTS = 60;
const HEALTH_LEVELS = { up: "good", suspect: "warn", down: "bad" };

export class BackendStatusPanel {
  /** `reload` is called after a change. */
  constructor(root, reload) {
    const container = h("div");
    this.error = h("p", { class: "form-error", role: "alert", hidden: true });
    root.append(this.error, container);
    this.services = new KeyedList(container, { key: ({ name }) => name, create: ({ name }) => createService(name, reload) });
  }

  async load() {
    try {
      const { services, now_ms: now } = await get(`${PATH}?consistency=stale`);
      this.services.show(services.map((service) => ({ ...service, now })), { isRefresh: true });
      this.error.hidden = true;
    } catch (error) {
      this.error.hidden = [403, 404].includes(error.status); // the table below explains these
      setText(this.error, `Cannot update the status of the backends: ${error.message}`);
    }
  }
}

function createService(name, reload) {
  const summary = h("small", { class: "muted" });
  const body = h("tbody");
  const notes = h("div");
  const header = h("tr", {}, COLUMNS.map((title) => h("th", { scope: "col", class: title === "Sessions" ? "num" : null }, title)), h("th", { scope: "col" }, h("span", { class: "sr-only" }, "Actions")));
  const table = h("table", { class: "grid" }, h("caption", { class: "sr-only" }, `Backends of ${name}`), h("thead", {}, header), body);
  const rows = new KeyedList(body, { key: ({ address }) => address, create: ({ address }) => createRow(name, address, reload) });
  const update = ({ backends, balancers, unconfirmed, now }) => {
    setText(summary, ` ${formatCount(balancers)} ${balancers === 1 ? "balancer follows" : "balancers follow"} its states`);
    rows.show(backends.map((backend) => ({ ...backend, now })), { isRefresh: true });
    showLines(notes, unconfirmed.map((cause) => `Cannot vouch for ${cause}`));
  };
  return { root: h("section", { class: "service-status" }, h("h2", {}, name, summary), h("div", { class: "table-wrap" }, table), notes), update };
}

function createRow(service, address, reload) {
  const [state, health, sessions] = [h("span"), h("span"), h("span")];
  const [datacenters, stateNotes, failures] = [h("div"), h("div"), h("div")];
  const chart = createAreaChart();
  const history = h("div", { class: "session-history", role: "img" }, chart.svg);
  let isEnabled = true;
  const button = h("button", { type: "button", onclick: async () => (await changeState(service, address, isEnabled)) && reload() });
  const link = h("a", { class: "endpoint", href: viewUrl("flows", { backend: address }) }, address);
  const contents = [[link, datacenters], [state, stateNotes], [health, failures], [sessions], [history]];
  const classes = ["first name", "detail", "detail", "num", ""];
  const root = h("tr", {}, contents.map((content, index) => h("td", { class: classes[index], "data-label": COLUMNS[index] }, content)), h("td", { class: "end" }, button));
  const update = (backend) => {
    const time = (ms) => formatEventTime(ms, backend.now);
    isEnabled = backend.state === "enabled";
    showLines(datacenters, [backend.datacenters.join(", ")]);
    setText(state, isEnabled && backend.draining_in_file ? "draining (file)" : backend.state);
    setClass(state, `verdict ${isEnabled && !backend.draining_in_file ? "" : "warn"}`);
    const change = isEnabled ? "" : `since ${time(backend.changed_ms)}${backend.changed_by && `, by ${backend.changed_by}`}`;
    showLines(stateNotes, [backend.reason, change, ...(backend.safe_to_stop ? ["safe to stop"] : backend.waiting_for)]);
    setText(health, backend.failing ? `${backend.health} (${backend.failing} of ${backend.observers} observers)` : backend.health);
    setClass(health, `verdict ${backend.is_flapping && backend.health === "up" ? "warn" : (HEALTH_LEVELS[backend.health] ?? "")}`);
    const notes = [backend.holds_sessions && "its sessions stay for now, because it may recover", backend.is_flapping && "flapping: no new sessions until it is stable"];
    showLines(failures, [...notes, ...backend.failures.map(({ balancer, since_ms: since, cause }) => `${balancer}: ${cause}, since ${time(since)}`)]);
    setText(sessions, backend.sessions === null ? "unknown" : formatCount(backend.sessions));
    const counts = backend.sessions === null ? [] : [...backend.session_history, backend.sessions];
    chart.draw(counts.map((value, index) => ({ x: 1 - (counts.length - 1 - index) / HISTORY_POINTS, value })), Math.max(1, ...counts));
    setAttribute(history, "aria-label", counts.length ? `Between ${Math.min(...counts)} and ${Math.max(...counts)} sessions in the last hour` : "No data");
    setText(button, isEnabled ? "Drain" : "Enable");
    setAttribute(button, "aria-label", `${button.textContent} ${address} of ${service}`);
    setEnabled(button, true, "write_flows");
  };
  return { root, update };
}

/** Shows one small line for each text that is not empty. */
function showLines(container, texts) {
  const lines = texts.filter(Boolean).map((text) => h("small", { class: "muted" }, text));
  if (container.textContent !== lines.map((line) => line.textContent).join("")) container.replaceChildren(...lines);
}

/** Drains or enables a backend after a confirmation. Resolves to whether it did. */
async function changeState(service, address, isDrain) {
  const reason = h("input", { name: "reason", maxlength: 200, autocomplete: "off" });
  const isChanged = await confirmDialog({
    title: `${isDrain ? "Drain" : "Enable"} ${address}?`,
    text: isDrain ? `It keeps its sessions of ${service}, and gets no new ones in any datacenter.` : `It gets new sessions of ${service} again.`,
    fields: isDrain ? [h("label", {}, "Reason (optional)", reason)] : [],
    confirmLabel: isDrain ? "Drain" : "Enable",
    onConfirm: () => post(PATH, { service, address, state: isDrain ? "draining" : "enabled", reason: reason.value }),
  });
  if (isChanged) toast(`${address} is ${isDrain ? "draining" : "enabled"}.`);
  return isChanged;
}
