"""Key-value transactions: conditions on keys, and the operations to execute if they are all met or otherwise. A
transaction is atomic and creates at most one revision.

    client.kv.txn().when(value("plan") == "a").then(put("plan", "b")).otherwise(get("plan")).commit()
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

from rocinante.client.connection import Connection
from rocinante.client.key_types import (
    KV_END_LEASE,
    KV_TXN,
    RangeResult,
    Ttl,
    delete_request,
    key_range,
    put_request,
    to_bytes,
    ttl_to_seconds,
)
from rocinante.client.key_write_results import DeleteResult, PutResult, TxnResult
from rocinante.client.ttl_leases import grant_ttl_lease
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.pb.etcd import rpc_pb2

Operation = rpc_pb2.RequestOp
Condition = rpc_pb2.Compare

_Target = rpc_pb2.Compare.CompareTarget
_TARGETS: Final[dict[str, _Target]] = {
    "version": Condition.VERSION,
    "create_revision": Condition.CREATE,
    "mod_revision": Condition.MOD,
    "value": Condition.VALUE,
    "lease": Condition.LEASE,
}
"""The comparison target for each operand field of etcd's `Compare` message."""
_RESULT: Final = rpc_pb2.Compare.CompareResult


@dataclass(frozen=True, slots=True, eq=False)
class _CompareOperand:
    """The left operand of a transaction condition. Compare it with ==, !=, < or > to get a `Condition`."""

    target: _Target
    field: str
    key: bytes
    range_end: bytes

    def __eq__(self, other: object) -> Condition:  # type: ignore[override]
        return self._compare(_RESULT.EQUAL, other)

    def __ne__(self, other: object) -> Condition:  # type: ignore[override]
        return self._compare(_RESULT.NOT_EQUAL, other)

    def __lt__(self, other: object) -> Condition:
        return self._compare(_RESULT.LESS, other)

    def __gt__(self, other: object) -> Condition:
        return self._compare(_RESULT.GREATER, other)

    __hash__ = None  # type: ignore[assignment]

    def _compare(self, result: rpc_pb2.Compare.CompareResult, other: object) -> Condition:
        condition = Condition(result=result, target=self.target, key=self.key, range_end=self.range_end)
        if self.field == "value":
            if not isinstance(other, bytes | str):
                raise InvalidArgument(
                    "compare", f"a value must be compared with bytes or str, not {type(other).__name__}"
                )
            condition.value = to_bytes(other, "compare")
            return condition
        if not isinstance(other, int) or isinstance(other, bool):
            raise InvalidArgument("compare", f"{self.field} must be compared with an integer, not {other!r}")
        setattr(condition, self.field, other)
        return condition


def _build_compare_operand(
    field: str, key: bytes | str, prefix: bool, range_end: bytes | str | None
) -> _CompareOperand:
    return _CompareOperand(_TARGETS[field], field, *key_range(key, prefix=prefix, range_end=range_end))


def version(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None) -> _CompareOperand:
    """Returns an operand for comparing a key's version: the number of writes since its creation, or 0 if it does not
    exist. For a range, the condition must hold for every key in it."""
    return _build_compare_operand("version", key, prefix, range_end)


def create_revision(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None) -> _CompareOperand:
    """Returns an operand for comparing the revision at which a key was created."""
    return _build_compare_operand("create_revision", key, prefix, range_end)


def mod_revision(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None) -> _CompareOperand:
    """Returns an operand for comparing the revision at which a key was last modified."""
    return _build_compare_operand("mod_revision", key, prefix, range_end)


def value(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None) -> _CompareOperand:
    """Returns an operand for comparing a key's value."""
    return _build_compare_operand("value", key, prefix, range_end)


def put(key: bytes | str, value: bytes | str, *, previous: bool = False, ttl: Ttl | None = None) -> Operation:
    """Returns an operation that writes a key. With `ttl`, the key is deleted after that time unless it is written
    again."""
    request = put_request(key, value, previous=previous)
    if ttl is not None:
        request.lease = -ttl_to_seconds(ttl)  # placeholder until `commit` grants a lease
    return Operation(request_put=request)


def get(key: bytes | str, *, prefix: bool = False, range_end: bytes | str | None = None, limit: int = 0) -> Operation:
    """Returns an operation that reads a key or a range of keys."""
    start, end = key_range(key, prefix=prefix, range_end=range_end)
    return Operation(request_range=rpc_pb2.RangeRequest(key=start, range_end=end, limit=limit))


def delete(
    key: bytes | str,
    *,
    prefix: bool = False,
    range_end: bytes | str | None = None,
    previous: bool = False,
    everything: bool = False,
) -> Operation:
    """Returns an operation that deletes a key or a range of keys, like `client.kv.delete`."""
    request = delete_request(key, prefix=prefix, range_end=range_end, previous=previous, everything=everything)
    return Operation(request_delete_range=request)


def nested(txn: Txn) -> Operation:
    """Returns an operation that runs a transaction nested in another one."""
    return Operation(request_txn=txn.request())


class Txn:
    """A builder for a key-value transaction. `when`, `then` and `otherwise` append to it and return it for chaining.

    In conditions, the version and the revisions of a missing key are 0."""

    def __init__(self, connection: Connection | None = None) -> None:
        self._connection = connection
        self._request = rpc_pb2.TxnRequest()

    def when(self, *conditions: Condition) -> Self:
        """Adds conditions, all of which must be met for the `then` operations to run."""
        for condition in conditions:
            if not isinstance(condition, Condition):
                raise InvalidArgument("when", f"expected a condition such as version(key) == 0, got {condition!r}")
            self._request.compare.append(condition)
        return self

    def then(self, *operations: Operation) -> Self:
        """Adds operations to execute if all conditions are met."""
        self._request.success.extend(operations)
        return self

    def otherwise(self, *operations: Operation) -> Self:
        """Adds operations to execute if any condition is not met."""
        self._request.failure.extend(operations)
        return self

    def request(self) -> rpc_pb2.TxnRequest:
        """Returns a copy of the request that has been built so far."""
        copy = rpc_pb2.TxnRequest()
        copy.CopyFrom(self._request)
        return copy

    def commit(self, *, timeout_s: float | None = None) -> TxnResult:
        """Commits the transaction, which is applied only once even if it is retried. A transaction without writes is
        sent as a read. Raises a RocinanteError, such as InvalidArgument if there are too many operations or a key is
        written twice."""
        if self._connection is None:
            raise InvalidArgument("txn", "is not bound to a client: create it with client.kv.txn()")
        deadline = self._connection.caller.deadline(timeout_s)
        request, leases = self.request(), dict[int, int]()
        for ttl_put in _iter_puts_with_ttl((*request.success, *request.failure)):
            if ttl_put.lease not in leases:
                leases[ttl_put.lease] = grant_ttl_lease(self._connection, -ttl_put.lease, deadline)
            ttl_put.lease = leases[ttl_put.lease]
        call = self._connection.write if _has_writes(request) else self._connection.read
        response = call(KV_TXN, request, deadline)
        executed = self._request.success if response.succeeded else self._request.failure
        if not any(_iter_puts_with_ttl(executed)):  # no key uses the granted leases
            for lease in leases.values():
                with suppress(RocinanteError):  # the lease expires anyway
                    self._connection.read(KV_END_LEASE, rpc_pb2.LeaseRevokeRequest(ID=lease))
        return _txn_result_from_pb(response)


def _iter_puts_with_ttl(operations: Iterable[Operation]) -> Iterator[rpc_pb2.PutRequest]:
    for operation in operations:
        if operation.HasField("request_put") and operation.request_put.lease < 0:
            yield operation.request_put
        elif operation.HasField("request_txn"):
            yield from _iter_puts_with_ttl((*operation.request_txn.success, *operation.request_txn.failure))


def _has_writes(request: rpc_pb2.TxnRequest) -> bool:
    return any(
        operation.HasField("request_put")
        or operation.HasField("request_delete_range")
        or (operation.HasField("request_txn") and _has_writes(operation.request_txn))
        for operation in (*request.success, *request.failure)
    )


def _txn_result_from_pb(response: rpc_pb2.TxnResponse) -> TxnResult:
    return TxnResult(
        response.succeeded, tuple(map(_operation_result_from_pb, response.responses)), response.header.revision
    )


def _operation_result_from_pb(response: rpc_pb2.ResponseOp) -> RangeResult | PutResult | DeleteResult | TxnResult:
    match response.WhichOneof("response"):
        case "response_range":
            return RangeResult.from_pb(response.response_range)
        case "response_put":
            return PutResult.from_pb(response.response_put)
        case "response_delete_range":
            return DeleteResult.from_pb(response.response_delete_range)
    return _txn_result_from_pb(response.response_txn)
