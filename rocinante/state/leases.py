"""Leases, as in etcd. A lease has a time to live, and its keys are deleted when it expires.

A lease has a number. It expires by the cluster's *uptime*, which is the time for which the cluster has had a leader.
The leader counts the uptime by its monotonic clock and proposes it every second (`Kind.UPTIME`, `server/node/maintenance/expiry.py`), with
the index of the last entry that it had applied when it read that clock. Leases that were made or renewed up to this
index live from this uptime on for their whole time. So no lease ends before its time, time without a leader does not
count, and no wall clock matters. The same command ends the leases that have expired; no lease ends without a command.

By rules 2, a lease expires by the cluster's time (`server/node/maintenance/cluster_clock.py`). The commands that grant and renew it have
that time, and times without a leader are added (`Pause`). These rules apply until all nodes are upgraded."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from heapq import heappop, heappush
from itertools import islice
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.kv import errors
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.mvcc import KvStore, Leased

TTL_S_MAX: Final = 9_000_000_000
"""The limit of etcd."""
TTL_S_MIN: Final = 2
"""The shortest time to live that a node grants. As in etcd, an election must not take much longer than a lease
lives."""
LEASE_RULES: Final = 2
"""Clusters that apply older rules have no leases."""
NOT_YET_MS: Final = (1 << 64) - 1
"""The end of a lease that was made or renewed after the uptime that the leader last proposed. Its real end is not known
yet."""
_LOOKED_UP_TOGETHER: Final = 64
"""The keys of small leases that are looked up in one step (about 2 ms)."""
_NOW: Final = struct.Struct(">Q")
_ID: Final = struct.Struct(">q")
_UPTIME: Final = struct.Struct(">QQQ")


class Lease(NamedTuple):
    ttl_s: int
    """The time to live that was granted."""
    ends_ms: int


class Pause(NamedTuple):
    """A time without a leader, or the sum of several. Used by rules 2 only."""

    ends_ms: int
    lost_ms: int


class _Keys:
    """The keys of one lease."""

    __slots__ = ("names", "unsure")

    def __init__(self) -> None:
        self.names: set[bytes] = set()
        self.unsure: set[bytes] = set()
        """Keys that a snapshot gave to this lease, and that may not have it. They are looked up when somebody asks."""

    @property
    def all(self) -> set[bytes]:
        return self.names | self.unsure


class Leases:
    """The leases of one state."""

    def __init__(self, store: KvStore) -> None:
        self._store = store
        store.on_leased = self._follow
        self.all: dict[int, Lease] = {}
        self._keys: dict[int, _Keys] = {}
        self._unsure: list[int] = []
        """Leases of whose keys a snapshot was not certain (`_Keys.unsure`)."""
        self._ending: dict[int, list[int]] = {}
        """For each interval of LEASE_MOMENT_MS, the leases that were to end in it after one of their renewals."""
        self._moments: list[int] = []
        """A heap of these intervals."""
        self._over: dict[int, None] = {}
        """The leases that had expired at the last search."""
        self.pauses: list[Pause] = []
        """Times without a leader, the latest one last."""
        self.leader_term = 0
        """The term of the leader that last proposed the time."""
        self._holds = 0
        """The number of snapshots that are being written, and need to know which keys had a lease when they began."""
        self._let_go: list[tuple[int, bytes]] = []
        """(lease, key) pairs that were dropped since then."""
        self.renewed: dict[int, int] = {}
        """The leases that were made or renewed after the uptime that the leader last proposed. Each has the index of
        the entry that did so, and they are in order of that index."""

    def __len__(self) -> int:
        return len(self.all)

    def grant(self, identifier: int, ttl_s: int, now_ms: int, index: int = 0) -> None:
        """Adds a lease. `index` is that of the entry that makes it. By rules 2 it is 0, and the cluster's time `now_ms`
        counts. Raises FailedPrecondition, OutOfRange, ResourceExhausted."""
        if ttl_s > TTL_S_MAX:
            raise errors.lease_ttl_too_large()
        if identifier in self.all:
            raise errors.lease_exists()
        if len(self.all) >= bounds.LEASES_MAX:
            raise ResourceExhausted(f"there are {bounds.LEASES_MAX} leases already")
        if index:
            self._renewed(identifier, ttl_s, index)
        else:
            self._set(identifier, Lease(ttl_s, now_ms + ttl_s * 1000))

    def _renewed(self, identifier: int, ttl_s: int, index: int) -> None:
        self.all[identifier] = Lease(ttl_s, NOT_YET_MS)
        self.renewed.pop(identifier, None)
        self.renewed[identifier] = index

    def _set(self, identifier: int, lease: Lease) -> None:
        self.all[identifier] = lease
        self._look_again(identifier, lease.ends_ms)

    def _look_again(self, identifier: int, at_ms: int) -> None:
        moment = at_ms // bounds.LEASE_MOMENT_MS
        if (ending := self._ending.get(moment)) is None:
            ending = self._ending[moment] = []
            heappush(self._moments, moment)
        ending.append(identifier)

    def move_on(self, index: int) -> None:
        """From this entry on, leases expire by the uptime. Each gets its whole time to live again, because the ends so
        far came from the clocks of several hosts and may not be exact."""
        self.pauses, self.leader_term = [], 0
        self._ending, self._moments, self._over = {}, [], {}
        for identifier in sorted(self.all):
            self._renewed(identifier, self.all[identifier].ttl_s, index)

    def count(self, index: int, uptime_ms: int) -> None:
        """The leader proposes the uptime. It had applied the log up to `index` before it read its clock, so leases that
        were renewed up to there get their whole time to live from this uptime on."""
        while self.renewed:
            identifier, renewed_at = next(iter(self.renewed.items()))
            if renewed_at > index:
                break
            del self.renewed[identifier]
            ttl_s = self.all[identifier].ttl_s
            self._set(identifier, Lease(ttl_s, uptime_ms + ttl_s * 1000))
        self.due(uptime_ms, 0)

    def left_ms(self, lease: Lease, now_ms: int) -> int:
        """The time until a lease expires if nobody renews it. `now_ms` is the uptime, or by rules 2 the cluster's
        time."""
        return lease.ttl_s * 1000 if lease.ends_ms == NOT_YET_MS else max(0, self.end_of(lease) - now_ms)

    def said(self, before_ms: int, now_ms: int, term: int) -> None:
        """By rules 2: the leader of this term has moved the cluster's time. Records a pause if there was no leader for
        a while, or if its process stood still."""
        if not self.all:
            return
        is_new, self.leader_term = term != self.leader_term, term
        if now_ms - before_ms <= (bounds.LEASE_PAUSE_MS if is_new else bounds.LEASE_STANDSTILL_MS):
            return
        self.pauses.append(Pause(now_ms, now_ms - before_ms))
        if len(self.pauses) > bounds.LEASE_PAUSES_MAX:
            first, second = self.pauses[:2]
            self.pauses[:2] = [Pause(second.ends_ms, first.lost_ms + second.lost_ms)]

    def end_of(self, lease: Lease) -> int:
        """The time (ms) at which a lease expires, with the pauses added in which nobody could renew it."""
        renewed_ms, lost_ms = lease.ends_ms - lease.ttl_s * 1000, 0
        for pause in reversed(self.pauses):
            if pause.ends_ms <= renewed_ms:
                break
            lost_ms += min(pause.lost_ms, pause.ends_ms - renewed_ms)
        return lease.ends_ms + lost_ms

    def due(self, now_ms: int, most: int) -> list[int]:
        """See `LeaseReads.leases_due`. The cost depends only on the leases that have expired or were renewed since the
        last call."""
        while self._moments and self._moments[0] < now_ms // bounds.LEASE_MOMENT_MS:
            for identifier in self._ending.pop(heappop(self._moments)):
                if self._is_over(identifier, now_ms):
                    self._over[identifier] = None
        found: list[int] = []
        for identifier in list(islice(self._over, bounds.LEASE_SCAN_MAX)):
            if len(found) >= most:
                break
            if self._is_over(identifier, now_ms):
                found.append(identifier)
            else:
                del self._over[identifier]
        return found

    def _is_over(self, identifier: int, now_ms: int) -> bool:
        lease = self.all.get(identifier)
        if lease is None or lease.ends_ms > now_ms:  # it was renewed, and will be checked later
            return False
        if (end_ms := self.end_of(lease)) <= now_ms:
            return True
        self._look_again(identifier, end_ms)
        return False

    def renew(self, identifiers: Iterable[int], now_ms: int, index: int = 0) -> int:
        """Gives these leases their whole time to live again. Returns how many of them exist. `now_ms` and `index` are
        as for `grant`."""
        found = 0
        for identifier in identifiers:
            lease = self.all.get(identifier)
            if lease is not None:
                found += 1
                if index:
                    self._renewed(identifier, lease.ttl_s, index)
                else:
                    self._set(identifier, lease._replace(ends_ms=max(lease.ends_ms, now_ms + lease.ttl_s * 1000)))
        return found

    def check(self, identifier: int) -> None:
        """Raises NotFound if there is no such lease."""
        if identifier not in self.all:
            raise errors.lease_not_found()

    def _follow(self, changes: Iterable[Leased]) -> None:
        """Notes which keys have which lease after a write."""
        for key, before, now in changes:
            if before != now and (keys := self._keys.get(before)) is not None:
                keys.names.discard(key)
                if self._holds:
                    self._let_go.append((before, key))
            if now:
                self._keys.setdefault(now, _Keys()).names.add(key)

    def unsure(self, identifier: int = 0) -> list[bytes]:
        """The keys that the next `look_up` of this lease looks up; 0: the next `look_up_some`."""
        found: list[bytes] = []
        for each in [identifier] if identifier else reversed(self._unsure):
            if (keys := self._keys.get(each)) is not None:
                found += islice(keys.unsure, bounds.KV_PIECE_KEYS)
            if len(found) >= _LOOKED_UP_TOGETHER:
                break
        return found

    def look_up(self, identifier: int) -> bool:
        """Looks up some of the keys of which a snapshot did not say for certain that they have this lease. Returns
        whether there were any. Call it until then before `keys_of`."""
        keys = self._keys.get(identifier)
        if keys is None or not keys.unsure:
            return False
        some = list(islice(keys.unsure, bounds.KV_PIECE_KEYS))
        for key, version in zip(some, self._store.keys.newest_all(some, heads=True), strict=True):
            if version is not None and version.lease == identifier:
                keys.names.add(key)
        keys.unsure.difference_update(some)
        return True

    def look_up_some(self) -> bool:
        """Looks up some of these keys of any leases. Returns whether there are more."""
        left = _LOOKED_UP_TOGETHER
        while self._unsure and left > 0:
            keys = self._keys.get(self._unsure[-1])
            left -= 0 if keys is None else len(keys.unsure)
            if not self.look_up(self._unsure[-1]):
                self._unsure.pop()
        return bool(self._unsure)

    def keys_of(self, identifier: int) -> list[bytes]:
        """The keys that have this lease now, in no order."""
        keys = self._keys.get(identifier)
        names = [] if keys is None else list(keys.names)
        if not isinstance(self._store.keys, DeferredDeletion):
            return names
        # Some of them may be deleted, and not be taken from the lease yet.
        versions = self._store.keys.newest_all(names, heads=True)
        return [key for key, version in zip(names, versions, strict=True) if version and version.lease == identifier]

    def drop(self, identifier: int) -> None:
        """Removes a lease that has ended."""
        del self.all[identifier]
        self.renewed.pop(identifier, None)
        self._over.pop(identifier, None)
        self._remember(identifier)
        self._keys.pop(identifier, None)

    # --- the keys with a lease, for a snapshot that does not contain the keys themselves

    def hold(self) -> None:
        """Until `release`, `held` returns every key that has a lease now."""
        self._holds += 1

    def release(self) -> None:
        self._holds -= 1
        if not self._holds:
            self._let_go = []

    def _remember(self, identifier: int) -> None:
        if self._holds and identifier in self._keys:
            self._let_go += [(identifier, key) for key in self._keys[identifier].all]

    def held(self, lock: AbstractContextManager[object]) -> Iterator[tuple[int, bytes]]:
        """(lease, key) for every key that had a lease when `hold` was called. There may be more pairs, and some may
        occur twice."""
        with lock:
            identifiers = list(self._keys)
        for first in range(0, len(identifiers), bounds.KV_PIECE_KEYS):
            with lock:
                piece = identifiers[first : first + bounds.KV_PIECE_KEYS]
                found = [(each, key) for each in piece if each in self._keys for key in self._keys[each].all]
            yield from found
        with lock:  # comes last, because it has the pairs that were dropped meanwhile
            found = list(self._let_go)
        yield from found

    def load(self, leased: Iterable[tuple[int, bytes]]) -> None:
        """Completes the leases after they were read from a snapshot. `leased` has (lease, key) for each key with a
        lease. Raises ValueError."""
        if {identifier for identifier, lease in self.all.items() if lease.ends_ms == NOT_YET_MS} != set(self.renewed):
            raise ValueError("it is not known when some leases were renewed")
        for identifier, lease in self.all.items():
            if lease.ends_ms != NOT_YET_MS:
                self._set(identifier, lease)
        for owner, key in leased:
            if owner in self.all:
                self._keys.setdefault(owner, _Keys()).unsure.add(key)
        self._unsure = list(self._keys)


# --- the bodies of the LEASE_* and UPTIME commands, big endian


def encode_lease(now_ms: int, request: bytes) -> bytes:
    """The body of a LEASE_GRANT: u64 now | etcdserverpb.LeaseGrantRequest."""
    return _NOW.pack(now_ms) + request


def read_grant(body: memoryview) -> tuple[int, rpc_pb2.LeaseGrantRequest]:
    """Decodes the body of a LEASE_GRANT. Raises InvalidArgument."""
    if len(body) < _NOW.size:
        raise InvalidArgument("now", "is cut off")
    try:
        request = rpc_pb2.LeaseGrantRequest.FromString(bytes(body[_NOW.size :]))
    except DecodeError:
        raise InvalidArgument("request", "is not a LeaseGrantRequest") from None
    if request.TTL < 0:
        raise InvalidArgument("TTL", f"{request.TTL} is negative")
    return _NOW.unpack_from(body)[0], request


class Uptime(NamedTuple):
    """The proposal of a leader."""

    term: int
    """The leader's own term. A proposal of a deposed leader, which is applied in a later term, changes nothing."""
    applied: int
    """The index of the last entry that the leader had applied when it read its clock."""
    uptime_ms: int


def encode_uptime(said: Uptime, over: Iterable[int]) -> bytes:
    """The body of an UPTIME: u64 term | u64 index | u64 uptime (ms) | i64 lease… It ends those of these leases that
    have expired."""
    return b"".join((_UPTIME.pack(*said), *map(_ID.pack, over)))


def read_uptime(body: memoryview) -> tuple[Uptime, list[int]]:
    """Decodes the body of an UPTIME. Raises InvalidArgument."""
    if len(body) < _UPTIME.size or (len(body) - _UPTIME.size) % _ID.size:
        raise InvalidArgument("uptime", f"{len(body)} bytes are no uptime and leases")
    over = [identifier for (identifier,) in _ID.iter_unpack(body[_UPTIME.size :])]
    return Uptime._make(_UPTIME.unpack_from(body)), over


def encode_leases(now_ms: int, identifiers: Iterable[int]) -> bytes:
    """The body of a LEASE_KEEP or LEASE_EXPIRE: u64 now | i64 lease…"""
    return b"".join((_NOW.pack(now_ms), *map(_ID.pack, identifiers)))


def read_leases(body: memoryview) -> tuple[int, list[int]]:
    """Decodes the body of a LEASE_KEEP or LEASE_EXPIRE. Raises InvalidArgument."""
    if len(body) < _NOW.size or (len(body) - _NOW.size) % _ID.size:
        raise InvalidArgument("leases", f"{len(body)} bytes are no list of them")
    return _NOW.unpack_from(body)[0], [identifier for (identifier,) in _ID.iter_unpack(body[_NOW.size :])]


# --- snapshots

_TERM: Final = struct.Struct(">Q")
_PAUSE: Final = struct.Struct(">QQ")
LEASE_LAYOUT: Final = struct.Struct(">qqQ")
RENEWED_LAYOUT: Final = struct.Struct(">qQ")
UPTIME_LAYOUT: Final = struct.Struct(">Q")


def lease_items(leases: dict[int, Lease]) -> Iterator[bytes]:
    """i64 lease | i64 time to live (s) | u64 end (ms), for each lease, in order of their numbers."""
    return (LEASE_LAYOUT.pack(identifier, *leases[identifier]) for identifier in sorted(leases))


def encode_pauses(leases: Leases) -> bytes:
    """u64 term | (u64 end (ms) | u64 length (ms))… It is empty from rules 3 on, and if no leader has proposed the time
    while there were leases."""
    if not leases.leader_term:
        return b""
    return _TERM.pack(leases.leader_term) + b"".join(_PAUSE.pack(*pause) for pause in leases.pauses)


def read_pauses(leases: Leases, payload: bytes) -> None:
    (leases.leader_term,) = _TERM.unpack_from(payload)
    leases.pauses += map(Pause._make, _PAUSE.iter_unpack(payload[_TERM.size :]))
