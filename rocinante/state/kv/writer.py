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
from rocinante.state.events import KvChanges
from rocinante.state.kv import errors, validation
from rocinante.state.kv.mvcc import KvStore, Put
from rocinante.state.kv.validation import DELETE, PUT, RANGE, TXN, Operation
from rocinante.state.kv.versions import ABSENT, HOLDS, NO_LOCK, Version, add_all, fill
from rocinante.state.kv.view import View, read_range
from rocinante.state.versions import Rules

_COMPARED: Final = {
    rpc_pb2.Compare.VERSION: ("version", "version"),
    rpc_pb2.Compare.CREATE: ("create", "create_revision"),
    rpc_pb2.Compare.MOD: ("main", "mod_revision"),
    rpc_pb2.Compare.VALUE: ("value", "value"),
    rpc_pb2.Compare.LEASE: ("lease", "lease"),
}
"""Maps a comparison target to the `Version` field to compare and the Compare field that holds the operand."""


class Chosen(NamedTuple):
    """The branch of a transaction that its comparisons selected."""

    succeeded: bool
    operations: list[Operation]
    """A nested transaction is replaced by its own selected `TxnBranch`."""


def choose(view: View, request: rpc_pb2.TxnRequest) -> Chosen:
    """Evaluates a transaction's comparisons and returns the selected branch, with nested transactions resolved
    recursively."""
    succeeded = all(_holds(view, compare) for compare in request.compare)
    operations: list[Operation] = []
    for operation in request.success if succeeded else request.failure:
        kind = operation.WhichOneof("request")
        if kind is None:
            raise errors.key_not_found()
        inner = getattr(operation, kind)
        operations.append((kind, choose(view, inner) if kind == TXN else inner))
    return Chosen(succeeded, operations)


def no_lease(_identifier: int) -> None:
    """Raises NotFound for any lease ID. This is the lease check for a store without leases."""
    raise errors.lease_not_found()


def check_chosen(view: View, chosen: Chosen, check_lease: Callable[[int], None] = no_lease) -> None:
    """Validates the operations of a branch against the current state before anything is changed. Checks all puts first,
    then all ranges, and raises the first error."""
    revisions: list[int] = []
    for kind, request in flat(chosen):
        if kind == PUT:
            check_put_state(view, request, check_lease)
        elif kind == RANGE:
            revisions.append(request.revision)
    for revision in filter(None, revisions):
        if revision > view.revision:
            raise errors.future_revision()
        if revision < view.compacted:
            raise errors.compacted()


def is_single_write(chosen: Chosen) -> bool:
    """Returns whether exactly one operation in a transaction branch is a write."""
    return sum([kind != RANGE for kind, _ in flat(chosen)]) == 1


def check_put_state(view: View, request: rpc_pb2.PutRequest, check_lease: Callable[[int], None]) -> None:
    """Raises an error if a put keeps the value or lease of a missing key, or refers to a lease that does not exist."""
    if (request.ignore_value or request.ignore_lease) and not view.count(request.key, b"", view.revision):
        raise errors.key_not_found()
    if request.lease:
        check_lease(request.lease)


def flat(chosen: Chosen) -> Iterator[Operation]:
    """Yields the operations of a branch in order, expanding nested transactions in place."""
    for operation in chosen.operations:
        if operation[0] == TXN:
            yield from flat(operation[1])
        else:
            yield operation


PutAll = Callable[[Sequence[rpc_pb2.PutRequest], Sequence[rpc_pb2.PutResponse]], None]
"""Executes puts of distinct keys and fills in their responses."""
Delete = Callable[[rpc_pb2.DeleteRangeRequest], rpc_pb2.DeleteRangeResponse]


def run(view: View, chosen: Chosen, put_all: PutAll | None, delete: Delete | None) -> rpc_pb2.TxnResponse:
    """Executes the operations of a transaction branch in order, batching consecutive puts. `put_many` and `delete` may
    be None for a read-only transaction."""
    response = rpc_pb2.TxnResponse(header=rpc_pb2.ResponseHeader(), succeeded=chosen.succeeded)
    add = response.responses.add
    for kind, operations in groupby(chosen.operations, itemgetter(0)):
        requests = [request for _, request in operations]
        if kind == PUT and put_all is not None:
            put_all(requests, [add().response_put for _ in requests])
            continue
        for request in requests:
            if kind == TXN:
                add().response_txn.CopyFrom(run(view, request, put_all, delete))
            elif kind == RANGE:
                add().response_range.CopyFrom(read_range(view, request))
            elif kind == DELETE and delete is not None:
                add().response_delete_range.CopyFrom(delete(request))
            else:
                raise errors.key_not_found()
    return response


def _holds(view: View, compare: rpc_pb2.Compare) -> bool:
    """Returns whether a transaction comparison is true. For a range, it must be true for every key. A value comparison
    is always false for a missing key."""
    found = False
    heads = compare.target != rpc_pb2.Compare.VALUE
    for piece in view.pieces(compare.key, compare.range_end, view.revision, heads=heads):
        found = found or bool(piece)
        if not all(_compare(compare, version) for _, version in piece):
            return False
    if found:
        return True
    return compare.target != rpc_pb2.Compare.VALUE and _compare(compare, ABSENT)


def _compare(compare: rpc_pb2.Compare, version: Version) -> bool:
    """Evaluates a comparison against one version, like etcd's compareKV. A missing operand is treated as zero, an
    unknown target as equal, and an unknown operator as true."""
    name = _COMPARED.get(compare.target)
    found, operand = (getattr(version, name[0]), getattr(compare, name[1])) if name else (0, 0)
    return not 0 <= compare.result < len(HOLDS) or HOLDS[compare.result](found, operand)


def refuse_values(_body: object) -> NoReturn:
    """Applies a `KV_REFUSED` command by raising `response_too_large`."""
    raise errors.response_too_large()


class KvWriter:
    """Applies etcd KV write requests to a `KvStore`.

    `put`, `delete` and `txn` return the response, whose header has only `revision` set, and the events (None if nothing
    changed). `compact` returns only the response, and `delete_existing` only the events."""

    def __init__(
        self,
        store: KvStore,
        rules: Rules,
        aside: AbstractContextManager[object],
        check_lease: Callable[[int], None] = no_lease,
    ) -> None:
        """Initializes the writer. The context manager `unlocked` is entered during lengthy preparation that changes
        nothing. `check_lease` must raise NotFound for an unknown lease."""
        self._check_lease = check_lease
        self._store = store
        self.rules = rules
        self._aside = aside

    def put(self, request: rpc_pb2.PutRequest) -> tuple[rpc_pb2.PutResponse, KvChanges | None]:
        """Applies a Put request. Raises InvalidArgument if it is invalid or needs a previous version that does not
        exist, and NotFound for an unknown lease."""
        validation.check_put(request, self.rules)
        if request.lease:
            self._check_lease(request.lease)
        response = rpc_pb2.PutResponse()
        self._put_all([request], [response])
        return response, self._store.commit()

    def delete(self, request: rpc_pb2.DeleteRangeRequest) -> tuple[rpc_pb2.DeleteRangeResponse, KvChanges | None]:
        """Applies a DeleteRange request. Raises InvalidArgument if it is invalid, and ResourceExhausted if the previous
        values are too large for a response."""
        validation.check_delete(request)
        response = self._delete(View(self._store), request, is_single=True)
        return response, self._store.commit()

    def txn(self, request: rpc_pb2.TxnRequest) -> tuple[rpc_pb2.TxnResponse, KvChanges | None]:
        """Applies a Txn request atomically. Raises InvalidArgument, NotFound (unknown lease), OutOfRange or
        ResourceExhausted."""
        validation.check_txn(request, self.rules)
        view = View(self._store)
        chosen = choose(view, request)
        check_chosen(view, chosen, self._check_lease)
        is_single, done = is_single_write(chosen), False
        try:
            response = run(view, chosen, self._put_all, lambda inner: self._delete(view, inner, is_single=is_single))
            done = True
        finally:
            if not done:
                self._store.rollback()
        changes = self._store.commit()
        response.header.revision = self._store.revision
        return response, changes

    def compact(self, request: rpc_pb2.CompactionRequest) -> rpc_pb2.CompactionResponse:
        """Applies a Compaction request. Raises OutOfRange if the revision is already compacted or in the future."""
        validation.check_compact(request)
        self._store.compact(request.revision)
        return rpc_pb2.CompactionResponse(header=rpc_pb2.ResponseHeader(revision=self._store.revision))

    def drop(self, keys: list[bytes]) -> KvChanges | None:
        """Deletes `keys` in a single revision. They must exist and be sorted."""
        self._store.delete_keys(keys, self._aside)
        return self._store.commit()

    def _put_all(self, requests: Sequence[rpc_pb2.PutRequest], responses: Sequence[rpc_pb2.PutResponse]) -> None:
        store = self._store
        store.put_all([self._read(*pair) for pair in zip(requests, responses, strict=True)])
        for response in responses:
            response.header.revision = store.revision + 1

    def _read(self, request: rpc_pb2.PutRequest, response: rpc_pb2.PutResponse) -> Put:
        key, value, lease = request.key, request.value, request.lease
        if request.prev_kv or request.ignore_value or request.ignore_lease:
            (previous,) = self._store.keys.newest_all([key])
            if previous is None:
                if request.ignore_value or request.ignore_lease:
                    raise errors.key_not_found()
            else:
                if request.ignore_value:
                    value = previous.value or b""
                if request.ignore_lease:
                    lease = previous.lease
                if request.prev_kv:
                    fill(response.prev_kv, key, previous)
        return key, value, lease

    def _delete(
        self, view: View, request: rpc_pb2.DeleteRangeRequest, *, is_single: bool
    ) -> rpc_pb2.DeleteRangeResponse:
        """Deletes the requested range without committing. `is_only_write` means that the current write changes nothing
        else."""
        response = rpc_pb2.DeleteRangeResponse()
        aside = self._aside if is_single and request.range_end else None
        if request.prev_kv:
            with aside or NO_LOCK:
                pairs = view.pairs(request.key, request.range_end, view.revision, 0, heads=True)
                add_all(response, list(view.answer(pairs)))
        response.deleted = self._store.delete(request.key, request.range_end, aside)
        response.header.revision = self._store.read_revision
        return response
