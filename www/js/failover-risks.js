// Table of the failover scenarios that are not safe.
import { byId, h, setClass, setText } from "./dom.js";
import { OUTCOME_LEVELS } from "./failover-model.js";
import { formatCount, formatNames } from "./format.js";
import { ShortList } from "./short-list.js";

const ROWS_MAX = 4;

export class RiskTable {
  constructor() {
    this.rows = new ShortList(byId("failover-risk-rows"), {
      key: ({ places, services, is_datacenter: isDatacenter, outcome }) => JSON.stringify([places[0], services, isDatacenter, outcome]),
      create: createRow,
      limit: ROWS_MAX,
      getCategory: ({ outcome }) => outcome,
    });
    byId("failover-risks").append(this.rows.footer);
  }

  show(risks) {
    byId("failover-risks").hidden = !risks.length;
    this.rows.show(risks);
  }
}

function createRow() {
  const [places, services, successors] = [["If this fails", "strong"], ["Service"], ["Taken over by"]].map(([label, name]) =>
    h("td", { class: name, "data-label": label })
  );
  const [outcome, result] = [h("span"), h("span")];
  const root = h("tr", {}, places, services, successors, h("td", { class: "result", "data-label": "Result" }, outcome, " ", result));
  const update = (risk) => {
    const unnamed = risk.successors - risk.taken_over_by.length;
    setText(places, `${risk.places.length > 1 ? "any of " : ""}${formatNames(risk.places)}`);
    setText(services, formatNames(risk.services));
    setText(
      successors,
      `${risk.taken_over_by.join(", ") || (risk.outcome === "unknown" ? "unknown" : "nobody")}${unnamed > 0 ? ` and ${formatCount(unnamed)} more` : ""}`,
    );
    setText(outcome, risk.outcome);
    setClass(outcome, `role ${OUTCOME_LEVELS[risk.outcome]}`);
    const counts = [risk.lost && `${formatCount(risk.lost)} at risk`, risk.ending && `${formatCount(risk.ending)} would end with its backends`].filter(Boolean);
    setText(result, counts.length ? `${risk.result} (${counts.join(", ")})` : risk.result);
  };
  return { root, update };
}
