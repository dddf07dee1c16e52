// One datacenter in the overview's picture: its link to the local one, its traffic, balancers and backends, the
// result of losing it, and the buttons that move its traffic.
import { countOf } from "./backend-problems.js";
import { showLines } from "./backend-row.js";
import { h, setAttribute, setClass, setText } from "./dom.js";
import { BALANCER_LEVELS, losesBackends, OUTCOME_LEVELS } from "./failover-model.js";
import { formatLag, formatNames, formatPercent, formatTally, linkLevel } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { describeLink } from "./link-map.js";
import { createMoveControls } from "./move-controls.js";
import { viewUrl } from "./router.js";
import { ShortList } from "./short-list.js";

const HOSTS_MAX = 5;
const REASONS_MAX = 3;
const BACKEND_MARKS_MAX = 16;
const BACKEND_LEVELS = { up: "good", down: "bad", suspect: "warn", flapping: "warn", draining: "warn", disabled: "idle", unchecked: "unknown" };

function formatLoad({ connections, sessions, isPartial }) {
  const counts = [connections !== null && countOf(connections, "connection"), sessions !== null && countOf(sessions, "session")].filter(Boolean);
  return counts.length ? `${isPartial ? "at least " : ""}${counts.join(", ")}` : "traffic unknown";
}

/** Returns {root, update(datacenter)} for an item of `arrangeDatacenters` that also has `local`, `loadMax`, `foundHost` and `moves`. */
export function createDatacenterCard({ name, isLocal }) {
  const [tag, traffic, hostCount, hostList] = [h("span", { class: "tag" }), h("span", { class: "datacenter-load" }), h("h4"), h("ul", { class: "hosts" })];
  const hosts = new ShortList(hostList, { key: ({ host }) => host, create: createHostRow, limit: HOSTS_MAX, getCategory: ({ state }) => state });
  const [link, backends, loss, controls] = [createLink(), createBackends(), createLoss(name), createMoveControls(name)];
  const head = h("div", { class: "node-head" }, h("h3", {}, name), tag, traffic);
  const card = h("article", {}, head, controls.root, hostCount, hostList, hosts.footer, backends.root, loss.root);
  const root = h("div", { class: isLocal ? "site local" : "site" }, isLocal ? null : link.root, card);
  const update = (datacenter) => {
    const isCutOff = !isLocal && datacenter.link?.state !== "live";
    const { loadMax, moves } = datacenter;
    controls.update(datacenter.hosts.some(({ isMovable }) => isMovable) ? moves.findPlace(name) : undefined, moves);
    setClass(card, `node${isCutOff ? " outdated" : ""}`);
    setText(tag, isLocal ? "this datacenter" : "last known state");
    tag.hidden = !isLocal && !isCutOff;
    setText(
      traffic,
      datacenter.hosts.length ? `${formatLoad(datacenter.load)}${datacenter.share === null ? "" : ` (${formatPercent(datacenter.share)})`}` : "",
    );
    setText(hostCount, datacenter.hosts.length ? countOf(datacenter.hosts.length, "balancer") : "No balancers");
    const rows = datacenter.hosts.map((host) => ({ ...host, loadMax, moves, isFound: host.host === datacenter.foundHost }));
    hosts.show(rows.sort((a, b) => b.isFound - a.isFound));
    link.update(datacenter);
    backends.update(datacenter.backends);
    loss.update(datacenter.scenarios);
  };
  return { root, update };
}

function createHostRow({ host }) {
  const [mark, kind, state] = [h("i", { "aria-hidden": "true" }), h("small", { class: "muted" }), h("span")];
  const [fill, load, notes] = [h("i"), h("span", { class: "host-load" }), h("div", { class: "host-notes" })];
  const controls = createMoveControls(host);
  const root = h(
    "li",
    {},
    mark,
    h("span", { class: "host-name" }, h("strong", {}, host), " ", kind),
    state,
    h("span", { class: "load-bar", "aria-hidden": "true" }, fill),
    load,
    notes,
    controls.root,
  );
  const update = (balancer) => {
    const level = BALANCER_LEVELS[balancer.state] ?? "unknown";
    setClass(mark, `mark ${level}${balancer.state === "standby" ? " hollow" : ""}`);
    root.classList.toggle("found", balancer.isFound);
    setText(kind, balancer.kinds.join(", "));
    setText(state, balancer.state);
    setClass(state, `host-state ${level}`);
    fill.parentElement.classList.toggle("unknown", balancer.load.isPartial && !balancer.load.total);
    fill.style.width = `${(100 * balancer.load.total) / balancer.loadMax}%`;
    setText(load, formatLoad(balancer.load));
    const reasons = balancer.reasons.map(({ text, services }) => (services.length ? `${formatNames(services)}: ${text}` : text));
    const omitted = reasons.length - REASONS_MAX;
    const risk = level === "good" && ["unsafe", "unprotected"].includes(balancer.outcome) && `if it fails: ${balancer.outcome}`;
    controls.update(balancer.isMovable ? balancer.moves.findPlace(host) : undefined, balancer.moves);
    showLines(notes, [...reasons.slice(0, REASONS_MAX), omitted > 0 && `and ${countOf(omitted, "other reason")}`, risk]);
  };
  return { root, update };
}

/** Creates the two arrows between the local datacenter and another. */
function createLink() {
  const [ends, outbound, inbound, via] = [h("small", { class: "link-ends muted" }), h("span"), h("span"), h("small", { class: "muted" })];
  const root = h("div", { class: "site-link", role: "img" }, ends, outbound, inbound, via);
  const showArrow = (arrow, direction, state, lagMs) => {
    setClass(arrow, `link-arrow ${direction} ${linkLevel(state)}`);
    setText(arrow, state === "live" ? `${formatLag(lagMs)} behind` : state);
  };
  const update = ({ name, local, link }) => {
    setAttribute(root, "aria-label", link ? describeLink(local, link) : `The link to ${name} is unknown.`);
    setText(ends, `${local} and ${name}`);
    showArrow(outbound, "outbound", !link || link.outState === "starting" ? "unknown" : link.outState, link?.outLagMs);
    showArrow(inbound, "inbound", link?.state ?? "unknown", link?.lagMs);
    setText(via, link?.via && link.via !== name ? `via ${link.via}` : "");
  };
  return { root, update };
}

function createBackends() {
  const [title, marks, tally] = [
    h("a", { href: viewUrl("backends") }),
    h("span", { class: "backend-marks", "aria-hidden": "true" }),
    h("span", { class: "muted" }),
  ];
  const list = new KeyedList(marks, { key: ({ address }) => address, create: createBackendMark });
  const root = h("div", { class: "site-backends" }, h("h4", {}, title), marks, tally);
  const update = (backends) => {
    setText(title, backends.length ? countOf(backends.length, "backend") : "No backends");
    list.show(backends.length > BACKEND_MARKS_MAX ? [] : backends);
    setText(tally, formatTally(backends.map(({ condition }) => condition)));
  };
  return { root, update };
}

function createBackendMark() {
  const root = h("i");
  const update = ({ address, condition }) => {
    setClass(root, `mark ${BACKEND_LEVELS[condition]}`);
    setAttribute(root, "title", `${address}: ${condition}`);
  };
  return { root, update };
}

/**
 * Creates the lines that show what the loss of the datacenter would mean. The table has the causes of a risk. The node
 * calls a failover safe even if users are lost with the datacenter's own backends, so that result is shown in full.
 */
function createLoss(name) {
  const [text, outcome, losses] = [h("span"), h("span"), h("span", { class: "backend-losses" })];
  const root = h("p", { class: "node-foot" }, h("span", {}, h("strong", {}, `If ${name} fails`), text, losses), outcome);
  const update = (scenarios) => {
    root.hidden = !scenarios.length;
    if (!scenarios.length) return;
    const [worst] = scenarios;
    const services = scenarios.filter((scenario) => scenario.outcome === worst.outcome).map(({ service }) => service);
    const lossy = scenarios.filter(losesBackends);
    const isGreen = worst.outcome === "safe" && !lossy.length;
    const scope = ` (${services.length === scenarios.length ? "all services" : formatNames(services)})`;
    setText(text, scenarios.length > 1 && (isGreen || worst.outcome !== "safe") ? scope : isGreen ? `: ${worst.result}` : "");
    const omitted = lossy.length - REASONS_MAX;
    showLines(losses, [
      ...lossy.slice(0, REASONS_MAX).map(({ service, result }) => `${service}: ${result}`),
      omitted > 0 && `and ${countOf(omitted, "other service")}`,
    ]);
    const isLossy = worst.outcome === "safe" && !isGreen;
    setText(outcome, isLossy ? "loses backends" : worst.outcome);
    setClass(outcome, `role ${isLossy ? "warn" : OUTCOME_LEVELS[worst.outcome]}`);
  };
  return { root, update };
}
