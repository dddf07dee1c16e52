"""Builds the entries of a balancer's report, from its `BackendPool` or else from its plan."""

import math
import zlib
from collections.abc import Collection, Mapping

from rocinante.backends import constants
from rocinante.backends.backend_record import BackendRecord, Health, Membership
from rocinante.backends.connection_counter import ConnectionCounter
from rocinante.backends.policy import find_loss, find_out_of_service
from rocinante.backends.pool import BackendPool
from rocinante.backends.records import parse_address_keys
from rocinante.backends.settings import Protocol, Removal
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.flows import Backend
from rocinante.formats.backends import BackendPlan, BackendState


def build_entries(pool: BackendPool, now_s: float, *, is_occasional: bool) -> dict[str, BackendEntry]:
    """Returns the entries of the report. A guest is included only if there is something to say about it."""
    out_of_service = find_out_of_service(pool)
    entries = {
        record.address: _build_entry(pool, record, now_s, is_occasional, backend in out_of_service)
        for backend, record in pool.records.items()
        if not record.is_guest
        or record.failure
        or backend in pool.verdicts
        or (backend not in out_of_service and pool.is_in_use(record, now_s))  # a standby, which must delay a drain
    }
    for backend in pool.verdicts:
        entries.setdefault(str(backend), BackendEntry(Vote.ABSTAINING, is_guest=True))
    for backend in pool.list_awaited(now_s):
        if backend in out_of_service or backend not in pool:
            entry = entries.get(str(backend), BackendEntry(is_guest=True))
            entries[str(backend)] = entry._replace(awaits_sessions=True)
    return entries


def add_votes(entries: Mapping[str, BackendEntry], pool: BackendPool, now_s: float) -> dict[str, BackendEntry]:
    """Returns the entries of a `PlanReport`, completed with the results of the balancer's own checks."""
    voted = dict(entries)
    for address, entry in build_entries(pool, now_s, is_occasional=False).items():
        planned = entries.get(address, entry)
        is_draining = entry.is_draining or planned.is_draining
        voted[address] = entry._replace(is_draining=is_draining, connections=planned.connections, owners=planned.owners)
    return voted


def _is_draining(pool: BackendPool, record: BackendRecord) -> bool:
    """Returns whether a backend is meant to keep its sessions and get no new ones, apart from the operator's state."""
    if record.config is None:
        return False
    if record.membership is Membership.MISSING and pool.config.removal is Removal.DRAIN:
        return True
    return record.membership is Membership.RETIRING or record.config.is_draining or pool.is_self_drained(record)


def _build_entry(
    pool: BackendPool, record: BackendRecord, now_s: float, is_occasional: bool, is_out_of_service: bool
) -> BackendEntry:
    failure = record.failure
    if failure is not None:
        vote = Vote.DEAD if record.health is Health.DEAD else Vote.FAILING
    elif record.has_responded:
        vote = Vote.PASSING
    else:
        vote = Vote.UP if runs_full_check(pool) and record.health is Health.UP else Vote.UNCHECKED
    return BackendEntry(
        vote=vote,
        is_guest=record.is_guest,
        is_draining=is_out_of_service and _is_draining(pool, record),
        since_ms=failure.since_ms if failure else 0,
        cause=failure.cause if failure else "",
        holds_sessions=failure is not None and failure.holds_sessions(now_s),
        is_flapping=record.is_flapping,
        is_occasional=is_occasional and (vote > Vote.UP or record.drains_itself),
        is_late=failure is not None and failure.is_late(now_s),
        drains_itself=record.drains_itself,
        loss=find_loss(pool, record, now_s),
    )


def runs_full_check(pool: BackendPool) -> bool:
    """Without its CA, this host must not vouch for a backend."""
    check = pool.config.check
    return check is not None and (bool(pool.ca_digest) or not check.protocol.uses_tls)


def compute_check_group(pool: BackendPool) -> int:
    """Returns the number that observers share if they run the same checks, or 0 if this one runs none. Hosts that
    lack their CA have a group of their own."""
    if (check := pool.config.check) is None:
        return 0
    statuses = sorted(check.statuses), sorted(check.drain_statuses)
    settings: tuple[object, ...] = check.path, check.host, check.port, statuses, check.interval_s, check.timeout_s
    if check.protocol is not Protocol.HTTP:
        settings += check.protocol.value, check.tls.server_name, pool.ca_digest
    if check.send:
        settings += check.send, check.expect
    addresses = sorted(record.address for record in pool.list_own())
    return zlib.crc32(repr((settings, addresses)).encode()) or 1


def find_report_due_s(pool: BackendPool, now_s: float) -> float:
    """Returns the time by which the report will have changed because a hold ends. The votes of an observer that
    crashes before then must not extend that hold."""
    ends_s = (record.failure.hold_end_s for record in pool.records.values() if record.failure)
    return min((end_s for end_s in ends_s if now_s < end_s), default=math.inf) + constants.HOLD_END_REPORT_S


class PlanReport:
    """The entries of a balancer that follows a `BackendPlan`. It records its connections in `counter`."""

    def __init__(self) -> None:
        self.counter = ConnectionCounter()
        self._applied: Mapping[Backend, BackendState] = {}

    def build_entries(
        self,
        view: ServiceView,
        plan: BackendPlan,
        listed: Collection[str],
        applied: Mapping[str, BackendState],
        now_s: float,
    ) -> dict[str, BackendEntry]:
        """`applied` is the part of the plan's `out_of_service` that has taken effect. A backend that is not listed has
        an entry too, because a session can name it."""
        previous, self._applied = self._applied, parse_address_keys(applied)
        unchanged = [backend for backend, state in self._applied.items() if previous.get(backend) is state]
        self.counter.watch(unchanged, now_s)  # a change of state restarts the count
        self.counter.watch(self._applied, now_s)
        entries = {address: BackendEntry(is_guest=address not in listed) for address in (*listed, *plan.out_of_service)}
        for backend in self._applied:
            is_self_drained = (address := str(backend)) in listed and address in view.verdict.self_drained
            entry = BackendEntry(
                is_guest=address not in listed, is_draining=is_self_drained, drains_itself=is_self_drained
            )
            entries[address] = self.counter.add_count(entry, backend)
        return entries
