"""The lookup `rocinante.cluster.holder_problems`."""

import json
from collections.abc import Iterator, Mapping
from ipaddress import ip_interface
from typing import Any

from ansible.plugins.lookup import LookupBase

from ..plugin_utils.agent_groups import GROUPS_BY_ROLE, find_group_prefix

DOCUMENTATION = """
name: holder_problems
short_description: Lists the virtual addresses that do not have exactly one holder (internal)
author: The Rocinante developers
description:
  - Reads the addresses that the agent role has collected. Each datacenter and each group of agents counts separately.
"""
EXAMPLES = """
- name: Show the problems
  ansible.builtin.debug:
    msg: "{{ query('rocinante.cluster.holder_problems') }}"
"""
RETURN = """
_raw:
  description: A message for each such address.
  type: list
  elements: str
"""


class LookupModule(LookupBase):  # type: ignore[misc]
    def run(self, _terms: list[str], variables: Mapping[str, Any], **_: object) -> list[str]:
        prefix = find_group_prefix(variables["groups"])
        problems: list[str] = []
        for role in ("gateway", "director"):
            names = variables["groups"].get(prefix + GROUPS_BY_ROLE[role], ())
            problems += list_problems(role, {name: variables["hostvars"][name] for name in names})
        return problems


def list_problems(role: str, hosts: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    holders: dict[tuple[str, str, str], list[str]] = {}
    may_lack_holder = False
    for name, host in sorted(hosts.items()):
        # The holder may be outside this run, or the operator may not have started keepalived yet.
        is_managed = str(host.get(f"{role}_manage_keepalived", True)).lower() in ("true", "yes", "1")
        may_lack_holder |= "agent_links" not in host or not is_managed
        if output := host.get("agent_links", {}).get("stdout"):
            # With direct routing, a standby that is also a real server has the address on its loopback interface.
            held = {
                item["local"] for link in json.loads(output) if link["ifname"] != "lo" for item in link["addr_info"]
            }
            for item in host.get(f"{role}_addresses", ()):
                address = str(ip_interface(item["address"]).ip)
                key = host["agent_site"], str(host.get(f"{role}_group", "")), address
                holders.setdefault(key, []).extend([name] if address in held else [])
    for (_, _, address), names in holders.items():
        if len(names) > 1:
            yield (
                f"{' and '.join(names)} each hold {address}, so they do not receive each other's VRRP packets. Allow "
                f"IP protocol 112 between them. If the network drops multicast, set rocinante_{role}_unicast_peers"
            )
        elif not names and not may_lack_holder:
            yield (
                f"No {role} of the inventory holds {address}. A host outside it may have the address or the same "
                f"rocinante_{role}_router_id (journalctl -u keepalived)"
            )
