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

import struct
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from heapq import heappop, heappush
from itertools import islice
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.kv import errors
from rocinante.state.kv.lazy_delete import DeferredDeletion
from rocinante.state.kv.mvcc import KvStore, LeaseChange
from rocinante.state.unused_leases import UnusedLeaseFinder, select_leaked_leases

TTL_S_MAX: Final = 9_000_000_000
"""Maximum lease TTL, equal to etcd's limit."""
TTL_S_MIN: Final = 2
"""Minimum lease TTL that a node grants. As in etcd, a lease must not be much shorter than a leader election."""
EXPIRY_PENDING_MS: Final = (1 << 64) - 1
"""Placeholder expiry time of a lease that was granted or renewed after the last uptime proposal, and whose real expiry
time is not known yet."""
_VERIFY_BATCH_KEYS: Final = 64
"""Number of keys that are verified in one step across small leases (about 2 ms)."""
_LEAKED_IDLE_MS_MIN: Final = 300_000
"""Kubernetes attaches further keys to a lease for a minute after its grant."""
_TIMESTAMP_LAYOUT: Final = struct.Struct(">Q")
_LEASE_ID_LAYOUT: Final = struct.Struct(">q")
_PROPOSAL_LAYOUT: Final = struct.Struct(">QQQ")


class Lease(NamedTuple):
    """The TTL and expiry time of a lease."""

    ttl_s: int
    """The granted TTL in seconds."""
    expires_ms: int


class LeaderOutage(NamedTuple):
    """A period without a leader, or the sum of several, by which leases are extended. Used only in cluster version
    2."""

    end_ms: int
    duration_ms: int


class _LeaseKeys:
    """The keys attached to one lease."""

    __slots__ = ("unverified", "verified")

    def __init__(self) -> None:
        self.verified: set[bytes] = set()
        self.unverified: set[bytes] = set()
        """Keys that a snapshot lists for this lease but that may no longer be attached to it. They are verified on
        demand."""

    @property
    def all(self) -> set[bytes]:
        return self.verified | self.unverified

    def __bool__(self) -> bool:
        return bool(self.verified or self.unverified)


class LeaseTable:
    """All leases of the replicated state, with their attached keys and expiry queue."""

    def __init__(self, store: KvStore) -> None:
        self._store = store
        store.on_lease_changes = self._update_attached_keys
        self.all: dict[int, Lease] = {}
        self._keys: dict[int, _LeaseKeys] = {}
        self._unverified_leases: list[int] = []
        """IDs of the leases that have unverified keys from a snapshot (`_LeaseKeys.unverified`)."""
        self._expiry_buckets: dict[int, list[int]] = {}
        """Maps each expiry bucket (`LEASE_BUCKET_MS` wide) to the leases that a grant or renewal scheduled to expire in
        it."""
        self._bucket_heap: list[int] = []
        """Min-heap of the expiry bucket numbers."""
        self._expired: dict[int, None] = {}
        """Leases that the last scan found to be expired."""
        self.outages: list[LeaderOutage] = []
        """Periods without a leader, oldest first."""
        self.leader_term = 0
        """Term of the leader that last proposed the cluster time."""
        self._pin_count = 0
        """Number of snapshots in progress that need to know which keys had a lease when they started."""
        self._detached_keys: list[tuple[int, bytes]] = []
        """(lease ID, key) pairs that were detached while a snapshot was in progress."""
        self.pending_renewals: dict[int, int] = {}
        """Maps each lease granted or renewed after the last uptime proposal to the log index of that grant or renewal.
        Ordered by index."""
        self.unused = UnusedLeaseFinder()

    def __len__(self) -> int:
        return len(self.all)

    def grant(self, lease_id: int, ttl_s: int, now_ms: int, index: int = 0) -> None:
        """Creates a lease. `index` is the log index of the grant. In cluster version 2 it is 0, and the TTL starts at
        the cluster time `now_ms`. Raises FailedPrecondition, OutOfRange or ResourceExhausted."""
        if ttl_s > TTL_S_MAX:
            raise errors.lease_ttl_too_large()
        if lease_id in self.all:
            raise errors.lease_exists()
        if len(self.all) >= constants.LEASES_MAX:
            raise ResourceExhausted(f"there are {constants.LEASES_MAX} leases already")
        if index:
            self._mark_renewed(lease_id, ttl_s, index)
        else:
            self._store_lease(lease_id, Lease(ttl_s, now_ms + ttl_s * 1000))

    def restore(self, lease_id: int, ttl_s: int, index: int) -> None:
        """Recreates a lease that this datacenter has lost, unless it exists. `LEASES_MAX` does not apply, because the
        lease's keys would otherwise never expire."""
        if lease_id not in self.all:
            self._mark_renewed(lease_id, ttl_s, index)

    def _mark_renewed(self, lease_id: int, ttl_s: int, index: int) -> None:
        self.all[lease_id] = Lease(ttl_s, EXPIRY_PENDING_MS)
        self.pending_renewals.pop(lease_id, None)
        self.pending_renewals[lease_id] = index

    def _store_lease(self, lease_id: int, lease: Lease) -> None:
        self.all[lease_id] = lease
        self._schedule_expiry_check(lease_id, lease.expires_ms)

    def _schedule_expiry_check(self, lease_id: int, at_ms: int) -> None:
        bucket = at_ms // constants.LEASE_BUCKET_MS
        if (bucket_leases := self._expiry_buckets.get(bucket)) is None:
            bucket_leases = self._expiry_buckets[bucket] = []
            heappush(self._bucket_heap, bucket)
        bucket_leases.append(lease_id)

    def switch_to_uptime(self, index: int) -> None:
        """Switches leases to expiry by uptime, starting at log entry `index`. Every lease restarts its full TTL,
        because the previous expiry times came from the clocks of several hosts and may be inaccurate."""
        self.outages, self.leader_term = [], 0
        self._expiry_buckets = {}
        self._bucket_heap = []
        self._expired = {}
        for lease_id in sorted(self.all):
            self._mark_renewed(lease_id, self.all[lease_id].ttl_s, index)

    def start_pending_ttls(self, index: int, uptime_ms: int) -> None:
        """Starts the full TTL at `uptime_ms` for all leases granted or renewed up to log index `index`. This is safe
        because the leader had applied that index before it read its clock."""
        while self.pending_renewals:
            lease_id, renewed_at = next(iter(self.pending_renewals.items()))
            if renewed_at > index:
                break
            del self.pending_renewals[lease_id]
            ttl_s = self.all[lease_id].ttl_s
            self._store_lease(lease_id, Lease(ttl_s, uptime_ms + ttl_s * 1000))
            if lease_id not in self._keys:
                self.unused.await_write(lease_id, uptime_ms)
        self.find_expired(uptime_ms, 0)

    def remaining_ms(self, lease: Lease, now_ms: int) -> int:
        """Returns the time until a lease expires unless it is renewed. `now_ms` is the uptime, or the cluster time in
        cluster version 2."""
        return (
            lease.ttl_s * 1000 if lease.expires_ms == EXPIRY_PENDING_MS else max(0, self.expiry_time_ms(lease) - now_ms)
        )

    def record_time_advance(self, before_ms: int, now_ms: int, term: int) -> None:
        """Records a leader outage if the cluster time advanced so far that there was no leader or the leader's process
        stalled. `term` is the term of the proposing leader. Used only in cluster version 2."""
        if not self.all:
            return
        is_new_leader, self.leader_term = term != self.leader_term, term
        if now_ms - before_ms <= (constants.LEASE_LEADERLESS_GAP_MS if is_new_leader else constants.LEASE_STALL_GAP_MS):
            return
        self.outages.append(LeaderOutage(now_ms, now_ms - before_ms))
        if len(self.outages) > constants.LEASE_PAUSES_MAX:
            first, second = self.outages[:2]
            self.outages[:2] = [LeaderOutage(second.end_ms, first.duration_ms + second.duration_ms)]

    def expiry_time_ms(self, lease: Lease) -> int:
        """Returns the expiry time of a lease in milliseconds, extended by the leader outages during which it could not
        be renewed."""
        renewed_ms, lost_ms = lease.expires_ms - lease.ttl_s * 1000, 0
        for outage in reversed(self.outages):
            if outage.end_ms <= renewed_ms:
                break
            lost_ms += min(outage.duration_ms, outage.end_ms - renewed_ms)
        return lease.expires_ms + lost_ms

    def find_expired(self, now_ms: int, limit: int) -> list[int]:
        """Returns the IDs of up to `limit` expired leases (see `LeaseReads.find_expired_leases`). The cost depends only
        on the number of leases that expired or were renewed since the last call."""
        while self._bucket_heap and self._bucket_heap[0] < now_ms // constants.LEASE_BUCKET_MS:
            for lease_id in self._expiry_buckets.pop(heappop(self._bucket_heap)):
                if self._check_expired(lease_id, now_ms):
                    self._expired[lease_id] = None
        expired_ids: list[int] = []
        for lease_id in list(islice(self._expired, constants.LEASE_SCAN_MAX)):
            if len(expired_ids) >= limit:
                break
            if self._check_expired(lease_id, now_ms):
                expired_ids.append(lease_id)
            else:
                del self._expired[lease_id]
        return expired_ids

    def _check_expired(self, lease_id: int, now_ms: int) -> bool:
        lease = self.all.get(lease_id)
        if lease is None or lease.expires_ms > now_ms:  # a renewed lease is checked again in a later bucket
            return False
        if (end_ms := self.expiry_time_ms(lease)) <= now_ms:
            return True
        self._schedule_expiry_check(lease_id, end_ms)
        return False

    def renew(self, lease_ids: Iterable[int], now_ms: int, index: int = 0) -> int:
        """Restarts the full TTL of the listed leases, and returns how many of them exist. `now_ms` and `index` have the
        same meaning as in `grant`."""
        renewed_count = 0
        for lease_id in lease_ids:
            lease = self.all.get(lease_id)
            if lease is not None:
                renewed_count += 1
                if index:
                    self._mark_renewed(lease_id, lease.ttl_s, index)
                else:
                    self._store_lease(
                        lease_id, lease._replace(expires_ms=max(lease.expires_ms, now_ms + lease.ttl_s * 1000))
                    )
        return renewed_count

    def check_exists(self, lease_id: int) -> None:
        """Raises NotFound if the lease does not exist."""
        if lease_id not in self.all:
            raise errors.lease_not_found()

    def _update_attached_keys(self, changes: Iterable[LeaseChange]) -> None:
        """Updates the keys attached to each lease after a write."""
        for key, old_lease, new_lease in changes:
            if old_lease != new_lease and (keys := self._keys.get(old_lease)) is not None:
                keys.verified.discard(key)
                if not keys:
                    self.unused.abandon(old_lease)
                if self._pin_count:
                    self._detached_keys.append((old_lease, key))
            if new_lease:
                self._keys.setdefault(new_lease, _LeaseKeys()).verified.add(key)
                self.unused.discard(new_lease)

    def next_unverified_keys(self, lease_id: int = 0) -> list[bytes]:
        """Returns the keys that the next `verify_keys` call for this lease will read. With lease ID 0, returns those
        for the next `verify_next_batch` call."""
        unverified: list[bytes] = []
        for candidate_id in [lease_id] if lease_id else reversed(self._unverified_leases):
            if (keys := self._keys.get(candidate_id)) is not None:
                unverified += islice(keys.unverified, constants.KV_CHUNK_KEYS)
            if len(unverified) >= _VERIFY_BATCH_KEYS:
                break
        return unverified

    def verify_keys(self, lease_id: int) -> bool:
        """Checks whether a batch of keys restored from a snapshot is still attached to this lease. Returns False if no
        unverified keys were left. Call it until it returns False before calling `attached_keys`."""
        keys = self._keys.get(lease_id)
        if keys is None or not keys.unverified:
            return False
        batch = list(islice(keys.unverified, constants.KV_CHUNK_KEYS))
        for key, version in zip(batch, self._store.keys.get_latest_many(batch, skip_values=True), strict=True):
            if version is not None and version.lease == lease_id:
                keys.verified.add(key)
        keys.unverified.difference_update(batch)
        if not keys:
            self.unused.abandon(lease_id)
        return True

    def verify_next_batch(self) -> bool:
        """Verifies a batch of unverified keys across all leases. Returns whether more remain."""
        budget = _VERIFY_BATCH_KEYS
        while self._unverified_leases and budget > 0:
            keys = self._keys.get(self._unverified_leases[-1])
            budget -= 0 if keys is None else len(keys.unverified)
            if not self.verify_keys(self._unverified_leases[-1]):
                self._unverified_leases.pop()
        return bool(self._unverified_leases)

    def attached_keys(self, lease_id: int) -> list[bytes]:
        """Returns the keys currently attached to a lease, in arbitrary order."""
        keys = self._keys.get(lease_id)
        names = [] if keys is None else list(keys.verified)
        if not isinstance(self._store.keys, DeferredDeletion):
            return names
        # A deferred deletion may have deleted some keys without detaching them from the lease yet.
        versions = self._store.keys.get_latest_many(names, skip_values=True)
        return [key for key, version in zip(names, versions, strict=True) if version and version.lease == lease_id]

    def has_keys(self, lease_id: int) -> bool:
        """Returns whether a lease has keys, with the same result on every node. It may read them from disk."""
        while self.verify_keys(lease_id):
            pass
        return bool(self.attached_keys(lease_id))

    def remove_leaked(self, uptime_ms: int) -> None:
        """Removes the leases that earlier releases have leaked. Runs once, on the upgrade to cluster version 9."""
        idle_leases = (
            (lease_id, lease.ttl_s)
            for lease_id, lease in self.all.items()
            if lease.expires_ms - lease.ttl_s * 1000 <= uptime_ms - _LEAKED_IDLE_MS_MIN and not self.has_keys(lease_id)
        )
        for lease_id in select_leaked_leases(idle_leases):
            self.remove(lease_id)

    def remove(self, lease_id: int) -> None:
        """Removes a revoked or expired lease."""
        del self.all[lease_id]
        self.pending_renewals.pop(lease_id, None)
        self._expired.pop(lease_id, None)
        self.unused.discard(lease_id)
        self._retain_detached_keys(lease_id)
        self._keys.pop(lease_id, None)

    # --- Lease attachments, for snapshots that do not contain the keys themselves

    def pin_keys(self) -> None:
        """Retains the current key-to-lease attachments, so that `iter_pinned_keys` returns all of them until
        `unpin_keys` is called."""
        self._pin_count += 1

    def unpin_keys(self) -> None:
        self._pin_count -= 1
        if not self._pin_count:
            self._detached_keys = []

    def _retain_detached_keys(self, lease_id: int) -> None:
        if self._pin_count and lease_id in self._keys:
            self._detached_keys += [(lease_id, key) for key in self._keys[lease_id].all]

    def iter_pinned_keys(self, lock: AbstractContextManager[object]) -> Iterator[tuple[int, bytes]]:
        """Yields (lease ID, key) for every key that had a lease when `pin_keys` was called. It may also yield
        additional pairs and duplicates."""
        with lock:
            lease_ids = list(self._keys)
        for first in range(0, len(lease_ids), constants.KV_CHUNK_KEYS):
            with lock:
                chunk = lease_ids[first : first + constants.KV_CHUNK_KEYS]
                pairs = [
                    (lease_id, key) for lease_id in chunk if lease_id in self._keys for key in self._keys[lease_id].all
                ]
            yield from pairs
        with lock:  # must be last, to include the pairs detached during the iteration
            pairs = list(self._detached_keys)
        yield from pairs

    def load(self, leased: Iterable[tuple[int, bytes]], uptime_ms: int) -> None:
        """Rebuilds the expiry queue and key attachments after leases were read from a snapshot. `leased` contains
        (lease ID, key) for each key with a lease. Raises ValueError."""
        if {lease_id for lease_id, lease in self.all.items() if lease.expires_ms == EXPIRY_PENDING_MS} != set(
            self.pending_renewals
        ):
            raise ValueError(
                "cannot determine when some leases were renewed: the pending renewals do not match the leases without "
                "an expiry time"
            )
        for lease_id, lease in self.all.items():
            if lease.expires_ms != EXPIRY_PENDING_MS:
                self._store_lease(lease_id, lease)
        for owner, key in leased:
            if owner in self.all:
                self._keys.setdefault(owner, _LeaseKeys()).unverified.add(key)
        self._unverified_leases = list(self._keys)
        for lease_id in self.all:
            if lease_id not in self._keys:
                self.unused.await_write(lease_id, uptime_ms)


# --- Bodies of the LEASE_* and UPTIME commands (big endian)


def encode_lease_grant(now_ms: int, request: bytes) -> bytes:
    """Encodes the body of a LEASE_GRANT command: `u64 now | etcdserverpb.LeaseGrantRequest`."""
    return _TIMESTAMP_LAYOUT.pack(now_ms) + request


def decode_lease_grant(body: memoryview) -> tuple[int, rpc_pb2.LeaseGrantRequest]:
    """Decodes the body of a LEASE_GRANT command. Raises InvalidArgument."""
    if len(body) < _TIMESTAMP_LAYOUT.size:
        raise InvalidArgument("now", "is truncated")
    try:
        request = rpc_pb2.LeaseGrantRequest.FromString(bytes(body[_TIMESTAMP_LAYOUT.size :]))
    except DecodeError:
        raise InvalidArgument("request", "is not a LeaseGrantRequest") from None
    if request.TTL < 0:
        raise InvalidArgument("TTL", f"{request.TTL} is negative")
    return _TIMESTAMP_LAYOUT.unpack_from(body)[0], request


class UptimeProposal(NamedTuple):
    """The body of an UPTIME command, with which the leader advances the cluster uptime (the total time with a leader),
    by which leases expire."""

    term: int
    """Term of the proposing leader. A deposed leader's proposal that is applied in a later term is ignored."""
    applied_index: int
    """Index of the last entry that the leader had applied when it read its clock."""
    uptime_ms: int


def encode_uptime(proposal: UptimeProposal, expired_ids: Iterable[int]) -> bytes:
    """Encodes the body of an UPTIME command: `u64 term | u64 index | u64 uptime (ms) | i64 lease…`. The command revokes
    the listed leases if they have expired or, from cluster version 9, are unused (`unused_leases.py`)."""
    return b"".join((_PROPOSAL_LAYOUT.pack(*proposal), *map(_LEASE_ID_LAYOUT.pack, expired_ids)))


def decode_uptime(body: memoryview) -> tuple[UptimeProposal, list[int]]:
    """Decodes the body of an UPTIME command. Raises InvalidArgument."""
    if len(body) < _PROPOSAL_LAYOUT.size or (len(body) - _PROPOSAL_LAYOUT.size) % _LEASE_ID_LAYOUT.size:
        raise InvalidArgument("uptime", f"{len(body)} bytes is not a valid length for an uptime and a lease list")
    expired_ids = [lease_id for (lease_id,) in _LEASE_ID_LAYOUT.iter_unpack(body[_PROPOSAL_LAYOUT.size :])]
    return UptimeProposal._make(_PROPOSAL_LAYOUT.unpack_from(body)), expired_ids


def encode_lease_ids(now_ms: int, lease_ids: Iterable[int]) -> bytes:
    """Encodes the body of a LEASE_KEEP or LEASE_EXPIRE command: `u64 now | i64 lease…`."""
    return b"".join((_TIMESTAMP_LAYOUT.pack(now_ms), *map(_LEASE_ID_LAYOUT.pack, lease_ids)))


def decode_lease_ids(body: memoryview) -> tuple[int, list[int]]:
    """Decodes the body of a LEASE_KEEP or LEASE_EXPIRE command. Raises InvalidArgument."""
    if len(body) < _TIMESTAMP_LAYOUT.size or (len(body) - _TIMESTAMP_LAYOUT.size) % _LEASE_ID_LAYOUT.size:
        raise InvalidArgument("leases", f"{len(body)} bytes is not a valid length for a lease list")
    return _TIMESTAMP_LAYOUT.unpack_from(body)[0], [
        lease_id for (lease_id,) in _LEASE_ID_LAYOUT.iter_unpack(body[_TIMESTAMP_LAYOUT.size :])
    ]


# --- Snapshot encoding

_TERM_LAYOUT: Final = struct.Struct(">Q")
_OUTAGE_LAYOUT: Final = struct.Struct(">QQ")
LEASE_LAYOUT: Final = struct.Struct(">qqQ")
RENEWED_LAYOUT: Final = struct.Struct(">qQ")
UPTIME_LAYOUT: Final = struct.Struct(">Q")


def encode_lease_records(leases: dict[int, Lease]) -> Iterator[bytes]:
    """Yields a snapshot record for each lease in ID order: `i64 lease | i64 TTL (s) | u64 expiry (ms)`."""
    return (LEASE_LAYOUT.pack(lease_id, *leases[lease_id]) for lease_id in sorted(leases))


def encode_outages(leases: LeaseTable) -> bytes:
    """Encodes the leader outages for a snapshot as `u64 term | (u64 end (ms) | u64 duration (ms))…`. The result is
    empty from cluster version 3, or if no leader has proposed the time while leases existed."""
    if not leases.leader_term:
        return b""
    return _TERM_LAYOUT.pack(leases.leader_term) + b"".join(_OUTAGE_LAYOUT.pack(*outage) for outage in leases.outages)


def load_leader_outages(leases: LeaseTable, payload: bytes) -> None:
    (leases.leader_term,) = _TERM_LAYOUT.unpack_from(payload)
    leases.outages += map(LeaderOutage._make, _OUTAGE_LAYOUT.iter_unpack(payload[_TERM_LAYOUT.size :]))
