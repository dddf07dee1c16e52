// Overview: the picture of the datacenters, write rates, node cards and admin actions.
import { AgentTable } from "./agents.js";
import { BalancerTables } from "./balancers.js";
import { Anomalies } from "./anomalies.js";
import { post, requestJson } from "./api.js";
import { confirmDialog } from "./dialog.js";
import { byId, h, setClass, setText, toast } from "./dom.js";
import { FailoverPanel } from "./failover.js";
import { formatAgo, formatBytes, formatCompact, formatCount, formatDuration, formatPercent, formatRate, roleName } from "./format.js";
import { GettingStarted } from "./getting-started.js";
import { IncidentList, omitClusterStart } from "./incidents.js";
import { LinkPanel } from "./links.js";
import { nodeUrl } from "./node-urls.js";
import { setEnabled } from "./permissions.js";
import { Sparkline } from "./sparkline.js";
import { Timeline } from "./timeline.js";

const TILES = [
  { name: "entries", label: "Log entries", unit: "per second", total: (status) => `${formatCount(status.applied)} applied` },
  { name: "flows", label: "Flow updates", unit: "per second", total: (status) => `${formatCount(status.flows)} in the table` },
  { name: "keys", label: "Key writes", unit: "per second", total: (status) => (status.keys === 1 ? "1 key" : `${formatCount(status.keys)} keys`) },
];

/** Larger clusters are shown as compact rows instead of cards. */
const CARDS_MAX = 3;
/** Number of incidents on the overview. The History view lists all of them. */
const INCIDENTS_MAX = 6;

export class Overview {
  constructor(store, router) {
    this.store = store;
    this.cards = new Map();
    this.tiles = TILES.map((tile) => this.createTile(tile));
    this.createActions();
    this.failover = new FailoverPanel(store, router);
    this.links = new LinkPanel(store);
    this.agents = new AgentTable();
    this.balancers = new BalancerTables();
    this.incidents = new IncidentList(byId("recent-incidents-rows"));
    this.timeline = new Timeline(router);
    this.gettingStarted = new GettingStarted();
    this.anomalies = new Anomalies();
  }

  createTile(tile) {
    const parts = { ...tile, valueLabel: h("strong"), totalLabel: h("span", { class: "total" }), sparkline: new Sparkline(tile.label) };
    byId("tiles").append(
      h(
        "article",
        { class: `tile ${tile.name}` },
        h("h3", {}, tile.label),
        h("p", { class: "stat" }, parts.valueLabel, " ", h("span", { class: "unit" }, tile.unit)),
        parts.totalLabel,
        parts.sparkline.root,
      ),
    );
    return parts;
  }

  url() {
    return "#/";
  }

  /** Search results link to a `balancer` or to the `agents`. */
  open(parameters) {
    this.failover.open(parameters);
    if (parameters.has("balancer")) this.balancers.find(parameters.get("balancer"));
    this.requestedSection = parameters.has("balancer") ? "balancers" : parameters.has("agents") ? "agents" : "";
  }

  close() {
    this.failover.close();
  }

  update(store) {
    const { status, rates, isDisconnected } = store;
    if (!status) return;
    this.failover.update(store);
    for (const tile of this.tiles) {
      setText(tile.valueLabel, isDisconnected ? "–" : formatRate(rates.current(tile.name)));
      setText(tile.totalLabel, tile.total(status));
      tile.sparkline.draw(rates.samples.map((sample) => ({ at: sample.at, value: sample[tile.name] })), performance.now());
    }
    byId("upgrade-held").hidden = !status.upgrade_held;
    setText(byId("held-version"), String(status.rules));
    this.updateNodes(status, isDisconnected);
    this.updateProperties(status);
    this.updateActions(status, !isDisconnected);
    this.links.update(store);
    this.agents.update(store, this.failover.listEvacuatedHosts(store.status.datacenter));
    this.balancers.update(store);
    this.timeline.update(store);
    const incidents = omitClusterStart(store.incidents);
    this.incidents.show(incidents.slice(0, INCIDENTS_MAX), status.now_ms);
    byId("no-incidents").hidden = incidents.length > 0 || !store.incidents.length;
    this.gettingStarted.update(store);
    this.anomalies.update(store);
    if (this.requestedSection && !this.failover.isLoading && !byId(this.requestedSection).hidden) {
      byId(this.requestedSection).scrollIntoView({ block: "center" });
      this.requestedSection = "";
    }
  }

  updateNodes(status, isDisconnected) {
    const maxCommit = Math.max(status.commit, ...status.peers.map((peer) => peer.commit));
    const localNode = { ...status, connected: true, isLocal: true, learner: false, lag: Math.max(0, maxCommit - status.applied), hasRaftState: true };
    const nodes = [localNode, ...status.peers.map((peer) => ({ ...peer, hasRaftState: peer.role !== "" }))];
    nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const container = byId("nodes");
    setClass(container, `nodes${nodes.length > CARDS_MAX ? " compact" : ""}`);
    for (const [id, card] of this.cards) {
      if (!nodes.some((node) => node.id === id)) {
        card.root.remove();
        this.cards.delete(id);
      }
    }
    nodes.forEach((node, index) => {
      if (!this.cards.has(node.id)) this.cards.set(node.id, createCard());
      const card = this.cards.get(node.id);
      if (container.children[index] !== card.root) container.insertBefore(card.root, container.children[index] ?? null);
      showNode(card, node, status, isDisconnected);
    });
  }

  updateProperties(status) {
    const properties = {
      Name: status.name,
      Version: status.version,
      Endpoint: status.endpoint,
      "Server ID": status.id,
      Storage: status.storage === "memory" ? "memory (not persisted)" : status.storage,
      "Log size": formatBytes(status.log_bytes),
      "Log range": `index ${formatCount(status.first_index)} to ${formatCount(status.last_index)}`,
      Snapshot: status.snapshot_index ? `at index ${formatCount(status.snapshot_index)}` : "none yet",
      Revision: formatCount(status.revision),
      Uptime: formatDuration(status.uptime_ms),
    };
    const list = byId("node-properties");
    if (!list.children.length) {
      for (const name of Object.keys(properties)) list.append(h("div", { class: name === "Endpoint" ? "full-width" : null }, h("dt", {}, name), h("dd")));
    }
    Object.values(properties).forEach((value, index) => setText(list.children[index].lastChild, value));
  }

  createActions() {
    this.transferButton = h("button", { type: "button", id: "act-transfer", onclick: () => this.transfer() }, "Transfer leadership…");
    this.snapshotButton = h("button", { type: "button", id: "act-snapshot", onclick: () => this.snapshot() }, "Take snapshot");
    this.grpcButton = h("button", { type: "button", id: "act-grpc", onclick: () => this.toggleGrpc() }, "Disable gRPC…");
    this.transferText = h("p");
    this.grpcText = h("p");
    const row = (button, text) => h("div", { class: "action" }, text, button);
    byId("actions").append(
      row(this.transferButton, this.transferText),
      row(this.snapshotButton, h("p", {}, "Write the state to a snapshot and compact the log up to that index.")),
      row(this.grpcButton, this.grpcText),
    );
  }

  updateActions(status, reachable) {
    const leaderText = status.peers.length ? `${status.leader_name} is the leader. Another voter can take over.` : `${status.name} is the only node.`;
    setText(this.transferText, status.leader ? leaderText : "There is no leader, so leadership cannot be transferred.");
    setEnabled(this.transferButton, reachable && status.ready && Boolean(status.leader) && status.peers.length > 0, "admin");
    setEnabled(this.snapshotButton, reachable && status.ready && !this.isSnapshotting, "admin");
    setEnabled(this.grpcButton, reachable, "admin");
    setText(this.grpcButton, status.grpc_enabled ? "Disable gRPC…" : "Enable gRPC…");
    setClass(this.grpcButton, status.grpc_enabled ? "caution" : "primary");
    setText(
      this.grpcText,
      status.grpc_enabled ? `${status.name} accepts client and peer requests.` : `gRPC is disabled: ${status.name} accepts no client or peer requests.`,
    );
  }

  async transfer() {
    const { status } = this.store;
    const choices = [status, ...status.peers].filter((node) => node.id !== status.leader && !node.learner && node.connected !== false);
    const select = h(
      "select",
      { name: "to" },
      h("option", { value: "" }, "Most up-to-date voter"),
      ...choices.map((node) => h("option", { value: node.id }, `${node.name} (${node.endpoint})`)),
    );
    let leader = "";
    const confirmed = await confirmDialog({
      title: "Transfer leadership?",
      text: `${status.leader_name} steps down once the new leader has caught up. Writes pause briefly; none are lost.`,
      fields: [h("label", { class: "field" }, "New leader", select)],
      confirmLabel: "Transfer",
      onConfirm: async () => {
        leader = (await post("/v1/admin/transfer", select.value ? { to: select.value } : {})).leader_name;
      },
    });
    if (confirmed) toast(`${leader} is now the leader.`);
  }

  async toggleGrpc() {
    const { status } = this.store;
    const enabled = !status.grpc_enabled;
    const text = enabled
      ? `${status.name} rejoins the cluster, catches up and accepts clients.`
      : `Clients and peers cannot reach ${status.name} until gRPC is enabled again.${
        status.leader === status.id ? " It transfers leadership first." : ""
      } The web UI remains available.`;
    const confirmed = await confirmDialog({
      title: enabled ? `Enable gRPC on ${status.name}?` : `Disable gRPC on ${status.name}?`,
      text,
      confirmLabel: enabled ? "Enable" : "Disable",
      danger: !enabled,
      onConfirm: () => post("/v1/admin/grpc", { enabled }),
    });
    if (confirmed) toast(`${enabled ? "Enabling" : "Disabling"} gRPC.`);
  }

  async snapshot() {
    this.isSnapshotting = this.snapshotButton.disabled = true;
    try {
      const info = await requestJson("POST", "/v1/admin/snapshot", { body: "{}", headers: { "Content-Type": "application/json" }, timeoutMs: 60_000 });
      toast(`Snapshot at index ${formatCount(info.index)}, ${formatBytes(info.size_bytes)}.`);
    } catch (error) {
      toast(error.message, "bad");
    } finally {
      this.isSnapshotting = this.snapshotButton.disabled = false;
    }
  }
}

function createCard() {
  const card = {
    name: h("h3"),
    localTag: h("span", { class: "tag" }, "this node"),
    role: h("span"),
    endpoint: h("p", { class: "node-endpoint" }),
    state: h("p"),
    cells: {},
  };
  const list = h("dl");
  for (const name of ["CPU", "Memory", "Disk free", "Version", "Term", "Commit", "Applied", "Lag"]) {
    card.cells[name] = h("dd");
    list.append(h("div", {}, h("dt", {}, name), card.cells[name]));
  }
  card.link = h("a", { rel: "noopener" }, "Open web UI");
  card.root = h(
    "article",
    { class: "node" },
    h("div", { class: "node-head" }, card.name, card.localTag, card.role),
    card.endpoint,
    list,
    h("div", { class: "node-foot" }, card.state, card.link),
  );
  return card;
}

function showNode(card, node, status, isDisconnected) {
  const isLeader = node.id === status.leader && node.connected;
  const role = node.isLocal ? node.role : !node.connected ? "unreachable" : roleName(node.role);
  setText(card.name, node.name);
  setText(card.role, roleName(node.learner && role === "follower" ? "learner" : role));
  setClass(card.role, `role ${isLeader ? "leader" : role.replace(" ", "-").replace("_", "-")}`);
  setClass(card.root, `node${isLeader ? " is-leader" : ""}${node.connected ? "" : " offline"}${node.isLocal ? " local" : ""}`);
  card.localTag.hidden = !node.isLocal;
  setText(card.endpoint, node.endpoint);
  const metrics = (node.connected && status.figures?.[node.id]) || {};
  const orDash = (value, format) => (value === null || value === undefined ? "–" : format(value));
  const hostValues = [
    orDash(metrics.processor, formatPercent),
    orDash(metrics.memory_bytes, formatBytes),
    orDash(metrics.disk_free_bytes, formatBytes),
    node.version || "–",
  ];
  const raftValues = node.hasRaftState
    ? [formatCount(node.term), formatCount(node.commit), formatCount(node.applied), node.lag ? formatCompact(node.lag) : "0"]
    : ["–", "–", "–", "–"];
  Object.values(card.cells).forEach((cell, index) => setText(cell, [...hostValues, ...raftValues][index]));
  setClass(card.cells.Version, node.version && node.version !== status.version ? "degraded" : "");
  setClass(card.cells.Lag, node.hasRaftState && node.lag > 1000 ? "degraded" : "");
  const topAlert = status.headline?.concerns.find((alert) => alert.subject === node.name);
  setClass(card.cells["Disk free"], topAlert?.kind === "disk-full" ? "degraded" : "");
  const localState = isDisconnected ? "not responding" : node.grpc_enabled ? "responding" : "gRPC disabled";
  setText(
    card.state,
    node.isLocal
      ? localState
      : node.connected
      ? `connected, last contact ${formatAgo(node.heard_ms)}`
      : `unreachable, last contact ${formatAgo(node.heard_ms)}`,
  );
  setClass(card.state, `status-line ${(node.isLocal ? !isDisconnected && node.grpc_enabled : node.connected) ? (topAlert?.level ?? "good") : "bad"}`);
  card.link.hidden = node.isLocal || !node.rest;
  if (!node.isLocal && node.rest) {
    card.link.href = nodeUrl(node, status);
    card.link.setAttribute("aria-label", `Open the web UI of ${node.name}`);
  }
}
