"""Describes a `BackendPool` to the cluster: this host's backends, and its votes."""

from __future__ import annotations

import zlib

from rocinante.agents.affinity.backend_record import BackendRecord, Health, Membership
from rocinante.agents.affinity.backends import BackendPool
from rocinante.formats.backend_votes import BackendEntry, Vote


def build_entries(pool: BackendPool, now_s: float, *, is_occasional: bool) -> dict[str, BackendEntry]:
    """Returns the entries of the report. A guest is included only if there is something to say about it."""
    entries = {
        record.address: _build_entry(pool, record, now_s, is_occasional)
        for backend, record in pool.records.items()
        if not record.is_guest or record.failure or backend in pool.verdicts
    }
    for backend in pool.verdicts:
        entries.setdefault(str(backend), BackendEntry(Vote.ABSTAINING, is_guest=True))
    for backend in pool.list_awaited(now_s):
        if backend in pool.states:
            entry = entries.get(str(backend), BackendEntry(is_guest=True))
            entries[str(backend)] = entry._replace(awaits_sessions=True)
    return entries


def _build_entry(pool: BackendPool, record: BackendRecord, now_s: float, is_occasional: bool) -> BackendEntry:
    failure = record.failure
    if failure is not None:
        vote = Vote.DEAD if record.health is Health.DEAD else Vote.FAILING
    elif record.has_responded:
        vote = Vote.PASSING
    else:
        vote = Vote.UP if pool.config.check and record.health is Health.UP else Vote.UNCHECKED
    return BackendEntry(
        vote=vote,
        is_guest=record.is_guest,
        is_draining=record.membership is Membership.RETIRING or bool(record.config and record.config.is_draining),
        since_ms=failure.since_ms if failure else 0,
        cause=failure.cause if failure else "",
        holds_sessions=failure is not None and failure.holds_sessions(now_s),
        is_flapping=record.is_flapping,
        is_occasional=is_occasional and vote > Vote.UP,
        is_late=failure is not None and failure.is_late(now_s),
    )


def compute_check_group(pool: BackendPool) -> int:
    """Returns the number that observers share if they run the same checks, or 0 if this one runs none."""
    if (check := pool.config.check) is None:
        return 0
    settings = check.path, check.host, check.port, sorted(check.statuses), check.interval_s, check.timeout_s
    addresses = sorted(record.address for record in pool.list_own())
    return zlib.crc32(repr((settings, addresses)).encode()) or 1
