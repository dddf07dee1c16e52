"""Exports this cluster's keys, leases, users and roles as a database file that etcd accepts as a snapshot.

Key versions are stored in revision order. Members are omitted, because `etcdctl snapshot restore` defines new ones.
Passwords are omitted too, because etcd could not verify the secrets stored here, so authentication is disabled in the
file."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError
from hashlib import sha256
from threading import Event
from typing import Final, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante import native
from rocinante.limits import KIB
from rocinante.pb.etcd import auth_pb2, kv_pb2, lease_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.etcd.bbolt import Bucket, Database, Item, Piece, giving_way, pieces_of
from rocinante.state.auth_store import ROOT, Accounts
from rocinante.state.kv import errors
from rocinante.state.kv.revision_scan import Located
from rocinante.state.kv.versions import fill
from rocinante.state.leases import Lease
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState

CHUNK_BYTES: Final = 256 * KIB
_U64: Final = struct.Struct(">Q")
_I64: Final = struct.Struct(">q")
_REVISION: Final = struct.Struct(">qcq")
_TOMBSTONE: Final = b"t"
T = TypeVar("T")
_KEYS: Final = b"key"
_EMPTY: Final = (b"alarm", b"cluster", b"members", b"members_removed")
"""Buckets that etcd reads at startup, so they must exist even though they are empty."""


class SnapshotAnswers:
    """Produces the responses of a `Snapshot` call: the database file, followed by its SHA-256 hash. Must be closed
    after use."""

    def __init__(self) -> None:
        self._over = Event()
        self._release: Callable[[], None] = lambda: None
        self._left_bytes = 0
        self._chunks: Iterator[bytes] = iter(())
        self._hash = sha256()
        self._is_over = False

    def begin(self, state: StateMachine) -> None:
        """Freezes the state and computes the layout of the file. Must not run on the event loop.

        Reads every key version and keeps a few tens of bytes for each, while the state machine continues to apply
        commands. Raises ResourceExhausted or StorageError."""
        with state.freeze() as frozen:
            state.write_keys(frozen.revision)
            versions = _Versions(frozen, frozen.revision, self._over)
            self._release = versions.release
            others = (_leases(frozen.leases), _meta(frozen), *_accounts(frozen.accounts))
        if self._over.is_set():
            self._release()
        made = Database([Bucket(_KEYS, versions.pieces, versions.key), *others])
        self._left_bytes = made.size_bytes
        self._chunks = made.chunks(CHUNK_BYTES)

    def next(self) -> bytes:
        """Returns the next serialized response, or b"" after the last one. Must not run on the event loop."""
        if self._is_over:
            return b""
        chunk = next(self._chunks, b"")
        self._hash.update(chunk)
        self._left_bytes -= len(chunk)
        self._is_over = not chunk
        answer = pb.SnapshotResponse(remaining_bytes=self._left_bytes, blob=chunk or self._hash.digest())
        return answer.SerializeToString()

    def close(self) -> None:
        """Cancels this call's reads in progress and allows the keys on disk to be compacted again."""
        self._over.set()
        self._release()


class KeysHash(NamedTuple):
    hash: int
    compacted: int


def hash_of_keys(state: StateMachine, revision: int, over: Event) -> KeysHash:
    """Computes the `HashKV` result that an etcd with the same keys would return at a revision (0 for the current one).

    Must not run on the event loop. Setting `canceled` aborts the computation. Raises OutOfRange, ResourceExhausted or
    StorageError."""
    with state.freeze() as frozen:
        if revision > frozen.revision:
            raise errors.future_revision()
        if 0 < revision < frozen.compacted:
            raise errors.compacted()
        state.write_keys(frozen.revision)
        versions = _Versions(frozen, revision or frozen.revision, over, _counted)
    try:
        hashed = native.compiled.crc32c(_KEYS, 0)
        for piece in versions.pieces():
            hashed = native.compiled.crc32c(piece.content, hashed)
    finally:
        versions.release()
    return KeysHash(hashed, frozen.compacted)


def _counted(found: Located, compacted: int) -> NDArray[np.bool_]:
    """Returns a mask of the key versions that etcd's `kvHasher` includes in the hash.

    Of the versions up to the compacted revision, only the live ones count, unless there are no live versions at all. A
    deletion at the compacted revision is excluded, because it is kept only for watches."""
    deletions = found.deletions
    holds = found.newest & ~deletions
    counted = (found.mains > compacted) | holds | (not holds.any())
    chosen: NDArray[np.bool_] = counted & ~(deletions & (found.mains == compacted))
    return chosen


def _revision(main: int, sub: int = 0) -> bytes:
    return _REVISION.pack(main, b"_", sub)


class _Versions:
    """The key versions in etcd's storage format, in revision order. They stay pinned until `release` is called."""

    def __init__(
        self,
        frozen: FrozenState,
        revision: int,
        over: Event,
        choose: Callable[[Located, int], NDArray[np.bool_]] | None = None,
    ) -> None:
        """Collects the key versions that are needed at `revision`. The optional `select` function gets them with the
        compacted revision and returns a mask of those to keep."""
        self._over = over
        found = frozen.located(revision, self._while_wanted)
        chosen = None if choose is None else choose(found, frozen.compacted)
        (self._places, self._read, self._encoded), self.release = frozen.in_order(found, chosen)
        self._key_sizes = _REVISION.size + self._places.deletions.astype(np.uint32) * len(_TOMBSTONE)

    def _while_wanted(self, found: Iterable[T]) -> Iterator[T]:
        for each in giving_way(found):
            if self._over.is_set():
                raise CancelledError
            yield each

    def key(self, number: int) -> bytes:
        places = self._places
        return _version_key(int(places.mains[number]), int(places.subs[number]), is_deletion=places.deletions[number])

    def pieces(self) -> Iterator[Piece]:
        if self._encoded is None:
            yield from pieces_of(self._items())
            return
        first = 0
        for content, each_size in self._while_wanted(self._encoded(CHUNK_BYTES)):
            sizes = np.frombuffer(each_size, np.uint32)
            yield Piece(content, self._key_sizes[first : first + len(sizes)], sizes)
            first += len(sizes)

    def _items(self) -> Iterator[Item]:
        for key, version in self._while_wanted(self._read()):
            message = kv_pb2.KeyValue()
            if version.value is None:
                message.key = key
            else:
                fill(message, key, version)
            name = _version_key(version.main, version.sub, is_deletion=version.value is None)
            yield name, message.SerializeToString()


def _version_key(main: int, sub: int, *, is_deletion: bool) -> bytes:
    return _revision(main, sub) + _TOMBSTONE if is_deletion else _revision(main, sub)


def _leases(leases: dict[int, Lease]) -> Bucket:
    """Builds the lease bucket. Each lease has its full TTL, as after any restart of etcd."""
    # Keys sort as unsigned integers, so negative IDs come last.
    order = np.sort(np.fromiter(leases, np.int64, len(leases)).view(np.uint64)).view(np.int64)

    def item(number: int) -> Item:
        identifier = int(order[number])
        return _I64.pack(identifier), lease_pb2.Lease(ID=identifier, TTL=leases[identifier].ttl_s).SerializeToString()

    return Bucket(b"lease", lambda: pieces_of(map(item, range(len(order)))), lambda number: item(number)[0])


def _meta(frozen: FrozenState) -> Bucket:
    items = {b"consistent_index": _U64.pack(frozen.index), b"term": _U64.pack(frozen.term)}
    if frozen.compacted > 0:
        items |= dict.fromkeys((b"finishedCompactRev", b"scheduledCompactRev"), _revision(frozen.compacted))
    return _small(b"meta", items)


def _accounts(accounts: Accounts) -> list[Bucket]:
    users, roles = {}, {}
    for name, user in accounts.users.items():
        options = auth_pb2.UserAddOptions(no_password=not user.secret)
        users[name.encode()] = auth_pb2.User(name=name.encode(), roles=user.roles, options=options).SerializeToString()
    for name, grants in accounts.roles.items():
        permissions = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]  # enum as int
        roles[name.encode()] = auth_pb2.Role(name=name.encode(), keyPermission=permissions).SerializeToString()
    if users:
        roles.setdefault(ROOT.encode(), auth_pb2.Role(name=ROOT.encode()).SerializeToString())
    head = {b"authEnabled": b"\0", b"authRevision": _U64.pack(accounts.revision)}
    found = {b"auth": head, b"authUsers": users, b"authRoles": roles, **{name: {} for name in _EMPTY}}
    return [_small(name, items) for name, items in found.items()]


def _small(name: bytes, items: dict[bytes, bytes]) -> Bucket:
    ordered = sorted(items.items())
    return Bucket(name, lambda: pieces_of(ordered), lambda number: ordered[number][0])
