"""Indexes the listings and status records by service and backend.

A fleet's balancers mostly say the same about a backend, so each backend counts its distinct *statements*. A repeated
report changes no counter, and a changed one only those of the entries that differ. The index depends only on the
current records and the time, not on the order in which they arrived."""

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterable, KeysView, Mapping
from itertools import chain
from typing import NamedTuple

from rocinante.backends import constants
from rocinante.backends.due_queue import DueQueue
from rocinante.backends.evacuation.records import MoveRecord, decode_move_record, names_host
from rocinante.backends.hosts import BalancerProcess, HostIndex, ReportId
from rocinante.backends.records import (
    BackendIntent,
    BalancerReport,
    decode_intent,
    decode_report,
    join_sightings,
    merge_report_parts,
)
from rocinante.backends.votes import RESPONSE_WAIT_MS, BackendEntry, Ballot, Vote
from rocinante.flows import Backend, unpack_key
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.session import LISTING_PORT, StatusKind, label_session, try_abbreviate
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.formats.backends import BackendFailure
from rocinante.tables.flow_rows import StoredFlow


class Balancer(NamedTuple):
    """A balancer's complete report."""

    report: BalancerReport
    datacenter: str
    updated_ms: int
    is_live: bool
    is_absent: bool
    """Whether it has been silent for so long that only drains still wait for it. Its entries are not indexed."""

    @classmethod
    def at(cls, report: BalancerReport, datacenter: str, updated_ms: int, now_ms: int) -> Balancer:
        age_ms = now_ms - updated_ms
        return cls(report, datacenter, updated_ms, age_ms < report.silent_after_ms, age_ms >= report.absent_after_ms)

    @property
    def due_ms(self) -> float:
        """The time at which it becomes silent, or then absent."""
        if self.is_absent:
            return math.inf
        return self.updated_ms + (self.report.silent_after_ms if self.is_live else self.report.absent_after_ms)

    @property
    def is_inactive(self) -> bool:
        return bool(self.report.stopped_ms) or not self.is_live

    @property
    def process(self) -> BalancerProcess:
        return BalancerProcess.from_report(self.report, self.datacenter)

    @property
    def role(self) -> tuple[object, ...]:
        """Everything that the service indexes, apart from the entries."""
        report = self.report
        label = report.kind, report.host, report.pid, report.stopped_ms
        observation = report.check_timeout_ms, report.check_group, report.cookie_scopes
        addresses = report.return_addresses, report.used_return_addresses
        return self.datacenter, self.is_live, self.is_absent, observation, label, addresses

    def __str__(self) -> str:
        return f"{self.report.kind} on {self.report.host} in {self.datacenter}, pid {self.report.pid}"


class Statement(NamedTuple):
    """What a balancer says about a backend, without the details of a failure and the number of connections."""

    entry: BackendEntry
    datacenter: str
    is_live: bool
    is_observer: bool
    runs_checks: bool
    """Whether it is known to check its backends. An observer without a check reports only failed connections."""

    @property
    def has_vote(self) -> bool:
        return self.is_live and self.is_observer


def make_statement(balancer: Balancer, entry: BackendEntry) -> Statement:
    if entry.since_ms or entry.cause or entry.connections is not None or entry.idle_sessions or entry.flows:
        entry = entry._replace(
            since_ms=0, cause="", connections=None, idle_sessions=0, owners="", flows=0, carried_flows=0, idle_s=None
        )
    report = balancer.report
    return Statement(entry, balancer.datacenter, balancer.is_live, report.check_timeout_ms > 0, report.check_group > 0)


class BackendTally:
    """What all balancers say about one backend."""

    def __init__(self) -> None:
        self.statements: dict[Statement, int] = {}
        self.failures: dict[int, BackendFailure] = {}
        """The failures that live observers report, by instance."""
        self.idle_sessions = 0
        self._oldest_failures: tuple[BackendFailure, ...] | None = ()

    def update(self, balancer: Balancer, entry: BackendEntry, step: int) -> None:
        """Adds a balancer's entry if `step` is 1, and removes it if it is -1."""
        statement = make_statement(balancer, entry)
        _add_count(self.statements, statement, step)
        self.idle_sessions += step * entry.idle_sessions
        if entry.vote >= Vote.FAILING and statement.has_vote:
            self._oldest_failures = None
            if step > 0:
                self.failures[balancer.report.instance] = BackendFailure(str(balancer), entry.since_ms, entry.cause)
            else:
                del self.failures[balancer.report.instance]

    @property
    def oldest_failures(self) -> tuple[BackendFailure, ...]:
        if self._oldest_failures is None:
            order = ((failure.since_ms, instance) for instance, failure in self.failures.items())
            oldest = heapq.nsmallest(constants.BACKEND_FAILURES_LISTED_MAX, order)
            self._oldest_failures = tuple(self.failures[instance] for _, instance in oldest)
        return self._oldest_failures

    def count_observers(self, condition: Callable[[BackendEntry], bool] = lambda _: True) -> int:
        """Returns the number of live observers that have checked the backend, and whose entry meets a condition."""
        return sum(
            number
            for item, number in self.statements.items()
            if item.has_vote and item.entry.vote not in (Vote.UNCHECKED, Vote.ABSTAINING) and condition(item.entry)
        )

    @property
    def is_flapping(self) -> bool:
        flapping = self.count_observers(lambda entry: entry.is_flapping)
        return flapping > 0 and 2 * flapping > self.count_observers()

    def count_ballots(self, datacenter: str) -> Counter[Ballot]:
        ballots = Counter[Ballot]()
        for statement, number in self.statements.items():
            if statement.has_vote:
                ballots[statement.entry.ballot._replace(is_remote=statement.datacenter != datacenter)] += number
        return ballots


class _ReportPart(NamedTuple):
    report: BalancerReport
    data: bytes
    origin: str
    updated_ms: int


class ServiceIndex:
    """The records of one service, without its sessions. Only `StatusIndex` changes it."""

    def __init__(self, stored_name: str, hosts: HostIndex) -> None:
        self.stored_name = stored_name
        self._hosts = hosts
        self.record_count = 0
        self.balancers: dict[int, Balancer] = {}
        self.backends: dict[str, BackendTally] = {}
        """The backends that a report mentions."""
        self.check_groups: dict[tuple[str, int], set[int]] = {}
        """The live observers, by datacenter and check group."""
        self.verdict_records: dict[bytes, bytes] = {}
        """The values of all datacenters' verdicts, by key."""
        self.revision = 0
        """Grows with each change that can affect the verdict."""
        self.intents: dict[bytes, BackendIntent] = {}
        self.move_records: dict[bytes, MoveRecord] = {}
        self.inactive: set[int] = set()
        """The balancers that are silent, or have stopped while their proxy may have users."""
        self.cookie_scopes: dict[int, int] = {}
        """The number of balancers that report each scope, without the absent ones."""
        self.datacenters: dict[str, int] = {}
        """The number of balancers and listings of each datacenter."""
        self._datacenter_records: dict[bytes, tuple[str, int]] = {}
        """The name and the deadline in each record of a datacenter that has had the service."""
        self.return_addresses: dict[str, int] = {}
        """The number of gateways that have each address, or whose flows use it."""
        self.return_address_records: dict[bytes, tuple[str, int]] = {}
        """The address and the deadline in each record of a return address that a report has had."""
        self._listings: dict[bytes, tuple[str, str]] = {}
        self.observers: set[int] = set()
        """The observers in all datacenters, including the silent ones."""
        self._check_timeouts_ms: dict[int, int] = {}
        """The number of observers with each timeout."""
        self._part_owners: dict[bytes, int] = {}
        self._parts: dict[int, dict[bytes, _ReportPart]] = {}
        self._merged_entries: dict[int, list[Mapping[str, BackendEntry]]] = {}
        """The entries of each part of a balancer's report, if all parts are of one write."""
        self._unmerged: set[int] = set()
        self._now_ms = 0
        self._aging: DueQueue[int] = DueQueue()

    @property
    def silence_due_ms(self) -> float:
        """No balancer becomes silent or absent before this time."""
        return self._aging.next_due_ms

    @property
    def has_active_balancer(self) -> bool:
        return len(self.inactive) < len(self.balancers)

    @property
    def name(self) -> str:
        """The full name, if a record has it."""
        if "~" not in self.stored_name:
            return self.stored_name
        reported = (balancer.report.service for balancer in self.balancers.values())
        names = chain(reported, (intent.service for intent in self.intents.values()))
        full_names = (name for name in names if "~" not in name and try_abbreviate(name) == self.stored_name)
        return next(full_names, self.stored_name)

    def get_intents(self) -> dict[str, BackendIntent]:
        return {intent.address: intent for _, intent in sorted(self.intents.items())}

    def get_listings(self) -> dict[str, str]:
        """Returns the datacenter that last wrote the listing of each backend."""
        return dict(sorted(self._listings.values()))

    def has_run_in(self, datacenter: str) -> bool:
        return datacenter in self.datacenters or self.get_datacenter_deadline_ms(datacenter) > 0

    def get_datacenter_deadline_ms(self, datacenter: str) -> int:
        """Returns when the record that a datacenter has had the service expires, or 0 if there is none."""
        return max((time_ms for name, time_ms in self._datacenter_records.values() if name == datacenter), default=0)

    def is_evacuated(self, balancer: Balancer) -> bool:
        """Returns whether a balancer's last report confirms a stored evacuation. Its host may then be stopped."""
        places = (record.move.place for record in self.move_records.values() if record.is_evacuation)
        report = balancer.report
        return report.readiness.is_evacuated and any(
            names_host(name, report.host, balancer.datacenter) for name in places
        )

    def list_report_keys(self, instance: int) -> list[bytes]:
        return sorted(self._parts[instance])

    @property
    def observer_count(self) -> int:
        return len(self.observers)

    @property
    def response_wait_ms(self) -> int:
        return RESPONSE_WAIT_MS + min(max(self._check_timeouts_ms, default=0), constants.CHECK_TIMEOUT_MS_MAX)

    def put(self, key: bytes, flow: StoredFlow | None) -> None:
        """Stores a record, or removes it if `flow` is None. A report takes effect with the next `advance`."""
        kind = int.from_bytes(key[-2:])
        if kind == StatusKind.REPORT:
            self._put_report_part(key, flow)
        elif kind == StatusKind.INTENT:
            data = unpack_variable_fields(flow.value)[1] if flow else b""
            _set_or_remove(self.intents, key, decode_intent(data))
            _set_or_remove(self.move_records, key, decode_move_record(data))
        elif kind == StatusKind.VERDICT:
            _set_or_remove(self.verdict_records, key, flow and flow.value)
            self.revision += 1
        elif kind == StatusKind.DATACENTER:
            _set_or_remove(self._datacenter_records, key, flow and _decode_named_record(flow))
        elif kind == StatusKind.RETURN_ADDRESS:
            _set_or_remove(self.return_address_records, key, flow and _decode_named_record(flow))
        elif kind == LISTING_PORT:
            listing = flow and _decode_listing(flow)
            for item, step in (self._listings.get(key), -1), (listing, 1):
                if item is not None:
                    _add_count(self.datacenters, item[1], step)
            self.revision += listing != self._listings.get(key)
            _set_or_remove(self._listings, key, listing)

    def _put_report_part(self, key: bytes, flow: StoredFlow | None) -> None:
        previous = None
        if (instance := self._part_owners.pop(key, None)) is not None:
            previous = self._parts[instance].pop(key)
            self._unmerged.add(instance)
        if flow is None:
            return
        data = unpack_variable_fields(flow.value)[1]
        if report := previous.report if previous and previous.data == data else decode_report(data):
            part = _ReportPart(report, data, flow.origin, times_ms(flow.value)[1])
            self._parts.setdefault(report.instance, {})[key] = part
            self._part_owners[key] = report.instance
            self._unmerged.add(report.instance)

    def advance(self, now_ms: int) -> None:
        """Applies the changed reports, and withdraws the votes of the balancers that have fallen silent."""
        if now_ms < self._now_ms:
            self._unmerged |= self.inactive
        self._now_ms = now_ms
        for instance in self._aging.take_due(now_ms):
            if (balancer := self.balancers.get(instance)) and now_ms >= balancer.due_ms:
                self._unmerged.add(instance)
            elif balancer:
                self._aging.schedule(instance, balancer.due_ms)
        while self._unmerged:
            instance = self._unmerged.pop()
            old, new = self.balancers.get(instance), self._merge_parts(instance)
            self._reindex(old, new)
            _set_or_remove(self.balancers, instance, new)
            processes = old.process if old else None, new.process if new else None
            self._hosts.update(ReportId(self.stored_name, instance), *processes, is_inactive=instance in self.inactive)
            if new:
                self._aging.schedule(instance, new.due_ms)

    def _merge_parts(self, instance: int) -> Balancer | None:
        previous_entries = self._merged_entries.pop(instance, None)
        if not (parts := [part for _, part in sorted(self._parts[instance].items())]):
            del self._parts[instance]
            return None
        newest = max(parts, key=lambda part: part.updated_ms)
        if all(part.updated_ms == newest.updated_ms for part in parts):
            self._merged_entries[instance] = [part.report.entries for part in parts]
        if previous_entries and previous_entries == self._merged_entries.get(instance):
            report = newest.report._replace(entries=self.balancers[instance].report.entries)
        else:
            _, report = merge_report_parts((part.updated_ms, part.report) for part in parts)[instance]
        report = join_sightings(report, (part.report for part in parts))
        return Balancer.at(report, newest.origin, newest.updated_ms, self._now_ms)

    def _reindex(self, old: Balancer | None, new: Balancer | None) -> None:
        if old and new and old.role == new.role:
            if old.report.entries is not new.report.entries and not new.is_absent:
                self._update_entries(old, _subtract_entries(old.report.entries, new.report.entries), -1)
                self._update_entries(new, _subtract_entries(new.report.entries, old.report.entries), 1)
            return
        for balancer, step in (old, -1), (new, 1):
            if balancer is None:
                continue
            _add_count(self.datacenters, balancer.datacenter, step)
            for address in balancer.report.return_addresses + balancer.report.used_return_addresses:
                _add_count(self.return_addresses, address, step)
            if balancer.is_inactive:
                (self.inactive.add if step > 0 else self.inactive.remove)(balancer.report.instance)
            if not balancer.is_absent:
                self._update_entries(balancer, balancer.report.entries.items(), step)
                for scope in balancer.report.cookie_scopes:
                    _add_count(self.cookie_scopes, scope, step)
                if balancer.report.check_timeout_ms:
                    self._update_observer(balancer, step)

    def _update_entries(self, balancer: Balancer, entries: Iterable[tuple[str, BackendEntry]], step: int) -> None:
        for address, entry in entries:
            self.revision += 1
            tally = self.backends.get(address) or self.backends.setdefault(address, BackendTally())
            tally.update(balancer, entry, step)
            if not tally.statements:
                del self.backends[address]

    def _update_observer(self, observer: Balancer, step: int) -> None:
        self.revision += 1
        (self.observers.add if step > 0 else self.observers.remove)(observer.report.instance)
        _add_count(self._check_timeouts_ms, observer.report.check_timeout_ms, step)
        if observer.is_live:
            group = observer.datacenter, observer.report.check_group
            _update_members(self.check_groups, group, observer.report.instance, step)


class StatusIndex:
    """The services that have a listing or a status record, by stored name."""

    def __init__(self) -> None:
        self.services: dict[str, ServiceIndex] = {}
        self.hosts = HostIndex()
        self._owners: dict[bytes, ServiceIndex] = {}

    @property
    def record_keys(self) -> KeysView[bytes]:
        return self._owners.keys()

    def update(self, records: Iterable[tuple[bytes, StoredFlow | None]], now_ms: int) -> None:
        """Applies the newest record of each key, or None if it has none, and then the passage of time."""
        for key, flow in records:
            if (service := self._owners.get(key) or (flow and self._add_key(key))) is None:
                continue
            service.put(key, flow)
            if flow is None:
                del self._owners[key]
                service.record_count -= 1
        for service in list(self.services.values()):
            service.advance(now_ms)
            if not service.record_count:
                del self.services[service.stored_name]

    def _add_key(self, key: bytes) -> ServiceIndex | None:
        if (labels := label_session(unpack_key(key, reverse=True))) is None:
            return None
        name = labels.destination
        if name not in self.services:
            self.services[name] = ServiceIndex(name, self.hosts)
        service = self._owners[key] = self.services[name]
        service.record_count += 1
        return service


def _decode_listing(flow: StoredFlow) -> tuple[str, str] | None:
    backend = unpack_backend(flow.value)
    return (str(Backend(unmap_address(backend[0]), backend[1])), flow.origin) if backend else None


def _decode_named_record(flow: StoredFlow) -> tuple[str, int]:
    return unpack_variable_fields(flow.value)[1].decode(errors="replace"), times_ms(flow.value)[0]


def _subtract_entries(
    entries: Mapping[str, BackendEntry], others: Mapping[str, BackendEntry]
) -> list[tuple[str, BackendEntry]]:
    return [(address, entry) for address, entry in entries.items() if others.get(address) != entry]


def _add_count[K](counts: dict[K, int], key: K, step: int) -> None:
    if number := counts.get(key, 0) + step:
        counts[key] = number
    else:
        del counts[key]


def _update_members[K](groups: dict[K, set[int]], key: K, instance: int, step: int) -> None:
    members = groups.setdefault(key, set())
    (members.add if step > 0 else members.remove)(instance)
    if not members:
        del groups[key]


def _set_or_remove[K, V](values: dict[K, V], key: K, value: V | None) -> None:
    if value is None:
        values.pop(key, None)
    else:
        values[key] = value
