"""Finds what a host lacks to balance its services. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, NamedTuple

from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.flows import Backend, format_address

_FORWARDING_SYSCTLS: Final = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}


class MissingPrerequisite(NamedTuple):
    message: str
    blocks_traffic: bool = False
    """Whether clients certainly reach no backend through this gateway."""


def find_missing_prerequisites(
    addresses: Collection[bytes],
    scope: ReplicationScope,
    is_forwarding_enabled: Callable[[int], bool],
    *,
    lacks_resets: bool,
) -> list[MissingPrerequisite]:
    """Checks the host for these listen addresses. The faults that block traffic come first."""
    missing = [
        MissingPrerequisite(
            f"IPv{version} forwarding is disabled, so clients reach no backend: set {_FORWARDING_SYSCTLS[version]}=1",
            blocks_traffic=True,
        )
        for version in sorted({4 if len(address) == 4 else 6 for address in addresses})
        if not is_forwarding_enabled(version)
    ]
    missing += [
        MissingPrerequisite(
            f"the listen address {format_address(address)} is neither an address of this host nor a --virtual-address: "
            "clients reach it only if it is routed to this gateway"
        )
        for address in sorted(addresses)
        if address not in scope.local_addresses and not scope.return_addresses
    ]
    if lacks_resets:
        missing.append(
            MissingPrerequisite(
                "no permission to send raw packets, so the TCP clients of a disabled or dead backend wait for their "
                "own timeouts: run the agent as root or with CAP_NET_RAW"
            )
        )
    return missing


def list_return_problems(
    scope: ReplicationScope, strict_interfaces: Sequence[str], exhausted_backends: Sequence[Backend]
) -> Iterator[str]:
    """Yields what makes some flows of a gateway with a return address fail."""
    for address in sorted(scope.return_addresses & scope.local_addresses - scope.virtual):
        yield f"the return address {format_address(address)} is on an interface: remove it, and route it here"
    if strict_interfaces and any(len(address) == 4 for address in scope.return_addresses):
        yield (
            f"rp_filter is strict on {', '.join(strict_interfaces)}, which drops packets on asymmetric paths: "
            "set net.ipv4.conf.all.rp_filter=2"
        )
    for backend in exhausted_backends:
        yield f"the ports of the return address are exhausted for the backend {backend}: add backends or gateways"
