"""Decides which records a leader keeps on where a service runs.

A drain waits for each datacenter and agent that may have users of the service. That knowledge must outlast a long
outage, but must not block drains for an agent that has been replaced."""

from collections.abc import Container, Iterable

from rocinante.backends import constants
from rocinante.backends.due_queue import DueQueue
from rocinante.backends.hosts import BalancerProcess, HostIndex, ReportId
from rocinante.backends.index import Balancer, ServiceIndex, StatusIndex
from rocinante.backends.records import ABSENCE_MS_MAX, BalancerReport
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind, status_flow
from rocinante.limits import CLOCK_JUMP_MS


def plan_datacenter_records(service: ServiceIndex, datacenter: str, now_ms: int) -> list[FlowRecord]:
    """Returns the records that say that a linked datacenter has the service, if they are missing or old. Its listings
    expire within minutes of an outage."""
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


class ObsoleteReportFinder:
    """Finds this datacenter's silent and stopped reports that have a successor, or whose `forgetAfter` has passed.

    While a service has no active balancer, its silent reports are not forgotten, because nothing else shows that it
    has died.

    A report can stay silent for a week, so it is examined again only if it or the processes of its host have changed.
    An index supports one finder at a time."""

    def __init__(self, datacenter: str) -> None:
        self._datacenter = datacenter
        self._has_started = False
        self._candidates: set[tuple[str, int]] = set()
        """An obsolete report stays until it is gone, because its deletion may fail."""
        self._forgetting: DueQueue[tuple[str, int]] = DueQueue()
        self._retained: dict[str, set[int]] = {}
        """The overdue reports of the services without an active balancer."""

    @property
    def forget_due_ms(self) -> float:
        """No `forgetAfter` passes before this time."""
        return self._forgetting.next_due_ms

    def find(self, index: StatusIndex, now_ms: int, *, trusts_silence: bool) -> list[bytes]:
        """Returns the keys of the next reports to delete. Without `trusts_silence`, the silence may be that of the
        cluster."""
        self._candidates |= index.hosts.take_changes()
        if not self._has_started:  # the finder of an earlier term has taken some changes
            self._has_started = True
            for name, service in index.services.items():
                self._candidates.update(ReportId(name, instance) for instance in service.inactive)
        if trusts_silence:
            self._candidates.update(self._forgetting.take_due(now_ms))
            for name in list(self._retained):
                if name not in index.services or index.services[name].has_active_balancer:
                    self._candidates.update(ReportId(name, instance) for instance in self._retained.pop(name))
        keys: list[bytes] = []
        obsolete: list[tuple[str, int]] = []
        while self._candidates and len(obsolete) < constants.DELETED_REPORTS_MAX:
            name, instance = report = self._candidates.pop()
            if self._examine(index, name, instance, now_ms, trusts_silence=trusts_silence):
                obsolete.append(report)
                keys += index.services[name].list_report_keys(instance)
        self._candidates.update(obsolete)
        return sorted(keys)

    def _examine(self, index: StatusIndex, name: str, instance: int, now_ms: int, *, trusts_silence: bool) -> bool:
        """Returns whether a report is obsolete, and otherwise schedules its `forgetAfter`."""
        if (service := index.services.get(name)) is None or instance not in service.inactive:
            return False
        old = service.balancers[instance]
        if old.datacenter != self._datacenter:
            return False
        if old.report.forget_after_ms:
            forget_ms = old.updated_ms + old.report.forget_after_ms
            if not trusts_silence or now_ms < forget_ms:
                self._forgetting.schedule((name, instance), forget_ms)
            elif old.report.stopped_ms or service.has_active_balancer:
                return True
            else:
                self._retained.setdefault(name, set()).add(instance)
        return _is_replaced(index.hosts, name, old)


def _is_replaced(hosts: HostIndex, service: str, old: Balancer) -> bool:
    """Returns whether a process that has started on a balancer's host since its last report has taken over the service,
    or has reported on all its services without this one."""
    report = old.report
    ended_ms = report.stopped_ms or max(report.started_ms + 1, old.updated_ms - CLOCK_JUMP_MS)
    for new, services in hosts.processes[report.host].items():
        if new.started_ms < ended_ms or (new.kind, new.datacenter) != (report.kind, old.datacenter):
            continue
        if _is_clone(new, report):
            continue
        if service in services:
            # A stopped agent may return with other listeners. A silent one may still run next to the new one.
            if new.instance != report.instance and (report.stopped_ms or _is_same_agent(new, report)):
                return True
        elif _is_same_agent(new, report) and len(services) == new.service_count:
            return True
    return False


def _is_clone(new: BalancerProcess, old: BalancerReport) -> bool:
    """Returns whether two hosts have only their name in common."""
    has_marks = bool(new.host_marks and old.host_marks)
    return has_marks and new.instance != old.instance and set(new.host_marks).isdisjoint(old.host_marks)


def _is_same_agent(new: BalancerProcess, old: BalancerReport) -> bool:
    return 0 < new.listeners == old.listeners


def list_forgettable(
    service: ServiceIndex,
    place: str,
    down_datacenters: Iterable[str],
    silent: Container[BalancerProcess] = (),
    now_ms: int = 0,
) -> dict[str, list[bytes]]:
    """Returns the keys to delete when a host or datacenter has been retired, under a description of each thing that
    they record. What is still live stays.

    The reports of one process fall silent seconds apart. If it is in `silent` because of another service, an overdue
    report is deleted too."""

    def is_forgettable(balancer: Balancer) -> bool:
        is_overdue = now_ms - balancer.updated_ms >= balancer.report.silent_after_ms // 2
        return balancer.is_inactive or (is_overdue and balancer.process in silent)

    place = place.lower()
    found = {
        str(balancer): service.list_report_keys(instance)
        for instance, balancer in sorted(service.balancers.items())
        if place in (balancer.report.host.lower(), balancer.datacenter.lower()) and is_forgettable(balancer)
    }
    for name in down_datacenters:
        if name.lower() == place and service.get_datacenter_deadline_ms(name):
            found[f"datacenter {name}"] = [status_flow(service.stored_name, StatusKind.DATACENTER, name).key()]
    return found
