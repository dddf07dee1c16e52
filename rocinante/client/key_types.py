"""Argument and result types of the key-value API (`client.kv`). They are separate from types.py to keep the first
import fast."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from rocinante.client.methods import ClientMethod
from rocinante.errors import InvalidArgument, Reason, ResourceExhausted
from rocinante.formats.duration import EXAMPLES, parse_duration
from rocinante.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from rocinante.pb.etcd import kv_pb2, rpc_pb2

KV_RANGE: Final = ClientMethod("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest, rpc_pb2.RangeResponse)
KV_PUT: Final = ClientMethod("/etcdserverpb.KV/Put", rpc_pb2.PutRequest, rpc_pb2.PutResponse)
KV_DELETE: Final = ClientMethod("/etcdserverpb.KV/DeleteRange", rpc_pb2.DeleteRangeRequest, rpc_pb2.DeleteRangeResponse)
KV_TXN: Final = ClientMethod("/etcdserverpb.KV/Txn", rpc_pb2.TxnRequest, rpc_pb2.TxnResponse)
KV_COMPACT: Final = ClientMethod("/etcdserverpb.KV/Compact", rpc_pb2.CompactionRequest, rpc_pb2.CompactionResponse)
KV_GRANT_LEASE: Final = ClientMethod(
    "/etcdserverpb.Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest, rpc_pb2.LeaseGrantResponse
)
KV_LEASE_KEEPALIVE: Final = ClientMethod(
    "/etcdserverpb.Lease/LeaseKeepAlive", rpc_pb2.LeaseKeepAliveRequest, rpc_pb2.LeaseKeepAliveResponse
)
KV_END_LEASE: Final = ClientMethod(
    "/etcdserverpb.Lease/LeaseRevoke", rpc_pb2.LeaseRevokeRequest, rpc_pb2.LeaseRevokeResponse
)
KV_WATCH: Final = ClientMethod("/etcdserverpb.Watch/Watch", rpc_pb2.WatchRequest, rpc_pb2.WatchResponse)


def to_bytes(value: bytes | str, field: str) -> bytes:
    """Converts a key or value to bytes, encoding text as UTF-8. Raises InvalidArgument for `field`."""
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise InvalidArgument(field, f"cannot be encoded as UTF-8: {error.reason}; pass bytes instead") from None
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise InvalidArgument(field, f"must be bytes or str, not {type(value).__name__}")


Ttl = float | timedelta | str
"""A time to live: a number of seconds, a timedelta, or text such as `10m`."""


def ttl_to_seconds(ttl: Ttl) -> int:
    """Converts a time to live to whole seconds, rounding up, as leases require. Raises InvalidArgument."""
    return math.ceil(ttl_to_exact_seconds(ttl))


def ttl_to_exact_seconds(ttl: Ttl) -> float:
    """Converts a time to live to seconds without rounding. Raises InvalidArgument."""
    seconds = parse_duration(ttl) if isinstance(ttl, str) else ttl
    if isinstance(seconds, timedelta):
        seconds = seconds.total_seconds()
    try:
        if seconds is not None and 0 < seconds < math.inf:
            return seconds
    except TypeError, ValueError, OverflowError:
        pass
    raise InvalidArgument("ttl", f"is {ttl!r}, must be a positive number of seconds or a duration such as {EXAMPLES}")


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key with its value and revisions (etcd's mvccpb.KeyValue)."""

    key: bytes
    value: bytes
    create_revision: int
    """The revision at which the key was last created."""
    mod_revision: int
    """The revision of the key's last change."""
    version: int
    """Number of times the key has been written since its creation."""
    lease: int = 0
    """The ID of the key's etcd lease, or 0 if it has none."""

    @classmethod
    def from_pb(cls, kv: kv_pb2.KeyValue) -> KeyValue:
        return cls(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of a range read. Iterating over it yields the items."""

    items: tuple[KeyValue, ...]
    more: bool
    """Whether the range has more keys than were returned because of `limit`."""
    count: int
    """Total number of keys in the range, regardless of `limit`."""
    revision: int
    """The revision of the store at the time of the read."""

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.items)

    @classmethod
    def from_pb(cls, answer: rpc_pb2.RangeResponse, revision: int = 0) -> RangeResult:
        return cls(key_values_from_pb(answer.kvs), answer.more, answer.count, revision or answer.header.revision)


def previous_from_pb(message: rpc_pb2.PutResponse | kv_pb2.Event) -> KeyValue | None:
    return KeyValue.from_pb(message.prev_kv) if message.HasField("prev_kv") else None


def key_values_from_pb(kvs: Sequence[kv_pb2.KeyValue]) -> tuple[KeyValue, ...]:
    return tuple(KeyValue.from_pb(kv) for kv in kvs)


UNBOUNDED_RANGE_END = b"\0"
r"""etcd's range end for a range without an upper bound. Together with the key `\0`, it selects all keys."""


def prefix_end(prefix: bytes) -> bytes:
    """Returns the smallest key that is greater than all keys with the given prefix, like etcd's
    clientv3.GetPrefixRangeEnd."""
    for position in range(len(prefix) - 1, -1, -1):
        if prefix[position] < 0xFF:
            return prefix[:position] + bytes([prefix[position] + 1])
    return UNBOUNDED_RANGE_END


def reduce_page_size(page: int, refusal: ResourceExhausted) -> int:
    """Returns a smaller page size after a page was rejected as too large. Re-raises the error if it had another
    cause."""
    if page == 1 or refusal.reason != Reason.RESPONSE_TOO_LARGE:
        raise refusal
    return max(1, page // 4)


def key_range(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None) -> tuple[bytes, bytes]:
    """Returns the (key, range_end) pair of a request for a single key, a prefix, or the range [key, range_end).

    Raises InvalidArgument if the key is empty without `prefix`, or if both `prefix` and `range_end` are given."""
    start = to_bytes(key, "key")
    if prefix and range_end is not None:
        raise InvalidArgument("range_end", "cannot be combined with prefix")
    if prefix:
        return start or UNBOUNDED_RANGE_END, prefix_end(start)
    if not start:
        raise InvalidArgument("key", "is empty")
    return start, b"" if range_end is None else to_bytes(range_end, "range_end")


def delete_request(
    key: bytes | str, *, prefix: bool, range_end: bytes | str | None, previous: bool, everything: bool
) -> rpc_pb2.DeleteRangeRequest:
    """Builds the request that deletes a key or a range. Raises InvalidArgument for an empty `range_end`, and for the
    range of all keys without `everything`."""
    start, end = key_range(key, prefix=prefix, range_end=range_end)
    if range_end is not None and not end:
        raise InvalidArgument("range_end", "is empty")
    if start == end == UNBOUNDED_RANGE_END and not everything:
        raise InvalidArgument("key", "selects all keys: pass everything=True to delete them")
    return rpc_pb2.DeleteRangeRequest(key=start, range_end=end, prev_kv=previous)


def put_request(
    key: bytes | str, value: bytes | str, *, previous: bool = False, keep_value: bool = False
) -> rpc_pb2.PutRequest:
    """Builds the request that writes a key. Raises InvalidArgument."""
    name, content = key_range(key)[0], to_bytes(value, "value")
    for field, data, size_max in (("key", name, KEY_BYTES_MAX), ("value", content, VALUE_BYTES_MAX)):
        if len(data) > size_max:
            raise InvalidArgument(field, f"has {len(data)} bytes, the maximum is {size_max}")
    return rpc_pb2.PutRequest(key=name, value=content, prev_kv=previous, ignore_value=keep_value)
