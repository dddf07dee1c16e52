"""Executes the write requests and transactions of etcd's KV service (etcdserver/apply.go). Each request is atomic: it
either takes full effect, or fails and changes nothing.

All comparisons of a transaction, including those of nested transactions, see the state before the transaction. Each
operation sees the effects of the preceding operations."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import NoReturn

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.cluster_versions import ClusterVersion
from rocinante.state.command import encode_outcome
from rocinante.state.kv import errors
from rocinante.state.kv.revision_reader import KvView, read_range
from rocinante.state.kv.validation import (
    PUT,
    RANGE,
    TXN,
    VALUE_FIELD,
    WRITE_REQUESTS,
    Comparison,
    Footprint,
    Put,
    Txn,
    TxnOperation,
    check_write,
    parse_request,
)
from rocinante.state.kv.versions import ABSENT_VERSION, NO_LOCK, add_key_values, fill_key_value
from rocinante.state.kv.write_batch import WriteBatch

TxnBranch = tuple[bool, list[TxnOperation]]
"""Whether a transaction's comparisons succeeded, and the operations that they selected. A nested transaction is
replaced by its own `TxnBranch`."""


def select_txn_branch(view: KvView, txn: Txn) -> TxnBranch:
    """Evaluates a transaction's comparisons and returns the selected branch, with nested transactions resolved
    recursively."""
    comparisons, operations, failure = txn
    succeeded = True
    for comparison in comparisons:
        if not _evaluate_comparison(view, comparison):
            succeeded, operations = False, failure
            break
    selected = []
    for operation in operations:
        selected.append((TXN, select_txn_branch(view, operation[1])) if operation[0] == TXN else operation)  # noqa: PERF401
    return succeeded, selected


def _evaluate_comparison(view: KvView, comparison: Comparison) -> bool:
    """Returns whether a comparison is true. For a range, it must be true for every key. A value comparison is always
    false for a missing key."""
    key, range_end, field, operator, operand = comparison
    skip_values = field != VALUE_FIELD
    if range_end:
        has_keys = False
        for chunk in view.iter_chunks(key, range_end, view.revision, skip_values=skip_values):
            has_keys = has_keys or bool(chunk)
            if not all(operator(version[field], operand) for _, version in chunk):
                return False
        if has_keys:
            return True
    elif (current := view.get(key, skip_values=skip_values)) is not None:
        return operator(current[field], operand)
    return skip_values and operator(ABSENT_VERSION[field], operand)


def reject_lease(_identifier: int) -> None:
    """Raises NotFound for any lease ID. This is the lease check for a store without leases."""
    raise errors.lease_not_found()


def check_txn_branch(view: KvView, branch: TxnBranch, check_lease: Callable[[int], None] = reject_lease) -> None:
    """Validates the operations of a branch against the current state before anything is changed. Checks all puts first,
    then all ranges, and raises the first error."""
    revisions: list[int] = []
    for kind, request in flatten_txn_branch(branch):
        if kind == PUT:
            key, _, lease, _, ignore_value, ignore_lease = request
            if (ignore_value or ignore_lease) and view.get(key, skip_values=True) is None:
                raise errors.key_not_found()
            if lease:
                check_lease(lease)
        elif kind == RANGE and request.revision:
            revisions.append(request.revision)
    for revision in revisions:
        if revision > view.revision:
            raise errors.future_revision()
        if revision < view.compacted:
            raise errors.compacted()


def flatten_txn_branch(branch: TxnBranch) -> Iterator[TxnOperation]:
    """Yields the operations of a branch in order, expanding nested transactions in place."""
    for operation in branch[1]:
        if operation[0] == TXN:
            yield from flatten_txn_branch(operation[1])
        else:
            yield operation


def execute_txn_branch(
    view: KvView, branch: TxnBranch, response: rpc_pb2.TxnResponse, writer: KvWriter | None = None
) -> None:
    """Executes the operations of a branch in order, and fills in an empty `response` except for its header. A read-only
    transaction needs no `writer`."""
    response.succeeded, operations = branch
    add = response.responses.add
    for kind, request in operations:
        if kind == RANGE:
            add().response_range.CopyFrom(read_range(view, request))
        elif kind == TXN:
            nested = add().response_txn
            nested.header.SetInParent()
            execute_txn_branch(view, request, nested, writer)
        elif writer is None:
            raise errors.key_not_found()
        elif kind == PUT:
            writer.put(request, add().response_put)
        else:
            writer.delete(request, add().response_delete_range)


def reject_oversized_response(_body: object) -> NoReturn:
    """Applies a `KV_REFUSED` command by raising `response_too_large`."""
    raise errors.response_too_large()


class KvWriter:
    """Applies the commands that write keys. Call `prepare` for consecutive commands, `execute` for each of them, and
    then `commit`."""

    def __init__(
        self, batch: WriteBatch, unlocked: AbstractContextManager[object], check_lease: Callable[[int], None]
    ) -> None:
        """Initializes the writer. The context manager `unlocked` is entered during lengthy preparation that changes
        nothing. `check_lease` must raise NotFound for an unknown lease."""
        self._batch = batch
        self._unlocked = unlocked
        self._check_lease = check_lease
        self._branch: TxnBranch | None = None
        """The transaction that is being executed, if any."""
        self.commit = batch.commit

    def prepare(
        self, commands: Iterable[tuple[int, memoryview]], cluster_version: ClusterVersion
    ) -> list[TxnOperation | RocinanteError]:
        """Validates commands, given by kind and body, and looks up all of their keys together."""
        footprint = Footprint()
        writes: list[TxnOperation | RocinanteError] = []
        for kind, body in commands:
            try:
                writes.append(check_write(parse_request(WRITE_REQUESTS[kind], body), footprint, cluster_version))
            except RocinanteError as error:
                writes.append(_detach(error))
        self._batch.begin(footprint.keys)
        return writes

    def execute(self, write: TxnOperation | RocinanteError) -> bytes | RocinanteError:
        """Executes a prepared command. Returns its encoded response, whose header has only `revision` set, or an error:
        InvalidArgument, NotFound (unknown lease), OutOfRange or ResourceExhausted."""
        if not isinstance(write, tuple):
            return write
        kind, request = write
        response: rpc_pb2.PutResponse | rpc_pb2.DeleteRangeResponse | rpc_pb2.TxnResponse
        batch = self._batch
        try:
            if kind == PUT:
                if lease := request[2]:
                    self._check_lease(lease)
                self.put(request, response := rpc_pb2.PutResponse())
                batch.finish_write()
            elif kind == TXN:
                branch = self._branch = select_txn_branch(batch, request)
                check_txn_branch(batch, branch, self._check_lease)
                execute_txn_branch(batch, branch, response := rpc_pb2.TxnResponse(), self)
                response.header.revision = batch.finish_write()
            else:
                self.delete(request, response := rpc_pb2.DeleteRangeResponse())
                batch.finish_write()
        except RocinanteError as error:
            batch.roll_back_write()
            return _detach(error)
        finally:
            self._branch = None
        return encode_outcome(response)

    def put(self, request: Put, response: rpc_pb2.PutResponse) -> None:
        """Adds a put to the current write, and fills in its response."""
        key, value, lease, prev_kv, ignore_value, ignore_lease = request
        if prev_kv or ignore_value or ignore_lease:
            if (previous := self._batch.get(key)) is not None:
                if ignore_value:
                    value = previous.value or b""
                if ignore_lease:
                    lease = previous.lease
                if prev_kv:
                    fill_key_value(response.prev_kv, key, previous)
            elif ignore_value or ignore_lease:
                raise errors.key_not_found()
        response.header.revision = self._batch.put(key, value, lease)

    def delete(self, request: rpc_pb2.DeleteRangeRequest, response: rpc_pb2.DeleteRangeResponse) -> None:
        """Adds a deletion to the current write, and fills in its response."""
        batch = self._batch
        key, range_end = request.key, request.range_end
        unlocked = None
        if range_end and self._is_only_write():
            batch.flush()  # readers are about to see the store
            unlocked = self._unlocked
        if request.prev_kv:
            with unlocked or NO_LOCK:
                pairs = batch.read_pairs(key, range_end, batch.revision, 0, skip_values=True)
                add_key_values(response, list(batch.iter_for_response(pairs)))
        response.deleted = batch.delete_range(key, range_end, unlocked) if range_end else batch.delete(key)
        response.header.revision = batch.revision

    def _is_only_write(self) -> bool:
        """Returns whether the current request has exactly one operation that writes."""
        return self._branch is None or sum([kind != RANGE for kind, _ in flatten_txn_branch(self._branch)]) == 1


def _detach(error: RocinanteError) -> RocinanteError:
    """Drops the references of an error to stack frames, which hold the log entry."""
    error.__cause__ = error.__context__ = None
    return error.with_traceback(None)
