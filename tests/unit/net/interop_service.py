"""The messages and methods of `grpc.testing.TestService`, for both the built-in server and grpcio.

The service is specified in doc/interop-test-descriptions.md in the gRPC repository."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from rocinante.net.codes import Status
from rocinante.net.server_call import IncomingCall, Requests

SERVICE: Final = "grpc.testing.TestService"
ECHO_INITIAL: Final = "x-grpc-test-echo-initial"
ECHO_TRAILING: Final = "x-grpc-test-echo-trailing-bin"

_FIELDS: Final = {
    "Empty": (),
    "Payload": (("type", 1, "int32"), ("body", 2, "bytes")),
    "EchoStatus": (("code", 1, "int32"), ("message", 2, "string")),
    "SimpleRequest": (("response_size", 2, "int32"), ("payload", 3, "Payload"), ("response_status", 7, "EchoStatus")),
    "SimpleResponse": (("payload", 1, "Payload"),),
    "StreamingInputCallRequest": (("payload", 1, "Payload"),),
    "StreamingInputCallResponse": (("aggregated_payload_size", 1, "int32"),),
    "ResponseParameters": (("size", 1, "int32"), ("interval_us", 2, "int32")),
    "StreamingOutputCallRequest": (
        ("response_parameters", 2, "*ResponseParameters"),
        ("payload", 3, "Payload"),
        ("response_status", 7, "EchoStatus"),
    ),
    "StreamingOutputCallResponse": (("payload", 1, "Payload"),),
}


def _messages() -> Any:
    field_type = descriptor_pb2.FieldDescriptorProto
    scalars = {"int32": field_type.TYPE_INT32, "bytes": field_type.TYPE_BYTES, "string": field_type.TYPE_STRING}
    file = descriptor_pb2.FileDescriptorProto(name="interop.proto", package="grpc.testing", syntax="proto3")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for field, number, kind in fields:
            label = field_type.LABEL_REPEATED if kind.startswith("*") else field_type.LABEL_OPTIONAL
            added = message.field.add(name=field, number=number, label=label)
            if kind in scalars:
                added.type = scalars[kind]
            else:
                added.type, added.type_name = field_type.TYPE_MESSAGE, f".grpc.testing.{kind.lstrip('*')}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"grpc.testing.{name}")) for name in _FIELDS
    }


MESSAGES: Final[dict[str, Any]] = _messages()


class TestService(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    __test__ = False

    def __init__(self) -> None:
        self.inputs_ended = 0

    def service(self, details: Any) -> Any:
        method = details.method.removeprefix(f"/{SERVICE}/")
        return {
            "EmptyCall": grpc.unary_unary_rpc_method_handler(self._empty),
            "UnaryCall": grpc.unary_unary_rpc_method_handler(self._unary),
            "StreamingInputCall": grpc.stream_unary_rpc_method_handler(self._input),
            "StreamingOutputCall": grpc.unary_stream_rpc_method_handler(self._output),
            "FullDuplexCall": grpc.stream_stream_rpc_method_handler(self._duplex),
        }.get(method)

    async def _empty(self, _request: bytes, _context: Any) -> bytes:
        return b""

    async def _echo_metadata(self, context: Any) -> None:
        for key, value in context.invocation_metadata():
            if key == ECHO_INITIAL:
                await context.send_initial_metadata(((key, value),))
            elif key == ECHO_TRAILING:
                context.set_trailing_metadata(((key, value),))

    async def _unary(self, raw: bytes, context: Any) -> bytes:
        request = MESSAGES["SimpleRequest"].FromString(raw)
        await self._echo_metadata(context)
        await _end_as_asked(request, context)
        answer: bytes = MESSAGES["SimpleResponse"](payload={"body": bytes(request.response_size)}).SerializeToString()
        return answer

    async def _input(self, requests: AsyncIterator[bytes], _context: Any) -> bytes:
        size = 0
        try:
            async for raw in requests:
                size += len(MESSAGES["StreamingInputCallRequest"].FromString(raw).payload.body)
        finally:
            self.inputs_ended += 1
        answer: bytes = MESSAGES["StreamingInputCallResponse"](aggregated_payload_size=size).SerializeToString()
        return answer

    async def _output(self, raw: bytes, context: Any) -> None:
        await self._answers(raw, context)

    async def _duplex(self, requests: AsyncIterator[bytes], context: Any) -> None:
        await self._echo_metadata(context)
        async for raw in requests:
            await self._answers(raw, context)

    async def _answers(self, raw: bytes, context: Any) -> None:
        request = MESSAGES["StreamingOutputCallRequest"].FromString(raw)
        await _end_as_asked(request, context)
        for wanted in request.response_parameters:
            await asyncio.sleep(wanted.interval_us / 1e6)
            answer = MESSAGES["StreamingOutputCallResponse"](payload={"body": bytes(wanted.size)})
            await context.write(answer.SerializeToString())


class _Context:
    """Implements the subset of `grpc.aio.ServicerContext` that `TestService` uses, for a call on the built-in
    server."""

    def __init__(self, call: IncomingCall) -> None:
        self._call = call
        self._status, self._text, self._trailing = Status.OK, "", ()

    def invocation_metadata(self) -> Any:
        return self._call.metadata

    async def send_initial_metadata(self, metadata: Any) -> None:
        self._call.begin(metadata)

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailing = metadata

    async def write(self, message: bytes) -> None:
        await self._call.write(message)

    async def abort(self, code: Any, text: str) -> None:
        self._call.finish(Status(code.value[0]), text, self._trailing)
        raise asyncio.CancelledError

    def finish(self) -> None:
        self._call.finish(Status.OK, "", self._trailing)


def taking(service: TestService) -> Callable[[IncomingCall], None]:
    """Returns a call handler that runs `service` on the built-in server."""

    async def answer(handler: Any, call: IncomingCall, requests: Requests) -> None:
        context = _Context(call)
        asked = requests if handler.request_streaming else await anext(requests)
        one = handler.unary_unary or handler.stream_unary
        if one is None:
            await (handler.unary_stream or handler.stream_stream)(asked, context)
        else:
            await call.write(await one(asked, context))
        context.finish()

    def take(call: IncomingCall) -> None:
        handler = service.service(SimpleNamespace(method=call.path))
        if handler is None:
            call.finish(Status.UNIMPLEMENTED, "no such method")
            return
        call.requests = Requests(call)
        call.on_gone = asyncio.get_running_loop().create_task(answer(handler, call, call.requests)).cancel

    return take


async def _end_as_asked(request: Any, context: Any) -> None:
    if request.response_status.code:
        codes = {code.value[0]: code for code in grpc.StatusCode}
        await context.abort(codes[request.response_status.code], request.response_status.message)
