// Links to other datacenters: a topology map, and a card with metrics and actions for each link.
import { post } from "./api.js";
import { confirmDialog } from "./dialog.js";
import { byId, h, setAttribute, setClass, setText, toast } from "./dom.js";
import { formatCompact, formatDuration, formatLag, formatRate, linkLevel } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { LinkMap } from "./link-map.js";
import { endpointUrl } from "./node-urls.js";
import { setEnabled } from "./permissions.js";

const STATE_LABELS = { live: "live", syncing: "syncing", paused: "paused", starting: "starting", down: "down", refused: "refused" };
/** Larger clock skew is highlighted. `rocinante status` uses the same threshold. */
const SKEW_MS_MAX = 5000;

function formatSkew(ms) {
  const size = formatLag(Math.abs(ms));
  return Math.abs(ms) < 50 ? size : `${ms > 0 ? "+" : "−"}${size}`;
}

/** Lists the problems of a link. `local` is the name of this datacenter. */
function linkProblems(link, local) {
  return [
    link.problem,
    link.keysApart,
    link.duplicated && `two running clusters claim to be ${link.datacenter}: stop the copy`,
    link.diverged && "the local replica differs from its source and is being resynced",
    link.outAhead && `${link.datacenter} has a newer replica of the local flows, which ${local} is recovering`,
    link.outState === "paused" && `outbound replication is paused: resume the link in ${link.datacenter}`,
  ].filter(Boolean);
}

export class LinkPanel {
  constructor(store) {
    this.store = store;
    this.map = new LinkMap(byId("links-map"));
    this.cards = new KeyedList(byId("links-cards"), { key: (link) => link.datacenter, create: () => this.createCard() });
  }

  update({ status, links, isDisconnected }) {
    byId("links").hidden = !links.length;
    if (!links.length) return;
    this.canAct = !isDisconnected && status.ready && Boolean(status.leader);
    this.localDatacenter = status.datacenter;
    this.map.draw(status.datacenter, links);
    this.cards.show(links);
  }

  createCard() {
    const card = {
      name: h("h3"),
      via: h("span", { class: "tag" }),
      state: h("span"),
      endpoint: h("p", { class: "node-endpoint" }),
      problem: h("p", { class: "problem" }),
      outbound: h("p"),
      cells: {},
    };
    const list = h("dl");
    for (const name of ["Lag", "Backlog", "Rate", "Flows", "Key conflicts", "Clock skew", "Mismatches"]) {
      card.cells[name] = h("dd");
      list.append(h("div", {}, h("dt", {}, name), card.cells[name]));
    }
    card.toggle = h("button", { type: "button", onclick: () => (card.link.state === "paused" ? this.resume(card.link) : this.pause(card.link)) });
    card.resync = h("button", { type: "button", onclick: () => this.resync(card.link) }, "Resync…");
    card.since = h("p", { class: "muted" });
    card.uiLink = h("a", { rel: "noopener" }, "Open web UI");
    const foot = h("div", { class: "node-foot" }, card.since, h("div", { class: "link-buttons" }, card.uiLink, card.toggle, card.resync));
    card.root = h(
      "article",
      { class: "node" },
      h("div", { class: "node-head" }, card.name, card.via, card.state),
      card.endpoint,
      list,
      card.problem,
      card.outbound,
      foot,
    );
    return { root: card.root, update: (link) => this.showLink(card, link) };
  }

  showLink(card, link) {
    card.link = link;
    setText(card.name, link.datacenter);
    setText(card.via, `via ${link.via}`);
    card.via.hidden = link.via === link.datacenter;
    setText(card.state, STATE_LABELS[link.state] ?? link.state);
    setClass(card.state, `role ${linkLevel(link.state)}`);
    setClass(card.root, `node${linkLevel(link.state) === "bad" ? " offline" : ""}`);
    setText(card.endpoint, link.endpoint || "not connected");
    card.uiLink.hidden = !link.endpoint;
    if (link.endpoint) setAttribute(card.uiLink, "href", endpointUrl(link.endpoint));
    card.uiLink.setAttribute("aria-label", `Open the web UI of ${link.datacenter}`);
    setText(card.since, `${STATE_LABELS[link.state] ?? link.state} for ${formatDuration(link.sinceMs)}`);
    const values = [
      formatLag(link.lagMs),
      formatCompact(link.lagRecords),
      `${formatRate(link.recordsPerSecond)}/s`,
      formatCompact(link.flows),
      formatCompact(link.conflictsTotal),
      formatSkew(link.clockSkewMs),
      `${formatCompact(link.mismatchesTotal)} of ${formatCompact(link.verificationsTotal)}`,
    ];
    Object.values(card.cells).forEach((cell, index) => setText(cell, values[index]));
    setClass(card.cells.Lag, link.lagMs > 30_000 ? "degraded" : "");
    setClass(card.cells["Clock skew"], Math.abs(link.clockSkewMs) > SKEW_MS_MAX ? "degraded" : "");
    setClass(card.cells.Mismatches, link.diverged ? "degraded" : "");
    const problem = linkProblems(link, this.localDatacenter).join(" · ");
    setText(card.problem, problem);
    card.problem.hidden = !problem;
    const outboundState = link.outState === "live" ? "" : `${STATE_LABELS[link.outState] ?? link.outState}, `;
    setText(
      card.outbound,
      `Outbound from ${this.localDatacenter}: ${link.outState === "starting" ? "unknown" : `${outboundState}${formatLag(link.outLagMs)} behind`}`,
    );
    setClass(card.outbound, `outbound status-line ${linkLevel(link.outState)}`);
    setText(card.toggle, link.state === "paused" ? "Resume" : "Pause…");
    for (const button of [card.toggle, card.resync]) setEnabled(button, this.canAct, "admin");
    for (const [button, action] of [[card.toggle, link.state === "paused" ? "Resume" : "Pause"], [card.resync, "Resync"]]) {
      button.setAttribute("aria-label", `${action} the link from ${link.datacenter}`);
    }
  }

  postAction({ datacenter }, action) {
    return post(`/v1/links/${encodeURIComponent(datacenter)}/${action}`);
  }

  async pause(link) {
    const confirmed = await confirmDialog({
      title: `Pause the link from ${link.datacenter}?`,
      text: "Its flows are not replicated here until the link is resumed. Flows that are already here remain until they expire.",
      confirmLabel: "Pause",
      danger: true,
      onConfirm: () => this.postAction(link, "pause"),
    });
    if (confirmed) toast(`Link from ${link.datacenter} paused.`);
  }

  async resume(link) {
    try {
      await this.postAction(link, "resume");
      toast(`Link from ${link.datacenter} resumed.`);
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  async resync(link) {
    const confirmed = await confirmDialog({
      title: `Resync all flows from ${link.datacenter}?`,
      text: "The full flow table is transferred again, which takes a while. Lookups use the existing replica until then.",
      confirmLabel: "Resync",
      onConfirm: () => this.postAction(link, "resync"),
    });
    if (confirmed) toast(`Resync from ${link.datacenter} started.`);
  }
}
