"""Tests whether a host may forward its clients' packets. Performs no I/O."""

from collections.abc import Callable, Iterable
from typing import Final

from rocinante.agents.balancer.serving import PASSED, Finding, get_ip_version

_SYSCTLS: Final = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}


def check_forwarding(addresses: Iterable[bytes], is_enabled: Callable[[int], bool]) -> Finding:
    """Tests the IP versions of these addresses."""
    return Finding.combine(
        {
            version: PASSED if is_enabled(version) else _describe_failure(version)
            for version in sorted(set(map(get_ip_version, addresses)))
        }
    )


def _describe_failure(version: int) -> Finding:
    return Finding.failed(
        f"IPv{version} forwarding is disabled, so clients reach no backend: set {_SYSCTLS[version]}=1"
    )
