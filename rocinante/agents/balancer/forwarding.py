"""Tests whether a host may forward its clients' packets. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from rocinante.agents.balancer.serving import PASSED, Finding

_SYSCTLS: Final = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}


def check_forwarding(addresses: Iterable[bytes], is_enabled: Callable[[int], bool]) -> Finding:
    """Tests the IP versions of these addresses."""
    for version in sorted({4 if len(address) == 4 else 6 for address in addresses}):
        if not is_enabled(version):
            return Finding.failed(
                f"IPv{version} forwarding is disabled, so clients reach no backend: set {_SYSCTLS[version]}=1"
            )
    return PASSED
