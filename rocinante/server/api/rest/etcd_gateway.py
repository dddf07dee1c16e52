"""The etcd API as JSON over HTTP, compatible with etcd's gRPC gateway: `POST /v3/kv/range` and similar paths,
`/version` and `/health`.

A stream returns one JSON object per line, each wrapped in `{"result": …}`. A stream that fails before its first
response returns the HTTP status of the error, so a client that checks only the status is not misled.

Lease renewal is a stream in gRPC, but a single request and response here. Clients such as Patroni release their lock if
a renewal is rejected, so renewals count against neither the stream limit nor the consensus slots.

Bytes are base64-encoded, and 64-bit integers are strings. Unknown fields are ignored, as in etcd's gateway, because
clients may be newer. Any other error is rejected: a misspelled enum value or a key that is not base64 would have an
unintended effect."""

from __future__ import annotations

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

from rocinante import protocol_texts
from rocinante.errors import (
    HTTP_STATUS,
    Code,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    RocinanteError,
    Unavailable,
)
from rocinante.identity import endpoint
from rocinante.net.codes import Status
from rocinante.pb.etcd import election_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.rest.context import Ask, wait
from rocinante.server.api.rest.http import JSON_TYPE, Chunks, Reply
from rocinante.server.api.rest.routing import JSON, Answers, Routes, Spec, answer, in_path
from rocinante.server.auth.permissions import EVERYBODY
from rocinante.server.interfaces import Asker, MethodsPort
from rocinante.state.kv.errors import is_response_too_large
from rocinante.version import ETCD_VERSION


class CallKind(Enum):
    CALL = auto()
    """One request and one response."""
    QUEUE = auto()
    """One request, whose response may block on other clients: a lock or an election."""
    RENEWAL = auto()
    """A stream in which each request gets one immediate response."""
    STREAM = auto()
    """A stream of responses that continues as long as the client reads."""


class Method(NamedTuple):
    """A gRPC method that the gateway exposes, with its message types."""
    path: str
    """The full gRPC path of the method."""
    request: type[Message]
    response: type[Message]
    kind: CallKind = CallKind.CALL

    @property
    def is_stream(self) -> bool:
        return self.kind in (CallKind.STREAM, CallKind.RENEWAL)


_PATHS: Final = {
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
_KINDS: Final = {"Lock": CallKind.QUEUE, "Campaign": CallKind.QUEUE, "LeaseKeepAlive": CallKind.RENEWAL}


def _method(service: ServiceDescriptor, name: str) -> Method:
    described = service.methods_by_name[name]
    kind = _KINDS.get(name, CallKind.STREAM if described.server_streaming else CallKind.CALL)
    messages = GetMessageClass(described.input_type), GetMessageClass(described.output_type)
    return Method(f"/{service.full_name}/{name}", *messages, kind)


METHODS: Final = {
    path: _method(_SERVICES[service], name) for service, names in _PATHS.items() for path, name in names.items()
}
PREFIX: Final = "/v3/"


def method_at(path: str) -> Method | None:
    return METHODS.get(path[len(PREFIX) :].strip("/")) if path.startswith(PREFIX) else None


_BASE64: Final = re.compile(r"[A-Za-z0-9+/_\-\r\n]*={0,2}[\r\n]*")
_HTTP_STATUS: Final = {
    code: HTTPStatus(status)
    for code, status in (
        HTTP_STATUS | {Code.FAILED_PRECONDITION: 400, Code.DATA_LOSS: 500, Code.DEADLINE_EXCEEDED: 504}
    ).items()
}
"""The HTTP statuses that etcd's gateway uses (`HTTPStatusFromCode` in grpc-gateway). They differ from those of the
native REST API."""


def read_messages(body: bytes, kind: type[Message]) -> Iterator[Message]:
    """Parses a JSON request body and yields its protobuf messages. The body of a stream may hold several in sequence,
    and an empty body is one empty message. Raises InvalidArgument if the first message is invalid. As in etcd, invalid
    text after a message is ignored."""
    decoder, is_first = json.JSONDecoder(), True
    try:
        text, at = body.decode().strip() or "{}", 0
        while at < len(text):
            value, at = decoder.raw_decode(text, at)
            if not isinstance(value, dict):
                raise TypeError("expected a JSON object")
            yield json_format.ParseDict(_known(value, kind.DESCRIPTOR), kind())
            is_first = False
            while at < len(text) and text[at].isspace():
                at += 1
    except (ValueError, TypeError, AttributeError, json_format.ParseError, RecursionError) as error:
        if is_first:
            raise InvalidArgument("body", f"is not a valid JSON {kind.DESCRIPTOR.name}: {str(error)[:200]}") from None


def _known(value: dict[str, Any], kind: Any) -> dict[str, Any]:
    """Returns a JSON object without the fields that the message `descriptor` does not define. Raises ValueError if a
    bytes field is not valid base64."""
    found = {}
    for name, content in value.items():
        field = kind.fields_by_name.get(name) or kind.fields_by_camelcase_name.get(name)
        if field is not None:
            found[name] = _known_content(name, content, field)
    return found


def _known_content(name: str, content: Any, field: Any) -> Any:
    if isinstance(content, list):
        return [_known_content(name, each, field) for each in content]
    if isinstance(content, dict) and field.message_type is not None:
        return _known(content, field.message_type)
    if field.type == FieldDescriptor.TYPE_BYTES and isinstance(content, str) and not _BASE64.fullmatch(content):
        raise ValueError(f"{name}: is not valid base64")
    return content


def to_json(message: Message) -> dict[str, Any]:
    made: dict[str, Any] = json_format.MessageToDict(message, preserving_proto_field_name=True)
    return made


def line(value: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


def json_reply(value: Any, status: int = 200) -> Reply:
    return Reply(line(value), status, JSON_TYPE)


def error_answer(error: RocinanteError) -> dict[str, Any]:
    """Returns the JSON error body for a failed unary call."""
    return {"error": error.message, "code": Status[error.code], "message": error.message}


def stream_error(error: RocinanteError) -> dict[str, Any]:
    """Returns the JSON error object that is the last, or only, line of a failed stream."""
    status = _HTTP_STATUS[error.code]
    told = {"grpc_code": Status[error.code], "http_code": status, "message": error.message}
    return {"error": told | {"http_status": status.phrase}}


def etcd_status(error: RocinanteError) -> int:
    return _HTTP_STATUS[error.code].value


def error_reply(error: RocinanteError, *, is_stream: bool = False) -> Reply:
    """Builds the error response for a unary call, or for a stream that has not sent anything yet."""
    reply = json_reply(stream_error(error) if is_stream else error_answer(error), _HTTP_STATUS[error.code])
    if reply.status in (429, 503):
        reply.headers["Retry-After"] = "1"
    return reply


routes = Routes("etcd")
_ANY: Final[Spec] = {JSON: {"schema": {"type": "object"}}}
_MESSAGE: Final[Spec] = {"required": False, "content": _ANY}
METHOD: Final = in_path("method", "The method path, such as kv/put, lease/grant or watch", pattern=".+")
_CLUSTER_VERSION: Final = "3.5.0"
_ANSWERS_WAITING_MAX: Final = 64
_PARTS_WAITING_MAX: Final = 2
_LOOK_S: Final = 1.0
"""Interval at which a stream checks whether its client is still connected."""
_GRPC_TIMEOUT: Final = re.compile(r"(\d{1,8})([HMSmun])")
_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_WITH_MEMBERS: Final = (pb.MemberListResponse, pb.MemberAddResponse, pb.MemberRemoveResponse, pb.MemberPromoteResponse)


def _answers(*failures: int) -> Answers:
    good = answer("The method's response in protobuf JSON format; a stream returns one per line", content=_ANY)
    for status in failures:
        good |= answer("An error in the format of etcd's gateway", status=status, content=_ANY)
    return good


@routes("GET /version", EVERYBODY, gives=answer("The etcd server and cluster versions", content=_ANY), needs_name=False)
def version(_ask: Ask) -> Reply:
    """Returns the etcd version that this API is compatible with."""
    return json_reply({"etcdserver": ETCD_VERSION, "etcdcluster": _CLUSTER_VERSION})


@routes(
    "GET /health",
    EVERYBODY,
    gives=answer("The node is healthy", content=_ANY) | answer("The node cannot serve requests", status=503, content=_ANY),
    needs_name=False,
)
def health(ask: Ask) -> Reply:
    """Reports whether the node can serve requests, in the format that etcd's tools expect."""
    reason = ask.node.status().unavailable_reason
    if not reason and (alarms := ask.node.state.etcd_alarms):
        reason = f"ALARM {pb.AlarmType.Name(max(alarm for _, alarm in alarms))}"
    return json_reply({"health": "false" if reason else "true", "reason": reason}, 503 if reason else 200)


@routes("POST /v3/auth/authenticate", EVERYBODY, body=_MESSAGE, gives=_answers(400, 404, 409, 429, 501, 503))
def authenticate(ask: Ask) -> Reply:
    """Authenticates an etcd user and returns a token."""
    return _answer(ask, "auth/authenticate")


@routes(
    "POST /v3/{method}",
    EVERYBODY,  # each method checks its own permission and returns the error text that etcd clients expect
    METHOD,
    body=_MESSAGE,
    gives=_answers(400, 401, 403, 404, 409, 429, 501, 503),
    asks_itself=True,
)
def etcd(ask: Ask) -> Reply:
    """Calls an etcd API method by its path in etcd's gateway, such as kv/range."""
    return _answer(ask, ask[METHOD])


def _answer(ask: Ask, name: str) -> Reply:
    try:
        return _call(ask, name)
    except ResourceExhausted as error:
        # The node had no capacity, so the request was not executed. etcd clients retry on another node after
        # UNAVAILABLE, but treat RESOURCE_EXHAUSTED as final.
        return error_reply(Unavailable(error.message))
    except RocinanteError as error:
        return error_reply(error)


def _call(ask: Ask, name: str) -> Reply:
    context, method = ask.context, METHODS.get(name.strip("/"))
    if method is None:
        raise NotFound(f"/v3/{name[:80]} is not a supported etcd method")
    if context.methods is None:
        raise Unavailable(f"{protocol_texts.NOT_READY}: gRPC has not started")
    asker, body = Asker(ask.caller.token, ask.caller.names, ask.caller.address), ask.body()
    with context.place_for(body):
        messages = read_messages(body, method.request)
        requests = [message.SerializeToString() for message in islice(messages, None if method.is_stream else 1)]
    if method.is_stream:
        return _stream(ask, context.methods, method, requests, asker)
    timeout_s = _timeout_s(ask, method)
    with nullcontext() if method.kind is CallKind.QUEUE else context.consensus_slot():
        future = context.methods.ask(method.path, requests[0], asker, timeout_s=timeout_s)
        if method.kind is CallKind.QUEUE:
            _until_gone(ask, future)
            answer = future.result()
        else:
            try:
                answer = wait(future, timeout_s)
            except RocinanteError as error:
                if name != "kv/range" or not is_response_too_large(error):
                    raise
                return _stream(ask, context.methods, method, requests, asker)
    response = method.response.FromString(answer)
    if isinstance(response, _WITH_MEMBERS):
        _name_rest_ports(ask, response)
    return json_reply(to_json(response))


def _timeout_s(ask: Ask, method: Method) -> float:
    """Returns the timeout of a request in seconds. A lock request without a timeout waits until it acquires the lock or
    the client disconnects."""
    if text := ask.header("grpc-timeout"):
        found = _GRPC_TIMEOUT.fullmatch(text)
        if found is None:
            raise InvalidArgument("Grpc-Timeout", f"is not a valid timeout: {text[:40]!r}")
        return int(found[1]) * _UNITS_S[found[2]]
    if method.kind is CallKind.QUEUE and not ask.header("rocinante-timeout-ms"):
        return inf
    return ask.timeout_s()


def _until_gone(ask: Ask, future: Future[bytes]) -> None:
    """Waits for a blocking call to complete. Cancels it and raises Unavailable if the client disconnects or the server
    stops."""
    while not futures.wait([future], timeout=_LOOK_S).done:
        if ask.context.closing.is_set() or not ask.is_connected():
            future.cancel()
            raise Unavailable("the node is stopping" if ask.context.closing.is_set() else "the client has disconnected")


def _name_rest_ports(ask: Ask, response: Any) -> None:
    """Replaces the client URLs in a member list with REST URLs, because gateway clients use them to reach the other
    members over HTTP."""
    scheme = "https" if ask.is_secure else "http"
    urls = {member.id: f"{scheme}://{endpoint(member.address, member.rest)}" for member in ask.node.members()[0]}
    for member in response.members:
        if member.ID in urls:
            member.clientURLs[:] = [urls[member.ID]]


_Answer = bytes | RocinanteError | None


def _stream(ask: Ask, methods: MethodsPort, method: Method, requests: list[bytes], asker: Asker) -> Reply:
    """Builds a streaming response from a gRPC stream, or from one large unary response that arrives in chunks."""
    answers: Queue[_Answer] = Queue(_ANSWERS_WAITING_MAX if method.is_stream else _PARTS_WAITING_MAX)
    ended = [False]

    def wake_up() -> None:
        ended[0] = True
        try:
            answers.put_nowait(None)
        except Full:
            return  # the queue is full, so its consumer is not blocked

    def is_over() -> bool:
        return ended[0] or not ask.is_connected()

    give_back = ask.context.open_stream(wake_up)
    under_way = methods.stream(method.path, requests, asker, answers)

    def end() -> None:
        under_way.cancel()
        give_back()

    come = _come(answers, is_over)
    first = next((answer for answer in come if answer is not None), None)
    if first is None and is_over():
        first = Unavailable("the stream was closed before its first response")
    if isinstance(first, RocinanteError):
        end()
        return error_reply(first, is_stream=method.is_stream)
    every = chain((first,), come)
    body = Chunks(_lines(every, method) if method.is_stream else _parts(every, method, is_over), end)
    if method.kind is CallKind.RENEWAL and len(requests) == 1:
        return Reply(b"".join(body), content_type=JSON_TYPE)  # with its length: the connection stays open
    return Reply(body, content_type=JSON_TYPE)


def _come(answers: Queue[_Answer], is_over: Callable[[], bool]) -> Iterator[_Answer]:
    """Yields responses from the queue as they arrive, and the error if the stream fails. Yields None after each idle
    poll interval."""
    answer: _Answer = b""
    while not (isinstance(answer, RocinanteError) or is_over()):
        try:
            answer = answers.get(timeout=_LOOK_S)
        except Empty:
            yield None
            continue
        if answer is None:
            return
        yield answer


def _lines(answers: Iterable[_Answer], method: Method) -> Iterator[bytes]:
    for each in answers:
        if isinstance(each, RocinanteError):
            yield line(stream_error(each))
        else:
            yield b"" if each is None else line({"result": to_json(method.response.FromString(each))})


def _parts(answers: Iterable[_Answer], method: Method, is_over: Callable[[], bool]) -> Iterator[bytes]:
    """Yields a chunked range response as pieces of one JSON object. The first chunk contains the header."""
    between = b""
    for each in answers:
        if isinstance(each, RocinanteError):
            return  # leave the JSON unterminated, so that no client mistakes it for a complete response
        part = {} if each is None else to_json(method.response.FromString(each))
        keys = [line(key).rstrip() for key in part.pop("kvs", ())]
        if not between:
            yield line(part)[: -len(b"}\n")] + b', "kvs": ['
            between = b" "
        if keys:
            yield between + b", ".join(keys)
            between = b", "
    if not is_over():
        yield b"]}\n"
