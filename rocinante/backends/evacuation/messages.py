"""Describes the results of moves for operators."""

from collections.abc import Iterable
from typing import Final

from rocinante.backends.evacuation.traffic import Obstacle, Traffic

_NAMES_MAX: Final = 3
_OBSTACLES: Final = {
    Obstacle.BEFORE_BALANCER: (
        "The clients' packets did not reach {hosts}. Likely causes: a route filter, a firewall, or a missing route "
        "between the clients and there"
    ),
    Obstacle.BEHIND_BALANCER: (
        "The clients' packets reached {hosts}, but no response came back. Likely causes: a firewall or disabled "
        "forwarding there, a filter of foreign source addresses on the way to the backends, or a missing route to the "
        "return addresses"
    ),
    Obstacle.TOWARD_CLIENTS: (
        "Packets passed {hosts}, but one end did not receive them. Likely causes: a firewall, a filter of source "
        "addresses, a smaller MTU, or a missing route from there to the clients or the backends"
    ),
    Obstacle.NEW_CONNECTIONS: (
        "New connections through {hosts} failed. Likely causes: a firewall that drops them there or on the way to its "
        "backends, or a missing route to its return address"
    ),
}


def join_names(names: Iterable[str]) -> str:
    listed = list(dict.fromkeys(names))
    others = len(listed) - _NAMES_MAX
    return ", ".join(listed[:_NAMES_MAX]) + f" and {others} more" * (others > 0)


def explain_obstacle(obstacle: Obstacle, hosts: str) -> str:
    return _OBSTACLES[obstacle].format(hosts=hosts)


def explain_remainder(hosts: str, traffic: Traffic, successor_fault: str) -> str:
    """Explains why these withdrawn hosts still have traffic."""
    if traffic.requests and successor_fault:
        return f"the clients' packets still reach {hosts}, and {successor_fault}"
    if traffic.requests:
        return (
            f"the clients' packets still reach {hosts}. Likely causes: the other balancers' route is filtered (also "
            "by NETWORKS4 in their bird.conf) or their uplink is down, a router ignores the length of the AS path, "
            "rocinante-announce is stopped, or keepalived lacks the manual's scripts"
        )
    if traffic.responses:
        return (
            f"the backends' responses still pass {hosts}. Likely causes: the WAN does not carry the other gateways' "
            "routes to its return address, or the backends' route leads to its own address"
        )
    return f"{hosts} still routes the connections of other gateways to its backends: drain those backends first"
