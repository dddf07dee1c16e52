"""The official gRPC interoperability test cases, under their upstream names.

Each case runs with the built-in server and the grpcio client, with the grpcio server and the built-in client, and with
the built-in implementation on both sides."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc
import pytest

from rocinante.net.client import CallFailed, ClientCarrier
from rocinante.net.codes import Status
from rocinante.net.dial import dial
from rocinante.net.server import Server
from tests.unit.net.echo_server import WAIT_S, eventually, run
from tests.unit.net.grpcio_client import StockCall, StockChannel
from tests.unit.net.interop_service import ECHO_INITIAL, ECHO_TRAILING, MESSAGES, SERVICE, TestService, taking

HOST: Final = "127.0.0.1"
LARGE_REQUEST, LARGE_ANSWER = 271_828, 314_159
SIZES: Final = (31_415, 9, 2_653, 58_979)
REQUESTS: Final = (27_182, 8, 1_828, 45_904)
PAIRS: Final = [(True, False), (False, True), (True, True)]

Channel = ClientCarrier | StockChannel
Case = Callable[[Channel, TestService], Awaitable[None]]


@asynccontextmanager
async def serving(lean: bool) -> AsyncIterator[tuple[TestService, str]]:
    service = TestService()
    if lean:
        ours = Server(taking(service), calls_max=100)
        port = ours.listen(HOST, 0)
        await ours.start()
        yield service, f"{HOST}:{port}"
        await ours.stop(0)
    else:
        server = grpc.aio.server(handlers=[service])
        port = server.add_insecure_port(f"{HOST}:0")
        await server.start()
        yield service, f"{HOST}:{port}"
        await server.stop(0)


def path(method: str) -> str:
    return f"/{SERVICE}/{method}"


def message(name: str, **fields: Any) -> bytes:
    return MESSAGES[name](**fields).SerializeToString()  # type: ignore[no-any-return]


def output(*sizes: int, interval_us: int = 0, payload: int = 0, **more: Any) -> bytes:
    wanted = [{"size": size, "interval_us": interval_us} for size in sizes]
    return message("StreamingOutputCallRequest", response_parameters=wanted, payload={"body": bytes(payload)}, **more)


async def size_of_next(call: Any) -> int:
    raw = await call.read()
    assert raw is not None
    return len(MESSAGES["StreamingOutputCallResponse"].FromString(raw).payload.body)


async def empty_unary(channel: Channel, _: TestService) -> None:
    assert await channel.ask(path("EmptyCall"), b"", timeout_s=WAIT_S) == b""


async def large_unary(channel: Channel, _: TestService) -> None:
    request = message("SimpleRequest", response_size=LARGE_ANSWER, payload={"body": bytes(LARGE_REQUEST)})
    raw = await channel.ask(path("UnaryCall"), request, timeout_s=WAIT_S)
    assert MESSAGES["SimpleResponse"].FromString(raw).payload.body == bytes(LARGE_ANSWER)


async def client_streaming(channel: Channel, _: TestService) -> None:
    call = channel.call(path("StreamingInputCall"))
    for size in REQUESTS:
        await call.write(message("StreamingInputCallRequest", payload={"body": bytes(size)}))
    call.end()
    raw = await call.read()
    assert MESSAGES["StreamingInputCallResponse"].FromString(raw).aggregated_payload_size == 74_922
    assert await call.read() is None


async def server_streaming(channel: Channel, _: TestService) -> None:
    call = channel.call(path("StreamingOutputCall"))
    await call.write(output(*SIZES))
    call.end()
    assert [await size_of_next(call) for _ in SIZES] == list(SIZES)
    assert await call.read() is None


async def ping_pong(channel: Channel, _: TestService) -> None:
    call = channel.call(path("FullDuplexCall"))
    for size, payload in zip(SIZES, REQUESTS, strict=True):
        await call.write(output(size, payload=payload))
        assert await size_of_next(call) == size
    call.end()
    assert await call.read() is None


async def empty_stream(channel: Channel, _: TestService) -> None:
    call = channel.call(path("FullDuplexCall"))
    call.end()
    assert await call.read() is None


async def cancel_after_begin(channel: Channel, service: TestService) -> None:
    call = channel.call(path("StreamingInputCall"))
    await call.write(message("StreamingInputCallRequest"))
    await asyncio.sleep(0.05)  # otherwise the call is canceled before it is sent
    call.cancel()
    await eventually(lambda: service.inputs_ended == 1)
    with pytest.raises(CallFailed, match="CANCELLED"):
        await call.read()


async def cancel_after_first_response(channel: Channel, _: TestService) -> None:
    call = channel.call(path("FullDuplexCall"))
    await call.write(output(31_415, payload=27_182))
    assert await size_of_next(call) == 31_415
    call.cancel()
    with pytest.raises(CallFailed, match="CANCELLED"):
        await call.read()


async def timeout_on_sleeping_server(channel: Channel, _: TestService) -> None:
    with pytest.raises(CallFailed) as caught:
        await channel.ask(path("StreamingOutputCall"), output(1, interval_us=60_000_000), timeout_s=0.02)
    assert caught.value.status is Status.DEADLINE_EXCEEDED


async def custom_metadata(channel: Channel, _: TestService) -> None:
    sent = ((ECHO_INITIAL, "test_initial_metadata_value"), (ECHO_TRAILING, b"\xab\xab\xab"))
    call = channel.call(path("FullDuplexCall"), sent)
    await call.write(output(1))
    call.end()
    assert await size_of_next(call) == 1
    assert await call.read() is None
    if isinstance(call, StockCall):
        began, trailing = await call.metadata()
    else:
        assert call.ended is not None
        began, trailing = call.began, call.ended.metadata
    assert sent[0] in tuple(began)
    assert sent[1] in tuple(trailing)


async def status_code_and_message(channel: Channel, _: TestService) -> None:
    asked = {"code": 2, "message": "test status message"}
    with pytest.raises(CallFailed) as caught:
        await channel.ask(path("UnaryCall"), message("SimpleRequest", response_status=asked), timeout_s=WAIT_S)
    assert (caught.value.status, caught.value.text) == (Status.UNKNOWN, asked["message"])
    call = channel.call(path("FullDuplexCall"))
    await call.write(output(response_status=asked))
    with pytest.raises(CallFailed) as caught:
        await call.read()
    assert (caught.value.status, caught.value.text) == (Status.UNKNOWN, asked["message"])


async def special_status_message(channel: Channel, _: TestService) -> None:
    text = "\t\ntest with whitespace\r\nand Unicode BMP ☺ and non-BMP 😈\t\n"
    request = message("SimpleRequest", response_status={"code": 2, "message": text})
    with pytest.raises(CallFailed) as caught:
        await channel.ask(path("UnaryCall"), request, timeout_s=WAIT_S)
    assert (caught.value.status, caught.value.text) == (Status.UNKNOWN, text)


async def unimplemented_method(channel: Channel, _: TestService) -> None:
    for name in (path("UnimplementedCall"), "/grpc.testing.UnimplementedService/UnimplementedCall"):
        with pytest.raises(CallFailed) as caught:
            await channel.ask(name, b"", timeout_s=WAIT_S)
        assert caught.value.status is Status.UNIMPLEMENTED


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


@pytest.mark.parametrize(("server", "client"), PAIRS, ids=["lean-grpcio", "grpcio-lean", "lean-lean"])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.__name__)
def test_case(case: Case, server: bool, client: bool) -> None:
    async def script() -> None:
        async with serving(server) as (service, endpoint):
            channel = await dial(endpoint) if client else StockChannel(endpoint)
            try:
                await case(channel, service)
            finally:
                channel.close()

    run(script)
