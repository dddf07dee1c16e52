// All about one address: its flows, the servers that it sticks to, and its limits, with what can be done about each.
import { call, get, post, query } from "./api.js";
import { cutQuestion, cutResult } from "./cut-messages.js";
import { ask } from "./dialog.js";
import { byId, setText, toast } from "./dom.js";
import { showFlow } from "./flow-details.js";
import { flowKey, makeRow as makeFlowRow } from "./flow-row.js";
import { count } from "./format.js";
import { isAbout, limitKey, makeRow as makeLimitRow } from "./limits.js";
import { Repeating } from "./polling-view.js";
import { enable } from "./permissions.js";
import { address } from "./router.js";
import { Rows } from "./keyed-list.js";
import { makeRow as makeStickRow, stickKey } from "./stick-row.js";
import { clearEntry, isOfUsers, pathOf } from "./sticks.js";

const FLOWS = 20;
const STICKS = 50;
const REFRESH_MS = 2500;

const flowCount = (number) => `${count(number)} ${number === 1 ? "flow" : "flows"}`;

export class Client extends Repeating {
  constructor(live) {
    super();
    this.live = live;
    this.who = "";
    const flowRows = (id) => new Rows(byId(id), { key: flowKey, make: (flow) => makeFlowRow(flow, ({ id, origin }) => showFlow(id, origin, live)) });
    this.parts = {
      flows: flowRows("client-flows"),
      served: flowRows("client-served"),
      sticks: new Rows(byId("client-sticks"), { key: stickKey, make: (entry) => makeStickRow(entry, (now) => clearEntry(now).then(() => this.load())) }),
      limits: new Rows(byId("client-limits"), { key: limitKey, make: makeLimitRow }),
    };
    byId("client-cut").addEventListener("click", () => this.cut());
  }

  address() {
    return address("client", { address: this.who });
  }

  open(parameters) {
    const who = parameters.get("address") ?? "";
    if (this.isOpen && who === this.who) return;
    this.who = who;
    this.isOpen = true;
    setText(byId("client-title"), who || "Nobody");
    byId("client-more").href = address("flows", { address: who });
    byId("client-served-all").href = address("flows", { backend: who });
    this.load();
  }

  async load() {
    clearTimeout(this.timer);
    const { who } = this;
    const [flows, served, sticks, limits] = await Promise.allSettled([
      get(`/v1/flows${query({ address: who, limit: FLOWS, count: true, consistency: "stale" })}`),
      get(`/v1/flows${query({ backend: who, limit: FLOWS, count: true, consistency: "stale" })}`),
      get(`${pathOf("")}${query({ key: who, limit: STICKS, consistency: "stale" })}`),
      get("/v1/limits?consistency=stale"),
    ]);
    if (!this.isOpen || who !== this.who) return;
    this.matching = flows.value?.matching ?? flows.value?.flows.length ?? 0;
    const asBackend = who ? (served.value?.matching ?? served.value?.flows.length ?? 0) : 0;
    this.show("served", served, (found) => found.flows, "");
    byId("client-backend").hidden = !asBackend && !(served.reason && flows.value);
    this.show("flows", flows, (found) => found.flows, asBackend || served.reason ? "No flow has it as its source or destination." : "It has no flow.");
    this.show("sticks", sticks, (found) => found.entries.filter(isOfUsers), "No load balancer remembers it.");
    this.show("limits", limits, (found) => found.limited.filter((one) => isAbout(one, who)), "No limit refuses it now.");
    setText(byId("client-sub"), [asBackend && `${flowCount(asBackend)} as a backend`, (this.matching || !asBackend) && flowCount(this.matching)].filter(Boolean).join(", "));
    setText(byId("client-cut"), this.matching === 1 ? "Cut off its flow …" : `Cut off all ${count(this.matching)} …`);
    byId("client-cut").hidden = !this.matching;
    enable(byId("client-cut"), true, "write_flows");
    byId("client-more").hidden = this.matching <= FLOWS;
    this.repeat(REFRESH_MS);
  }

  /** Shows one part, or why it cannot be read. */
  show(name, { value, reason }, thingsOf, nothing) {
    const things = value ? thingsOf(value) : [];
    this.parts[name].show(things, { hold: true });
    byId(`client-${name}`).closest("table").hidden = !things.length;
    byId(`client-no-${name}`).hidden = things.length > 0;
    setText(byId(`client-no-${name}`), reason?.message ?? nothing);
  }

  async cut() {
    const { who } = this;
    let number = 0;
    let gateways;
    const done = await ask({
      title: `Cut off all flows of ${who}?`,
      text: await cutQuestion(this.live),
      confirm: "Cut off",
      danger: true,
      work: async () => {
        let cursor = "";
        do {
          const part = await post(`/v1/flows/cut${query({ address: who, cursor })}`);
          number += part.cut;
          ({ cursor, gateways } = part);
        } while (cursor);
      },
    });
    if (!done) return;
    toast(...cutResult(number, gateways, `${count(number)} ${number === 1 ? "flow is" : "flows are"} cut off.`));
    this.load();
  }
}

/** Asks whether to let a limited key begin anew. */
export async function letIn({ name, key }) {
  const done = await ask({
    title: "Let this key in?",
    text: "What it has used of its present windows is given back, at all front ends.",
    confirm: "Let in",
    work: () => call("DELETE", `/v1/limits${query({ name, key })}`),
  });
  if (done) toast("It begins anew.");
}
