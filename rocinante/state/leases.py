"""etcd-compatible leases. A lease has an ID and a TTL, and its keys are deleted when it expires.

Leases expire by the cluster *uptime*, the total time for which the cluster has had a leader. The leader measures the
uptime with its monotonic clock and proposes it every second (`CommandKind.UPTIME`,
`server/node/maintenance/expiry.py`), together with the index that it had applied when it read the clock. Leases granted
or renewed up to that index start their full TTL at that uptime. As a result no lease expires early, time without a
leader does not count, and wall clocks are irrelevant. The same command revokes the expired leases. A lease is never
removed without a command.

In cluster version 2, leases expire by the cluster time instead (`server/node/maintenance/cluster_clock.py`). The grant
and renew commands carry that time, and periods without a leader extend the lease (`LeaderOutage`). This applies until
all nodes are upgraded."""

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
"""Maximum lease TTL, equal to etcd's limit."""
TTL_S_MIN: Final = 2
"""Minimum lease TTL that a node grants. As in etcd, a lease must not be much shorter than a leader election."""
LEASE_RULES: Final = 2
"""First cluster version that supports leases."""
NOT_YET_MS: Final = (1 << 64) - 1
"""Placeholder expiry time of a lease that was granted or renewed after the last uptime proposal, and whose real expiry
time is not known yet."""
_LOOKED_UP_TOGETHER: Final = 64
"""Number of keys that are verified in one step across small leases (about 2 ms)."""
_NOW: Final = struct.Struct(">Q")
_ID: Final = struct.Struct(">q")
_UPTIME: Final = struct.Struct(">QQQ")


class Lease(NamedTuple):
    """The TTL and expiry time of a lease."""
    ttl_s: int
    """The granted TTL in seconds."""
    ends_ms: int


class Pause(NamedTuple):
    """A period without a leader, or the sum of several, by which leases are extended. Used only in cluster version
    2."""

    ends_ms: int
    lost_ms: int


class _Keys:
    """The keys attached to one lease."""

    __slots__ = ("unverified", "verified")

    def __init__(self) -> None:
        self.names: set[bytes] = set()
        self.unsure: set[bytes] = set()
        """Keys that a snapshot lists for this lease but that may no longer be attached to it. They are verified on
        demand."""

    @property
    def all(self) -> set[bytes]:
        return self.names | self.unsure


class Leases:
    """All leases of the replicated state, with their attached keys and expiry queue."""

    def __init__(self, store: KvStore) -> None:
        self._store = store
        store.on_leased = self._follow
        self.all: dict[int, Lease] = {}
        self._keys: dict[int, _Keys] = {}
        self._unsure: list[int] = []
        """IDs of the leases that have unverified keys from a snapshot (`_LeaseKeys.unverified`)."""
        self._ending: dict[int, list[int]] = {}
        """Maps each expiry bucket (`LEASE_BUCKET_MS` wide) to the leases that a grant or renewal scheduled to expire in
        it."""
        self._moments: list[int] = []
        """Min-heap of the expiry bucket numbers."""
        self._over: dict[int, None] = {}
        """Leases that the last scan found to be expired."""
        self.pauses: list[Pause] = []
        """Periods without a leader, oldest first."""
        self.leader_term = 0
        """Term of the leader that last proposed the cluster time."""
        self._holds = 0
        """Number of snapshots in progress that need to know which keys had a lease when they started."""
        self._let_go: list[tuple[int, bytes]] = []
        """(lease ID, key) pairs that were detached while a snapshot was in progress."""
        self.renewed: dict[int, int] = {}
        """Maps each lease granted or renewed after the last uptime proposal to the log index of that grant or renewal.
        Ordered by index."""

    def __len__(self) -> int:
        return len(self.all)

    def grant(self, identifier: int, ttl_s: int, now_ms: int, index: int = 0) -> None:
        """Creates a lease. `index` is the log index of the grant. In cluster version 2 it is 0, and the TTL starts at
        the cluster time `now_ms`. Raises FailedPrecondition, OutOfRange or ResourceExhausted."""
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
        """Switches leases to expiry by uptime, starting at log entry `index`. Every lease restarts its full TTL,
        because the previous expiry times came from the clocks of several hosts and may be inaccurate."""
        self.pauses, self.leader_term = [], 0
        self._ending, self._moments, self._over = {}, [], {}
        for identifier in sorted(self.all):
            self._renewed(identifier, self.all[identifier].ttl_s, index)

    def count(self, index: int, uptime_ms: int) -> None:
        """Starts the full TTL at `uptime_ms` for all leases granted or renewed up to log index `index`. This is safe
        because the leader had applied that index before it read its clock."""
        while self.renewed:
            identifier, renewed_at = next(iter(self.renewed.items()))
            if renewed_at > index:
                break
            del self.renewed[identifier]
            ttl_s = self.all[identifier].ttl_s
            self._set(identifier, Lease(ttl_s, uptime_ms + ttl_s * 1000))
        self.due(uptime_ms, 0)

    def left_ms(self, lease: Lease, now_ms: int) -> int:
        """Returns the time until a lease expires unless it is renewed. `now_ms` is the uptime, or the cluster time in
        cluster version 2."""
        return lease.ttl_s * 1000 if lease.ends_ms == NOT_YET_MS else max(0, self.end_of(lease) - now_ms)

    def said(self, before_ms: int, now_ms: int, term: int) -> None:
        """Records a leader outage if the cluster time advanced so far that there was no leader or the leader's process
        stalled. `term` is the term of the proposing leader. Used only in cluster version 2."""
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
        """Returns the expiry time of a lease in milliseconds, extended by the leader outages during which it could not
        be renewed."""
        renewed_ms, lost_ms = lease.ends_ms - lease.ttl_s * 1000, 0
        for pause in reversed(self.pauses):
            if pause.ends_ms <= renewed_ms:
                break
            lost_ms += min(pause.lost_ms, pause.ends_ms - renewed_ms)
        return lease.ends_ms + lost_ms

    def due(self, now_ms: int, most: int) -> list[int]:
        """Returns the IDs of up to `limit` expired leases (see `LeaseReads.find_expired_leases`). The cost depends only
        on the number of leases that expired or were renewed since the last call."""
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
        if lease is None or lease.ends_ms > now_ms:  # a renewed lease is checked again in a later bucket
            return False
        if (end_ms := self.end_of(lease)) <= now_ms:
            return True
        self._look_again(identifier, end_ms)
        return False

    def renew(self, identifiers: Iterable[int], now_ms: int, index: int = 0) -> int:
        """Restarts the full TTL of the listed leases, and returns how many of them exist. `now_ms` and `index` have the
        same meaning as in `grant`."""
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
        """Raises NotFound if the lease does not exist."""
        if identifier not in self.all:
            raise errors.lease_not_found()

    def _follow(self, changes: Iterable[Leased]) -> None:
        """Updates the keys attached to each lease after a write."""
        for key, before, now in changes:
            if before != now and (keys := self._keys.get(before)) is not None:
                keys.names.discard(key)
                if self._holds:
                    self._let_go.append((before, key))
            if now:
                self._keys.setdefault(now, _Keys()).names.add(key)

    def unsure(self, identifier: int = 0) -> list[bytes]:
        """Returns the keys that the next `verify_keys` call for this lease will read. With lease ID 0, returns those
        for the next `verify_next_batch` call."""
        found: list[bytes] = []
        for each in [identifier] if identifier else reversed(self._unsure):
            if (keys := self._keys.get(each)) is not None:
                found += islice(keys.unsure, bounds.KV_PIECE_KEYS)
            if len(found) >= _LOOKED_UP_TOGETHER:
                break
        return found

    def look_up(self, identifier: int) -> bool:
        """Checks whether a batch of keys restored from a snapshot is still attached to this lease. Returns False if no
        unverified keys were left. Call it until it returns False before calling `attached_keys`."""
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
        """Verifies a batch of unverified keys across all leases. Returns whether more remain."""
        left = _LOOKED_UP_TOGETHER
        while self._unsure and left > 0:
            keys = self._keys.get(self._unsure[-1])
            left -= 0 if keys is None else len(keys.unsure)
            if not self.look_up(self._unsure[-1]):
                self._unsure.pop()
        return bool(self._unsure)

    def keys_of(self, identifier: int) -> list[bytes]:
        """Returns the keys currently attached to a lease, in arbitrary order."""
        keys = self._keys.get(identifier)
        names = [] if keys is None else list(keys.names)
        if not isinstance(self._store.keys, DeferredDeletion):
            return names
        # A deferred deletion may have deleted some keys without detaching them from the lease yet.
        versions = self._store.keys.newest_all(names, heads=True)
        return [key for key, version in zip(names, versions, strict=True) if version and version.lease == identifier]

    def drop(self, identifier: int) -> None:
        """Removes a revoked or expired lease."""
        del self.all[identifier]
        self.renewed.pop(identifier, None)
        self._over.pop(identifier, None)
        self._remember(identifier)
        self._keys.pop(identifier, None)

    # --- Lease attachments, for snapshots that do not contain the keys themselves

    def hold(self) -> None:
        """Retains the current lease attachments, so that `iter_pinned_keys` returns all of them until `unpin_keys` is
        called."""
        self._holds += 1

    def release(self) -> None:
        self._holds -= 1
        if not self._holds:
            self._let_go = []

    def _remember(self, identifier: int) -> None:
        if self._holds and identifier in self._keys:
            self._let_go += [(identifier, key) for key in self._keys[identifier].all]

    def held(self, lock: AbstractContextManager[object]) -> Iterator[tuple[int, bytes]]:
        """Yields (lease ID, key) for every key that had a lease when `pin_keys` was called. It may also yield
        additional pairs and duplicates."""
        with lock:
            identifiers = list(self._keys)
        for first in range(0, len(identifiers), bounds.KV_PIECE_KEYS):
            with lock:
                piece = identifiers[first : first + bounds.KV_PIECE_KEYS]
                found = [(each, key) for each in piece if each in self._keys for key in self._keys[each].all]
            yield from found
        with lock:  # must be last, to include the pairs detached during the iteration
            found = list(self._let_go)
        yield from found

    def load(self, leased: Iterable[tuple[int, bytes]]) -> None:
        """Rebuilds the expiry queue and key attachments after leases were read from a snapshot. `leased` contains
        (lease ID, key) for each key with a lease. Raises ValueError."""
        if {identifier for identifier, lease in self.all.items() if lease.ends_ms == NOT_YET_MS} != set(self.renewed):
            raise ValueError("cannot determine when some leases were renewed: the pending renewals do not match the leases without an expiry time")
        for identifier, lease in self.all.items():
            if lease.ends_ms != NOT_YET_MS:
                self._set(identifier, lease)
        for owner, key in leased:
            if owner in self.all:
                self._keys.setdefault(owner, _Keys()).unsure.add(key)
        self._unsure = list(self._keys)


# --- Bodies of the LEASE_* and UPTIME commands (big endian)


def encode_lease(now_ms: int, request: bytes) -> bytes:
    """Encodes the body of a LEASE_GRANT command: `u64 now | etcdserverpb.LeaseGrantRequest`."""
    return _NOW.pack(now_ms) + request


def read_grant(body: memoryview) -> tuple[int, rpc_pb2.LeaseGrantRequest]:
    """Decodes the body of a LEASE_GRANT command. Raises InvalidArgument."""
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
    """The cluster uptime that a leader proposes in an UPTIME command."""

    term: int
    """Term of the proposing leader. A deposed leader's proposal that is applied in a later term is ignored."""
    applied: int
    """Index of the last entry that the leader had applied when it read its clock."""
    uptime_ms: int


def encode_uptime(said: Uptime, over: Iterable[int]) -> bytes:
    """Encodes the body of an UPTIME command: `u64 term | u64 index | u64 uptime (ms) | i64 lease…`. The command revokes
    the listed leases if they have expired."""
    return b"".join((_UPTIME.pack(*said), *map(_ID.pack, over)))


def read_uptime(body: memoryview) -> tuple[Uptime, list[int]]:
    """Decodes the body of an UPTIME command. Raises InvalidArgument."""
    if len(body) < _UPTIME.size or (len(body) - _UPTIME.size) % _ID.size:
        raise InvalidArgument("uptime", f"{len(body)} bytes are no uptime and leases")
    over = [identifier for (identifier,) in _ID.iter_unpack(body[_UPTIME.size :])]
    return Uptime._make(_UPTIME.unpack_from(body)), over


def encode_leases(now_ms: int, identifiers: Iterable[int]) -> bytes:
    """Encodes the body of a LEASE_KEEP or LEASE_EXPIRE command: `u64 now | i64 lease…`."""
    return b"".join((_NOW.pack(now_ms), *map(_ID.pack, identifiers)))


def read_leases(body: memoryview) -> tuple[int, list[int]]:
    """Decodes the body of a LEASE_KEEP or LEASE_EXPIRE command. Raises InvalidArgument."""
    if len(body) < _NOW.size or (len(body) - _NOW.size) % _ID.size:
        raise InvalidArgument("leases", f"{len(body)} bytes are no list of them")
    return _NOW.unpack_from(body)[0], [identifier for (identifier,) in _ID.iter_unpack(body[_NOW.size :])]


# --- Snapshot encoding

_TERM: Final = struct.Struct(">Q")
_PAUSE: Final = struct.Struct(">QQ")
LEASE_LAYOUT: Final = struct.Struct(">qqQ")
RENEWED_LAYOUT: Final = struct.Struct(">qQ")
UPTIME_LAYOUT: Final = struct.Struct(">Q")


def lease_items(leases: dict[int, Lease]) -> Iterator[bytes]:
    """Yields a snapshot record for each lease in ID order: `i64 lease | i64 TTL (s) | u64 expiry (ms)`."""
    return (LEASE_LAYOUT.pack(identifier, *leases[identifier]) for identifier in sorted(leases))


def encode_pauses(leases: Leases) -> bytes:
    """Encodes the leader outages for a snapshot as `u64 term | (u64 end (ms) | u64 duration (ms))…`. The result is
    empty from cluster version 3, or if no leader has proposed the time while leases existed."""
    if not leases.leader_term:
        return b""
    return _TERM.pack(leases.leader_term) + b"".join(_PAUSE.pack(*pause) for pause in leases.pauses)


def read_pauses(leases: Leases, payload: bytes) -> None:
    (leases.leader_term,) = _TERM.unpack_from(payload)
    leases.pauses += map(Pause._make, _PAUSE.iter_unpack(payload[_TERM.size :]))
