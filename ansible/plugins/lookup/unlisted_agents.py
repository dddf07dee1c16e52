"""The lookup `rocinante.cluster.unlisted_agents`."""

import json
from collections.abc import Mapping
from typing import Any, Final

from ansible.plugins.lookup import LookupBase

from ..plugin_utils.agent_groups import find_group_prefix

DOCUMENTATION = """
name: unlisted_agents
short_description: Lists the agents that report to a cluster, but are not in the inventory (internal)
author: The Rocinante developers
description:
  - An agent's host must be in the group of its kind. If the inventory lacks that group, it may be any host of the run.
  - Ignores silent agents, and programs that use the client library.
options:
  _terms:
    description: The output of C(rocinante agent list --output=json).
    required: true
"""
EXAMPLES = """
- name: Show the agents
  ansible.builtin.debug:
    msg: "{{ query('rocinante.cluster.unlisted_agents', reports.stdout) }}"
"""
RETURN = """
_raw:
  description: The kind and the host of each agent.
  type: list
  elements: str
"""

_GROUPS_BY_KIND: Final = {
    "affinity": "sticky_sessions",
    "conntrack": "gateways",
    "haproxy": "load_balancers",
    "ipvs": "directors",
    "ratelimit": "rate_limits",
    "sniff": "sniffers",
}
_NAMED_AGENTS_MAX: Final = 20


class LookupModule(LookupBase):  # type: ignore[misc]
    def run(self, terms: list[str], variables: Mapping[str, Any], **_: object) -> list[str]:
        hosts_by_kind: dict[str, set[str]] = {}
        for report in json.loads(terms[0])["agents"]:
            kind = "affinity" if report["place"].startswith("agent affinity,") else report["kind"]
            if kind in _GROUPS_BY_KIND and report["state"] != "silent":
                hosts_by_kind.setdefault(kind, set()).add(report["host"])
        prefix = find_group_prefix(variables["groups"])
        unlisted = []
        for kind, hosts in sorted(hosts_by_kind.items()):
            for name in variables["groups"].get(prefix + _GROUPS_BY_KIND[kind], variables["ansible_play_hosts_all"]):
                # A host outside the run has not reported its name.
                state = variables["hostvars"][name].get("agent_state")
                hosts.difference_update([state["hostname"]] if state else [name, name.partition(".")[0]])
            unlisted += [f"{kind} on {host}" for host in sorted(hosts)]
        omitted = len(unlisted) - _NAMED_AGENTS_MAX
        return unlisted[:_NAMED_AGENTS_MAX] + ([f"{omitted} more"] if omitted > 0 else [])
