"""Decides which records a leader keeps on where a service runs.

A drain waits for each datacenter and agent that may have users of the service. That knowledge must outlast a long
outage, but must not block drains for an agent that has been replaced."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from rocinante.backends import constants
from rocinante.backends.index import Balancer, ServiceIndex, StatusIndex
from rocinante.backends.records import ABSENCE_MS_MAX, BalancerReport
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind, status_flow
from rocinante.limits import CLOCK_JUMP_MS


def plan_datacenter_records(service: ServiceIndex, datacenter: str, now_ms: int) -> list[FlowRecord]:
    """Returns the records that say that a linked datacenter has the service, if they are missing or old. Its listings,
    and the reports of agents of 0.7.0, expire within minutes of an outage."""
    renewed_ms = now_ms + ABSENCE_MS_MAX - constants.DATACENTER_RECORD_RENEWAL_MS
    return [
        FlowRecord(
            status_flow(service.stored_name, StatusKind.DATACENTER, name),
            deadline_ms=now_ms + ABSENCE_MS_MAX,
            application_data=name.encode(),
        )
        for name in sorted(service.datacenters)
        if name != datacenter and service.get_datacenter_deadline_ms(name) < renewed_ms
    ]


def list_obsolete_reports(
    index: StatusIndex, service: ServiceIndex, datacenter: str, now_ms: int, *, trusts_silence: bool
) -> list[bytes]:
    """Returns the keys of this datacenter's silent and stopped reports that have a successor, or whose `forgetAfter`
    has passed. Without `trusts_silence`, the silence may be that of the cluster."""
    keys = []
    for instance in sorted(service.inactive):
        old = service.balancers[instance]
        if old.datacenter != datacenter:
            continue
        is_forgotten = trusts_silence and 0 < old.report.forget_after_ms <= now_ms - old.updated_ms
        if is_forgotten or _has_successor(service, old) or _has_left_service(index, service, old):
            keys += service.list_report_keys(instance)
    return keys


def _has_successor(service: ServiceIndex, old: Balancer) -> bool:
    """A stopped agent may return with other listeners. A silent one may still run next to the new one."""
    return any(old.report.stopped_ms or _is_same_agent(new, old.report) for new in _list_later_reports(service, old))


def _has_left_service(index: StatusIndex, service: ServiceIndex, old: Balancer) -> bool:
    """Returns whether a later process of an agent has reported on all its services, and this is not among them."""
    reports = Counter(
        (new.instance, new.started_ms, new.service_count)
        for other in index.services.values()
        if other is not service and old.report.host in other.hosts
        for new in _list_later_reports(other, old)
        if _is_same_agent(new, old.report)
    )
    return any(number == service_count for (_, _, service_count), number in reports.items())


def _list_later_reports(service: ServiceIndex, old: Balancer) -> Iterator[BalancerReport]:
    """Yields the reports of the processes that have started on a balancer's host since its last report."""
    ended_ms = old.report.stopped_ms or max(old.report.started_ms + 1, old.updated_ms - CLOCK_JUMP_MS)
    for instance in service.hosts[old.report.host]:
        new = service.balancers[instance]
        is_same_place = (new.report.kind, new.datacenter) == (old.report.kind, old.datacenter)
        if (
            is_same_place
            and new is not old
            and new.report.started_ms >= ended_ms
            and not _is_clone(new.report, old.report)
        ):
            yield new.report


def _is_clone(new: BalancerReport, old: BalancerReport) -> bool:
    """Returns whether two hosts have only their name in common. Agents up to 0.8.0 report nothing else."""
    has_marks = bool(new.host_marks and old.host_marks)
    return has_marks and new.instance != old.instance and set(new.host_marks).isdisjoint(old.host_marks)


def _is_same_agent(new: BalancerReport, old: BalancerReport) -> bool:
    is_other_release = old.instance == new.former_instance or new.instance == old.former_instance
    return is_other_release or 0 < new.listeners == old.listeners


def list_forgettable(service: ServiceIndex, place: str, down_datacenters: Iterable[str]) -> dict[str, list[bytes]]:
    """Returns the keys to delete when a host or datacenter has been retired, under a description of each thing that
    they record. What is still live stays."""
    place = place.lower()
    found = {
        str(balancer): service.list_report_keys(instance)
        for instance, balancer in sorted(service.balancers.items())
        if place in (balancer.report.host.lower(), balancer.datacenter.lower())
        and (balancer.report.stopped_ms or not balancer.is_live)
    }
    for name in down_datacenters:
        if name.lower() == place and service.get_datacenter_deadline_ms(name):
            found[f"datacenter {name}"] = [status_flow(service.stored_name, StatusKind.DATACENTER, name).key()]
    return found
