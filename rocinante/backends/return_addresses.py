"""Collects the return addresses of a service's gateways from their reports."""

from __future__ import annotations

from rocinante.backends.index import ServiceIndex


def list_return_addresses(service: ServiceIndex) -> tuple[str, ...]:
    """Returns those that a gateway has, or that flows still use."""
    reports = [balancer.report for balancer in service.balancers.values()]
    return tuple(
        sorted({item for report in reports for item in report.return_addresses + report.used_return_addresses})
    )
