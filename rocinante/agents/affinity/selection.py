"""Chooses the backend of a new or moved session from a `BackendPool`, which it only reads."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from enum import IntEnum, auto
from hashlib import blake2s
from typing import Final

from rocinante.agents.affinity.backend_record import BackendRecord, Health, Membership
from rocinante.agents.affinity.backends import BackendPool
from rocinante.errors import Unavailable
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState

_SCORE_BYTES: Final = 6
"""Few enough that a float holds the hash exactly."""


class Rank(IntEnum):
    """How suitable a backend is for new sessions. Only those with the best rank in the pool get any."""

    NONE = auto()
    DISPUTED = auto()
    """It is up here, but most observers report it down."""
    DRAINING_IN_FILE = auto()
    FLAPPING = auto()
    STANDBY = auto()
    BEST = auto()


def rank_backend(pool: BackendPool, record: BackendRecord) -> Rank:
    if record.health is not Health.UP or record.state is not BackendState.ENABLED:
        return Rank.NONE
    is_disputed = record.verdict.is_down and pool.is_connected
    if record.config is None:
        if not record.is_standby or record.absences or is_disputed:
            return Rank.NONE
        return Rank.FLAPPING if record.is_flapping else Rank.STANDBY
    if record.membership is not Membership.LISTED:
        return Rank.NONE
    if is_disputed:
        return Rank.DISPUTED
    if record.config.is_draining:
        return Rank.DRAINING_IN_FILE
    return Rank.FLAPPING if record.is_flapping else Rank.BEST


def gets_new_sessions(pool: BackendPool, backend: Backend) -> bool:
    return (record := pool.records.get(backend)) is not None and rank_backend(pool, record) is Rank.BEST


def choose_backend(pool: BackendPool, seed: bytes) -> Backend:
    """Returns the backend for a new session. If none is up, the fault may be this host's, so any listed one will do.
    Raises Unavailable if the service has none."""
    if (choice := choose_replacement(pool, seed, ())) is not None:
        return choice
    if not (listed := pool.list_records(Membership.LISTED)):
        raise Unavailable(f"no host name of {pool.config.name} has been resolved yet")
    if not (enabled := [record for record in listed if record.state is BackendState.ENABLED]):
        raise Unavailable(f"all backends of {pool.config.name} are drained or disabled")
    return _rendezvous(seed, [item for item in enabled if not (item.config and item.config.is_draining)] or enabled)


def choose_replacement(pool: BackendPool, seed: bytes, failed: Container[Backend]) -> Backend | None:
    """Returns a backend that is up and not among `failed`, if there is one."""
    ranked = [(rank_backend(pool, record), record) for backend, record in pool.records.items() if backend not in failed]
    if (best := max((rank for rank, _ in ranked), default=Rank.NONE)) is Rank.NONE:
        return None
    return _rendezvous(seed, [record for rank, record in ranked if rank is best])


def _rendezvous(seed: bytes, candidates: Iterable[BackendRecord]) -> Backend:
    """Chooses by weighted rendezvous hashing, so that agents with the same backends agree without the cluster."""

    def score(record: BackendRecord) -> float:
        backend = record.backend
        digest = blake2s(seed + backend.address + backend.port.to_bytes(2), digest_size=_SCORE_BYTES).digest()
        fraction = (int.from_bytes(digest) + 0.5) / (1 << 8 * _SCORE_BYTES)
        return -(record.config.weight if record.config else 1) / math.log(fraction)

    return max(candidates, key=score).backend
