"""The etcd API as JSON over HTTP, compatible with etcd's gRPC gateway: `POST /v3/kv/range` and similar paths,
`/version` and `/health`.

A stream returns one JSON object per line, each wrapped in `{"result": …}`. A stream that fails before its first
response returns the HTTP status of the error, so a client that checks only the status is not misled.

Lease renewal is a stream in gRPC, but a single request and response here. Clients such as Patroni release their lock if
a renewal is rejected, so renewals count against neither the stream limit nor the consensus slots.

Bytes are base64-encoded, and 64-bit integers are strings. Unknown fields are ignored, as in etcd's gateway, because
clients may be newer. Any other error is rejected: a misspelled enum value or a key that is not base64 would have an
unintended effect."""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from concurrent.futures import Future
from contextlib import nullcontext
from enum import Enum, auto
from http import HTTPStatus
from itertools import chain, islice
from math import inf
from queue import Empty, Full, Queue
from typing import Any, Final, NamedTuple

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from rocinante import error_fragments
from rocinante.errors import (
    HTTP_STATUS,
    Code,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    RocinanteError,
    Unavailable,
)
from rocinante.identity import format_endpoint
from rocinante.limits import TXN_OPERATIONS_MAX
from rocinante.net.codes import GrpcStatus
from rocinante.pb.etcd import election_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext, wait_for_result
from rocinante.server.api.rest.health import read_probe_status
from rocinante.server.api.rest.http import JSON_TYPE, RestResponse, StreamingBody
from rocinante.server.api.rest.routing import JSON, OpenApiSpec, ResponseSpecs, RouteGroup, path_param, response_spec
from rocinante.server.api.rest.security import reason_headers
from rocinante.server.auth.permissions import PUBLIC
from rocinante.server.interfaces import LocalCaller, LocalRpcInterface
from rocinante.state.kv.errors import is_response_too_large
from rocinante.state.kv.validation import check_operation_count
from rocinante.version import ETCD_VERSION


class GatewayCallKind(Enum):
    UNARY = auto()
    """One request and one response."""
    BLOCKING = auto()
    """One request, whose response may block on other clients: a lock or an election."""
    RENEWAL = auto()
    """A stream in which each request gets one immediate response."""
    STREAM = auto()
    """A stream of responses that continues as long as the client reads."""


class GatewayMethod(NamedTuple):
    """A gRPC method that the gateway exposes, with its message types."""

    path: str
    """The full gRPC path of the method."""
    request: type[Message]
    response: type[Message]
    kind: GatewayCallKind = GatewayCallKind.UNARY

    @property
    def is_stream(self) -> bool:
        return self.kind in (GatewayCallKind.STREAM, GatewayCallKind.RENEWAL)


_METHOD_NAMES_BY_PATH: Final = {
    "KV": {"kv/range": "Range", "kv/put": "Put", "kv/deleterange": "DeleteRange", "kv/txn": "Txn",
           "kv/compaction": "Compact"},
    "Watch": {"watch": "Watch"},
    "Lease": {"lease/grant": "LeaseGrant", "lease/revoke": "LeaseRevoke", "kv/lease/revoke": "LeaseRevoke",
              "lease/timetolive": "LeaseTimeToLive", "kv/lease/timetolive": "LeaseTimeToLive",
              "lease/leases": "LeaseLeases", "kv/lease/leases": "LeaseLeases",
              "lease/keepalive": "LeaseKeepAlive"},
    "Cluster": {f"cluster/member/{name.lower()}": f"Member{name}"
                for name in ("List", "Add", "Remove", "Update", "Promote")},
    "Maintenance": {"maintenance/alarm": "Alarm", "maintenance/status": "Status",
                    "maintenance/defragment": "Defragment", "maintenance/hashkv": "HashKV",
                    "maintenance/hash": "HashKV", "maintenance/transfer-leadership": "MoveLeader",
                    "maintenance/snapshot": "Snapshot"},
    "Auth": {"auth/authenticate": "Authenticate", "auth/enable": "AuthEnable",
             "auth/disable": "AuthDisable", "auth/status": "AuthStatus",
             "auth/user/add": "UserAdd", "auth/user/get": "UserGet", "auth/user/list": "UserList",
             "auth/user/delete": "UserDelete", "auth/user/changepw": "UserChangePassword",
             "auth/user/grant": "UserGrantRole", "auth/user/revoke": "UserRevokeRole",
             "auth/role/add": "RoleAdd", "auth/role/get": "RoleGet", "auth/role/list": "RoleList",
             "auth/role/delete": "RoleDelete", "auth/role/grant": "RoleGrantPermission",
             "auth/role/revoke": "RoleRevokePermission"},
    "Lock": {"lock/lock": "Lock", "lock/unlock": "Unlock"},
    "Election": {f"election/{name.lower()}": name
                 for name in ("Campaign", "Proclaim", "Leader", "Resign", "Observe")},
}  # fmt: skip
"""Maps the URL paths of etcd's gateway to gRPC method names, for each service."""
_SERVICES: Final = {
    name: service for file in (pb, lock_pb2, election_pb2) for name, service in file.DESCRIPTOR.services_by_name.items()
}
_SPECIAL_CALL_KINDS: Final = {
    "Lock": GatewayCallKind.BLOCKING,
    "Campaign": GatewayCallKind.BLOCKING,
    "LeaseKeepAlive": GatewayCallKind.RENEWAL,
}


def _build_gateway_method(service: ServiceDescriptor, name: str) -> GatewayMethod:
    descriptor = service.methods_by_name[name]
    kind = _SPECIAL_CALL_KINDS.get(
        name, GatewayCallKind.STREAM if descriptor.server_streaming else GatewayCallKind.UNARY
    )
    messages = GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type)
    return GatewayMethod(f"/{service.full_name}/{name}", *messages, kind)


METHODS: Final = {
    path: _build_gateway_method(_SERVICES[service], name)
    for service, names in _METHOD_NAMES_BY_PATH.items()
    for path, name in names.items()
}
GATEWAY_PREFIX: Final = "/v3/"


def find_gateway_method(path: str) -> GatewayMethod | None:
    return METHODS.get(path[len(GATEWAY_PREFIX) :].strip("/")) if path.startswith(GATEWAY_PREFIX) else None


_BASE64: Final = re.compile(r"[A-Za-z0-9+/_\-\r\n]*={0,2}[\r\n]*")
_HTTP_STATUS: Final = {
    code: HTTPStatus(status)
    for code, status in (
        HTTP_STATUS | {Code.FAILED_PRECONDITION: 400, Code.DATA_LOSS: 500, Code.DEADLINE_EXCEEDED: 504}
    ).items()
}
"""The HTTP statuses that etcd's gateway uses (`HTTPStatusFromCode` in grpc-gateway). They differ from those of the
native REST API."""


def parse_messages(body: bytes, message_type: type[Message]) -> Iterator[Message]:
    """Parses a JSON request body and yields its protobuf messages. The body of a stream may hold several in sequence,
    and an empty body is one empty message. Raises InvalidArgument if the first message is invalid. As in etcd, invalid
    text after a message is ignored."""
    decoder, is_first = json.JSONDecoder(), True
    try:
        text, offset = body.decode().strip() or "{}", 0
        while offset < len(text):
            value, offset = decoder.raw_decode(text, offset)
            if not isinstance(value, dict):
                raise TypeError("expected a JSON object")
            if message_type is pb.TxnRequest:
                _check_txn_size(value, TXN_OPERATIONS_MAX)
            yield json_format.ParseDict(_drop_unknown_fields(value, message_type.DESCRIPTOR), message_type())
            is_first = False
            while offset < len(text) and text[offset].isspace():
                offset += 1
    except (ValueError, TypeError, AttributeError, json_format.ParseError, RecursionError) as error:
        if is_first:
            raise InvalidArgument(
                "body", f"is not a valid JSON {message_type.DESCRIPTOR.name}: {str(error)[:200]}"
            ) from None


def _check_txn_size(txn: dict[str, Any], operations_max: int) -> None:
    """Rejects a transaction with too many operations, which would take seconds to convert. A value of the wrong type is
    left to the conversion, whose error names it."""
    lists = [items for name in pb.TxnRequest.DESCRIPTOR.fields_by_name if isinstance(items := txn.get(name), list)]
    remaining = check_operation_count(lists, operations_max)
    for operation in chain.from_iterable(lists):
        for name in ("request_txn", "requestTxn"):
            if isinstance(operation, dict) and isinstance(nested := operation.get(name), dict):
                _check_txn_size(nested, remaining)


def _drop_unknown_fields(value: dict[str, Any], descriptor: Any) -> dict[str, Any]:
    """Returns a JSON object without the fields that the message `descriptor` does not define. Raises ValueError if a
    bytes field is not valid base64."""
    known_fields = {}
    for name, content in value.items():
        field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(name)
        if field is not None:
            known_fields[name] = _sanitize_json_field(name, content, field)
    return known_fields


def _sanitize_json_field(name: str, content: Any, field: Any) -> Any:
    if isinstance(content, list):
        return [_sanitize_json_field(name, item, field) for item in content]
    if isinstance(content, dict) and field.message_type is not None:
        return _drop_unknown_fields(content, field.message_type)
    if field.type == FieldDescriptor.TYPE_BYTES and isinstance(content, str) and not _BASE64.fullmatch(content):
        raise ValueError(f"{name}: is not valid base64")
    return content


def message_to_json(message: Message) -> dict[str, Any]:
    result: dict[str, Any] = json_format.MessageToDict(message, preserving_proto_field_name=True)
    return result


def encode_json_line(value: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


def build_gateway_response(value: Any, status: int = 200) -> RestResponse:
    return RestResponse(encode_json_line(value), status, JSON_TYPE)


def unary_error_json(error: RocinanteError) -> dict[str, Any]:
    """Returns the JSON error body for a failed unary call."""
    return {"error": error.message, "code": GrpcStatus[error.code], "message": error.message}


def stream_error_json(error: RocinanteError) -> dict[str, Any]:
    """Returns the JSON error object that is the last, or only, line of a failed stream."""
    status = _HTTP_STATUS[error.code]
    details = {"grpc_code": GrpcStatus[error.code], "http_code": status, "message": error.message}
    return {"error": details | {"http_status": status.phrase}}


def etcd_http_status(error: RocinanteError) -> int:
    return _HTTP_STATUS[error.code].value


def error_response(error: RocinanteError, *, is_stream: bool = False) -> RestResponse:
    """Builds the error response for a unary call, or for a stream that has not sent anything yet."""
    response = build_gateway_response(
        stream_error_json(error) if is_stream else unary_error_json(error), _HTTP_STATUS[error.code]
    )
    response.headers.update(reason_headers(error.reason))
    if response.status in (429, 503):
        response.headers["Retry-After"] = "1"
    return response


routes = RouteGroup("etcd")
_ANY_JSON_OBJECT: Final[OpenApiSpec] = {JSON: {"schema": {"type": "object"}}}
_MESSAGE_BODY: Final[OpenApiSpec] = {"required": False, "content": _ANY_JSON_OBJECT}
METHOD_PATH: Final = path_param("method", "The method path, such as kv/put, lease/grant or watch", pattern=".+")
_CLUSTER_VERSION: Final = "3.5.0"
_QUEUED_RESPONSES_MAX: Final = 64
_QUEUED_CHUNKS_MAX: Final = 2
_POLL_INTERVAL_S: Final = 1.0
"""Interval at which a stream checks whether its client is still connected."""
_GRPC_TIMEOUT: Final = re.compile(r"(\d{1,8})([HMSmun])")
_TIMEOUT_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_MEMBER_RESPONSE_TYPES: Final = (
    pb.MemberListResponse,
    pb.MemberAddResponse,
    pb.MemberRemoveResponse,
    pb.MemberPromoteResponse,
)


def _openapi_response_specs(*error_statuses: int) -> ResponseSpecs:
    specs = response_spec(
        "The method's response in protobuf JSON format; a stream returns one per line", content=_ANY_JSON_OBJECT
    )
    for status in error_statuses:
        specs |= response_spec("An error in the format of etcd's gateway", status=status, content=_ANY_JSON_OBJECT)
    return specs


@routes(
    "GET /version",
    PUBLIC,
    responses=response_spec("The etcd server and cluster versions", content=_ANY_JSON_OBJECT),
    checks_host=False,
)
def version(_ctx: RestContext) -> RestResponse:
    """Returns the etcd version that this API is compatible with."""
    return build_gateway_response({"etcdserver": ETCD_VERSION, "etcdcluster": _CLUSTER_VERSION})


@routes(
    "GET /health",
    PUBLIC,
    responses=response_spec("The node is healthy", content=_ANY_JSON_OBJECT)
    | response_spec("The node cannot serve requests", status=503, content=_ANY_JSON_OBJECT),
    checks_host=False,
)
def health(ctx: RestContext) -> RestResponse:
    """Reports whether the node can serve requests, in the format that etcd's tools expect."""
    reason = read_probe_status(ctx).unavailable_reason
    if not reason and (alarms := ctx.node.state.etcd_alarms):
        reason = f"ALARM {pb.AlarmType.Name(max(alarm for _, alarm in alarms))}"
    return build_gateway_response({"health": "false" if reason else "true", "reason": reason}, 503 if reason else 200)


@routes(
    "POST /v3/auth/authenticate",
    PUBLIC,
    body=_MESSAGE_BODY,
    body_bytes_max=constants.REST_GATEWAY_BODY_BYTES_MAX,
    responses=_openapi_response_specs(400, 404, 409, 429, 501, 503),
)
def authenticate(ctx: RestContext) -> RestResponse:
    """Authenticates an etcd user and returns a token."""
    return _handle_call(ctx, "auth/authenticate")


@routes(
    "POST /v3/{method}",
    PUBLIC,  # each method checks its own permission and returns the error text that etcd clients expect
    METHOD_PATH,
    body=_MESSAGE_BODY,
    body_bytes_max=constants.REST_GATEWAY_BODY_BYTES_MAX,
    responses=_openapi_response_specs(400, 401, 403, 404, 409, 429, 501, 503),
    handler_authorizes=True,
)
def etcd(ctx: RestContext) -> RestResponse:
    """Calls an etcd API method by its path in etcd's gateway, such as kv/range."""
    return _handle_call(ctx, ctx[METHOD_PATH])


def _handle_call(ctx: RestContext, name: str) -> RestResponse:
    try:
        return _call_grpc_method(ctx, name)
    except ResourceExhausted as error:
        # The node had no capacity, so the request was not executed. etcd clients retry on another node after
        # UNAVAILABLE, but treat RESOURCE_EXHAUSTED as final.
        return error_response(Unavailable(error.message))
    except RocinanteError as error:
        return error_response(error)


def _call_grpc_method(ctx: RestContext, name: str) -> RestResponse:
    server, method = ctx.server, METHODS.get(name.strip("/"))
    if method is None:
        raise NotFound(f"/v3/{name[:80]} is not a supported etcd method")
    if server.grpc_methods is None:
        raise Unavailable(f"{error_fragments.NOT_READY}: gRPC has not started")
    credentials = LocalCaller(ctx.credentials.token, ctx.credentials.cert_names, ctx.credentials.address)
    body = ctx.body()
    with server.body_slot(body):
        messages = parse_messages(body, method.request)
        requests = [message.SerializeToString() for message in islice(messages, None if method.is_stream else 1)]
    if method.is_stream:
        return _stream_response(ctx, server.grpc_methods, method, requests, credentials)
    timeout_s = _request_timeout_s(ctx, method)
    with nullcontext() if method.kind is GatewayCallKind.BLOCKING else server.consensus_slot():
        future = server.grpc_methods.call_unary(method.path, requests[0], credentials, timeout_s=timeout_s)
        if method.kind is GatewayCallKind.BLOCKING:
            _wait_while_connected(ctx, future)
            serialized = future.result()
        else:
            try:
                serialized = wait_for_result(future, timeout_s)
            except RocinanteError as error:
                if name != "kv/range" or not is_response_too_large(error):
                    raise
                return _stream_response(ctx, server.grpc_methods, method, requests, credentials)
    response = method.response.FromString(serialized)
    if isinstance(response, _MEMBER_RESPONSE_TYPES):
        _rewrite_client_urls(ctx, response)
    return build_gateway_response(message_to_json(response))


def _request_timeout_s(ctx: RestContext, method: GatewayMethod) -> float:
    """Returns the timeout of a request in seconds. A lock request without a timeout waits until it acquires the lock or
    the client disconnects."""
    if text := ctx.header("grpc-timeout"):
        match = _GRPC_TIMEOUT.fullmatch(text)
        if match is None:
            raise InvalidArgument("Grpc-Timeout", f"is not a valid timeout: {text[:40]!r}")
        return int(match[1]) * _TIMEOUT_UNITS_S[match[2]]
    if method.kind is GatewayCallKind.BLOCKING and not ctx.header("rocinante-timeout-ms"):
        return inf
    return ctx.timeout_s()


def _wait_while_connected(ctx: RestContext, future: Future[bytes]) -> None:
    """Waits for a blocking call to complete. Cancels it and raises Unavailable if the client disconnects or the server
    stops."""
    while not futures.wait([future], timeout=_POLL_INTERVAL_S).done:
        if ctx.server.closing.is_set() or not ctx.is_connected():
            future.cancel()
            raise Unavailable("the node is stopping" if ctx.server.closing.is_set() else "the client has disconnected")


def _rewrite_client_urls(ctx: RestContext, response: Any) -> None:
    """Replaces the client URLs in a member list with REST URLs, because gateway clients use them to reach the other
    members over HTTP."""
    scheme = "https" if ctx.is_secure else "http"
    urls = {member.id: f"{scheme}://{format_endpoint(member.address, member.rest)}" for member in ctx.node.members()[0]}
    for member in response.members:
        if member.ID in urls:
            member.clientURLs[:] = [urls[member.ID]]


_StreamItem = bytes | RocinanteError | None


def _stream_response(
    ctx: RestContext, methods: LocalRpcInterface, method: GatewayMethod, requests: list[bytes], credentials: LocalCaller
) -> RestResponse:
    """Builds a streaming response from a gRPC stream, or from one large unary response that arrives in chunks."""
    item_queue: Queue[_StreamItem] = Queue(_QUEUED_RESPONSES_MAX if method.is_stream else _QUEUED_CHUNKS_MAX)
    closed = [False]

    def signal_stream_closed() -> None:
        closed[0] = True
        try:
            item_queue.put_nowait(None)
        except Full:
            return  # the queue is full, so its consumer is not blocked

    def is_stream_closed() -> bool:
        return closed[0] or not ctx.is_connected()

    release_stream = ctx.server.open_stream(signal_stream_closed)
    pending_call = methods.call_streaming(method.path, requests, credentials, item_queue)

    def close_stream() -> None:
        pending_call.cancel()
        release_stream()

    items = _iter_queued_responses(item_queue, is_stream_closed)
    first = next((item for item in items if item is not None), None)
    if first is None and is_stream_closed():
        first = Unavailable("the stream was closed before its first response")
    if isinstance(first, RocinanteError):
        close_stream()
        return error_response(first, is_stream=method.is_stream)
    all_items = chain((first,), items)
    body = StreamingBody(
        _encode_stream_lines(all_items, method)
        if method.is_stream
        else _encode_range_chunks(all_items, method, is_stream_closed),
        close_stream,
    )
    if method.kind is GatewayCallKind.RENEWAL and len(requests) == 1:
        return RestResponse(b"".join(body), content_type=JSON_TYPE)  # with its length: the connection stays open
    return RestResponse(body, content_type=JSON_TYPE)


def _iter_queued_responses(item_queue: Queue[_StreamItem], is_closed: Callable[[], bool]) -> Iterator[_StreamItem]:
    """Yields responses from the queue as they arrive, and the error if the stream fails. Yields None after each idle
    poll interval."""
    item: _StreamItem = b""
    while not (isinstance(item, RocinanteError) or is_closed()):
        try:
            item = item_queue.get(timeout=_POLL_INTERVAL_S)
        except Empty:
            yield None
            continue
        if item is None:
            return
        yield item


def _encode_stream_lines(items: Iterable[_StreamItem], method: GatewayMethod) -> Iterator[bytes]:
    for item in items:
        if isinstance(item, RocinanteError):
            yield encode_json_line(stream_error_json(item))
        else:
            yield (
                b"" if item is None else encode_json_line({"result": message_to_json(method.response.FromString(item))})
            )


def _encode_range_chunks(
    items: Iterable[_StreamItem], method: GatewayMethod, is_closed: Callable[[], bool]
) -> Iterator[bytes]:
    """Yields a chunked range response as pieces of one JSON object. The first chunk contains the header."""
    separator = b""
    for item in items:
        if isinstance(item, RocinanteError):
            return  # leave the JSON unterminated, so that no client mistakes it for a complete response
        part = {} if item is None else message_to_json(method.response.FromString(item))
        keys = [encode_json_line(key).rstrip() for key in part.pop("kvs", ())]
        if not separator:
            yield encode_json_line(part)[: -len(b"}\n")] + b', "kvs": ['
            separator = b" "
        if keys:
            yield separator + b", ".join(keys)
            separator = b", "
    if not is_closed():
        yield b"]}\n"
