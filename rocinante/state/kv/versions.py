"""Basic types and helpers shared by the key-value store: key versions, changes and key ranges."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import repeat
from operator import eq, gt, itemgetter, lt, ne
from typing import Any, Final, NamedTuple, Protocol

from rocinante import native
from rocinante.pb.etcd import kv_pb2, rpc_pb2

FROM_KEY: Final = b"\0"
"""The range end that selects all keys from the start key on."""
VERSION_BYTES_BESIDE: Final = 200
"""Memory overhead of one version, in addition to its key and value."""
_KVS: Final = rpc_pb2.RangeResponse.DESCRIPTOR.fields_by_name["kvs"].number
_TUPLE: Final[Any] = tuple.__new__
"""Constructs named tuples without running Python code for each one."""
main_of = itemgetter(0)
Lock = AbstractContextManager[object]
"""The state machine lock. Methods with a `lock` parameter acquire it only briefly. All other methods require the caller
to hold it."""
NO_LOCK: Final = nullcontext()


class _Unread(bytes):
    """Type of the `UNREAD` sentinel."""


UNREAD: Final[bytes] = _Unread()
"""Placeholder for a value that is on disk and has not been read yet. Compare by identity."""


class Version(NamedTuple):
    """One version of a key. A tombstone has `value` None and `version` 0."""

    main: int
    sub: int
    create: int
    version: int
    value: bytes | None
    lease: int


ABSENT: Final = Version(0, 0, 0, 0, b"", 0)
"""The version that a transaction comparison sees for a missing key."""
HOLDS: Final[tuple[Callable[[Any, Any], bool], ...]] = (eq, gt, lt, ne)
"""The comparison operators of a transaction, indexed by etcd's CompareResult."""
Pair = tuple[bytes, Version]


class Change(NamedTuple):
    """A new version of a key, together with its previous version, if any."""

    key: bytes
    version: Version
    previous: Version | None

    def event(self) -> kv_pb2.Event:
        """Converts the change to an etcd watch event. For a deletion, `kv` contains only the key and mod_revision."""
        key, version, previous = self
        event = kv_pb2.Event()
        if version.value is None:
            event.type = kv_pb2.Event.DELETE
            event.kv.key = key
            event.kv.mod_revision = version.main
        else:
            fill(event.kv, key, version)
        if previous is not None:
            fill(event.prev_kv, key, previous)
        return event


class Span(NamedTuple):
    """A key range, with the same semantics as in etcd requests."""

    start: bytes
    end: bytes
    includes_start: bool = True

    def has(self, key: bytes) -> bool:
        return key >= self.start and (self.end == FROM_KEY or key < self.end)


def deletions(keys: Sequence[bytes], previous: Iterable[Version | None], main: int, first: int) -> list[Change]:
    """Builds the tombstone changes for `keys` in revision `main`, numbered from `first_sub`. `previous` has their
    previous versions.

    There may be a million keys, so no Python code runs per key."""
    numbers = range(first, first + len(keys))
    fields = zip(repeat(main), numbers, repeat(0), repeat(0), repeat(None), repeat(0))
    return list(map(_TUPLE, repeat(Change), zip(keys, map(_TUPLE, repeat(Version), fields), previous, strict=True)))


def births(changes: Iterable[Change]) -> int:
    """Returns the number of keys that `changes` create minus the number that they delete."""
    numbers = [version.version for _, version, _ in changes]
    return numbers.count(1) - numbers.count(0)


def version_at(versions: list[Version], revision: int) -> Version | None:
    """Returns the version of a key that was current at `revision`, or None if the key did not exist or was deleted."""
    newest = versions[-1]
    if newest.main > revision:
        at = bisect_right(versions, revision, key=main_of) - 1
        if at < 0:
            return None
        newest = versions[at]
    return newest if newest.value is not None else None


def versions_between(versions: list[Version], after: int, until: int) -> list[Version]:
    """Returns the versions of a key with revisions greater than `after` and at most `until`. Uses binary search, so it
    stays fast for a key with a million versions."""
    return versions[bisect_right(versions, after, key=main_of) : bisect_right(versions, until, key=main_of)]


def retained(versions: list[Version], compacted: int, revision: int) -> list[Version]:
    """Returns the versions of a key that are still needed at `revision` after a compaction at `compacted`. The result
    is the same on all nodes."""
    first = max(0, bisect_right(versions, compacted, key=main_of) - 1)
    last = bisect_right(versions, revision, key=main_of)
    kept = versions[first:last]
    if kept and kept[0].value is None and kept[0].main < compacted:
        del kept[0]
    return kept


def size_bytes(key: bytes, version: Version) -> int:
    """Returns the approximate size of one version in memory."""
    return VERSION_BYTES_BESIDE + len(key) + len(version.value or b"")


class Ranges(Protocol):
    """A store whose key ranges can be read in chunks."""
    def piece(
        self, span: Span, revision: int, lock: Lock, *, heads: bool = False, keys_max: int = 0
    ) -> tuple[list[Pair], Span | None]:
        """Returns the first keys of a range at `revision` and the remaining range, like `KeyBackend.read_chunk`."""


def all_heads(keys: Ranges, span: Span, revision: int) -> tuple[list[bytes], list[Version]]:
    """Returns all keys in a range at `revision` and their versions. Values may be `UNREAD`. The caller must hold the
    state machine lock."""
    names: list[bytes] = []
    versions: list[Version] = []
    rest: Span | None = span
    while rest is not None:
        pairs, rest = keys.piece(rest, revision, NO_LOCK, heads=True)
        names += [name for name, _ in pairs]
        versions += [version for _, version in pairs]
    return names, versions


def laid_over(older: list[Pair], recent: dict[bytes, Version | None], last: bytes | None) -> list[Pair]:
    """Merges the sorted keys of two storage layers up to `last_key` (None for all), omitting deleted keys. Versions in
    `recent` take precedence."""
    found: Iterable[tuple[bytes, Version | None]] = older or recent.items()
    if older and recent:
        versions = {**dict(older), **recent}
        found = [(name, versions[name]) for name in sorted(versions)]
    return [
        (name, version)
        for name, version in found
        if version is not None and version.value is not None and (last is None or name <= last)
    ]


def fill(message: kv_pb2.KeyValue, key: bytes, version: Version, *, keys_only: bool = False) -> None:
    """Copies a key and its version into an empty KeyValue message. The version must not be a tombstone. Assigning
    fields is twice as fast as passing them to the constructor."""
    main, _, create, number, value, lease = version
    message.key = key
    message.create_revision = create
    message.mod_revision = main
    message.version = number
    if value and not keys_only:
        message.value = value
    if lease:
        message.lease = lease


def add_all(
    answer: rpc_pb2.RangeResponse | rpc_pb2.DeleteRangeResponse, pairs: list[Pair], *, keys_only: bool = False
) -> None:
    """Appends `pairs` to the `kvs` of a RangeResponse or the `prev_kvs` of a DeleteRangeResponse."""
    name = "kvs" if isinstance(answer, rpc_pb2.RangeResponse) else "prev_kvs"
    field = answer.DESCRIPTOR.fields_by_name[name].number
    answer.MergeFromString(native.compiled.encode_pairs(pairs, field, keys_only))


def encoded(pairs: list[Pair], *, keys_only: bool = False) -> bytes:
    """Returns a serialized RangeResponse that contains only the given key-value pairs."""
    return native.compiled.encode_pairs(pairs, _KVS, keys_only)
