// Starts the page: the live connection to the node, the views, and the router that shows the view of the address.
import { Backends } from "./backends.js";
import { Client } from "./client.js";
import { clusterNow } from "./clock.js";
import { Concerns } from "./alerts.js";
import { closeDialogs } from "./dialog.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { others } from "./node-urls.js";
import { Finder, SearchResults } from "./search-box.js";
import { Flows } from "./flows.js";
import { zone } from "./format.js";
import { describe, notices, title } from "./health.js";
import { History } from "./history.js";
import { Keys } from "./keys.js";
import { Limits } from "./limits.js";
import { Live } from "./cluster-store.js";
import { Log } from "./log.js";
import { Overview } from "./overview.js";
import { isLimited, nameOfCaller } from "./permissions.js";
import { address, Router } from "./router.js";
import { Rows } from "./keyed-list.js";
import { loginAddress, showSession } from "./session.js";
import { Sticks } from "./sticks.js";
import { startTheme } from "./theme.js";

const LINKS = { live: "Live", unreachable: "Not reachable", refused: "Not let in", connecting: "Connecting" };
const live = new Live();
const router = new Router(show);
const keys = new Keys(router);
const views = { overview: new Overview(live, router), history: new History(router), backends: new Backends(router), flows: new Flows(router, live), sticks: new Sticks(router), limits: new Limits(router), client: new Client(live), search: new SearchResults(live), keys, log: new Log(router) };
const tabs = new Map([...document.querySelectorAll(".tabs a")].map((link) => [link.dataset.view, link]));
const noticeRows = new Rows(byId("notices"), { key: (notice) => notice.text, make: makeNotice });
const concernRows = new Concerns(byId("concerns"));
let current = "";

function show({ view, parameters }) {
  closeDialogs();
  const wanted = Object.hasOwn(views, view) ? view : "overview";
  const isOther = wanted !== current;
  if (isOther) {
    tabs.get(current)?.setAttribute("href", views[current].address()); // the tab leads back to the last address of its view
    views[current]?.close();
    current = wanted;
    for (const name of Object.keys(views)) byId(`view-${name}`).hidden = name !== current;
    for (const [name, link] of tabs) setAttribute(link, "aria-current", name === current ? "page" : null);
  }
  views[current].open(parameters);
  if (isOther) {
    tabs.get(current)?.setAttribute("href", address(current));
    tabs.get(current)?.scrollIntoView({ block: "nearest", inline: "center" });
    scrollTo(0, 0);
  }
  update();
}

function makeNotice(notice) {
  const links = h("span", { class: "links" });
  const rows = new Rows(links, { key: (link) => link.name, make: () => makeLink() });
  const root = h("p", { class: `notice ${notice.level}` }, notice.text, " ", links);
  return { root, update: (now) => rows.show(now.links ?? []) };
}

function makeLink() {
  const root = h("a");
  const update = ({ name, url }) => {
    setText(root, name);
    setAttribute(root, "href", url);
  };
  return { root, update };
}

function update() {
  const headline = describe(live);
  const { level, text, isStuck } = headline;
  const { status } = live;
  const isWhole = current === "overview"; // the other views show only the worst problem, in the headline, which links to the overview
  concernRows.show(isWhole ? headline.concerns : [], clusterNow(), live);
  byId("health-more").hidden = isWhole || !headline.concerns.length;
  setText(byId("health-text"), isWhole ? text : headline.inOne ?? text);
  setClass(byId("health"), `health ${level}`);
  setText(byId("link"), LINKS[live.link]);
  setClass(byId("link"), `pill ${live.link}`);
  const links = isStuck && status ? others(status).map(({ name, url }) => ({ name, url: url + location.hash })) : [];
  const elsewhere = links.length ? [{ level: "idle", text: "See the same at another node:", links }] : [];
  const login = live.link === "refused" ? [{ level: "idle", text: "Show this node who you are:", links: [{ name: "Log in", url: loginAddress() }] }] : [];
  const limits = isWhole && isLimited() ? [{ level: "idle", text: `${nameOfCaller() || "Who shows no token"} may look here, but not do everything: what would be refused is disabled.`, links: [{ name: "Log in", url: loginAddress() }] }] : [];
  noticeRows.show([...login, ...elsewhere, ...limits, ...notices(live)]);
  if (status) {
    setText(byId("where-cluster"), status.cluster);
    setText(byId("where-node"), `${status.datacenter} / ${status.name}`);
    setText(byId("foot-version"), `Rocinante ${status.version}`);
    document.title = title(headline, status, current === "overview" ? "" : byId(`view-${current}`).querySelector("h1").textContent);
  }
  views[current]?.update?.(live);
}

startTheme(byId("theme"));
for (const each of document.querySelectorAll(".zone")) setText(each, `Times in ${zone()}`);
live.onChange(update);
new Finder(router, live);
router.guardWith((route) => keys.guard(route));
router.start();
live.start();
showSession().then(update);
