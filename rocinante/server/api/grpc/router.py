"""Routes each gRPC call to its method, checks the caller's permission and runs the handler.

All transports share the steps around a call that are implemented here: rejecting calls while the node is not ready,
authorization, size checks, parsing, error mapping, the leader in the trailing metadata, metrics and the audit log.
Requests and responses are passed as bytes, because a serialized request is also the body of its command."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from time import perf_counter, time
from typing import Any, Final

from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.text_format import MessageToString

from rocinante import limits, protocol_texts
from rocinante.errors import InvalidArgument, RocinanteError, Unauthenticated
from rocinante.net.codes import Status
from rocinante.net.server_call import IncomingCall, Requests
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.grpc.call import Answering, Call, Calls, Incoming, Method, Service
from rocinante.server.api.grpc.etcd import watch
from rocinante.server.api.grpc.etcd.service import OF_ETCD, in_words_of_etcd
from rocinante.server.api.grpc.metrics import MethodMetrics
from rocinante.server.api.grpc.request import leading_field
from rocinante.server.auth.audit import Change
from rocinante.server.auth.permissions import EVERYBODY, KNOWN, LINK, PEER, Need

OfNodes = Mapping[str, Callable[[AsyncIterator[bytes]], Awaitable[Message | bytes]]]
"""The handlers of the methods that peers call, by path. Each takes a stream of serialized requests, returns one
response, and may raise `CallFailed`."""
_FOR_NODES: Final = frozenset((PEER, LINK))
_NO_CERTIFICATE: Final = "this method is for nodes and requires a client certificate signed by the CA (tls.certificate)"


@dataclass(slots=True)
class Served:
    """An entry of the routing table: a gRPC method with its request type, streaming mode and metrics."""

    method: Method
    stats: MethodMetrics
    request: type[Message] | None = None
    """The protobuf class of the request, or None if the handler takes raw bytes."""
    takes_many: bool = True
    gives_many: bool = False
    is_open: bool = False
    """Whether the method is served even while the node is not ready."""
    is_long: bool = field(init=False)
    """Whether the method streams in either direction, so that a call may be long-lived."""

    def __post_init__(self) -> None:
        self.is_long = self.takes_many or self.gives_many

    def read(self, raw: bytes, call: Call | None = None) -> Any:
        """Parses a serialized request after checking its size. Raises InvalidArgument."""
        if self.method.has_lead and call is not None:
            start, end = leading_field(raw)
            call.lead, raw = memoryview(raw)[start:end], raw[end:]
        if len(raw) > limits.REQUEST_BYTES_MAX:
            self.method.check(raw)
        try:
            return self.request.FromString(raw)  # type: ignore[union-attr]  # never called for raw methods
        except DecodeError:
            name = self.request.DESCRIPTOR.full_name  # type: ignore[union-attr]
            raise InvalidArgument(name, "cannot be parsed as a protobuf message of this type") from None

    async def read_all(self, raws: AsyncIterator[bytes]) -> AsyncIterator[Any]:
        async for raw in raws:
            yield self.read(raw)


class Router:
    """Dispatches the gRPC calls of all transports to their handlers. Used on the server's event loop."""

    def __init__(self, calls: Calls, *, of_nodes: OfNodes) -> None:
        self._calls = calls
        self.served: dict[str, Served] = {}
        """The routing table, keyed by method path. Calls to any other path are rejected."""
        self.is_serving = False
        self.reason = "starting"
        """The reason that clients are given while `is_serving` is false."""
        for path, answer in of_nodes.items():
            self.served[path] = Served(Method(PEER, _of_node(answer)), MethodMetrics(path))

    def add(self, service: Service, *, is_open: bool = False) -> None:
        """Registers the methods of a service. With `is_always_served`, they also respond while the node is not ready
        and are excluded from the metrics."""
        for name, method in service.methods().items():
            described, path = service.contract.methods_by_name[name], f"/{service.contract.full_name}/{name}"
            self.served[path] = Served(
                method,
                MethodMetrics(path) if is_open else self._calls.metrics.method(path),
                GetMessageClass(described.input_type),
                described.client_streaming,
                described.server_streaming,
                is_open,
            )

    def take(self, call: IncomingCall) -> None:
        """Starts handling a call from the built-in gRPC transport (`net/server.py`)."""
        served = self.find(call)
        if served is None:
            return
        if served.takes_many:
            call.requests = Requests(call)
            self._start(served, call, call.requests)
        else:
            call.on_message = partial(self._run if served.method.is_quick else self._start, served)

    def _start(self, served: Served, call: IncomingCall, asked: Any) -> None:
        call.on_gone = self._calls.bridge.loop.create_task(self.carry_out(served, call, asked)).cancel

    def _run(self, served: Served, call: IncomingCall, raw: bytes) -> None:
        if served.method.first is None or not served.method.first(call, raw):
            self._calls.bridge.run(self.carry_out(served, call, raw), call)

    def find(self, call: Incoming) -> Served | None:
        """Returns the route of a call if it is authorized and can be served. Otherwise rejects the call and returns
        None."""
        served, calls = self.served.get(call.path), self._calls
        need = KNOWN if served is None else served.method.need
        holder = calls.holder(call)
        if need in _FOR_NODES and self._is_unproven(call):
            self._refuse(call, Unauthenticated(_NO_CERTIFICATE))
        elif need not in holder.met:
            return self._lacks(call, holder.lacks(need.text), served)
        elif not self.is_serving and (served is None or not served.is_open):
            calls.metrics.refused_not_ready += 1
            call.finish(Status.UNAVAILABLE, f"{protocol_texts.NOT_READY}: {self.reason}", calls.leader.fresh_metadata())
        elif served is None:
            call.finish(Status.UNIMPLEMENTED, f"unknown method {call.path}")
        else:
            return served
        return None

    def _refuse(self, call: Incoming, refusal: RocinanteError) -> None:
        self._calls.keyring.count(refusal)
        call.finish(Status[refusal.code.value], refusal.message)

    def _lacks(self, call: Incoming, refusal: RocinanteError, served: Served | None) -> Served | None:
        """Rejects a caller that lacks the required permission.

        If etcd authentication is enabled, etcd clients get etcd's error text. For a watch, this returns a route that
        reports the error on the stream."""
        if self._calls.keyring.policy.users and call.path.startswith(OF_ETCD):
            refusal = in_words_of_etcd(refusal)
            if served is not None and call.path == watch.PATH:
                self._calls.keyring.count(refusal)
                refusing = Method(EVERYBODY, partial(watch.refuse, refusal, self._calls))
                return replace(served, method=refusing, stats=MethodMetrics(call.path))
        self._refuse(call, refusal)
        return None

    def _is_unproven(self, call: Incoming) -> bool:
        """Returns whether a caller on a TLS-only port presented no client certificate. Other nodes are required to
        present one."""
        tls = self._calls.tls
        return tls is not None and not tls.plain and not call.names

    async def carry_out(self, served: Served, call: Incoming, asked: Any) -> None:
        """Runs the handler of a call and sends its response or error. `payload` is the serialized request, or an
        iterator of them. Raises only CancelledError."""
        began_s, code = perf_counter(), Status.OK.name
        stats, leader = served.stats, self._calls.leader
        stats.started += 1
        try:
            if served.is_long:
                answer = await self._carry_out_long(served, call, asked)
            else:
                made = Call(self._calls, call, asked)
                request = served.read(asked, made)
                if served.method.need.changes and self._calls.keyring.audit.is_on:
                    answer = await self._carry_out_noted(served, made, request)
                else:
                    answer = await served.method.answer(made, request)
            if answer is None:
                call.finish(Status.OK, "", leader.metadata())
            else:
                call.answer(answer if isinstance(answer, bytes) else answer.SerializeToString(), leader.metadata())
        except asyncio.CancelledError:
            code = Status.CANCELLED.name
            call.finish(Status.CANCELLED, "the call was canceled")  # no effect if the client has disconnected
            raise
        except Exception as error:  # noqa: BLE001  (the top of a request)
            if isinstance(error, RocinanteError):
                error = served.method.told(call.metadata, error)
            code = self._calls.fail(call, error)
        finally:
            stats.finish(code, perf_counter() - began_s)

    async def _carry_out_noted(self, served: Served, call: Call, request: Message) -> Done:
        """Runs the handler of a mutating call and records the call in the audit log."""
        done: Done = None

        def change() -> Change | None:
            by, need = call.by, served.method.need
            if (what := _about(request, done)) is None:
                return None
            return Change(by, call.incoming.address, by.right_for(need), call.incoming.path[1:], what, _number(done))

        with self._calls.keyring.audit.noting(change):
            done = await served.method.answer(call, request)
        return done

    async def _carry_out_long(self, served: Served, call: Incoming, asked: Any) -> Message | bytes | None:
        """Runs the handler of a streaming call, which is aborted when the node stops being ready or the caller loses
        its permission."""
        if served.gives_many:
            call.begin()
        if served.request is None:
            work = served.method.answer(Call(self._calls, call), asked)
        elif served.takes_many:
            work = served.method.answer(Call(self._calls, call), served.read_all(asked))
        else:
            work = served.method.answer(Call(self._calls, call, asked), served.read(asked))
        if served.is_open:
            return await work
        return await self._calls.streams.run(work, partial(self._lasts_s, served.method.need, call))  # type: ignore[arg-type]

    def _lasts_s(self, need: Need, call: Incoming) -> float:
        """Returns the number of seconds for which the caller still has the permission that this call requires."""
        holder = self._calls.holder(call)
        return holder.lasts_s(time()) if need in holder.met else 0.0


def _of_node(answer: Callable[[AsyncIterator[bytes]], Awaitable[Message | bytes]]) -> Answering:
    return lambda _call, requests: answer(requests)


Done = Message | bytes | None
"""The response that a handler returns, or None if there is none."""
_COUNTS: Final = ("records", "deleted", "entries", "cleared")
"""The response fields that report how many items a request changed."""
_HIDDEN: Final = frozenset({"batch", "flows", "definition", "tuples", "keys", "cursor", "password", "hashedPassword"})
"""The request fields that the audit log omits: written values, long lists of deleted items, and secrets."""


def _number(done: Done) -> int:
    found = (getattr(done, name, None) for name in _COUNTS)
    return next((int(number) for number in found if number is not None), 1)


def _about(request: Message, done: Done) -> str | None:
    """Describes for the audit log what a request changes. Returns None for a transaction that changes nothing."""
    if isinstance(request, rpc_pb2.TxnRequest):
        if isinstance(done, rpc_pb2.TxnResponse):
            return ", ".join(_written(request.success if done.succeeded else request.failure)) or None
        return ", ".join(_written((*request.success, *request.failure))) or None
    if isinstance(request, rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest):
        return _keys(request)
    return ", ".join(
        f"{field.name}: {_text(value)}" for field, value in request.ListFields() if field.name not in _HIDDEN
    )


def _text(value: Any) -> str:
    if isinstance(value, Message):
        return MessageToString(value, as_one_line=True)
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)


def _written(operations: Iterable[rpc_pb2.RequestOp]) -> list[str]:
    found = []
    for operation in operations:
        match operation.WhichOneof("request"):
            case "request_put":
                found.append(_keys(operation.request_put))
            case "request_delete_range":
                found.append(_keys(operation.request_delete_range))
            case "request_txn":
                inner = operation.request_txn
                found += _written((*inner.success, *inner.failure))
    return found


def _keys(request: rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest) -> str:
    key = request.key.decode(errors="backslashreplace")
    end = request.range_end if isinstance(request, rpc_pb2.DeleteRangeRequest) else b""
    return f"{key} to {end.decode(errors='backslashreplace')}" if end else key
