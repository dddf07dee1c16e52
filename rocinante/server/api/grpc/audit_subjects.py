"""Describes gRPC requests and their responses for the audit log."""

from collections.abc import Iterable
from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import cluster_pb2, flow_pb2

HandlerResult = Message | bytes | None
"""The response that a handler returns, or None if there is none."""
_COUNT_FIELDS: Final = ("records", "deleted", "entries", "cleared")
"""The response fields that report how many items a request changed."""
_AUDIT_HIDDEN_FIELDS: Final = frozenset(
    {"batch", "flows", "definition", "tuples", "keys", "cursor", "password", "hashedPassword"}
)
"""The request fields that the audit log omits: written values, long lists of deleted items, and secrets."""


def count_changed_items(response: HandlerResult) -> int:
    """Returns the number of items that a request has changed, or 1 if its response has no count."""
    counts = (getattr(response, name, None) for name in _COUNT_FIELDS)
    return next((int(count) for count in counts if count is not None), 1)


def describe_change(request: Message, response: HandlerResult) -> str | None:
    """Describes for the audit log what a request changes. Returns None for a transaction that changes nothing."""
    if isinstance(request, rpc_pb2.TxnRequest):
        if isinstance(response, rpc_pb2.TxnResponse):
            return ", ".join(_describe_txn_writes(request.success if response.succeeded else request.failure)) or None
        return ", ".join(_describe_txn_writes((*request.success, *request.failure))) or None
    if isinstance(request, rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest):
        return _format_key_range(request)
    if isinstance(response, cluster_pb2.SetTimeResponse):
        return f"from {response.previous_ms} ms to {response.now_ms} ms"
    if isinstance(request, flow_pb2.UpdateFlowsRequest):
        return f"flows ({_format_audit_fields(request)})"
    return _format_audit_fields(request)


def _format_audit_fields(request: Message) -> str:
    return ", ".join(
        f"{field.name}: {_format_audit_value(value)}"
        for field, value in request.ListFields()
        if field.name not in _AUDIT_HIDDEN_FIELDS
    )


def _format_audit_value(value: Any) -> str:
    if isinstance(value, Message):
        return MessageToString(value, as_one_line=True)
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)


def _describe_txn_writes(operations: Iterable[rpc_pb2.RequestOp]) -> list[str]:
    descriptions = []
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                descriptions.append(_format_key_range(operation.request_put))
            case "request_delete_range":
                descriptions.append(_format_key_range(operation.request_delete_range))
            case "request_txn":
                nested_txn = operation.request_txn
                descriptions += _describe_txn_writes((*nested_txn.success, *nested_txn.failure))
    return descriptions


def _format_key_range(request: rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest) -> str:
    key = request.key.decode(errors="backslashreplace")
    end = request.range_end if isinstance(request, rpc_pb2.DeleteRangeRequest) else b""
    return f"{key} to {end.decode(errors='backslashreplace')}" if end else key
