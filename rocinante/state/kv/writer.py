"""Executes the write requests and transactions of etcd's KV service (etcdserver/apply.go). Each request is atomic: it
either takes full effect, or raises an error and changes nothing.

All comparisons of a transaction, including those of nested transactions, see the state before the transaction. Each
operation sees the effects of the preceding operations."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple, NoReturn

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.events import KvRevisionChanges
from rocinante.state.kv import errors, validation
from rocinante.state.kv.mvcc import KvStore, PutItem
from rocinante.state.kv.revision_reader import KvView, read_range
from rocinante.state.kv.validation import DELETE, PUT, RANGE, TXN, TxnOperation
from rocinante.state.kv.versions import (
    ABSENT_VERSION,
    COMPARE_OPERATORS,
    NO_LOCK,
    Version,
    add_key_values,
    fill_key_value,
)

_COMPARE_FIELDS: Final = {
    rpc_pb2.Compare.VERSION: ("version", "version"),
    rpc_pb2.Compare.CREATE: ("create", "create_revision"),
    rpc_pb2.Compare.MOD: ("main", "mod_revision"),
    rpc_pb2.Compare.VALUE: ("value", "value"),
    rpc_pb2.Compare.LEASE: ("lease", "lease"),
}
"""Maps a comparison target to the `Version` field to compare and the Compare field that holds the operand."""


class TxnBranch(NamedTuple):
    """The branch of a transaction that its comparisons selected."""

    succeeded: bool
    operations: list[TxnOperation]
    """A nested transaction is replaced by its own selected `TxnBranch`."""


def select_txn_branch(view: KvView, request: rpc_pb2.TxnRequest) -> TxnBranch:
    """Evaluates a transaction's comparisons and returns the selected branch, with nested transactions resolved
    recursively."""
    succeeded = all(_evaluate_compare(view, compare) for compare in request.compare)
    operations: list[TxnOperation] = []
    for operation in request.success if succeeded else request.failure:
        kind = operation.WhichOneof("request")
        if kind is None:
            raise errors.key_not_found()
        inner = getattr(operation, kind)
        operations.append((kind, select_txn_branch(view, inner) if kind == TXN else inner))
    return TxnBranch(succeeded, operations)


def reject_lease(_identifier: int) -> None:
    """Raises NotFound for any lease ID. This is the lease check for a store without leases."""
    raise errors.lease_not_found()


def check_txn_branch(view: KvView, branch: TxnBranch, check_lease: Callable[[int], None] = reject_lease) -> None:
    """Validates the operations of a branch against the current state before anything is changed. Checks all puts first,
    then all ranges, and raises the first error."""
    revisions: list[int] = []
    for kind, request in flatten_txn_branch(branch):
        if kind == PUT:
            check_put_preconditions(view, request, check_lease)
        elif kind == RANGE:
            revisions.append(request.revision)
    for revision in filter(None, revisions):
        if revision > view.revision:
            raise errors.future_revision()
        if revision < view.compacted:
            raise errors.compacted()


def is_single_write(branch: TxnBranch) -> bool:
    """Returns whether exactly one operation in a transaction branch is a write."""
    return sum([kind != RANGE for kind, _ in flatten_txn_branch(branch)]) == 1


def check_put_preconditions(view: KvView, request: rpc_pb2.PutRequest, check_lease: Callable[[int], None]) -> None:
    """Raises an error if a put keeps the value or lease of a missing key, or refers to a lease that does not exist."""
    if (request.ignore_value or request.ignore_lease) and not view.count(request.key, b"", view.revision):
        raise errors.key_not_found()
    if request.lease:
        check_lease(request.lease)


def flatten_txn_branch(branch: TxnBranch) -> Iterator[TxnOperation]:
    """Yields the operations of a branch in order, expanding nested transactions in place."""
    for operation in branch.operations:
        if operation[0] == TXN:
            yield from flatten_txn_branch(operation[1])
        else:
            yield operation


PutHandler = Callable[[Sequence[rpc_pb2.PutRequest], Sequence[rpc_pb2.PutResponse]], None]
"""Executes puts of distinct keys and fills in their responses."""
DeleteHandler = Callable[[rpc_pb2.DeleteRangeRequest], rpc_pb2.DeleteRangeResponse]


def execute_txn_branch(
    view: KvView, branch: TxnBranch, put_many: PutHandler | None, delete: DeleteHandler | None
) -> rpc_pb2.TxnResponse:
    """Executes the operations of a transaction branch in order, batching consecutive puts. `put_many` and `delete` may
    be None for a read-only transaction."""
    response = rpc_pb2.TxnResponse(header=rpc_pb2.ResponseHeader(), succeeded=branch.succeeded)
    add = response.responses.add
    for kind, operations in groupby(branch.operations, itemgetter(0)):
        requests = [request for _, request in operations]
        if kind == PUT and put_many is not None:
            put_many(requests, [add().response_put for _ in requests])
            continue
        for request in requests:
            if kind == TXN:
                add().response_txn.CopyFrom(execute_txn_branch(view, request, put_many, delete))
            elif kind == RANGE:
                add().response_range.CopyFrom(read_range(view, request))
            elif kind == DELETE and delete is not None:
                add().response_delete_range.CopyFrom(delete(request))
            else:
                raise errors.key_not_found()
    return response


def _evaluate_compare(view: KvView, compare: rpc_pb2.Compare) -> bool:
    """Returns whether a transaction comparison is true. For a range, it must be true for every key. A value comparison
    is always false for a missing key."""
    has_keys = False
    skip_values = compare.target != rpc_pb2.Compare.VALUE
    for chunk in view.iter_chunks(compare.key, compare.range_end, view.revision, skip_values=skip_values):
        has_keys = has_keys or bool(chunk)
        if not all(_compare_version(compare, version) for _, version in chunk):
            return False
    if has_keys:
        return True
    return compare.target != rpc_pb2.Compare.VALUE and _compare_version(compare, ABSENT_VERSION)


def _compare_version(compare: rpc_pb2.Compare, version: Version) -> bool:
    """Evaluates a comparison against one version, like etcd's compareKV. A missing operand is treated as zero, an
    unknown target as equal, and an unknown operator as true."""
    fields = _COMPARE_FIELDS.get(compare.target)
    actual, operand = (getattr(version, fields[0]), getattr(compare, fields[1])) if fields else (0, 0)
    return not 0 <= compare.result < len(COMPARE_OPERATORS) or COMPARE_OPERATORS[compare.result](actual, operand)


def reject_oversized_response(_body: object) -> NoReturn:
    """Applies a `KV_REFUSED` command by raising `response_too_large`."""
    raise errors.response_too_large()


class KvWriter:
    """Applies etcd KV write requests to a `KvStore`.

    `put`, `delete` and `txn` return the response, whose header has only `revision` set, and the events (None if nothing
    changed). `compact` returns only the response, and `delete_existing` only the events."""

    def __init__(
        self,
        store: KvStore,
        cluster_version: ClusterVersion,
        unlocked: AbstractContextManager[object],
        check_lease: Callable[[int], None] = reject_lease,
    ) -> None:
        """Initializes the writer. The context manager `unlocked` is entered during lengthy preparation that changes
        nothing. `check_lease` must raise NotFound for an unknown lease."""
        self._check_lease = check_lease
        self._store = store
        self.cluster_version = cluster_version
        self._unlocked = unlocked

    def put(self, request: rpc_pb2.PutRequest) -> tuple[rpc_pb2.PutResponse, KvRevisionChanges | None]:
        """Applies a Put request. Raises InvalidArgument if it is invalid or needs a previous version that does not
        exist, and NotFound for an unknown lease."""
        validation.check_put_request(request, self.cluster_version)
        if request.lease:
            self._check_lease(request.lease)
        response = rpc_pb2.PutResponse()
        self._put_many([request], [response])
        return response, self._store.commit()

    def delete(
        self, request: rpc_pb2.DeleteRangeRequest
    ) -> tuple[rpc_pb2.DeleteRangeResponse, KvRevisionChanges | None]:
        """Applies a DeleteRange request. Raises InvalidArgument if it is invalid, and ResourceExhausted if the previous
        values are too large for a response."""
        validation.check_delete_request(request)
        response = self._delete_range(KvView(self._store), request, is_only_write=True)
        return response, self._store.commit()

    def txn(self, request: rpc_pb2.TxnRequest) -> tuple[rpc_pb2.TxnResponse, KvRevisionChanges | None]:
        """Applies a Txn request atomically. Raises InvalidArgument, NotFound (unknown lease), OutOfRange or
        ResourceExhausted."""
        validation.check_txn_request(request, self.cluster_version)
        view = KvView(self._store)
        branch = select_txn_branch(view, request)
        check_txn_branch(view, branch, self._check_lease)
        is_only_write, done = is_single_write(branch), False
        try:
            response = execute_txn_branch(
                view, branch, self._put_many, lambda inner: self._delete_range(view, inner, is_only_write=is_only_write)
            )
            done = True
        finally:
            if not done:
                self._store.rollback()
        changes = self._store.commit()
        response.header.revision = self._store.revision
        return response, changes

    def compact(self, request: rpc_pb2.CompactionRequest) -> rpc_pb2.CompactionResponse:
        """Applies a Compaction request. Raises OutOfRange if the revision is already compacted or in the future."""
        validation.check_compact_request(request)
        self._store.compact(request.revision)
        return rpc_pb2.CompactionResponse(header=rpc_pb2.ResponseHeader(revision=self._store.revision))

    def delete_existing(self, keys: list[bytes]) -> KvRevisionChanges | None:
        """Deletes `keys` in a single revision. They must exist and be sorted."""
        self._store.delete_existing(keys, self._unlocked)
        return self._store.commit()

    def _put_many(self, requests: Sequence[rpc_pb2.PutRequest], responses: Sequence[rpc_pb2.PutResponse]) -> None:
        store = self._store
        store.put_many([self._resolve_put(*pair) for pair in zip(requests, responses, strict=True)])
        for response in responses:
            response.header.revision = store.revision + 1

    def _resolve_put(self, request: rpc_pb2.PutRequest, response: rpc_pb2.PutResponse) -> PutItem:
        key = request.key
        value = request.value
        lease = request.lease
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            (previous,) = self._store.keys.get_latest_many([key])
            if previous is None:
                if request.ignore_value or request.ignore_lease:
                    raise errors.key_not_found()
            else:
                if request.ignore_value:
                    value = previous.value or b""
                if request.ignore_lease:
                    lease = previous.lease
                if request.prev_kv:
                    fill_key_value(response.prev_kv, key, previous)
        return key, value, lease

    def _delete_range(
        self, view: KvView, request: rpc_pb2.DeleteRangeRequest, *, is_only_write: bool
    ) -> rpc_pb2.DeleteRangeResponse:
        """Deletes the requested range without committing. `is_only_write` means that the current write changes nothing
        else."""
        response = rpc_pb2.DeleteRangeResponse()
        unlocked = self._unlocked if is_only_write and request.range_end else None
        if request.prev_kv:
            with unlocked or NO_LOCK:
                pairs = view.read_pairs(request.key, request.range_end, view.revision, 0, skip_values=True)
                add_key_values(response, list(view.iter_for_response(pairs)))
        response.deleted = self._store.delete(request.key, request.range_end, unlocked)
        response.header.revision = self._store.read_revision
        return response
