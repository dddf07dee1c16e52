// The overview: rates, the nodes, and the actions on them.
import { Agents } from "./agents.js";
import { call, post } from "./api.js";
import { ask } from "./dialog.js";
import { byId, h, setClass, setText, toast } from "./dom.js";
import { pageOf } from "./node-urls.js";
import { FirstSteps } from "./getting-started.js";
import { bytes, compact, count, duration, heard, rate, roleName, share } from "./format.js";
import { IncidentList } from "./incidents.js";
import { LastHour } from "./timeline.js";
import { Links } from "./links.js";
import { enable } from "./permissions.js";
import { Sparkline } from "./sparkline.js";
import { Unusual } from "./anomalies.js";

const TILES = [
  { name: "entries", label: "Log entries", unit: "per second", total: (status) => `${count(status.applied)} applied` },
  { name: "flows", label: "Flow updates", unit: "per second", total: (status) => `${count(status.flows)} in the table` },
  { name: "keys", label: "Key writes", unit: "per second", total: (status) => (status.keys === 1 ? "1 key" : `${count(status.keys)} keys`) },
];

/** More nodes than this are lines instead of cards. */
const CARDS_MAX = 3;
/** The incidents that the overview shows; History has all of them. */
const INCIDENTS = 6;

export class Overview {
  constructor(live, router) {
    this.live = live;
    this.cards = new Map();
    this.tiles = TILES.map((tile) => this.makeTile(tile));
    this.makeActions();
    this.links = new Links(live);
    this.agents = new Agents();
    this.incidents = new IncidentList(byId("happened-rows"));
    this.hour = new LastHour(router);
    this.first = new FirstSteps();
    this.unusual = new Unusual();
  }

  makeTile(tile) {
    const parts = { ...tile, number: h("strong"), sum: h("span", { class: "sum" }), spark: new Sparkline(tile.label) };
    byId("tiles").append(
      h("article", { class: `tile ${tile.name}` }, h("h3", {}, tile.label), h("p", { class: "figure" }, parts.number, " ", h("span", { class: "unit" }, tile.unit)), parts.sum, parts.spark.root),
    );
    return parts;
  }

  address() {
    return "#/";
  }

  open() {}

  close() {}

  update(live) {
    const { status, rates, cut } = live;
    if (!status) return;
    for (const tile of this.tiles) {
      setText(tile.number, cut ? "–" : rate(rates.now(tile.name)));
      setText(tile.sum, tile.total(status));
      tile.spark.draw(rates.samples.map((sample) => ({ at: sample.at, value: sample[tile.name] })), performance.now());
    }
    this.updateNodes(status, cut);
    this.updateFacts(status);
    this.updateActions(status, !cut);
    this.links.update(live);
    this.agents.update(live);
    this.hour.update(live);
    this.incidents.show(live.incidents.slice(0, INCIDENTS), status.now_ms);
    this.first.update(live);
    this.unusual.update(live);
  }

  updateNodes(status, cut) {
    const most = Math.max(status.commit, ...status.peers.map((peer) => peer.commit));
    const own = { ...status, connected: true, own: true, learner: false, lag: Math.max(0, most - status.applied), known: true };
    const nodes = [own, ...status.peers.map((peer) => ({ ...peer, known: peer.role !== "" }))];
    nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
    const container = byId("nodes");
    setClass(container, `nodes${nodes.length > CARDS_MAX ? " many" : ""}`);
    for (const [id, card] of this.cards) {
      if (!nodes.some((node) => node.id === id)) {
        card.root.remove();
        this.cards.delete(id);
      }
    }
    nodes.forEach((node, place) => {
      if (!this.cards.has(node.id)) this.cards.set(node.id, makeCard());
      const card = this.cards.get(node.id);
      if (container.children[place] !== card.root) container.insertBefore(card.root, container.children[place] ?? null);
      showNode(card, node, status, cut);
    });
  }

  updateFacts(status) {
    const facts = {
      Name: status.name,
      Version: status.version,
      Endpoint: status.endpoint,
      "Server id": status.id,
      Storage: status.storage === "memory" ? "memory (not on disk)" : status.storage,
      "Log size": bytes(status.log_bytes),
      "Log from": `index ${count(status.first_index)} to ${count(status.last_index)}`,
      Snapshot: status.snapshot_index ? `at index ${count(status.snapshot_index)}` : "none yet",
      Revision: count(status.revision),
      Up: duration(status.uptime_ms),
    };
    const list = byId("facts");
    if (!list.children.length) for (const name of Object.keys(facts)) list.append(h("div", { class: name === "Endpoint" ? "whole" : null }, h("dt", {}, name), h("dd")));
    Object.values(facts).forEach((value, place) => setText(list.children[place].lastChild, value));
  }

  makeActions() {
    this.hand = h("button", { type: "button", id: "act-transfer", onclick: () => this.transfer() }, "Hand over leadership …");
    this.snap = h("button", { type: "button", id: "act-snapshot", onclick: () => this.snapshot() }, "Take a snapshot");
    this.grpc = h("button", { type: "button", id: "act-grpc", onclick: () => this.switchGrpc() }, "Switch gRPC off …");
    this.handText = h("p");
    this.grpcText = h("p");
    const row = (button, text) => h("div", { class: "action" }, text, button);
    byId("actions").append(
      row(this.hand, this.handText),
      row(this.snap, h("p", {}, "Write the state to a snapshot and compact the log behind it.")),
      row(this.grpc, this.grpcText),
    );
  }

  updateActions(status, reachable) {
    const leads = status.peers.length ? `${status.leader_name} leads. Another voter can take over.` : `${status.name} is the only node.`;
    setText(this.handText, status.leader ? leads : "There is no leader to hand over from.");
    enable(this.hand, reachable && status.ready && Boolean(status.leader) && status.peers.length > 0, "admin");
    enable(this.snap, reachable && status.ready && !this.isSaving, "admin");
    enable(this.grpc, reachable, "admin");
    setText(this.grpc, status.grpc_enabled ? "Switch gRPC off …" : "Switch gRPC on …");
    setClass(this.grpc, status.grpc_enabled ? "caution" : "primary");
    setText(
      this.grpcText,
      status.grpc_enabled ? `${status.name} takes client and protocol messages.` : `gRPC is off: ${status.name} takes no client or protocol message.`,
    );
  }

  async transfer() {
    const { status } = this.live;
    const choices = [status, ...status.peers].filter((node) => node.id !== status.leader && !node.learner && node.connected !== false);
    const select = h(
      "select",
      { name: "to" },
      h("option", { value: "" }, "the most up-to-date voter"),
      ...choices.map((node) => h("option", { value: node.id }, `${node.name} (${node.endpoint})`)),
    );
    let leader = "";
    const done = await ask({
      title: "Hand over leadership?",
      text: `${status.leader_name} stops leading once the other has caught up. Writes wait for a moment; none is lost.`,
      fields: [h("label", { class: "field" }, "New leader", select)],
      confirm: "Hand over",
      work: async () => {
        leader = (await post("/v1/admin/transfer", select.value ? { to: select.value } : {})).leader_name;
      },
    });
    if (done) toast(`${leader} leads now.`);
  }

  async switchGrpc() {
    const { status } = this.live;
    const enabled = !status.grpc_enabled;
    const text = enabled
      ? `${status.name} joins the cluster again, catches up and takes clients.`
      : `${status.name} leaves its work until gRPC is switched on again: clients and the other nodes cannot reach it${status.leader === status.id ? ", and it hands leadership over first" : ""}. This page goes on working.`;
    const done = await ask({
      title: enabled ? `Switch gRPC on for ${status.name}?` : `Switch gRPC off for ${status.name}?`,
      text,
      confirm: enabled ? "Switch on" : "Switch off",
      danger: !enabled,
      work: () => post("/v1/admin/grpc", { enabled }),
    });
    if (done) toast(`gRPC is being switched ${enabled ? "on" : "off"}.`);
  }

  async snapshot() {
    this.isSaving = this.snap.disabled = true;
    try {
      const info = await call("POST", "/v1/admin/snapshot", { body: "{}", headers: { "Content-Type": "application/json" }, timeoutMs: 60_000 });
      toast(`Snapshot at index ${count(info.index)}, ${bytes(info.size_bytes)}.`);
    } catch (error) {
      toast(error.message, "bad");
    } finally {
      this.isSaving = this.snap.disabled = false;
    }
  }
}

function makeCard() {
  const card = { name: h("h3"), own: h("span", { class: "tag" }, "this node"), role: h("span"), where: h("p", { class: "where-line" }), state: h("p"), cells: {} };
  const list = h("dl");
  for (const name of ["CPU", "Memory", "Disk free", "Version", "Term", "Commit", "Applied", "Lag"]) {
    card.cells[name] = h("dd");
    list.append(h("div", {}, h("dt", {}, name), card.cells[name]));
  }
  card.link = h("a", { rel: "noopener" }, "Open its page");
  card.root = h("article", { class: "node" }, h("div", { class: "node-head" }, card.name, card.own, card.role), card.where, list, h("div", { class: "node-foot" }, card.state, card.link));
  return card;
}

function showNode(card, node, status, cut) {
  const leads = node.id === status.leader && node.connected;
  const role = node.own ? node.role : !node.connected ? "unreachable" : roleName(node.role);
  setText(card.name, node.name);
  setText(card.role, roleName(node.learner && role === "follower" ? "learner" : role));
  setClass(card.role, `role ${leads ? "leader" : role.replace(" ", "-").replace("_", "-")}`);
  setClass(card.root, `node${leads ? " leads" : ""}${node.connected ? "" : " away"}${node.own ? " own" : ""}`);
  card.own.hidden = !node.own;
  setText(card.where, node.endpoint);
  const figures = (node.connected && status.figures?.[node.id]) || {};
  const known = (value, show) => (value === null || value === undefined ? "–" : show(value));
  const host = [known(figures.processor, share), known(figures.memory_bytes, bytes), known(figures.disk_free_bytes, bytes), node.version || "–"];
  const log = node.known ? [count(node.term), count(node.commit), count(node.applied), node.lag ? compact(node.lag) : "0"] : ["–", "–", "–", "–"];
  Object.values(card.cells).forEach((cell, place) => setText(cell, [...host, ...log][place]));
  setClass(card.cells.Version, node.version && node.version !== status.version ? "late" : "");
  setClass(card.cells.Lag, node.known && node.lag > 1000 ? "late" : "");
  const worst = status.headline?.concerns.find((concern) => concern.subject === node.name);
  setClass(card.cells["Disk free"], worst?.kind === "disk-full" ? "late" : "");
  const own = cut ? "not answering" : node.grpc_enabled ? "answering" : "gRPC is off";
  setText(card.state, node.own ? own : node.connected ? `connected, heard ${heard(node.heard_ms)}` : `unreachable, heard ${heard(node.heard_ms)}`);
  setClass(card.state, `line ${(node.own ? !cut && node.grpc_enabled : node.connected) ? (worst?.level ?? "good") : "bad"}`);
  card.link.hidden = node.own || !node.rest;
  if (!node.own && node.rest) {
    card.link.href = pageOf(node, status);
    card.link.setAttribute("aria-label", `Open the page of ${node.name}`);
  }
}
