// Entry point: creates the cluster store, the views, and the router that selects the view for the URL.
import { AlertList, describeRemedy } from "./alerts.js";
import { BackendsView } from "./backends.js";
import { ClientView } from "./client.js";
import { clusterNow } from "./clock.js";
import { ClusterStore } from "./cluster-store.js";
import { closeDialogs } from "./dialog.js";
import { byId, h, setAttribute, setClass, setText } from "./dom.js";
import { FlowsView } from "./flows.js";
import { timeZoneName } from "./format.js";
import { documentTitle, healthSummary, persistentNotices } from "./health.js";
import { HistoryView } from "./history.js";
import { KeyedList } from "./keyed-list.js";
import { KeysView } from "./keys.js";
import { LimitsView } from "./limits.js";
import { LogView } from "./log.js";
import { peerLinks } from "./node-urls.js";
import { Overview } from "./overview.js";
import { isRestricted, principalName } from "./permissions.js";
import { Router, viewUrl } from "./router.js";
import { SearchBox, SearchView } from "./search-box.js";
import { loginUrl, showSession } from "./session.js";
import { StickTablesView } from "./sticks.js";
import { initTheme } from "./theme.js";

const { document, scrollTo } = globalThis;

const CONNECTION_LABELS = { live: "Live", unreachable: "Unreachable", unauthorized: "Unauthorized", connecting: "Connecting" };
const store = new ClusterStore();
const router = new Router(show);
const keys = new KeysView(router);
const views = {
  overview: new Overview(store, router),
  history: new HistoryView(router, store),
  backends: new BackendsView(router),
  flows: new FlowsView(router, store),
  sticks: new StickTablesView(router),
  limits: new LimitsView(router),
  client: new ClientView(store),
  search: new SearchView(store),
  keys,
  log: new LogView(router),
};
const tabs = new Map([...document.querySelectorAll(".tabs a")].map((link) => [link.dataset.view, link]));
const noticeRows = new KeyedList(byId("notices"), { key: (notice) => notice.text, create: createNotice });
const alertList = new AlertList(byId("alerts"));
let current = "";

function show({ view, parameters }) {
  closeDialogs();
  const requested = Object.hasOwn(views, view) ? view : "overview";
  const isViewChange = requested !== current;
  if (isViewChange) {
    tabs.get(current)?.setAttribute("href", views[current].url()); // the tab returns to the view's last URL
    views[current]?.close();
    current = requested;
    for (const name of Object.keys(views)) byId(`view-${name}`).hidden = name !== current;
    for (const [name, link] of tabs) setAttribute(link, "aria-current", name === current ? "page" : null);
  }
  views[current].open(parameters);
  if (isViewChange) {
    tabs.get(current)?.setAttribute("href", viewUrl(current));
    tabs.get(current)?.scrollIntoView({ block: "nearest", inline: "center" });
    scrollTo(0, 0);
  }
  update();
}

function createNotice(notice) {
  const links = h("span", { class: "links" });
  const rows = new KeyedList(links, { key: (link) => link.name, create: () => createLink() });
  const root = h("p", { class: `notice ${notice.level}` }, notice.text, " ", links);
  return { root, update: (latest) => rows.show(latest.links ?? []) };
}

function createLink() {
  const root = h("a");
  const update = ({ name, url }) => {
    setText(root, name);
    setAttribute(root, "href", url);
  };
  return { root, update };
}

function update() {
  const isOverview = current === "overview"; // other views show only the most severe alert and its remedy
  const health = healthSummary(store);
  const { level, text, suggestPeers } = health;
  const { status } = store;
  alertList.show(isOverview ? health.alerts : [], clusterNow(), store);
  byId("health-more").hidden = isOverview || !health.alerts.length;
  byId("health-toggle").hidden = !isOverview || !health.alerts.length;
  setText(byId("health-text"), text);
  setText(byId("health-remedy"), describeRemedy(health.alerts[0]));
  setClass(byId("health"), `health ${level}`);
  setText(byId("connection"), CONNECTION_LABELS[store.connection]);
  setClass(byId("connection"), `pill ${store.connection}`);
  const links = suggestPeers && status ? peerLinks(status).map(({ name, url }) => ({ name, url: url + location.hash })) : [];
  const peerNotices = links.length ? [{ level: "idle", text: "Open this view on another node:", links }] : [];
  const loginNotices = store.connection === "unauthorized"
    ? [{ level: "idle", text: "Authentication required:", links: [{ name: "Log in", url: loginUrl() }] }]
    : [];
  const permissionNotices = isOverview && isRestricted()
    ? [{
      level: "idle",
      text: `${principalName() || "The anonymous user"} has limited permissions. Actions that are not permitted are disabled.`,
      links: [{ name: "Log in", url: loginUrl() }],
    }]
    : [];
  noticeRows.show([...loginNotices, ...peerNotices, ...permissionNotices, ...persistentNotices(store)]);
  if (status) {
    setText(byId("cluster-name"), status.cluster);
    setText(byId("node-name"), `${status.datacenter} / ${status.name}`);
    setText(byId("foot-version"), `Rocinante ${status.version}`);
    document.title = documentTitle(health, status, current === "overview" ? "" : byId(`view-${current}`).querySelector("h1").textContent);
  }
  views[current]?.update?.(store);
}

// The router would take the link's fragment for a view.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("main").focus();
});
byId("health-toggle").addEventListener("click", ({ target }) => setAttribute(target, "aria-expanded", String(target.ariaExpanded !== "true")));
initTheme(byId("theme"));
for (const element of document.querySelectorAll(".time-zone")) setText(element, `Times in ${timeZoneName()}`);
store.onChange(update);
new SearchBox(router, store);
router.setGuard((route) => keys.guard(route));
router.start();
store.start();
showSession().then(update);
