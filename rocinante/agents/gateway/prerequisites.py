"""Finds what a host lacks to balance its services. Performs no I/O."""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.flows import format_address

NO_ANNOUNCER: Final = "rocinante-announce is not running, so its routes would stay after a fault: start it"


def list_missing_prerequisites(
    addresses: Collection[bytes], scope: ReplicationScope, *, lacks_resets: bool
) -> Iterator[str]:
    """Yields what the host may lack for these listen addresses. None of it certainly blocks the traffic."""
    if not scope.return_addresses:
        for address in sorted(set(addresses) - scope.local_addresses):
            yield (
                f"the listen address {format_address(address)} is neither an address of this host nor a "
                "--virtual-address: clients reach it only if it is routed to this gateway"
            )
    if lacks_resets:
        yield (
            "no permission to send raw packets, so the TCP clients of a disabled or dead backend wait for their "
            "own timeouts: run the agent as root or with CAP_NET_RAW"
        )


def explain_unused_aliases(paths: ReturnPaths) -> str:
    if paths.allowed == paths.own or not paths.others:  # at the first start, the cluster has not responded yet
        return ""
    return (
        "new flows get only the first address of the return prefix, until the cluster confirms that all gateways "
        "know the others: upgrade any node or gateway of 0.11"
    )


def list_return_problems(scope: ReplicationScope, strict_interfaces: Sequence[str]) -> Iterator[str]:
    """Yields what makes some flows of a gateway with a return address fail."""
    for address in sorted(scope.return_addresses & scope.local_addresses - scope.virtual):
        yield f"the return address {format_address(address)} is on an interface: remove it, and route it here"
    if strict_interfaces and any(len(address) == 4 for address in scope.return_addresses):
        yield (
            f"rp_filter is strict on {', '.join(strict_interfaces)}, which drops packets on asymmetric paths: "
            "set net.ipv4.conf.all.rp_filter=2"
        )
