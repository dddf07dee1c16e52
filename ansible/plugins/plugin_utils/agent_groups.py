"""The inventory groups of the agents."""

from collections.abc import Container
from typing import Final

GROUPS_BY_ROLE: Final = {
    "affinity": "sticky_sessions",
    "balancer": "load_balancers",
    "director": "directors",
    "gateway": "gateways",
    "ratelimit": "rate_limits",
}


def find_group_prefix(groups: Container[str]) -> str:
    """Returns the prefix of the groups' names, which applies to all of them if any has it."""
    has_prefix = any(f"rocinante_{kind}" in groups for kind in (*GROUPS_BY_ROLE.values(), "sniffers"))
    return "rocinante_" if has_prefix else ""
