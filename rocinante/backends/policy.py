"""Decides for every kind of balancer which backends get new sessions, and which lose theirs. Only reads the pool.

The affinity agent asks for each request, and a kernel balancer through `flow_planner.py`. HAProxy's agent and a Python
balancer call `plan_from_view`."""

import math
from collections.abc import Collection, Container, Iterable
from enum import IntEnum, auto
from hashlib import blake2s
from typing import Final, NamedTuple

from rocinante.backends import constants
from rocinante.backends.backend_record import BackendRecord, CheckOutcome, Health, Membership
from rocinante.backends.pool import BackendPool, Decision
from rocinante.backends.settings import TCP_CHECK, Protocol
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import Loss
from rocinante.errors import Unavailable
from rocinante.flows import Backend
from rocinante.formats.backends import BackendPlan, BackendState

_SCORE_BYTES: Final = 6
"""Few enough that a float holds the hash exactly."""


class Rank(IntEnum):
    """How suitable a backend is for new sessions. Only those with the best rank in the pool get any."""

    NONE = auto()
    DISPUTED = auto()
    """It is up here, but most observers report it down."""
    DRAINING_IN_FILE = auto()
    SELF_DRAINED_STANDBY = auto()
    SELF_DRAINED = auto()
    """If all backends request a drain, they probably share a fault, which must not reject every new user."""
    FLAPPING = auto()
    STANDBY = auto()
    BEST = auto()


class EndingBackends(NamedTuple):
    """The backends that lose their sessions and flows, by cause. None has both causes."""

    disabled: frozenset[Backend]
    """By an operator's command. They need not be in the pool."""
    dead: frozenset[Backend]
    """By the agreement of the observers, as this host knows it."""

    @property
    def all(self) -> frozenset[Backend]:
        return self.disabled | self.dead


def rank_backend(pool: BackendPool, record: BackendRecord) -> Rank:
    if record.health is not Health.UP or record.state is not BackendState.ENABLED:
        return Rank.NONE
    is_disputed = record.verdict.is_down and pool.is_connected
    if record.config is None:
        if not record.is_standby or record.absences or is_disputed:
            return Rank.NONE
        if pool.is_self_drained(record):
            return Rank.SELF_DRAINED_STANDBY
        return Rank.FLAPPING if record.is_flapping else Rank.STANDBY
    if record.membership is not Membership.LISTED:
        return Rank.NONE
    if is_disputed:
        return Rank.DISPUTED
    if record.config.is_draining:
        return Rank.DRAINING_IN_FILE
    if pool.is_self_drained(record):
        return Rank.SELF_DRAINED
    return Rank.FLAPPING if record.is_flapping else Rank.BEST


def gets_new_sessions(pool: BackendPool, backend: Backend) -> bool:
    return (record := pool.records.get(backend)) is not None and rank_backend(pool, record) is Rank.BEST


def find_out_of_service(pool: BackendPool) -> set[Backend]:
    """Returns the backends of the pool that are leaving or draining, and that really get no new sessions from this
    host. One that drains itself, or drains in the file, is not among them while it is the last resort."""
    chosen = {record.backend for record in _list_targets(pool)}
    return {backend for backend, record in pool.records.items() if backend not in chosen and _is_avoided(pool, record)}


def _is_avoided(pool: BackendPool, record: BackendRecord) -> bool:
    if record.state is not BackendState.ENABLED or pool.is_self_drained(record):
        return True
    if record.config is None:
        return not record.is_standby
    return record.membership is not Membership.LISTED or record.config.is_draining


def choose_backend(pool: BackendPool, seed: bytes) -> Backend:
    """Returns the backend for the new session of a known key. Raises Unavailable if the service has none.

    The winner among all listed backends usually has the highest rank, which saves ranking the others."""
    if pool.listed and rank_backend(pool, winner := _rendezvous(seed, pool.listed)) is Rank.BEST:
        return winner.backend
    return _rendezvous(seed, list_candidates(pool)).backend


def list_candidates(pool: BackendPool) -> list[BackendRecord]:
    """Returns the backends that get new sessions. Raises Unavailable if there are none."""
    if candidates := _list_targets(pool):
        return candidates
    if not pool.list_records(Membership.LISTED):
        raise Unavailable(f"no host name of {pool.config.name} has been resolved yet")
    raise Unavailable(f"all backends of {pool.config.name} are drained or disabled")


def list_family_candidates(pool: BackendPool, address_size: int) -> list[BackendRecord]:
    """Returns the backends that get the new flows of one address family, which the kernel cannot change."""
    return _list_targets(pool, {backend for backend in pool.records if len(backend.address) != address_size})


def find_ending(pool: BackendPool, now_s: float, address_sizes: Iterable[int] = (0,)) -> EndingBackends:
    """Returns the backends that are disabled or agreed dead. With `address_sizes`, a dead one needs a replacement in
    its own address family."""
    return EndingBackends(
        frozenset(backend for backend, state in pool.states.items() if state is BackendState.DISABLED),
        frozenset(record.backend for size in address_sizes for record in list_agreed_dead(pool, now_s, size)),
    )


def is_disabled(pool: BackendPool, backend: Backend) -> bool:
    return pool.states.get(backend) is BackendState.DISABLED


def list_agreed_dead(pool: BackendPool, now_s: float, address_size: int = 0) -> list[BackendRecord]:
    """Returns the failed backends whose sessions move, optionally within one address family."""
    others = {backend for backend in pool.records if address_size not in (0, len(backend.address))}
    dead = [
        record
        for backend, record in pool.records.items()
        if backend not in others and record.state is not BackendState.DISABLED
        if pool.decide(backend, now_s, reaches_observers=True) is Decision.MOVE
    ]
    return dead if dead and has_replacement(pool, others) else []


def has_replacement(pool: BackendPool, excluded: Container[Backend]) -> bool:
    """Returns whether sessions have a better backend to go to. Without one, a failure moves none, because the fault
    may be in the check or in this host."""
    return bool(_list_best(pool, excluded))


def find_loss(pool: BackendPool, record: BackendRecord, now_s: float) -> Loss:
    """Returns what this host's checks prove to have ended on a backend."""
    if (failure := record.failure) is None:
        return Loss.NONE
    if now_s - failure.silent_since_s >= constants.SILENCE_BEFORE_CUT_S:
        return Loss.CONNECTIONS
    checks_own_port = (pool.config.check or TCP_CHECK).port in (0, record.backend.port)
    if failure.outcome is CheckOutcome.REFUSED and checks_own_port:
        return Loss.CONNECTIONS if pool.config.protocol is Protocol.UDP else Loss.SESSIONS
    return Loss.NONE


def plan_from_view(
    view: ServiceView, backends: Collection[str], checked: BackendPool | None = None, now_s: float = 0.0
) -> BackendPlan:
    """Returns the plan of a balancer that has these backends. `checked` has the results of its own checks, if any."""
    pool = BackendPool.from_view(view, backends, checked)
    targets = tuple(record.address for record in _list_targets(pool))
    ending = frozenset(map(str, find_ending(pool, now_s).all))
    if checked is not None and has_replacement(checked, ()):
        # A plan has no substitutes. Without the cluster, it moves the sessions for which a proxy would use one.
        ending |= {
            record.address
            for backend, record in checked.records.items()
            if checked.decide(backend, now_s, reaches_observers=checked.is_connected) is Decision.SUBSTITUTE
        }
    in_file = {record.address for record in pool.list_own() if record.config and record.config.is_draining}
    drained = dict.fromkeys(sorted((view.verdict.self_drained | in_file).difference(targets)), BackendState.DRAINING)
    return BackendPlan(targets, ending, drained | dict(view.states))


def choose_replacement(pool: BackendPool, seed: bytes, failed: Container[Backend]) -> Backend | None:
    """Returns a backend that is up and not among `failed`, if there is one."""
    return _rendezvous(seed, candidates).backend if (candidates := _list_best(pool, failed)) else None


def _list_targets(pool: BackendPool, excluded: Container[Backend] = ()) -> list[BackendRecord]:
    return _list_best(pool, excluded) or _list_last_resorts(pool, excluded)


def _list_best(pool: BackendPool, failed: Container[Backend]) -> list[BackendRecord]:
    ranked = [(rank_backend(pool, record), record) for backend, record in pool.records.items() if backend not in failed]
    best = max((rank for rank, _ in ranked), default=Rank.NONE)
    return [] if best is Rank.NONE else [record for rank, record in ranked if rank is best]


def _list_last_resorts(pool: BackendPool, excluded: Container[Backend] = ()) -> list[BackendRecord]:
    """If no backend is up, the fault may be this host's, so any listed one will do."""
    listed = [record for record in pool.list_records(Membership.LISTED) if record.backend not in excluded]
    enabled = [record for record in listed if record.state is BackendState.ENABLED]
    return [record for record in enabled if not (record.config and record.config.is_draining)] or enabled


def _rendezvous(seed: bytes, candidates: Iterable[BackendRecord]) -> BackendRecord:
    """Chooses by weighted rendezvous hashing, so that agents with the same backends agree without the cluster. That
    includes agents of other releases, so the result must never change."""
    prefix = blake2s(seed, digest_size=_SCORE_BYTES)
    digests: dict[int, bytes] = {}
    winners: dict[int, BackendRecord] = {}
    for record in candidates:  # among equal weights, the greatest digest has the greatest score
        state = prefix.copy()
        state.update(record.packed)
        if (digest := state.digest()) > digests.get(weight := record.weight, b""):
            digests[weight] = digest
            winners[weight] = record

    def score(weight: int) -> float:
        return -weight / math.log((int.from_bytes(digests[weight]) + 0.5) / (1 << 8 * _SCORE_BYTES))

    return winners[max(digests, key=score)]
