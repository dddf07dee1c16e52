"""Stateless validation of KV requests. Services validate a request before proposing it, and `apply` validates it again.

The rules and error messages are etcd's (etcdserver/api/v3rpc/key.go). The size limits are specific to Rocinante. All
checks raise InvalidArgument."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sized
from itertools import chain
from typing import Any, Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.kv import errors

PUT: Final = "request_put"
RANGE: Final = "request_range"
DELETE: Final = "request_delete_range"
TXN: Final = "request_txn"
TxnOperation = tuple[str, Any]
"""The name of the field that is set in a RequestOp, and the request in that field."""
_SORT_ORDERS: Final = frozenset(rpc_pb2.RangeRequest.SortOrder.values())
_SORT_TARGETS: Final = frozenset(rpc_pb2.RangeRequest.SortTarget.values())


def check_key(key: bytes, range_end: bytes = b"") -> None:
    if not key:
        raise errors.empty_key()
    if len(key) > limits.KEY_BYTES_MAX:
        raise InvalidArgument("key", f"{len(key)} bytes; at most {limits.KEY_BYTES_MAX}")
    if len(range_end) > limits.KEY_BYTES_MAX:
        raise InvalidArgument("range_end", f"{len(range_end)} bytes; at most {limits.KEY_BYTES_MAX}")


def check_range_request(request: rpc_pb2.RangeRequest) -> None:
    check_key(request.key, request.range_end)
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.invalid_sort_option()


def check_put_request(request: rpc_pb2.PutRequest, cluster_version: ClusterVersion = LATEST_CLUSTER_VERSION) -> None:
    check_key(request.key)
    value = request.value
    if len(value) > cluster_version.value_bytes_max:
        raise InvalidArgument("value", f"{len(value)} bytes; at most {cluster_version.value_bytes_max}")
    if value and request.ignore_value:
        raise errors.value_provided()
    if request.ignore_lease and request.lease:
        raise errors.lease_provided()


def check_delete_request(request: rpc_pb2.DeleteRangeRequest) -> None:
    check_key(request.key, request.range_end)


def check_compact_request(request: rpc_pb2.CompactionRequest) -> None:
    """Accepts any compaction request. Exists so that every request type has a validator."""


def check_txn_request(request: rpc_pb2.TxnRequest, cluster_version: ClusterVersion = LATEST_CLUSTER_VERSION) -> None:
    """Validates a transaction's keys, sizes, operation count and nesting depth, and checks that no key is written
    twice."""
    for branch in _check_txn_operations(request, cluster_version, limits.TXN_OPERATIONS_MAX, constants.TXN_DEPTH_MAX):
        _check_duplicate_keys(branch)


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


class _BranchWrites(NamedTuple):
    """The writes of one branch of a transaction."""

    puts: list[bytes]
    deletes: list[tuple[bytes, bytes]]
    nested: list[tuple[_BranchWrites, _BranchWrites]]


def check_operation_count(lists: Iterable[Sized], operations_max: int) -> int:
    """Checks the lengths of a transaction's conditions and branches, and returns the limit for its nested
    transactions."""
    remaining = operations_max - max(map(len, lists), default=0)
    if remaining < 0:
        raise errors.too_many_operations()
    return remaining


def _check_txn_operations(
    request: rpc_pb2.TxnRequest, cluster_version: ClusterVersion, operations_max: int, depth_max: int
) -> tuple[_BranchWrites, _BranchWrites]:
    """Validates the operations of a transaction like etcd's checkTxnRequest, and returns both branches' writes."""
    remaining = check_operation_count((request.compare, request.success, request.failure), operations_max)
    for compare in request.compare:
        check_key(compare.key, compare.range_end)
    return (
        _check_txn_branch(request.success, cluster_version, remaining, depth_max),
        _check_txn_branch(request.failure, cluster_version, remaining, depth_max),
    )


def _check_txn_branch(
    operations: Iterable[rpc_pb2.RequestOp], cluster_version: ClusterVersion, operations_max: int, depth_max: int
) -> _BranchWrites:
    branch = _BranchWrites([], [], [])
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                put = operation.request_put
                check_put_request(put, cluster_version)
                branch.puts.append(put.key)
            case "request_range":
                check_range_request(operation.request_range)
            case "request_delete_range":
                delete = operation.request_delete_range
                check_delete_request(delete)
                branch.deletes.append((delete.key, delete.range_end))
            case "request_txn":
                if depth_max <= 1:
                    raise InvalidArgument("request_txn", f"nested more than {constants.TXN_DEPTH_MAX} deep")
                branch.nested.append(
                    _check_txn_operations(operation.request_txn, cluster_version, operations_max, depth_max - 1)
                )
            case _:
                raise errors.key_not_found()
    return branch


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


def _check_duplicate_keys(branch: _BranchWrites) -> tuple[set[bytes], _KeyIntervals]:
    """Raises an error if a transaction branch puts a key twice, or both puts and deletes it, like etcd's
    checkIntervals. Returns the keys that the branch puts and the ranges that it deletes."""
    puts: set[bytes] = set()
    deletes = _KeyIntervals()
    for key, range_end in branch.deletes:
        deletes.add(key, range_end)
    for success, failure in branch.nested:
        puts_then, deletes_then = _check_duplicate_keys(success)
        puts_else, deletes_else = _check_duplicate_keys(failure)
        # Only one of the two branches is executed, so both may put the same key.
        inner = puts_then | puts_else
        if not puts.isdisjoint(inner) or any(key in deletes for key in inner):
            raise errors.duplicate_key()
        puts |= inner
        deletes.update(deletes_then)
        deletes.update(deletes_else)
    for key in branch.puts:
        if key in puts or key in deletes:
            raise errors.duplicate_key()
        puts.add(key)
    return puts, deletes
