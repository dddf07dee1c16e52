"""Derives from the inventory which callers the collection generates, and which hosts use them."""

from collections.abc import Mapping
from typing import Any, Final

from .agent_groups import GROUPS_BY_ROLE, find_group_prefix
from .agent_options import AgentOptions
from .services import Inventory
from .variables import UndefinedValue, read_variable

PROMETHEUS: Final = "prometheus"
_GROUPS_BY_KIND: Final = GROUPS_BY_ROLE | {"sniffer": "sniffers"}


class GeneratedCallers:
    def __init__(self, inventory: Inventory, loader: Any) -> None:
        self.permissions: dict[str, set[str]] = {}
        self.names_by_host: dict[str, str] = {}
        """The agents of a host share one caller."""
        prefix = find_group_prefix(inventory.groups)
        kinds: dict[str, list[str]] = {}
        for kind, group in sorted(_GROUPS_BY_KIND.items()):
            for host in inventory.groups.get(prefix + group, ()):
                kinds.setdefault(host, []).append(kind)
        for host, own_kinds in kinds.items():
            self._add_host(host, own_kinds, inventory.hostvars[host], loader, has_prefixed_groups=bool(prefix))
        scrapers = inventory.groups.get("rocinante_prometheus", inventory.groups.get(PROMETHEUS, ()))
        if any("scrape_token" not in inventory.hostvars[host] for host in scrapers):
            self.permissions[PROMETHEUS] = {"metrics"}

    def _add_host(
        self, host: str, kinds: list[str], variables: Mapping[str, Any], loader: Any, *, has_prefixed_groups: bool
    ) -> None:
        options = AgentOptions(variables, loader, has_prefixed_groups=has_prefixed_groups)
        if _has_own_token(options):
            return
        name = self.names_by_host[host] = "-".join(kinds)
        # A role may have options that the inventory does not show, such as the variables of its play.
        needed = self.permissions.setdefault(name, set())
        needed.update(read_variable(variables, "agent_permissions", ()))
        for kind in kinds:
            needed.update(["flows: write"] if kind == "sniffer" else options.list_permissions(kind))


def _has_own_token(options: AgentOptions) -> bool:
    try:
        return bool(options.read_option("agent_token"))
    except UndefinedValue:
        return True
