"""Stateless validation of KV requests. Services validate a request before proposing it, and `apply` validates it again.

The rules and error messages are etcd's (etcdserver/api/v3rpc/key.go). The size limits are specific to Rocinante. All
checks raise InvalidArgument.

Reading a protobuf field costs about as much as a function call, so the checks of writes return the fields that they
have read, as plain tuples that `writer.py` executes."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sized
from itertools import chain
from operator import eq, gt, lt, ne
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.command import CommandKind
from rocinante.state.kv import errors
from rocinante.state.kv.versions import Version

PUT: Final = "request_put"
RANGE: Final = "request_range"
DELETE: Final = "request_delete_range"
TXN: Final = "request_txn"
TxnOperation = tuple[str, Any]
"""The name of the field that is set in a RequestOp, and its request. After validation, that is a `Put`, a `Txn`, or the
message of a range or deletion."""
Put = tuple[bytes, bytes, int, bool, bool, bool]
"""The fields `key`, `value`, `lease`, `prev_kv`, `ignore_value` and `ignore_lease` of a PutRequest."""
Comparison = tuple[bytes, bytes, int, Callable[[Any, Any], bool], int | bytes]
"""The key, the range end, the index of the compared field in a `Version`, the operator and the operand."""
Txn = tuple[list[Comparison], list[TxnOperation], list[TxnOperation]]
"""The comparisons of a transaction, and its operations on success and on failure."""
WRITE_REQUESTS: Final[dict[int, type[Message]]] = {
    CommandKind.KV_PUT: rpc_pb2.PutRequest,
    CommandKind.KV_DELETE: rpc_pb2.DeleteRangeRequest,
    CommandKind.KV_TXN: rpc_pb2.TxnRequest,
}
"""The commands that write keys, and the message in their bodies."""
VALUE_FIELD: Final = Version._fields.index("value")
_COMPARE_FIELDS: Final = {
    rpc_pb2.Compare.VERSION: (Version._fields.index("version"), "version"),
    rpc_pb2.Compare.CREATE: (Version._fields.index("create"), "create_revision"),
    rpc_pb2.Compare.MOD: (Version._fields.index("main"), "mod_revision"),
    rpc_pb2.Compare.VALUE: (VALUE_FIELD, "value"),
    rpc_pb2.Compare.LEASE: (Version._fields.index("lease"), "lease"),
}
"""Maps a comparison target to the index of a `Version` field, and the Compare field that holds the operand."""
_COMPARE_OPERATORS: Final = {
    rpc_pb2.Compare.EQUAL: eq,
    rpc_pb2.Compare.GREATER: gt,
    rpc_pb2.Compare.LESS: lt,
    rpc_pb2.Compare.NOT_EQUAL: ne,
}
_SORT_ORDERS: Final = frozenset(rpc_pb2.RangeRequest.SortOrder.values())
_SORT_TARGETS: Final = frozenset(rpc_pb2.RangeRequest.SortTarget.values())


class Footprint:
    """What the checked requests may access, in any branch."""

    __slots__ = ("has_leases", "has_ranges", "keys", "write_count")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        """The single keys that are compared or written."""
        self.write_count = 0
        self.has_ranges = self.has_leases = False


def parse_request[M: Message](message: type[M], body: bytes | memoryview) -> M:
    """Parses a protobuf request. The error omits protobuf's own message, which can differ between library versions,
    because outcomes must be identical on all nodes."""
    try:
        return message.FromString(bytes(body))
    except DecodeError:
        raise InvalidArgument("body", f"is not a {message.DESCRIPTOR.full_name}") from None


def check_write(
    request: Message, footprint: Footprint, cluster_version: ClusterVersion = LATEST_CLUSTER_VERSION
) -> TxnOperation:
    """Validates one of `WRITE_REQUESTS`, adds it to `footprint`, and returns it as an operation."""
    if isinstance(request, rpc_pb2.PutRequest):
        return PUT, check_put_request(request, cluster_version, footprint)
    if isinstance(request, rpc_pb2.TxnRequest):
        return TXN, check_txn_request(request, cluster_version, footprint)
    assert isinstance(request, rpc_pb2.DeleteRangeRequest)
    check_delete_request(request, footprint)
    return DELETE, request


def check_key(key: bytes, range_end: bytes = b"") -> None:
    if not key:
        raise errors.empty_key()
    if len(key) > limits.KEY_BYTES_MAX:
        raise InvalidArgument("key", f"{len(key)} bytes; at most {limits.KEY_BYTES_MAX}")
    if len(range_end) > limits.KEY_BYTES_MAX:
        raise InvalidArgument("range_end", f"{len(range_end)} bytes; at most {limits.KEY_BYTES_MAX}")


def check_range_request(request: rpc_pb2.RangeRequest, footprint: Footprint | None = None) -> None:
    range_end = request.range_end
    check_key(request.key, range_end)
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.invalid_sort_option()
    if range_end and footprint is not None:
        footprint.has_ranges = True


def check_put_request(
    request: rpc_pb2.PutRequest,
    cluster_version: ClusterVersion = LATEST_CLUSTER_VERSION,
    footprint: Footprint | None = None,
) -> Put:
    key, value = request.key, request.value
    lease = request.lease
    ignore_value, ignore_lease = request.ignore_value, request.ignore_lease
    check_key(key)
    if len(value) > cluster_version.value_bytes_max:
        raise InvalidArgument("value", f"{len(value)} bytes; at most {cluster_version.value_bytes_max}")
    if ignore_value and value:
        raise errors.value_provided()
    if ignore_lease and lease:
        raise errors.lease_provided()
    if footprint is not None:
        footprint.keys.append(key)
        footprint.write_count += 1
        if lease:
            footprint.has_leases = True
    return key, value, lease, request.prev_kv, ignore_value, ignore_lease


def check_delete_request(request: rpc_pb2.DeleteRangeRequest, footprint: Footprint | None = None) -> None:
    key, range_end = request.key, request.range_end
    check_key(key, range_end)
    if footprint is not None:
        footprint.write_count += 1
        if range_end:
            footprint.has_ranges = True
        else:
            footprint.keys.append(key)


def check_txn_request(
    request: rpc_pb2.TxnRequest,
    cluster_version: ClusterVersion = LATEST_CLUSTER_VERSION,
    footprint: Footprint | None = None,
) -> Txn:
    """Validates a transaction's keys, sizes, operation count and nesting depth, and checks that no key is written
    twice."""
    footprint = footprint or Footprint()
    earlier_writes = footprint.write_count
    txn = _check_txn(request, cluster_version, footprint, limits.TXN_OPERATIONS_MAX, constants.TXN_DEPTH_MAX)
    if footprint.write_count - earlier_writes > 1:
        for branch in txn[1:]:
            _check_duplicate_keys(branch)
    return txn


def iter_operations(request: rpc_pb2.TxnRequest) -> Iterator[TxnOperation]:
    """Yields all operations of a transaction, from both branches and all nesting levels."""
    for operation in chain(request.success, request.failure):
        kind = operation.WhichOneof("request") or ""
        inner: Any = getattr(operation, kind, None)
        if kind == TXN:
            yield from iter_operations(inner)
        else:
            yield kind, inner


def txn_is_readonly(request: rpc_pb2.TxnRequest) -> bool:
    """Returns whether a transaction has no writes in either branch at any nesting level."""
    return all(kind == RANGE for kind, _ in iter_operations(request))


def check_operation_count(lists: Iterable[Sized], operations_max: int) -> int:
    """Checks the lengths of a transaction's conditions and branches, and returns the limit for its nested
    transactions."""
    remaining = operations_max - max([0, *map(len, lists)])
    if remaining < 0:
        raise errors.too_many_operations()
    return remaining


def _check_txn(
    request: rpc_pb2.TxnRequest,
    cluster_version: ClusterVersion,
    footprint: Footprint,
    operations_max: int,
    depth_max: int,
) -> Txn:
    """Validates the comparisons and operations of a transaction like etcd's checkTxnRequest."""
    lists = compares, success, failure = request.compare[:], request.success[:], request.failure[:]
    remaining = check_operation_count(lists, operations_max)
    txn: Txn = ([], [], [])
    for compare in compares:
        txn[0].append(_check_comparison(compare, footprint))
    for operations, checked in ((success, txn[1]), (failure, txn[2])):
        for operation in operations:
            kind = operation.WhichOneof("request")
            if kind == PUT:
                checked.append((PUT, check_put_request(operation.request_put, cluster_version, footprint)))
            elif kind == RANGE:
                check_range_request(read := operation.request_range, footprint)
                checked.append((RANGE, read))
            elif kind == DELETE:
                check_delete_request(delete := operation.request_delete_range, footprint)
                checked.append((DELETE, delete))
            elif kind is None:
                raise errors.key_not_found()
            elif depth_max <= 1:
                raise InvalidArgument("request_txn", f"nested more than {constants.TXN_DEPTH_MAX} deep")
            else:
                nested = _check_txn(operation.request_txn, cluster_version, footprint, remaining, depth_max - 1)
                checked.append((TXN, nested))
    return txn


def _check_comparison(compare: rpc_pb2.Compare, footprint: Footprint) -> Comparison:
    """Validates a comparison. As in etcd's compareKV, a missing operand is treated as zero, an unknown target as equal,
    and an unknown operator as true."""
    key, range_end = compare.key, compare.range_end
    check_key(key, range_end)
    if range_end:
        footprint.has_ranges = True
    else:
        footprint.keys.append(key)
    operator = _COMPARE_OPERATORS.get(compare.result, _is_always_true)
    if (fields := _COMPARE_FIELDS.get(compare.target)) is None:
        return key, range_end, 0, lambda _actual, _operand: operator(0, 0), 0
    return key, range_end, fields[0], operator, getattr(compare, fields[1])


def _is_always_true(_actual: object, _operand: object) -> bool:
    return True


class _KeyIntervals:
    r"""A set of half-open key intervals.

    An interval whose end is not after its start is empty. This includes the end "\\0", which etcd's interval tree takes
    literally. As a result, etcd accepts a transaction that deletes an open-ended range and also puts a key in it."""

    def __init__(self) -> None:
        self._intervals: list[tuple[bytes, bytes]] = []
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        """Running maximum of the interval ends, in the order of `_starts`. This list is therefore sorted too."""

    def add(self, key: bytes, range_end: bytes) -> None:
        end = range_end or key + b"\0"
        if end > key:
            self._intervals.append((key, end))
            self._starts = []

    def update(self, other: _KeyIntervals) -> None:
        self._intervals += other._intervals
        self._starts = []

    def __contains__(self, key: bytes) -> bool:
        if not self._intervals:
            return False
        if not self._starts:
            self._intervals.sort()
            self._starts = [start for start, _ in self._intervals]
            self._ends = []
            max_end = b""
            for _, end in self._intervals:
                max_end = max(max_end, end)
                self._ends.append(max_end)
        index = bisect_right(self._starts, key)
        return index > 0 and self._ends[index - 1] > key


def _check_duplicate_keys(branch: list[TxnOperation]) -> tuple[set[bytes], _KeyIntervals]:
    """Raises an error if a transaction branch puts a key twice, or both puts and deletes it, like etcd's
    checkIntervals. Returns the keys that the branch puts and the ranges that it deletes."""
    puts: set[bytes] = set()
    deletes = _KeyIntervals()
    for delete in [request for kind, request in branch if kind == DELETE]:
        deletes.add(delete.key, delete.range_end)
    for _, success, failure in [request for kind, request in branch if kind == TXN]:
        puts_then, deletes_then = _check_duplicate_keys(success)
        puts_else, deletes_else = _check_duplicate_keys(failure)
        # Only one of the two branches is executed, so both may put the same key.
        inner = puts_then | puts_else
        if not puts.isdisjoint(inner) or any(key in deletes for key in inner):
            raise errors.duplicate_key()
        puts |= inner
        deletes.update(deletes_then)
        deletes.update(deletes_else)
    for key in [request[0] for kind, request in branch if kind == PUT]:
        if key in puts or key in deletes:
            raise errors.duplicate_key()
        puts.add(key)
    return puts, deletes
