"""Reads the options of an agent's host from the inventory, and derives the permissions that its agents need."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from ansible.errors import AnsibleError

from .access import format_flow_permission
from .services_file import parse_services, read_services_file
from .variables import UndefinedValue, read_variable

_ZONE_OPTION: Final = re.compile(r"--(group|zone)\b")
_CREDENTIAL_OPTION: Final = re.compile(r"--(token-file|cert|config)\b")
_ALL_FLOWS: Final = "flows: write"
_ALL_SESSIONS: Final = "sessions: write"
_PERMISSIONS_FOR_ANY_OPTIONS: Final = {
    "affinity": [_ALL_SESSIONS],
    "balancer": ["sticks: write", _ALL_SESSIONS],
    "director": [_ALL_FLOWS],
    "gateway": [_ALL_FLOWS],
    "ratelimit": ["sticks: write"],
}


def select_balanced(role: str, services: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the services that the role's agent balances."""
    return {
        str(name): settings
        for name, settings in services.items()
        if role == "affinity"
        or (isinstance(settings, dict) and str(settings.get("protocol")).lower() in ("tcp", "udp"))
    }


class AgentOptions:
    """The methods raise UndefinedValue if an option depends on gathered facts, unless they say otherwise."""

    def __init__(self, variables: Mapping[str, Any], loader: Any, *, has_prefixed_groups: bool) -> None:
        self._own = variables
        self._loader = loader
        self._has_prefixed_groups = has_prefixed_groups

    def read_any_option(self, option: str) -> Any:
        """Returns the value that the role would use."""
        return read_variable(self._own, f"rocinante_{option}" if f"rocinante_{option}" in self._own else option)

    def read_option(self, option: str) -> Any:
        """If the groups have no prefix, a variable without it may belong to other software."""
        is_prefixed = f"rocinante_{option}" in self._own or not self._has_prefixed_groups
        return read_variable(self._own, f"rocinante_{option}" if is_prefixed else option)

    def presents_token(self, role: str) -> bool:
        """Returns whether the agent certainly has no credentials of its own. Raises nothing."""
        options = (f"rocinante_{role}_options", f"{role}_options")
        try:
            return not any(_CREDENTIAL_OPTION.search(str(read_variable(self._own, name))) for name in options)
        except UndefinedValue:
            return False

    def read_services_file(self, role: str, name: object) -> dict[str, Any]:
        """Returns no services if the file is faulty, which the role reports."""
        with suppress(AnsibleError):
            return parse_services(read_services_file(str(name), self._own, self._loader, f"rocinante_{role}_services"))
        return {}

    def find_needed_permission(self, role: str) -> str:
        """Returns what the agent needs apart from its services, or "" if that is nothing or not certain."""
        if role in ("balancer", "ratelimit"):
            return "sticks: write"
        if role == "affinity" or _ZONE_OPTION.search(str(self.read_any_option(f"{role}_options"))):
            return ""
        default = "ipvs" if role == "director" else ""
        return format_flow_permission(str(self.read_any_option(f"{role}_group") or default))

    def list_permissions(self, role: str) -> list[str]:
        """Returns the least permissions that certainly suffice. What the inventory does not tell, such as a service in
        a file that only the host has, needs the permission for all of its kind. Raises nothing."""
        with suppress(UndefinedValue):
            if not self._is_configured(role):
                return _PERMISSIONS_FOR_ANY_OPTIONS[role]
            if role in ("balancer", "ratelimit"):
                has_services = "--agent-check" in str(self.read_any_option(f"{role}_options"))
                return [self.find_needed_permission(role), *[_ALL_SESSIONS] * has_services]
            if role == "affinity":
                return self._list_session_permissions(role) or [_ALL_SESSIONS]
            flows = self.find_needed_permission(role) or _ALL_FLOWS
            if flows == _ALL_FLOWS:
                return [flows]
            has_own_file = "--services" in str(self.read_any_option(f"{role}_options"))
            return [flows, *([_ALL_SESSIONS] if has_own_file else self._list_session_permissions(role))]
        return _PERMISSIONS_FOR_ANY_OPTIONS[role]

    def _is_configured(self, role: str) -> bool:
        """Returns whether site.yml writes the agent's options, as `agent_selected_roles` decides."""
        prefixes = (f"{role}_", f"rocinante_{role}_")
        return self._has_prefixed_groups or any(name.startswith(prefixes) for name in self._own)

    def _list_session_permissions(self, role: str) -> list[str]:
        services = self.read_any_option(f"{role}_services") or {}
        if not isinstance(services, dict) and not (services := self.read_services_file(role, services)):
            return [_ALL_SESSIONS]
        return [f"{_ALL_SESSIONS} {name}" for name in select_balanced(role, services)]
