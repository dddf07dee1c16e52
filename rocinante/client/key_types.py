"""Arguments and results of `client.kv`. They are not in types.py because a first import would then take longer."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from rocinante import protocol_texts
from rocinante.client.methods import Method
from rocinante.enums import NamedNumber
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.formats.duration import EXAMPLES, parse_duration
from rocinante.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from rocinante.pb.etcd import kv_pb2, rpc_pb2

KV_RANGE: Final = Method("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest, rpc_pb2.RangeResponse)
KV_PUT: Final = Method("/etcdserverpb.KV/Put", rpc_pb2.PutRequest, rpc_pb2.PutResponse)
KV_DELETE: Final = Method("/etcdserverpb.KV/DeleteRange", rpc_pb2.DeleteRangeRequest, rpc_pb2.DeleteRangeResponse)
KV_TXN: Final = Method("/etcdserverpb.KV/Txn", rpc_pb2.TxnRequest, rpc_pb2.TxnResponse)
KV_COMPACT: Final = Method("/etcdserverpb.KV/Compact", rpc_pb2.CompactionRequest, rpc_pb2.CompactionResponse)
KV_GRANT_LEASE: Final = Method("/etcdserverpb.Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest, rpc_pb2.LeaseGrantResponse)
KV_KEEP_LEASE: Final = Method(
    "/etcdserverpb.Lease/LeaseKeepAlive", rpc_pb2.LeaseKeepAliveRequest, rpc_pb2.LeaseKeepAliveResponse
)
KV_END_LEASE: Final = Method("/etcdserverpb.Lease/LeaseRevoke", rpc_pb2.LeaseRevokeRequest, rpc_pb2.LeaseRevokeResponse)
KV_WATCH: Final = Method("/etcdserverpb.Watch/Watch", rpc_pb2.WatchRequest, rpc_pb2.WatchResponse)


def to_bytes(value: bytes | str, field: str) -> bytes:
    """A key or value as bytes; text becomes UTF-8. Raises InvalidArgument naming `field`."""
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(field, f"is no valid text: {error.reason}; give bytes") from None
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise InvalidArgument(field, f"must be bytes or str, not {type(value).__name__}")


Ttl = float | timedelta | str
"""A time to live: seconds, a timedelta, or text such as `10m`."""


def seconds_of(ttl: Ttl) -> int:
    """The life of a key in whole seconds, as leases have it. Raises InvalidArgument."""
    return math.ceil(exact_seconds_of(ttl))


def exact_seconds_of(ttl: Ttl) -> float:
    """Converts a time to live to seconds. Raises InvalidArgument."""
    seconds = parse_duration(ttl) if isinstance(ttl, str) else ttl
    if isinstance(seconds, timedelta):
        seconds = seconds.total_seconds()
    try:
        if seconds is not None and 0 < seconds < math.inf:
            return seconds
    except (TypeError, ValueError, OverflowError):
        pass
    raise InvalidArgument("ttl", f"is {ttl!r}, must be above 0: a number of seconds, or text like {EXAMPLES}")


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key with its value and revisions (etcd's mvccpb.KeyValue)."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    """Changes since the key was created."""
    lease: int = 0

    @classmethod
    def from_pb(cls, kv: kv_pb2.KeyValue) -> KeyValue:
        return cls(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


@dataclass(frozen=True, slots=True)
class PutResult:
    """The answer to `put`. It is false only if the key existed and `if_absent` was set."""

    revision: int
    previous: KeyValue | None
    """The key's earlier value, if it was requested and existed. With `if_absent`: the present value that was kept."""
    written: bool = True

    def __bool__(self) -> bool:
        return self.written

    @classmethod
    def from_pb(cls, answer: rpc_pb2.PutResponse) -> PutResult:
        return cls(answer.header.revision, _before(answer))


@dataclass(frozen=True, slots=True)
class RangeResult:
    items: tuple[KeyValue, ...]
    more: bool
    """Whether `limit` left keys out."""
    count: int
    """All keys of the range, regardless of the limit."""
    revision: int
    """The store's revision when it was read."""

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.items)

    @classmethod
    def from_pb(cls, answer: rpc_pb2.RangeResponse, revision: int = 0) -> RangeResult:
        return cls(key_values(answer.kvs), answer.more, answer.count, revision or answer.header.revision)


@dataclass(frozen=True, slots=True)
class DeleteResult:
    deleted: int
    revision: int
    previous: tuple[KeyValue, ...]

    @classmethod
    def from_pb(cls, answer: rpc_pb2.DeleteRangeResponse) -> DeleteResult:
        return cls(answer.deleted, answer.header.revision, key_values(answer.prev_kvs))


@dataclass(frozen=True, slots=True)
class CompactResult:
    revision: int


@dataclass(frozen=True, slots=True)
class TxnResult:
    succeeded: bool
    """Whether all conditions held: then the operations of `then` were done, otherwise those of `otherwise`."""
    responses: tuple[RangeResult | PutResult | DeleteResult | TxnResult, ...]
    """One for each operation, in order."""
    revision: int


class EventKind(NamedNumber):
    """The kind of a change, for watches of keys and of flows: `event.kind == "PUT"`."""

    PUT = 0
    DELETE = 1
    EXPIRE = 2
    """Flows only: the deadline passed."""
    RESET = 3
    """Flows only: a snapshot begins. Forget all flows; PUT events with the whole table follow."""
    SYNCED = 4
    """Flows only: the snapshot is complete, and changes follow."""

    def __bool__(self) -> bool:
        """True: every event has a kind, also PUT, whose number is 0."""
        return True


@dataclass(frozen=True, slots=True)
class KvEvent:
    kind: EventKind
    item: KeyValue
    """For a deletion only `key` and `mod_revision` are set."""
    previous: KeyValue | None = None

    @classmethod
    def from_pb(cls, event: kv_pb2.Event) -> KvEvent:
        return cls(EventKind(int(event.type)), KeyValue.from_pb(event.kv), _before(event))


def _before(message: rpc_pb2.PutResponse | kv_pb2.Event) -> KeyValue | None:
    return KeyValue.from_pb(message.prev_kv) if message.HasField("prev_kv") else None


def key_values(kvs: Sequence[kv_pb2.KeyValue]) -> tuple[KeyValue, ...]:
    return tuple(KeyValue.from_pb(kv) for kv in kvs)


FROM_KEY = b"\0"
"""As a range end: no end. With the key `\\0`: all keys."""


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all that begin with `prefix` (etcd's clientv3.GetPrefixRangeEnd)."""
    for at in range(len(prefix) - 1, -1, -1):
        if prefix[at] < 0xFF:
            return prefix[:at] + bytes([prefix[at] + 1])
    return FROM_KEY


def smaller_page(page: int, refusal: ResourceExhausted) -> int:
    """The number of keys for the next page after one was refused. Raises the refusal if the answer's size was not the
    reason."""
    if page == 1 or protocol_texts.ASKS_FOR_PAGES not in refusal.message:
        raise refusal
    return max(1, page // 4)


def key_range(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None) -> tuple[bytes, bytes]:
    """(key, range_end) for a request: one key, all that begin with it, or [key, range_end).

    Raises InvalidArgument for an empty key without `prefix`, and for both kinds of range at once.
    """
    start = to_bytes(key, "key")
    if prefix and range_end is not None:
        raise InvalidArgument("range_end", "is given together with prefix: one of them says where the range ends")
    if prefix:
        return start or FROM_KEY, prefix_end(start)
    if not start:
        raise InvalidArgument("key", "is empty")
    return start, b"" if range_end is None else to_bytes(range_end, "range_end")


def put_request(
    key: bytes | str, value: bytes | str, *, previous: bool = False, keep_value: bool = False
) -> rpc_pb2.PutRequest:
    """The request to write a key. Raises InvalidArgument."""
    name, content = key_range(key)[0], to_bytes(value, "value")
    for field, given, most in (("key", name, KEY_BYTES_MAX), ("value", content, VALUE_BYTES_MAX)):
        if len(given) > most:
            raise InvalidArgument(field, f"has {len(given)} bytes; at most {most} are possible")
    return rpc_pb2.PutRequest(key=name, value=content, prev_kv=previous, ignore_value=keep_value)
