"""The messages and methods of `grpc.testing.TestService`, for both the built-in server and grpcio.

The service is specified in doc/interop-test-descriptions.md in the gRPC repository."""

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from rocinante.net.codes import GrpcStatus
from rocinante.net.server_call import IncomingCall, RequestStream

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


def _build_message_classes() -> Any:
    field_type = descriptor_pb2.FieldDescriptorProto
    scalars = {"int32": field_type.TYPE_INT32, "bytes": field_type.TYPE_BYTES, "string": field_type.TYPE_STRING}
    file = descriptor_pb2.FileDescriptorProto(name="interop.proto", package="grpc.testing", syntax="proto3")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for field, number, kind in fields:
            label = field_type.LABEL_REPEATED if kind.startswith("*") else field_type.LABEL_OPTIONAL
            field_proto = message.field.add(name=field, number=number, label=label)
            if kind in scalars:
                field_proto.type = scalars[kind]
            else:
                field_proto.type, field_proto.type_name = field_type.TYPE_MESSAGE, f".grpc.testing.{kind.lstrip('*')}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"grpc.testing.{name}")) for name in _FIELDS
    }


MESSAGES: Final[dict[str, Any]] = _build_message_classes()


class TestService(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    __test__ = False

    def __init__(self) -> None:
        self.finished_input_calls = 0

    def service(self, details: Any) -> Any:
        method = details.method.removeprefix(f"/{SERVICE}/")
        return {
            "EmptyCall": grpc.unary_unary_rpc_method_handler(self._empty_call),
            "UnaryCall": grpc.unary_unary_rpc_method_handler(self._unary_call),
            "StreamingInputCall": grpc.stream_unary_rpc_method_handler(self._streaming_input_call),
            "StreamingOutputCall": grpc.unary_stream_rpc_method_handler(self._streaming_output_call),
            "FullDuplexCall": grpc.stream_stream_rpc_method_handler(self._full_duplex_call),
        }.get(method)

    async def _empty_call(self, _request: bytes, _context: Any) -> bytes:
        return b""

    async def _echo_metadata(self, context: Any) -> None:
        for key, value in context.invocation_metadata():
            if key == ECHO_INITIAL:
                await context.send_initial_metadata(((key, value),))
            elif key == ECHO_TRAILING:
                context.set_trailing_metadata(((key, value),))

    async def _unary_call(self, raw: bytes, context: Any) -> bytes:
        request = MESSAGES["SimpleRequest"].FromString(raw)
        await self._echo_metadata(context)
        await _abort_if_requested(request, context)
        response: bytes = MESSAGES["SimpleResponse"](payload={"body": bytes(request.response_size)}).SerializeToString()
        return response

    async def _streaming_input_call(self, requests: AsyncIterator[bytes], _context: Any) -> bytes:
        size = 0
        try:
            async for raw in requests:
                size += len(MESSAGES["StreamingInputCallRequest"].FromString(raw).payload.body)
        finally:
            self.finished_input_calls += 1
        response: bytes = MESSAGES["StreamingInputCallResponse"](aggregated_payload_size=size).SerializeToString()
        return response

    async def _streaming_output_call(self, raw: bytes, context: Any) -> None:
        await self._send_responses(raw, context)

    async def _full_duplex_call(self, requests: AsyncIterator[bytes], context: Any) -> None:
        await self._echo_metadata(context)
        async for raw in requests:
            await self._send_responses(raw, context)

    async def _send_responses(self, raw: bytes, context: Any) -> None:
        request = MESSAGES["StreamingOutputCallRequest"].FromString(raw)
        await _abort_if_requested(request, context)
        for parameters in request.response_parameters:
            await asyncio.sleep(parameters.interval_us / 1e6)
            response = MESSAGES["StreamingOutputCallResponse"](payload={"body": bytes(parameters.size)})
            await context.write(response.SerializeToString())


class _ServicerContextAdapter:
    """Implements the subset of `grpc.aio.ServicerContext` that `TestService` uses, for a call on the built-in
    server."""

    def __init__(self, call: IncomingCall) -> None:
        self._call = call
        self._status, self._text, self._trailing = GrpcStatus.OK, "", ()

    def invocation_metadata(self) -> Any:
        return self._call.metadata

    async def send_initial_metadata(self, metadata: Any) -> None:
        self._call.send_initial_metadata(metadata)

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailing = metadata

    async def write(self, message: bytes) -> None:
        await self._call.write(message)

    async def abort(self, code: Any, text: str) -> None:
        self._call.finish(GrpcStatus(code.value[0]), text, self._trailing)
        raise asyncio.CancelledError

    def finish(self) -> None:
        self._call.finish(GrpcStatus.OK, "", self._trailing)


def make_call_handler(service: TestService) -> Callable[[IncomingCall], None]:
    """Returns a call handler that runs `service` on the built-in server."""

    async def run_handler(handler: Any, call: IncomingCall, requests: RequestStream) -> None:
        context = _ServicerContextAdapter(call)
        request_or_stream = requests if handler.request_streaming else await anext(requests)
        unary_response_handler = handler.unary_unary or handler.stream_unary
        if unary_response_handler is None:
            await (handler.unary_stream or handler.stream_stream)(request_or_stream, context)
        else:
            await call.write(await unary_response_handler(request_or_stream, context))
        context.finish()

    def handle_call(call: IncomingCall) -> None:
        handler = service.service(SimpleNamespace(method=call.path))
        if handler is None:
            call.finish(GrpcStatus.UNIMPLEMENTED, "no such method")
            return
        call.requests = RequestStream(call)
        call.on_disconnect = asyncio.get_running_loop().create_task(run_handler(handler, call, call.requests)).cancel

    return handle_call


async def _abort_if_requested(request: Any, context: Any) -> None:
    if request.response_status.code:
        codes = {code.value[0]: code for code in grpc.StatusCode}
        await context.abort(codes[request.response_status.code], request.response_status.message)
