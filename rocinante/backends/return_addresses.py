"""Collects the return addresses of a service's gateways from their reports."""

from __future__ import annotations

from collections import Counter

from rocinante.backends.index import ServiceIndex


def list_return_addresses(service: ServiceIndex) -> tuple[str, ...]:
    """Returns those that a gateway has, or that flows still use."""
    reports = [balancer.report for balancer in service.balancers.values()]
    return tuple(
        sorted({item for report in reports for item in report.return_addresses + report.used_return_addresses})
    )


def list_shared_return_addresses(service: ServiceIndex) -> tuple[str, ...]:
    """Returns those that several running gateways have. A replacement may reuse the address of an absent host, and a
    report from before a host's reboot stays live for a while."""
    running = [balancer for balancer in service.balancers.values() if not balancer.is_inactive]
    newest = {balancer.report.host: balancer for balancer in sorted(running, key=lambda item: item.report.started_ms)}
    owners = Counter(
        address
        for balancer in running
        if (last := newest[balancer.report.host]) is balancer or balancer.updated_ms >= last.report.started_ms
        for address in balancer.report.return_addresses
    )
    return tuple(sorted(address for address, count in owners.items() if count > 1))
