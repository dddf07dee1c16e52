"""The official gRPC interoperability test cases, under their upstream names.

Each case runs with the built-in server and the grpcio client, with the grpcio server and the built-in client, and with
the built-in implementation on both sides."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc
import pytest

from rocinante.net.client import CallFailed, GrpcClientProtocol
from rocinante.net.codes import GrpcStatus
from rocinante.net.dial import dial
from rocinante.net.server import AsyncGrpcServer
from tests.unit.net.echo_server import WAIT_S, eventually, run_async
from tests.unit.net.grpcio_client import GrpcioCall, GrpcioChannel
from tests.unit.net.interop_service import (
    ECHO_INITIAL,
    ECHO_TRAILING,
    MESSAGES,
    SERVICE,
    TestService,
    make_call_handler,
)

HOST: Final = "127.0.0.1"
LARGE_REQUEST_BYTES, LARGE_RESPONSE_BYTES = 271_828, 314_159
RESPONSE_SIZES: Final = (31_415, 9, 2_653, 58_979)
REQUEST_SIZES: Final = (27_182, 8, 1_828, 45_904)
PAIRS: Final = [(True, False), (False, True), (True, True)]

Channel = GrpcClientProtocol | GrpcioChannel
Case = Callable[[Channel, TestService], Awaitable[None]]


@asynccontextmanager
async def running_server(use_builtin: bool) -> AsyncIterator[tuple[TestService, str]]:
    service = TestService()
    if use_builtin:
        builtin_server = AsyncGrpcServer(make_call_handler(service), calls_max=100)
        port = builtin_server.listen(HOST, 0)
        await builtin_server.start()
        yield service, f"{HOST}:{port}"
        await builtin_server.stop(0)
    else:
        server = grpc.aio.server(handlers=[service])
        port = server.add_insecure_port(f"{HOST}:0")
        await server.start()
        yield service, f"{HOST}:{port}"
        await server.stop(0)


def method_path(method: str) -> str:
    return f"/{SERVICE}/{method}"


def encode_message(name: str, **fields: Any) -> bytes:
    return MESSAGES[name](**fields).SerializeToString()  # type: ignore[no-any-return]


def streaming_output_request(*sizes: int, interval_us: int = 0, payload: int = 0, **fields: Any) -> bytes:
    parameters = [{"size": size, "interval_us": interval_us} for size in sizes]
    return encode_message(
        "StreamingOutputCallRequest", response_parameters=parameters, payload={"body": bytes(payload)}, **fields
    )


async def read_payload_size(call: Any) -> int:
    raw = await call.read()
    assert raw is not None
    return len(MESSAGES["StreamingOutputCallResponse"].FromString(raw).payload.body)


async def empty_unary(channel: Channel, _: TestService) -> None:
    assert await channel.unary_call(method_path("EmptyCall"), b"", timeout_s=WAIT_S) == b""


async def large_unary(channel: Channel, _: TestService) -> None:
    request = encode_message(
        "SimpleRequest", response_size=LARGE_RESPONSE_BYTES, payload={"body": bytes(LARGE_REQUEST_BYTES)}
    )
    raw = await channel.unary_call(method_path("UnaryCall"), request, timeout_s=WAIT_S)
    assert MESSAGES["SimpleResponse"].FromString(raw).payload.body == bytes(LARGE_RESPONSE_BYTES)


async def client_streaming(channel: Channel, _: TestService) -> None:
    call = channel.call(method_path("StreamingInputCall"))
    for size in REQUEST_SIZES:
        await call.write(encode_message("StreamingInputCallRequest", payload={"body": bytes(size)}))
    call.half_close()
    raw = await call.read()
    assert MESSAGES["StreamingInputCallResponse"].FromString(raw).aggregated_payload_size == 74_922
    assert await call.read() is None


async def server_streaming(channel: Channel, _: TestService) -> None:
    call = channel.call(method_path("StreamingOutputCall"))
    await call.write(streaming_output_request(*RESPONSE_SIZES))
    call.half_close()
    assert [await read_payload_size(call) for _ in RESPONSE_SIZES] == list(RESPONSE_SIZES)
    assert await call.read() is None


async def ping_pong(channel: Channel, _: TestService) -> None:
    call = channel.call(method_path("FullDuplexCall"))
    for size, payload in zip(RESPONSE_SIZES, REQUEST_SIZES, strict=True):
        await call.write(streaming_output_request(size, payload=payload))
        assert await read_payload_size(call) == size
    call.half_close()
    assert await call.read() is None


async def empty_stream(channel: Channel, _: TestService) -> None:
    call = channel.call(method_path("FullDuplexCall"))
    call.half_close()
    assert await call.read() is None


async def cancel_after_begin(channel: Channel, service: TestService) -> None:
    call = channel.call(method_path("StreamingInputCall"))
    await call.write(encode_message("StreamingInputCallRequest"))
    await asyncio.sleep(0.05)  # otherwise the call is canceled before it is sent
    call.cancel()
    await eventually(lambda: service.finished_input_calls == 1)
    with pytest.raises(CallFailed, match="CANCELLED"):
        await call.read()


async def cancel_after_first_response(channel: Channel, _: TestService) -> None:
    call = channel.call(method_path("FullDuplexCall"))
    await call.write(streaming_output_request(31_415, payload=27_182))
    assert await read_payload_size(call) == 31_415
    call.cancel()
    with pytest.raises(CallFailed, match="CANCELLED"):
        await call.read()


async def timeout_on_sleeping_server(channel: Channel, _: TestService) -> None:
    with pytest.raises(CallFailed) as exc_info:
        await channel.unary_call(
            method_path("StreamingOutputCall"), streaming_output_request(1, interval_us=60_000_000), timeout_s=0.02
        )
    assert exc_info.value.status is GrpcStatus.DEADLINE_EXCEEDED


async def custom_metadata(channel: Channel, _: TestService) -> None:
    sent = ((ECHO_INITIAL, "test_initial_metadata_value"), (ECHO_TRAILING, b"\xab\xab\xab"))
    call = channel.call(method_path("FullDuplexCall"), sent)
    await call.write(streaming_output_request(1))
    call.half_close()
    assert await read_payload_size(call) == 1
    assert await call.read() is None
    if isinstance(call, GrpcioCall):
        initial, trailing = await call.metadata()
    else:
        assert call.outcome is not None
        initial, trailing = call.initial_metadata, call.outcome.metadata
    assert sent[0] in tuple(initial)
    assert sent[1] in tuple(trailing)


async def status_code_and_message(channel: Channel, _: TestService) -> None:
    status = {"code": 2, "message": "test status message"}
    with pytest.raises(CallFailed) as exc_info:
        await channel.unary_call(
            method_path("UnaryCall"), encode_message("SimpleRequest", response_status=status), timeout_s=WAIT_S
        )
    assert (exc_info.value.status, exc_info.value.text) == (GrpcStatus.UNKNOWN, status["message"])
    call = channel.call(method_path("FullDuplexCall"))
    await call.write(streaming_output_request(response_status=status))
    with pytest.raises(CallFailed) as exc_info:
        await call.read()
    assert (exc_info.value.status, exc_info.value.text) == (GrpcStatus.UNKNOWN, status["message"])


async def special_status_message(channel: Channel, _: TestService) -> None:
    text = "\t\ntest with whitespace\r\nand Unicode BMP ☺ and non-BMP 😈\t\n"
    request = encode_message("SimpleRequest", response_status={"code": 2, "message": text})
    with pytest.raises(CallFailed) as exc_info:
        await channel.unary_call(method_path("UnaryCall"), request, timeout_s=WAIT_S)
    assert (exc_info.value.status, exc_info.value.text) == (GrpcStatus.UNKNOWN, text)


async def unimplemented_method(channel: Channel, _: TestService) -> None:
    for name in (method_path("UnimplementedCall"), "/grpc.testing.UnimplementedService/UnimplementedCall"):
        with pytest.raises(CallFailed) as exc_info:
            await channel.unary_call(name, b"", timeout_s=WAIT_S)
        assert exc_info.value.status is GrpcStatus.UNIMPLEMENTED


CASES: Final[list[Case]] = [
    empty_unary,
    large_unary,
    client_streaming,
    server_streaming,
    ping_pong,
    empty_stream,
    cancel_after_begin,
    cancel_after_first_response,
    timeout_on_sleeping_server,
    custom_metadata,
    status_code_and_message,
    special_status_message,
    unimplemented_method,
]


@pytest.mark.parametrize(("builtin_server", "builtin_client"), PAIRS, ids=["lean-grpcio", "grpcio-lean", "lean-lean"])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
def test_builtin_grpc_interoperates_with_grpcio(case: Case, builtin_server: bool, builtin_client: bool) -> None:
    async def scenario() -> None:
        async with running_server(builtin_server) as (service, endpoint):
            channel = await dial(endpoint) if builtin_client else GrpcioChannel(endpoint)
            try:
                await case(channel, service)
            finally:
                channel.close()

    run_async(scenario)
