"""Decides which status records a leader must write or delete.

The current verdict is compared with the stored one, not with what this node last wrote. One rule therefore covers a new
result, a new leader, a deleted record and one that a restore brought back."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from rocinante.backends import constants
from rocinante.backends.evacuation.state_copies import plan_state_copies
from rocinante.backends.index import ServiceIndex, StatusIndex
from rocinante.backends.return_addresses import plan_return_address_records
from rocinante.backends.upkeep import ObsoleteReportFinder, plan_datacenter_records
from rocinante.backends.verdicts import (
    COOKIE_SCOPES_MAX,
    ServiceVerdict,
    choose_checkers,
    decode_verdict,
    digest_backends,
    encode_verdict,
    verdict_flow,
)
from rocinante.backends.votes import BackendVerdict, Vote, VoteCounter
from rocinante.flows import FlowRecord
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.limits import CLOCK_JUMP_MS


class VerdictPlan(NamedTuple):
    puts: list[FlowRecord]
    deletions: list[bytes]
    due_s: float
    """The time at which the plan can change without a new record."""


@dataclass(slots=True)
class _ServiceCount:
    service: ServiceIndex
    counter: VoteCounter = field(default_factory=VoteCounter)
    settled_revision: int | None = None
    """The revision of the index at which the stored verdict was last found correct."""
    due_s: float = math.inf
    idle_sessions: Mapping[str, int] = field(default_factory=dict)
    idle_due_s: float = -math.inf

    def update_idle_sessions(self, now_s: float) -> float:
        """Returns when to call it again, if a change has to wait."""
        current = {address: item.idle_sessions for address, item in self.service.backends.items() if item.idle_sessions}
        if current != self.idle_sessions and now_s >= self.idle_due_s:
            self.idle_sessions = current
            self.idle_due_s = now_s + constants.IDLE_SESSIONS_INTERVAL_S
        return math.inf if current == self.idle_sessions else self.idle_due_s


class VerdictPlanner:
    """Counts the votes of all services for one datacenter, during one term of its leader."""

    def __init__(self, datacenter: str, now_s: float) -> None:
        self._datacenter = datacenter
        self._counts: dict[str, _ServiceCount] = {}
        self._resumed_s = now_s
        self._obsolete_reports = ObsoleteReportFinder(datacenter)

    def resume(self, now_s: float) -> None:
        """Records the end of a time in which this node could not apply the observers' responses."""
        self._resumed_s = max(self._resumed_s, now_s)
        for count in self._counts.values():
            count.settled_revision = None

    def plan(self, index: StatusIndex, now_s: float, now_ms: int) -> VerdictPlan:
        """Returns the writes that make the stored verdicts correct. `now_s` is monotonic, and `now_ms` is the cluster
        time."""
        self._counts = {
            name: count for name, count in self._counts.items() if count.service is index.services.get(name)
        }
        puts = plan_state_copies(index)
        trusted_s = self._resumed_s + constants.FORGET_DELAY_S
        deletions = self._obsolete_reports.find(index, now_ms, trusts_silence=now_s >= trusted_s)
        due_s = max(trusted_s, now_s + (self._obsolete_reports.forget_due_ms - now_ms) / 1000)
        for name, service in sorted(index.services.items()):
            puts += plan_datacenter_records(service, self._datacenter, now_ms)
            puts += plan_return_address_records(service, now_ms)
            due_s = min(due_s, now_s + (service.silence_due_ms - now_ms) / 1000)
            if not service.observer_count:
                self._counts.pop(name, None)
                # A verdict is invalid without its first part, so the others can expire.
                deletions += service.verdict_records.keys() & {verdict_flow(name, self._datacenter, 0).key()}
                continue
            count = self._counts.get(name) or self._counts.setdefault(name, _ServiceCount(service))
            if count.settled_revision != service.revision or now_s >= count.due_s:
                puts += self._plan_service(count, now_s, now_ms)
            due_s = min(due_s, count.due_s)
        return VerdictPlan(puts, deletions, due_s)

    def _plan_service(self, count: _ServiceCount, now_s: float, now_ms: int) -> list[FlowRecord]:
        service = count.service
        count.counter.resume(self._resumed_s)
        verdict = _count_votes(service, self._datacenter, count.counter, now_s, now_ms)
        idle_due_s = count.update_idle_sessions(now_s)
        verdict = verdict._replace(idle_sessions=count.idle_sessions)
        records = encode_verdict(service.stored_name, self._datacenter, verdict)
        renewal_ms = min(_find_renewal_ms(record, service.verdict_records, now_ms) for record in records)
        if renewal_ms > now_ms:
            count.settled_revision = service.revision
            count.due_s = min(count.counter.due_s, idle_due_s, now_s + (renewal_ms - now_ms) / 1000)
            return []
        count.settled_revision = None
        count.due_s = count.counter.due_s
        return [replace(record, deadline_ms=now_ms + constants.VERDICT_LIFETIME_MS) for record in records]


def _find_renewal_ms(record: FlowRecord, stored: Mapping[bytes, bytes], now_ms: int) -> int:
    """Returns when a record must be written again, or 0 if the stored one is wrong or could outlive its leader."""
    value = stored.get(record.original.key())
    if value is None or unpack_variable_fields(value)[1] != record.application_data:
        return 0
    written_ms = times_ms(value)[0] - constants.VERDICT_LIFETIME_MS
    return written_ms + constants.VERDICT_RENEWAL_MS if written_ms <= now_ms + CLOCK_JUMP_MS else 0


def _count_votes(
    service: ServiceIndex, datacenter: str, counter: VoteCounter, now_s: float, now_ms: int
) -> ServiceVerdict:
    ballots = {
        address: tally.count_ballots(datacenter) for address, tally in service.backends.items() if tally.failures
    }
    local_groups = {group: members for (origin, group), members in service.check_groups.items() if origin == datacenter}
    backends = counter.count(
        ballots,
        service.observer_count,
        service.response_wait_ms,
        now_s,
        local_observers=sum(map(len, local_groups.values())),
        find_age_ms=lambda address: now_ms - (service.backends[address].oldest_failures[0].since_ms or now_ms),
    )
    return ServiceVerdict(
        backends=backends,
        groups=choose_checkers(local_groups),
        response_wait_ms=service.response_wait_ms,
        sole_observer=min(service.observers) if service.observer_count == 1 else 0,
        self_drained=frozenset(
            address
            for address, tally in service.backends.items()
            if any(statement.entry.announces_self_drain and statement.has_vote for statement in tally.statements)
        ),
        flapping=frozenset(address for address, tally in service.backends.items() if tally.is_flapping),
        cookie_scopes=frozenset(sorted(service.cookie_scopes)[:COOKIE_SCOPES_MAX]),
        is_partitioned=_is_partitioned(service, datacenter, backends),
        backends_digest=digest_backends([*service.backends, *service.get_listings()]),
    )


def _is_partitioned(service: ServiceIndex, datacenter: str, verdicts: Mapping[str, BackendVerdict]) -> bool:
    """Returns whether another datacenter's observers are unreachable. Their reports stay live for half a minute, but
    a missing response shows the partition in the same verdict that calls their backends down."""
    live = {origin for origin, _ in service.check_groups} | {datacenter}
    if any(service.balancers[instance].datacenter not in live for instance in service.inactive & service.observers):
        return True
    down = (service.backends[address].statements for address, verdict in verdicts.items() if verdict.is_down)
    responding = ({item.datacenter for item in items if item.has_vote and item.entry.vote > Vote.UP} for items in down)
    return any(live - origins - {datacenter} for origins in responding)


def read_verdict(service: ServiceIndex, datacenter: str) -> ServiceVerdict | None:
    """Returns the verdict that the datacenter's balancers get, or None if they must count the votes themselves."""

    def find_data(key: bytes) -> bytes | None:
        value = service.verdict_records.get(key)
        return value and unpack_variable_fields(value)[1]

    return decode_verdict(service.stored_name, datacenter, find_data)
