// Client view: the flows, stick table entries and rate limits of one IP address, with the actions on each.
import { get, post, queryString, requestJson } from "./api.js";
import { canBeCut, cutResultToast, cutWarning } from "./cut-messages.js";
import { confirmDialog } from "./dialog.js";
import { byId, setText, toast } from "./dom.js";
import { showFlow } from "./flow-details.js";
import { createRow as createFlowRow, flowKey } from "./flow-row.js";
import { formatCount } from "./format.js";
import { KeyedList } from "./keyed-list.js";
import { createRow as createLimitRow, limitKey, matchesLimitKey } from "./limits.js";
import { setEnabled } from "./permissions.js";
import { PollingView } from "./polling-view.js";
import { viewUrl } from "./router.js";
import { createRow as createStickRow, stickKey } from "./stick-row.js";
import { clearEntry, isUserTable, stickTablePath } from "./sticks.js";

const FLOWS_MAX = 20;
/** Number of flows that are examined for those that can be cut. Any others are assumed to be open. */
const EXAMINED_FLOWS_MAX = 500;
const STICK_ENTRIES_MAX = 50;
const REFRESH_MS = 2500;

const flowCount = (count) => `${formatCount(count)} ${count === 1 ? "flow" : "flows"}`;

export class ClientView extends PollingView {
  constructor(store) {
    super();
    this.store = store;
    this.clientAddress = "";
    const createFlowList = (id) =>
      new KeyedList(byId(id), { key: flowKey, create: (flow) => createFlowRow(flow, ({ id, origin }) => showFlow(id, origin, store)) });
    this.sections = {
      flows: createFlowList("client-flows"),
      served: createFlowList("client-served"),
      sticks: new KeyedList(byId("client-sticks"), {
        key: stickKey,
        create: (entry) => createStickRow(entry, (current) => clearEntry(current).then(() => this.load())),
      }),
      limits: new KeyedList(byId("client-limits"), { key: limitKey, create: createLimitRow }),
    };
    byId("client-cut").addEventListener("click", () => this.cutFlows());
  }

  url() {
    return viewUrl("client", { address: this.clientAddress });
  }

  open(parameters) {
    const address = parameters.get("address") ?? "";
    if (this.isOpen && address === this.clientAddress) return;
    this.clientAddress = address;
    this.isOpen = true;
    setText(byId("client-title"), address || "No address");
    byId("client-more").href = viewUrl("flows", { address });
    byId("client-served-all").href = viewUrl("flows", { backend: address });
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const { clientAddress: address } = this;
    const [flows, served, sticks, limits] = await Promise.allSettled([
      get(`/v1/flows${queryString({ address, limit: EXAMINED_FLOWS_MAX, count: true, consistency: "stale" })}`),
      get(`/v1/flows${queryString({ backend: address, limit: FLOWS_MAX, count: true, consistency: "stale" })}`),
      get(`${stickTablePath("")}${queryString({ key: address, limit: STICK_ENTRIES_MAX, consistency: "stale" })}`),
      get("/v1/limits?consistency=stale"),
    ]);
    if (!this.isOpen || address !== this.clientAddress) return;
    this.matchCount = flows.value?.matching ?? flows.value?.flows.length ?? 0;
    const backendFlowCount = address ? (served.value?.matching ?? served.value?.flows.length ?? 0) : 0;
    this.show("served", served, (result) => result.flows, "");
    byId("client-backend").hidden = !backendFlowCount && !(served.reason && flows.value);
    this.show(
      "flows",
      flows,
      (result) => result.flows.slice(0, FLOWS_MAX),
      backendFlowCount || served.reason ? "No flows from or to this address." : "No flows.",
    );
    this.show("sticks", sticks, (result) => result.entries.filter(isUserTable), "No stick table entries.");
    this.show("limits", limits, (result) => result.limited.filter((limit) => matchesLimitKey(limit, address)), "Not currently rate limited.");
    setText(
      byId("client-sub"),
      [backendFlowCount && `${flowCount(backendFlowCount)} as a backend`, (this.matchCount || !backendFlowCount) && flowCount(this.matchCount)].filter(Boolean)
        .join(", "),
    );
    const openCount = this.matchCount - (flows.value?.flows.filter((flow) => !canBeCut(flow)).length ?? 0);
    setText(byId("client-cut"), openCount === 1 ? "Cut flow…" : `Cut all ${formatCount(openCount)} flows…`);
    byId("client-cut").hidden = !openCount;
    setEnabled(byId("client-cut"), true, "write_flows");
    byId("client-more").hidden = this.matchCount <= FLOWS_MAX;
    this.scheduleRefresh(REFRESH_MS);
  }

  /** Renders one section from a settled promise: its rows, or the error. */
  show(name, { value, reason }, getItems, emptyMessage) {
    const items = value ? getItems(value) : [];
    this.sections[name].show(items, { isRefresh: true });
    byId(`client-${name}`).closest("table").hidden = !items.length;
    byId(`client-no-${name}`).hidden = items.length > 0;
    setText(byId(`client-no-${name}`), reason?.message ?? emptyMessage);
  }

  async cutFlows() {
    const { clientAddress: address } = this;
    let cutCount = 0;
    let gateways;
    const confirmed = await confirmDialog({
      title: `Cut all flows of ${address}?`,
      text: await cutWarning(this.store),
      confirmLabel: "Cut flows",
      danger: true,
      onConfirm: async () => {
        let cursor = "";
        do {
          const batch = await post(`/v1/flows/cut${queryString({ address, cursor })}`);
          cutCount += batch.cut;
          ({ cursor, gateways } = batch);
        } while (cursor);
      },
    });
    if (!confirmed) return;
    toast(...cutResultToast(cutCount, gateways, `${flowCount(cutCount)} cut.`));
    this.load();
  }
}

/** Resets the counters of a rate-limited key after confirmation. */
export async function resetLimit({ name, key }) {
  const confirmed = await confirmDialog({
    title: "Reset the rate limit for this key?",
    text: "Its usage in the current windows is cleared on all frontends.",
    confirmLabel: "Reset",
    onConfirm: () => requestJson("DELETE", `/v1/limits${queryString({ name, key })}`),
  });
  if (confirmed) toast("Rate limit reset.");
}
