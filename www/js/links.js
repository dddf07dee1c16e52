// The links to other datacenters: a map, and for each link a card with its actions.
import { post } from "./api.js";
import { ask } from "./dialog.js";
import { byId, h, setAttribute, setClass, setText, toast } from "./dom.js";
import { pageAt } from "./node-urls.js";
import { behind, compact, duration, linkLevel, rate } from "./format.js";
import { LinkMap } from "./link-map.js";
import { enable } from "./permissions.js";
import { Rows } from "./keyed-list.js";

const WORDS = { live: "live", syncing: "fetching all", paused: "paused", starting: "starting", down: "down", refused: "refused" };
/** A larger clock skew is a problem, as in `rocinante status`. */
const SKEW_MS_MAX = 5000;

function skew(ms) {
  const size = behind(Math.abs(ms));
  return Math.abs(ms) < 50 ? size : `${ms > 0 ? "+" : "−"}${size}`;
}

/** Lists the problems of a link. `own` is the name of this datacenter. */
function problems(link, own) {
  return [
    link.problem,
    link.keysApart,
    link.diverged && "the copy here differs from its source, and is being copied again",
    link.outAhead && `it has a newer copy of our flows, which ${own} is recovering`,
    link.outState === "paused" && `it has paused its link from here: resume the link in ${link.datacenter}`,
  ].filter(Boolean);
}

export class Links {
  constructor(live) {
    this.live = live;
    this.map = new LinkMap(byId("links-map"));
    this.cards = new Rows(byId("links-cards"), { key: (link) => link.datacenter, make: () => this.makeCard() });
  }

  update({ status, links, cut }) {
    byId("links").hidden = !links.length;
    if (!links.length) return;
    this.can = !cut && status.ready && Boolean(status.leader);
    this.own = status.datacenter;
    this.map.draw(status.datacenter, links);
    this.cards.show(links);
  }

  makeCard() {
    const card = { name: h("h3"), via: h("span", { class: "tag" }), state: h("span"), where: h("p", { class: "where-line" }), problem: h("p", { class: "problem" }), out: h("p"), cells: {} };
    const list = h("dl");
    for (const name of ["Behind", "Missing", "Rate", "Flows", "Key conflicts", "Clock skew", "Mismatches"]) {
      card.cells[name] = h("dd");
      list.append(h("div", {}, h("dt", {}, name), card.cells[name]));
    }
    card.toggle = h("button", { type: "button", onclick: () => (card.link.state === "paused" ? this.resume(card.link) : this.pause(card.link)) });
    card.resync = h("button", { type: "button", onclick: () => this.resync(card.link) }, "Resync …");
    card.since = h("p", { class: "faint" });
    card.page = h("a", { rel: "noopener" }, "Open its page");
    const foot = h("div", { class: "node-foot" }, card.since, h("div", { class: "link-buttons" }, card.page, card.toggle, card.resync));
    card.root = h("article", { class: "node" }, h("div", { class: "node-head" }, card.name, card.via, card.state), card.where, list, card.problem, card.out, foot);
    return { root: card.root, update: (link) => this.showLink(card, link) };
  }

  showLink(card, link) {
    card.link = link;
    setText(card.name, link.datacenter);
    setText(card.via, `through ${link.via}`);
    card.via.hidden = link.via === link.datacenter;
    setText(card.state, WORDS[link.state] ?? link.state);
    setClass(card.state, `role ${linkLevel(link.state)}`);
    setClass(card.root, `node${linkLevel(link.state) === "bad" ? " away" : ""}`);
    setText(card.where, link.endpoint || "not connected");
    card.page.hidden = !link.endpoint;
    if (link.endpoint) setAttribute(card.page, "href", pageAt(link.endpoint));
    card.page.setAttribute("aria-label", `Open the page of ${link.datacenter}`);
    setText(card.since, `${WORDS[link.state] ?? link.state} for ${duration(link.sinceMs)}`);
    const values = [behind(link.lagMs), compact(link.lagRecords), `${rate(link.recordsPerSecond)}/s`, compact(link.flows), compact(link.conflictsTotal), skew(link.clockSkewMs), `${compact(link.mismatchesTotal)} of ${compact(link.verificationsTotal)}`];
    Object.values(card.cells).forEach((cell, place) => setText(cell, values[place]));
    setClass(card.cells.Behind, link.lagMs > 30_000 ? "late" : "");
    setClass(card.cells["Clock skew"], Math.abs(link.clockSkewMs) > SKEW_MS_MAX ? "late" : "");
    setClass(card.cells.Mismatches, link.diverged ? "late" : "");
    const problem = problems(link, this.own).join(" · ");
    setText(card.problem, problem);
    card.problem.hidden = !problem;
    const there = link.outState === "live" ? "" : `${WORDS[link.outState] ?? link.outState}, `;
    setText(card.out, `${this.own}'s flows there: ${link.outState === "starting" ? "not known" : `${there}${behind(link.outLagMs)} behind`}`);
    setClass(card.out, `out line ${linkLevel(link.outState)}`);
    setText(card.toggle, link.state === "paused" ? "Resume" : "Pause …");
    for (const button of [card.toggle, card.resync]) enable(button, this.can, "admin");
    for (const [button, word] of [[card.toggle, link.state === "paused" ? "Resume" : "Pause"], [card.resync, "Resync"]]) {
      button.setAttribute("aria-label", `${word} the link from ${link.datacenter}`);
    }
  }

  act({ datacenter }, action) {
    return post(`/v1/links/${encodeURIComponent(datacenter)}/${action}`);
  }

  async pause(link) {
    const done = await ask({
      title: `Pause the link from ${link.datacenter}?`,
      text: "No more of its flows come here until the link is resumed. Those that are here stay until they end.",
      confirm: "Pause",
      danger: true,
      work: () => this.act(link, "pause"),
    });
    if (done) toast(`The link from ${link.datacenter} is paused.`);
  }

  async resume(link) {
    try {
      await this.act(link, "resume");
      toast(`The link from ${link.datacenter} goes on.`);
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  async resync(link) {
    const done = await ask({
      title: `Fetch all flows of ${link.datacenter} again?`,
      text: "Its whole table is sent once more, which takes a while. What is here is found until then.",
      confirm: "Fetch all",
      work: () => this.act(link, "resync"),
    });
    if (done) toast(`All flows of ${link.datacenter} are being fetched.`);
  }
}
