"""The lookup `rocinante.cluster.agent_problems`."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from ansible.errors import AnsibleError
from ansible.plugins.lookup import LookupBase

from ..plugin_utils.access import explain_refusal, to_strings
from ..plugin_utils.agent_groups import GROUPS_BY_ROLE, find_group_prefix
from ..plugin_utils.agent_options import AgentOptions, select_balanced
from ..plugin_utils.gateway_routes import GatewayAddresses, list_route_problems
from ..plugin_utils.services import Inventory, render_services
from ..plugin_utils.services_file import list_listen_addresses, parse_services
from ..plugin_utils.variables import UndefinedValue, read_variable

DOCUMENTATION = """
name: agent_problems
short_description: Lists the faults of the inventory that would stop the agents of this play
author: The Rocinante developers
description:
  - Checks the groups in each host's services, and the return addresses and BGP settings of a gateway.
  - Compares each host's token with C(rocinante_tokens) and C(rocinante_access).
  - Contacts no host, and reports only what is certain. It ignores a value that depends on gathered facts.
options:
  _terms:
    description: The roles that will be applied to the hosts of their groups, such as C(affinity).
    required: true
"""
EXAMPLES = """
- name: Show the problems
  ansible.builtin.debug:
    msg: "{{ query('rocinante.cluster.agent_problems', 'affinity', 'gateway') }}"
"""
RETURN = """
_raw:
  description: The problems, each with C(host), C(message) and C(kind), which is C(services) or C(token).
  type: list
  elements: dict
"""


class LookupModule(LookupBase):  # type: ignore[misc]
    def run(self, terms: list[str], variables: Mapping[str, Any], **_: object) -> list[dict[str, str]]:
        inventory = Inventory(variables["groups"], variables["hostvars"])
        prefix = find_group_prefix(inventory.groups)
        open_host = partial(_AgentHost, inventory=inventory, loader=self._loader, has_prefixed_groups=bool(prefix))
        gateways = {}
        for name in inventory.groups.get(f"{prefix}gateways", ()) if "gateway" in terms else ():
            with suppress(UndefinedValue):
                gateways[name] = open_host(name).read_addresses()
        problems = []
        for name in variables["ansible_play_hosts_all"]:
            if roles := [role for role in terms if name in inventory.groups.get(prefix + GROUPS_BY_ROLE[role], ())]:
                found = open_host(name).check(roles, gateways)
                problems += [{"host": name, "kind": kind, "message": text} for kind, text in found]
        return problems


class _AgentHost(AgentOptions):
    def __init__(self, name: str, inventory: Inventory, loader: Any, *, has_prefixed_groups: bool) -> None:
        super().__init__(inventory.hostvars[name], loader, has_prefixed_groups=has_prefixed_groups)
        self._name = name
        self._inventory = inventory

    def check(self, roles: list[str], gateways: Mapping[str, GatewayAddresses]) -> Iterator[tuple[str, str]]:
        """Yields the kind and the message of each problem."""
        services: dict[str, dict[str, Any]] = {}
        for role in roles:
            try:
                services[role] = self._list_services(role)
            except UndefinedValue:
                continue
            except AnsibleError as error:
                yield "services", error.message
        if self._name in gateways:
            listen = list_listen_addresses(services.get("gateway", {}))
            with suppress(UndefinedValue):
                bgp = self.read_option("gateway_bgp")
                if (bgp or gateways[self._name].returns) and not self.read_any_option("gateway_services"):
                    yield "services", f"{self._name} needs rocinante_gateway_services for its return addresses and BGP"
                for message in list_route_problems(gateways[self._name], list(gateways.values()), listen, bgp):
                    yield "services", message
        if token_roles := list(filter(self.presents_token, roles)):
            names = dict.fromkeys(name for role in token_roles for name in services.get(role, ()))
            with suppress(UndefinedValue):
                needs = dict.fromkeys(filter(None, map(self.find_needed_permission, token_roles)))
                if cause := self._explain_refusal(list(names), list(needs)):
                    yield "token", f"rocinante_agent_token of {self._name} {cause}"

    def read_addresses(self) -> GatewayAddresses:
        """Raises UndefinedValue."""
        virtual = self.read_any_option("gateway_addresses") or ()
        return GatewayAddresses(
            host=self._name,
            group=str(self.read_any_option("gateway_group") or ""),
            datacenter=str(read_variable(self._own, "rocinante_datacenter")),
            virtual=frozenset(str(item.get("address")) for item in virtual if isinstance(item, dict)),
            returns=to_strings(self.read_option("gateway_return_addresses")),
        )

    def _list_services(self, role: str) -> dict[str, Any]:
        services = self.read_option(f"{role}_services")
        if isinstance(services, dict):
            text = render_services(services, self._inventory, f"rocinante_{role}_services")
            return select_balanced(role, parse_services(text))
        return select_balanced(role, self.read_services_file(role, services) if services else {})

    def _explain_refusal(self, services: list[str], needs: list[str]) -> str:
        """Without `rocinante_datacenter`, the host may use any datacenter, so all must refuse its token."""
        token = str(self.read_option("agent_token") or "").strip()
        causes = [self._check_datacenter(node, token, services, needs) for node in self._list_nodes()] if token else []
        return causes[0] if causes and all(causes) else ""

    def _list_nodes(self) -> Iterator[Mapping[str, Any]]:
        """Yields the variables of one node in each datacenter that the host may use."""
        expected, seen = read_variable(self._own, "rocinante_datacenter"), set()
        for name in self._inventory.groups.get("rocinante", ()):
            node = self._inventory.hostvars[name]
            datacenter = str(read_variable(node, "rocinante_datacenter"))
            if datacenter not in seen and (expected is None or datacenter == str(expected)):
                seen.add(datacenter)
                yield node

    def _check_datacenter(self, node: Mapping[str, Any], token: str, services: list[str], needs: list[str]) -> str:
        settings = read_variable(node, "rocinante_settings") or {}
        has_own_files = not {"tokenFile", "accessFile"}.isdisjoint(settings.get("auth") or ())
        if has_own_files or "configure_tokens" in node or "configure_access" in node:
            return ""
        node_tokens = to_strings(read_variable(node, "rocinante_tokens"))
        return explain_refusal(token, services, node_tokens, read_variable(node, "rocinante_access", []), needs)
