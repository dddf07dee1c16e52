// Anomalies panel: the backends, services and clients whose flow counts deviate most from the previous hour, and the
// top contributors to their growth.
import { get } from "./api.js";
import { createAreaChart } from "./area-chart.js";
import { flowsUrl } from "./backends.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { formatCount, formatPercent, isAddress } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { viewUrl } from "./router.js";
import { parseAddressFilter } from "./session-flow.js";

/** The nodes recompute the comparison once per minute. */
const REFRESH_MS = 20_000;
/** Minutes of data that the nodes need for a baseline. */
const BASELINE_MINUTES = 10;
/** Minimum fraction of unreplied connections that is reported as a cause. */
const UNREPLIED_FRACTION_MIN = 0.2;

export class Anomalies {
  constructor() {
    this.rows = new KeyedList(byId("anomalies-rows"), { key: ({ kind, name }) => `${kind} ${name}`, create: createRow });
    this.nextAt = 0;
  }

  update({ isDisconnected }) {
    if (!isDisconnected && performance.now() >= this.nextAt) this.load();
  }

  async load() {
    this.nextAt = Infinity;
    let waitMs = REFRESH_MS;
    try {
      this.show(await get("/v1/history/changes"));
    } catch (error) {
      byId("anomalies").hidden = true;
      if ([401, 403].includes(error.status)) waitMs = Infinity; // the user may not read flows
    }
    this.nextAt = performance.now() + waitMs;
  }

  show({ minutes, changes }) {
    byId("anomalies").hidden = !minutes;
    const noAnomalies = "No backend, service or client has doubled or halved its flow count since the previous hour.";
    const collecting = `Collecting a baseline (${BASELINE_MINUTES + 1 - minutes} min left).`;
    setText(byId("anomalies-sub"), minutes <= BASELINE_MINUTES ? collecting : changes.length ? "Current flows compared with the previous hour" : noAnomalies);
    this.rows.show(changes, { isRefresh: true });
    byId("anomalies-rows").closest(".table-wrap").hidden = !changes.length;
  }
}

function createRow({ kind, name }) {
  const cell = (label, className, ...content) => h("td", { class: className, "data-label": label }, ...content);
  const chart = createAreaChart();
  const cells = { flows: cell("Flows", "num"), curve: cell("Last hour", "trend", chart.svg), change: cell("Change", "change"), cause: cell("Cause", "cause") };
  const root = h(
    "tr",
    {},
    cell("Name", "first name", h("a", { href: detailsUrl(kind, name) }, name), h("small", { class: "muted" }, kind)),
    ...Object.values(cells),
  );
  let rendered = "";
  const update = (change) => {
    setText(cells.flows, formatCount(change.flows));
    setText(cells.change, formatChange(change));
    setClass(cells.change, `change${change.flows > change.usual ? " increase" : ""}`);
    const serialized = JSON.stringify(change);
    if (serialized === rendered) return;
    rendered = serialized;
    const last = change.curve.length - 1;
    chart.draw(change.curve.map((value, index) => ({ x: last ? index / last : 1, value })), Math.max(1, ...change.curve));
    setAttribute(chart.svg, "class", change.flows > change.usual ? "increase" : null);
    cells.cause.replaceChildren(...renderCause(change));
  };
  return { root, update };
}

function detailsUrl(kind, name) {
  if (kind === "client") return viewUrl("client", { address: name });
  if (kind === "service" && name.startsWith("sessions of ")) return viewUrl("flows", { address: parseAddressFilter(name) });
  return flowsUrl({ kind: `${kind}s`, name, address: kind === "service" ? name.split(" ").at(-1) : "" });
}

/** Formats the size and duration of a change, such as "×10 for 2 min". */
function formatChange({ flows, usual: baseline, curve }) {
  const isAnomalous = (value) => Math.abs(value - baseline) > Math.abs(flows - baseline) / 2;
  const minutes = [...curve].reverse().findIndex((value) => !isAnomalous(value));
  const age = minutes > 0 ? ` for ${minutes} min` : "";
  if (!baseline) return `new${age}`;
  if (!flows) return `dropped to 0${age}`;
  const ratio = flows / baseline;
  return `${ratio >= 1 ? `×${ratio < 10 ? ratio.toFixed(1) : formatCount(ratio)}` : `−${formatPercent(1 - ratio)}`}${age}`;
}

function renderCause({ makers: contributors, unanswered: unreplied, flows, usual: baseline }) {
  const links = contributors.map((contributor) =>
    h("a", { href: detailsUrl(isAddress(contributor.name) ? "client" : "backend", contributor.name) }, contributor.name)
  );
  const growthShare = contributors.reduce((sum, contributor) => sum + contributor.share, 0);
  const causes = [];
  if (contributors.length) causes.push(`${formatPercent(Math.min(1, growthShare))} of the growth`);
  else if (flows > baseline) causes.push("spread over many clients");
  if (unreplied >= UNREPLIED_FRACTION_MIN) causes.push(`${formatPercent(unreplied)} of connections unreplied`);
  return [...links.flatMap((link) => [link, " "]), h("span", { class: "muted" }, causes.join(", "))];
}
