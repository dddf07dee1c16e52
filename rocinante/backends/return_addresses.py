"""Collects the return addresses of a service's gateways from their reports.

Flows keep their address after its gateway has retired, and a report can be deleted before any other gateway has read
it. The leader therefore also keeps a record of each address for a week."""

import ipaddress
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

from rocinante.backends import constants
from rocinante.backends.index import ServiceIndex
from rocinante.backends.records import ABSENCE_MS_MAX
from rocinante.flows import FlowRecord, format_address
from rocinante.flows.session import StatusKind, status_flow


def list_return_addresses(service: ServiceIndex) -> tuple[str, ...]:
    """Returns those that a gateway has, or that flows still use."""
    return tuple(sorted(service.return_addresses))


def list_retired_return_addresses(service: ServiceIndex) -> tuple[str, ...]:
    """Returns those that no report has any more."""
    return tuple(
        sorted({item for item, _ in service.return_address_records.values()} - service.return_addresses.keys())
    )


def plan_return_address_records(service: ServiceIndex, now_ms: int) -> list[FlowRecord]:
    """Returns the records that are missing or old."""
    deadlines_ms = dict(service.return_address_records.values())
    renewed_ms = now_ms + ABSENCE_MS_MAX - constants.DATACENTER_RECORD_RENEWAL_MS
    old = [item for item in service.return_addresses if deadlines_ms.get(item, renewed_ms) < renewed_ms]
    missing = sorted(service.return_addresses.keys() - deadlines_ms.keys())
    return [
        FlowRecord(
            status_flow(service.stored_name, StatusKind.RETURN_ADDRESS, address),
            deadline_ms=now_ms + ABSENCE_MS_MAX,
            application_data=address.encode(),
        )
        for address in sorted(old) + missing[: max(constants.RETURN_ADDRESS_RECORDS_MAX - len(deadlines_ms), 0)]
    ]


def list_shared_return_addresses(service: ServiceIndex) -> tuple[str, ...]:
    """Returns those that several running gateways have. A replacement may reuse the address of an absent host, and a
    report from before a host's reboot stays live for a while."""
    running = [balancer for balancer in service.balancers.values() if not balancer.is_inactive]
    newest = {balancer.report.host: balancer for balancer in sorted(running, key=lambda item: item.report.started_ms)}
    owners = Counter(
        address
        for balancer in running
        if (last := newest[balancer.report.host]) is balancer or balancer.updated_ms >= last.report.started_ms
        for address in _expand_prefixes(balancer.report.return_addresses)
    )
    return tuple(sorted(address for address, count in owners.items() if count > 1))


def allows_return_prefixes(service: ServiceIndex) -> bool:
    """Returns whether the service has routed gateways, and each would continue all flows of a prefix. One of 0.11 knows
    only the first address, and its reports would have no capacity for the others."""
    reports = (balancer.report for balancer in service.balancers.values() if not balancer.is_absent)
    return {report.knows_return_prefixes for report in reports if report.return_addresses} == {True}


def _expand_prefixes(texts: Iterable[str]) -> set[str]:
    addresses = set()
    for text in texts:
        if "/" not in text:
            addresses.add(text)
            continue
        with suppress(ValueError):
            network = ipaddress.ip_network(text)
            if network.num_addresses <= constants.RETURN_PREFIX_ADDRESSES_MAX:
                addresses.update(format_address(address.packed) for address in network)
    return addresses
