"""Indexes the balancers' processes by host, and notes which reports a change can make obsolete."""

from typing import NamedTuple

from rocinante.backends.records import BalancerReport


class ReportId(NamedTuple):
    service: str
    """The stored name."""
    instance: int


class BalancerProcess(NamedTuple):
    """The fields that are equal in all reports of one process."""

    host: str
    datacenter: str
    kind: str
    instance: int
    started_ms: int
    host_marks: tuple[int, ...]
    listeners: int
    service_count: int

    @classmethod
    def from_report(cls, report: BalancerReport, datacenter: str) -> BalancerProcess:
        identity = report.instance, report.started_ms, report.host_marks, report.listeners
        return cls(report.host, datacenter, report.kind, *identity, report.service_count)


class HostIndex:
    """The processes of all services. The noted changes never exceed the indexed reports, even if never taken."""

    def __init__(self) -> None:
        self.processes: dict[str, dict[BalancerProcess, set[str]]] = {}
        """For each host name, the services on which each process has a report."""
        self._changed_hosts: set[str] = set()
        self._changed_reports: set[ReportId] = set()

    def update(
        self, report: ReportId, old: BalancerProcess | None, new: BalancerProcess | None, *, is_inactive: bool
    ) -> None:
        """Notes a changed report, with the process that it named before and the one that it names now."""
        (self._changed_reports.add if is_inactive else self._changed_reports.discard)(report)
        if old == new:
            return
        if old is not None:
            self._remove(report.service, old)
        if new is not None:
            self.processes.setdefault(new.host, {}).setdefault(new, set()).add(report.service)
            self._changed_hosts.add(new.host)

    def _remove(self, service: str, process: BalancerProcess) -> None:
        processes = self.processes[process.host]
        processes[process].remove(service)
        if not processes[process]:
            del processes[process]
        if processes:
            self._changed_hosts.add(process.host)
        else:
            del self.processes[process.host]
            self._changed_hosts.discard(process.host)

    def take_changes(self) -> set[ReportId]:
        """Returns the inactive reports that have changed since the last call, and all reports of the hosts whose
        processes have."""
        changed, self._changed_reports = self._changed_reports, set()
        while self._changed_hosts:
            for process, services in self.processes[self._changed_hosts.pop()].items():
                changed.update(ReportId(service, process.instance) for service in services)
        return changed
