"""Exports this cluster's keys, leases, users and roles as a database file that etcd accepts as a snapshot.

Key versions are stored in revision order. Members are omitted, because `etcdctl snapshot restore` defines new ones.
Passwords are omitted too, because etcd could not verify the secrets stored here, so authentication is disabled in the
file."""

import struct
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError
from hashlib import sha256
from threading import Event
from typing import Final, NamedTuple

import google_crc32c
import numpy as np
from numpy.typing import NDArray

from rocinante.limits import KIB
from rocinante.pb.etcd import auth_pb2, kv_pb2, lease_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd.bbolt import (
    BboltBucket,
    BboltDatabase,
    BucketItemChunk,
    Item,
    chunk_items,
)
from rocinante.state.auth_store import ROOT, AuthStore
from rocinante.state.kv import errors
from rocinante.state.kv.revision_scan import VersionPositions
from rocinante.state.kv.versions import fill_key_value
from rocinante.state.leases import Lease
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState

CHUNK_BYTES: Final = 256 * KIB
_U64: Final = struct.Struct(">Q")
_I64: Final = struct.Struct(">q")
_REVISION: Final = struct.Struct(">qcq")
_TOMBSTONE: Final = b"t"
_KEY_BUCKET: Final = b"key"
_EMPTY_BUCKETS: Final = (b"alarm", b"cluster", b"members", b"members_removed")
"""Buckets that etcd reads at startup, so they must exist even though they are empty."""


class EtcdSnapshotStream:
    """Produces the responses of a `Snapshot` call: the database file, followed by its SHA-256 hash. Must be closed
    after use."""

    def __init__(self) -> None:
        self._canceled = Event()
        self._release: Callable[[], None] = lambda: None
        self._remaining_bytes = 0
        self._chunks: Iterator[bytes] = iter(())
        self._hash = sha256()
        self._is_finished = False

    def prepare(self, state: StateMachine) -> None:
        """Freezes the state and computes the layout of the file. Must not run on the event loop.

        Reads every key version and keeps a few tens of bytes for each, while the state machine continues to apply
        commands. Raises ResourceExhausted or StorageError."""
        with state.freeze() as frozen:
            state.flush_keys(frozen.revision)
            versions = _KeyVersions(frozen, frozen.revision, self._canceled)
            self._release = versions.release
            other_buckets = (
                _build_lease_bucket(frozen.leases),
                _build_meta_bucket(frozen),
                *_build_auth_buckets(frozen.auth_store),
            )
        if self._canceled.is_set():
            self._release()
        database = BboltDatabase([BboltBucket(_KEY_BUCKET, versions.chunks, versions.key), *other_buckets])
        self._remaining_bytes = database.size_bytes
        self._chunks = database.chunks(CHUNK_BYTES)

    def next_response(self) -> bytes:
        """Returns the next serialized response, or b"" after the last one. Must not run on the event loop."""
        if self._is_finished:
            return b""
        chunk = next(self._chunks, b"")
        self._hash.update(chunk)
        self._remaining_bytes -= len(chunk)
        self._is_finished = not chunk
        response = pb.SnapshotResponse(remaining_bytes=self._remaining_bytes, blob=chunk or self._hash.digest())
        return response.SerializeToString()

    def close(self) -> None:
        """Cancels this call's reads in progress and allows the keys on disk to be compacted again."""
        self._canceled.set()
        self._release()


class HashKvResult(NamedTuple):
    hash: int
    compacted: int


def compute_keys_hash(state: StateMachine, revision: int, canceled: Event) -> HashKvResult:
    """Computes the `HashKV` result that an etcd with the same keys would return at a revision (0 for the current one).

    Must not run on the event loop. Setting `canceled` aborts the computation. Raises OutOfRange, ResourceExhausted or
    StorageError."""
    with state.freeze() as frozen:
        if revision > frozen.revision:
            raise errors.future_revision()
        if 0 < revision < frozen.compacted:
            raise errors.compacted()
        state.flush_keys(frozen.revision)
        versions = _KeyVersions(frozen, revision or frozen.revision, canceled, _select_hashed_versions)
    try:
        checksum = google_crc32c.value(_KEY_BUCKET)
        for chunk in versions.chunks():
            checksum = google_crc32c.extend(checksum, chunk.content)
    finally:
        versions.release()
    return HashKvResult(checksum, frozen.compacted)


def _select_hashed_versions(located: VersionPositions, compacted: int) -> NDArray[np.bool_]:
    """Returns a mask of the key versions that etcd's `kvHasher` includes in the hash.

    Of the versions up to the compacted revision, only the live ones count, unless there are no live versions at all. A
    deletion at the compacted revision is excluded, because it is kept only for watches."""
    deletions = located.is_deletion
    is_live = located.is_latest & ~deletions
    is_hashed = (located.mains > compacted) | is_live | (not is_live.any())
    mask: NDArray[np.bool_] = is_hashed & ~(deletions & (located.mains == compacted))
    return mask


def _encode_revision(main: int, sub: int = 0) -> bytes:
    return _REVISION.pack(main, b"_", sub)


class _KeyVersions:
    """The key versions in etcd's storage format, in revision order. They stay pinned until `release` is called."""

    def __init__(
        self,
        frozen: FrozenState,
        revision: int,
        canceled: Event,
        select: Callable[[VersionPositions, int], NDArray[np.bool_]] | None = None,
    ) -> None:
        """Collects the key versions that are needed at `revision`. The optional `select` function gets them with the
        compacted revision and returns a mask of those to keep."""
        self._canceled = canceled
        located = frozen.locate_versions(revision, self._iter_until_canceled)
        mask = None if select is None else select(located, frozen.compacted)
        (self._positions, self._read), self.release = frozen.order_by_revision(located, mask)

    def _iter_until_canceled[T](self, items: Iterable[T]) -> Iterator[T]:
        for item in items:
            if self._canceled.is_set():
                raise CancelledError
            yield item

    def key(self, position: int) -> bytes:
        places = self._positions
        name = _encode_revision(int(places.mains[position]), int(places.subs[position]))
        return name + _TOMBSTONE if places.is_deletion[position] else name

    def chunks(self) -> Iterator[BucketItemChunk]:
        return self._iter_until_canceled(chunk_items(self._iter_items()))

    def _iter_items(self) -> Iterator[Item]:
        for key, version in self._read():
            message, name = kv_pb2.KeyValue(), _REVISION.pack(version[0], b"_", version[1])
            if version.value is None:
                message.key = key
                name += _TOMBSTONE
            else:
                fill_key_value(message, key, version)
            yield name, message.SerializeToString()


def _build_lease_bucket(leases: dict[int, Lease]) -> BboltBucket:
    """Builds the lease bucket. Each lease has its full TTL, as after any restart of etcd."""
    # Keys sort as unsigned integers, so negative IDs come last.
    order = np.sort(np.fromiter(leases, np.int64, len(leases)).view(np.uint64)).view(np.int64)

    def build_lease_item(position: int) -> Item:
        lease_id = int(order[position])
        return _I64.pack(lease_id), lease_pb2.Lease(ID=lease_id, TTL=leases[lease_id].ttl_s).SerializeToString()

    return BboltBucket(
        b"lease",
        lambda: chunk_items(map(build_lease_item, range(len(order)))),
        lambda position: build_lease_item(position)[0],
    )


def _build_meta_bucket(frozen: FrozenState) -> BboltBucket:
    items = {b"consistent_index": _U64.pack(frozen.index), b"term": _U64.pack(frozen.term)}
    if frozen.compacted > 0:
        items |= dict.fromkeys((b"finishedCompactRev", b"scheduledCompactRev"), _encode_revision(frozen.compacted))
    return _build_small_bucket(b"meta", items)


def _build_auth_buckets(accounts: AuthStore) -> list[BboltBucket]:
    users, roles = {}, {}
    for name, user in accounts.users.items():
        options = auth_pb2.UserAddOptions(no_password=not user.password_hash)
        users[name.encode()] = auth_pb2.User(name=name.encode(), roles=user.roles, options=options).SerializeToString()
    for name, grants in accounts.roles.items():
        # Enum as int.
        permissions = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]
        roles[name.encode()] = auth_pb2.Role(name=name.encode(), keyPermission=permissions).SerializeToString()
    if users:
        roles.setdefault(ROOT.encode(), auth_pb2.Role(name=ROOT.encode()).SerializeToString())
    auth_items = {b"authEnabled": b"\0", b"authRevision": _U64.pack(accounts.revision)}
    buckets = {b"auth": auth_items, b"authUsers": users, b"authRoles": roles, **{name: {} for name in _EMPTY_BUCKETS}}
    return [_build_small_bucket(name, items) for name, items in buckets.items()]


def _build_small_bucket(name: bytes, items: dict[bytes, bytes]) -> BboltBucket:
    ordered = sorted(items.items())
    return BboltBucket(name, lambda: chunk_items(ordered), lambda position: ordered[position][0])
