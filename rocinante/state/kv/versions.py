"""Basic types and helpers shared by the key-value store: key versions, changes and key ranges."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

from rocinante.pb.etcd import kv_pb2, rpc_pb2

FROM_KEY: Final = b"\0"
"""The range end that selects all keys from the start key on."""
VERSION_OVERHEAD_BYTES: Final = 200
"""Memory overhead of one version, in addition to its key and value."""
new_tuple: Final[Any] = tuple.__new__
"""Constructs named tuples without running Python code for each one."""
get_main_revision = itemgetter(0)
StateLock = AbstractContextManager[object]
"""The state machine lock. Methods with a `lock` parameter acquire it only briefly. All other methods require the caller
to hold it."""
NO_LOCK: Final = nullcontext()


class _UnreadValue(bytes):
    """Type of the `UNREAD` sentinel."""


UNREAD: Final[bytes] = _UnreadValue()
"""Placeholder for a value that is on disk and has not been read yet. Compare by identity."""


class Version(NamedTuple):
    """One version of a key. A tombstone has `value` None and `version` 0."""

    main: int
    sub: int
    create: int
    version: int
    value: bytes | None
    lease: int


ABSENT_VERSION: Final = Version(0, 0, 0, 0, b"", 0)
"""The version that a transaction comparison sees for a missing key."""
VersionPair = tuple[bytes, Version]


class VersionChange(NamedTuple):
    """A new version of a key, together with its previous version, if any."""

    key: bytes
    version: Version
    previous: Version | None

    def to_event(self) -> kv_pb2.Event:
        """Converts the change to an etcd watch event. For a deletion, `kv` contains only the key and mod_revision."""
        key, version, previous = self
        event = kv_pb2.Event()
        if version.value is None:
            event.type = kv_pb2.Event.DELETE
            event.kv.key = key
            event.kv.mod_revision = version.main
        else:
            fill_key_value(event.kv, key, version)
        if previous is not None:
            fill_key_value(event.prev_kv, key, previous)
        return event


class KeySpan(NamedTuple):
    """A key range, with the same semantics as in etcd requests."""

    start: bytes
    end: bytes
    includes_start: bool = True

    def contains(self, key: bytes) -> bool:
        return key >= self.start and (self.end == FROM_KEY or key < self.end)


def build_deletions(
    keys: Sequence[bytes], previous: Iterable[Version | None], main: int, first_sub: int
) -> list[VersionChange]:
    """Builds the tombstone changes for `keys` in revision `main`, numbered from `first_sub`. `previous` has their
    previous versions.

    There may be a million keys, so no Python code runs per key."""
    subs = range(first_sub, first_sub + len(keys))
    fields = zip(repeat(main), subs, repeat(0), repeat(0), repeat(None), repeat(0))
    return list(
        map(
            new_tuple,
            repeat(VersionChange),
            zip(keys, map(new_tuple, repeat(Version), fields), previous, strict=True),
        )
    )


def count_net_created(changes: Iterable[VersionChange]) -> int:
    """Returns the number of keys that `changes` create minus the number that they delete."""
    numbers = [version.version for _, version, _ in changes]
    return numbers.count(1) - numbers.count(0)


def version_at(versions: list[Version], revision: int) -> Version | None:
    """Returns the version of a key that was current at `revision`, or None if the key did not exist or was deleted."""
    version = versions[-1]
    if version.main > revision:
        index = bisect_right(versions, revision, key=get_main_revision) - 1
        if index < 0:
            return None
        version = versions[index]
    return version if version.value is not None else None


def versions_between(versions: list[Version], after: int, until: int) -> list[Version]:
    """Returns the versions of a key with revisions greater than `after` and at most `until`. Uses binary search, so it
    stays fast for a key with a million versions."""
    return versions[
        bisect_right(versions, after, key=get_main_revision) : bisect_right(versions, until, key=get_main_revision)
    ]


def retained_versions(versions: list[Version], compacted: int, revision: int) -> list[Version]:
    """Returns the versions of a key that are still needed at `revision` after a compaction at `compacted`. The result
    is the same on all nodes."""
    first = max(0, bisect_right(versions, compacted, key=get_main_revision) - 1)
    last = bisect_right(versions, revision, key=get_main_revision)
    kept = versions[first:last]
    if kept and kept[0].value is None and kept[0].main < compacted:
        del kept[0]
    return kept


def size_in_memory(key: bytes, version: Version) -> int:
    """Returns the approximate size of one version in memory."""
    return VERSION_OVERHEAD_BYTES + len(key) + len(version.value or b"")


class KeyChunkReader(Protocol):
    """A store whose key ranges can be read in chunks."""

    def get_chunk(
        self, span: KeySpan, revision: int, lock: StateLock, *, skip_values: bool = False, keys_max: int = 0
    ) -> tuple[list[VersionPair], KeySpan | None]:
        """Returns the first keys of a range at `revision` and the remaining range, like `KeyBackend.get_chunk`."""


def read_all_versions(reader: KeyChunkReader, span: KeySpan, revision: int) -> tuple[list[bytes], list[Version]]:
    """Returns all keys in a range at `revision` and their versions. Values may be `UNREAD`. The caller must hold the
    state machine lock."""
    keys: list[bytes] = []
    versions: list[Version] = []
    rest: KeySpan | None = span
    while rest is not None:
        pairs, rest = reader.get_chunk(rest, revision, NO_LOCK, skip_values=True)
        keys += [key for key, _ in pairs]
        versions += [version for _, version in pairs]
    return keys, versions


def merge_storage_layers(
    older: list[VersionPair], recent: dict[bytes, Version | None], last_key: bytes | None
) -> list[VersionPair]:
    """Merges the sorted keys of two storage layers up to `last_key` (None for all), omitting deleted keys. Versions in
    `recent` take precedence."""
    merged: Iterable[tuple[bytes, Version | None]] = older or recent.items()
    if older and recent:
        versions = {**dict(older), **recent}
        merged = [(key, versions[key]) for key in sorted(versions)]
    return [
        (key, version)
        for key, version in merged
        if version is not None and version.value is not None and (last_key is None or key <= last_key)
    ]


def fill_key_value(message: kv_pb2.KeyValue, key: bytes, version: Version, *, keys_only: bool = False) -> None:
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


def add_key_values(
    response: rpc_pb2.RangeResponse | rpc_pb2.DeleteRangeResponse, pairs: list[VersionPair], *, keys_only: bool = False
) -> None:
    """Appends `pairs` to the `kvs` of a RangeResponse or the `prev_kvs` of a DeleteRangeResponse."""
    add = (response.kvs if isinstance(response, rpc_pb2.RangeResponse) else response.prev_kvs).add
    for key, version in pairs:
        fill_key_value(add(), key, version, keys_only=keys_only)


def encode_key_values(pairs: list[VersionPair], *, keys_only: bool = False) -> bytes:
    """Returns a serialized RangeResponse that contains only the given key-value pairs."""
    response = rpc_pb2.RangeResponse()
    add_key_values(response, pairs, keys_only=keys_only)
    return response.SerializeToString()
