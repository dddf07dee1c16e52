// "Getting started" panel, shown while the cluster has no keys, flows, agents or balancers.
import { copyButton } from "./clipboard.js";
import { byId, h } from "./dom.js";
import { openRunbook } from "./runbook.js";

export class GettingStarted {
  update({ status, agents, fleet }) {
    const panel = byId("getting-started");
    const isEmpty = status.ready && Boolean(status.leader) && !status.keys && !status.flows && !agents.length && !fleet.groups.length;
    if (isEmpty && !byId("getting-started-steps").children.length) byId("getting-started-steps").append(...stepsFor(status).map(createStep));
    panel.hidden = !isEmpty;
  }
}

const stepsFor = ({ endpoint }) => [
  { description: "Write a key and view it under Keys:", command: `rocinante -c ${endpoint} kv put greeting hello` },
  {
    description: "Write a flow and view it under Flows:",
    command: `rocinante -c ${endpoint} flow put 'tcp 192.0.2.1:41234 > 198.51.100.7:443' --backend 10.0.0.5:8443`,
  },
  {
    description: "Connect a load balancer or gateway:",
    links: [["HAProxy", "docs/haproxy.md"], ["Linux gateways", "docs/conntrack.md"], ["IPVS", "docs/ipvs.md"], ["Your own balancer", "docs/balancer.md"], [
      "Python client",
      "docs/client.md",
    ]],
  },
];

function createStep({ description, command, links = [] }) {
  const docLinks = links.map(([name, href]) => h("a", { href, target: "_blank", rel: "noopener", onclick: openRunbook }, name));
  return h("li", {}, h("span", {}, description), command ? h("code", {}, command) : null, command ? copyButton("Copy", () => command) : null, ...docLinks);
}
