// Three things to try in a cluster without keys and agents.
import { copyButton } from "./clipboard.js";
import { byId, h } from "./dom.js";
import { openRunbook } from "./runbook.js";

export class FirstSteps {
  update({ status, agents }) {
    const panel = byId("first-steps");
    const isNew = status.ready && Boolean(status.leader) && !status.keys && !agents.length;
    if (isNew && !byId("first-rows").children.length) byId("first-rows").append(...stepsFor(status).map(makeStep));
    panel.hidden = !isNew;
  }
}

const stepsFor = ({ endpoint }) => [
  { what: "Write a key, and find it under Keys:", command: `rocinante -c ${endpoint} kv put greeting hello` },
  { what: "Write a flow, and find it under Flows:", command: `rocinante -c ${endpoint} flow put 'tcp 192.0.2.1:41234 > 198.51.100.7:443' --backend 10.0.0.5:8443` },
  { what: "Let a load balancer or a gateway write them:", links: [["HAProxy", "docs/haproxy.md"], ["Linux gateways", "docs/conntrack.md"], ["a program", "docs/client.md"]] },
];

function makeStep({ what, command, links = [] }) {
  const pages = links.map(([name, href]) => h("a", { href, target: "_blank", rel: "noopener", onclick: openRunbook }, name));
  return h("li", {}, h("span", {}, what), command ? h("code", {}, command) : null, command ? copyButton("Copy", () => command) : null, ...pages);
}
