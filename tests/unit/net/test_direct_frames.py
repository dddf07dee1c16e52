"""Tests for direct frames, which carry messages past the HTTP/2 library: ordering, and use only where allowed."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.net import http2_extension_frames
from rocinante.net.client import CallFailed, GrpcClientProtocol, OutgoingCall, create_shared_socket
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import GrpcStatus
from rocinante.net.dial import dial
from rocinante.net.http2 import FatalConnectionError
from rocinante.net.http2_extension_frames import (
    FRAME_TYPE,
    LARGE_MESSAGE_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    Http2FrameSplitter,
    decode_frame,
    encode_frame,
    parse_client_settings,
)
from rocinante.net.server import AsyncGrpcServer
from rocinante.net.server_call import IncomingCall, RequestStream
from rocinante.net.server_connection import ServerConnection
from rocinante.net.tls import TlsManager
from tests.support.ca import CertificateAuthority
from tests.unit.net.echo_server import WAIT_S, eventually, run_async

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
PING = b"\0\0\x08\x06\0\0\0\0\0" + b"12345678"


def split_frames(parts: list[bytes]) -> tuple[list[tuple[int, bytes]], bytes]:
    """Returns the decoded direct frames and the remaining bytes, which go to the HTTP/2 library."""
    splitter, direct, library_bytes = Http2FrameSplitter(FRAME_TYPE), [], b""
    for part in parts:
        for is_direct, data in splitter.split(memoryview(part)):
            if is_direct:
                direct.append(decode_frame(bytes(data)))
            else:
                library_bytes += data
    return direct, library_bytes


@given(
    st.lists(st.one_of(st.binary(max_size=30), st.just(PING), st.just(bytes(9))), max_size=8),
    st.lists(st.integers(0, 200), max_size=8),
)
def test_frames_survive_arbitrary_chunking(messages: list[bytes], cuts: list[int]) -> None:
    """Every second message is sent in a regular DATA frame."""
    sent, expected, library_bytes = PREFACE, [], PREFACE
    for number, message in enumerate(messages):
        if number % 2:
            frame = len(message).to_bytes(3) + b"\0\0\0\0\0\1" + message
            library_bytes += frame
            sent += frame
        else:
            expected.append((number + 1, message))
            sent += encode_frame(number + 1, message)
    offsets = [0, *sorted(cut for cut in cuts if cut < len(sent)), len(sent)]
    assert split_frames([sent[a:b] for a, b in pairwise(offsets)]) == (expected, library_bytes)


@pytest.mark.parametrize(
    "frame",
    [encode_frame(0, b"for nobody"), encode_frame(1, b"")[:4] + b"\1" + encode_frame(1, b"")[5:]],
    ids=["stream 0", "flag set"],
)
def test_invalid_direct_frame_is_rejected(frame: bytes) -> None:
    with pytest.raises(FatalConnectionError, match="invalid direct frame"):
        split_frames([PREFACE + PING + frame])


def test_oversized_frame_triggers_goaway_with_frame_size_error() -> None:
    sent = PREFACE + b"\0\0\0\4\0\0\0\0\0" + encode_frame(1, bytes(MESSAGE_BYTES_MAX + 1))
    assert split_frames([sent]) == ([], sent)
    server = ServerConnection(0)
    with suppress(FatalConnectionError):
        server.receive(sent, 0)
    goaway, frame_size_error = b"\7\0\0\0\0\0", b"\0\0\0\6"
    assert goaway + bytes(4) + frame_size_error in server.data_to_send()


def test_payload_limit_is_zero_unless_peer_advertises_support() -> None:
    assert http2_extension_frames.max_payload_bytes((http2_extension_frames.ALLOWED_METADATA,)) == MESSAGE_BYTES_MAX
    assert http2_extension_frames.max_payload_bytes(()) == 0


def test_client_settings_announce_direct_frames() -> None:
    for has_frames in (False, True):
        preface = ClientConnection(0, "x", has_direct_frames=has_frames).data_to_send()
        settings = parse_client_settings(preface)
        assert settings is not None
        assert settings[http2_extension_frames.SETTING_ID] == has_frames
        size = len(PREFACE) + http2_extension_frames.HEADER_BYTES + 6 * len(settings)
        assert parse_client_settings(preface[:size]) == settings
        assert [parse_client_settings(preface[:length]) for length in range(size)] == [None] * size
    assert parse_client_settings(b"SSH-2.0") == parse_client_settings(PREFACE + PING) == {}


class RecordingService:
    """A gRPC service that records the request messages it receives.

    `/each` allows direct frames after its first message. `/slow` iterates over the messages and `/one` is a unary
    method; neither allows direct frames."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.direct = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def __call__(self, call: IncomingCall) -> None:
        if call.path == "/one":
            return
        call.requests = RequestStream(call)
        task = asyncio.get_running_loop().create_task(self._read(call, call.requests))
        self._tasks.add(task)

    async def _read(self, call: IncomingCall, requests: RequestStream) -> None:
        def on_message(message: bytes) -> None:
            self.received.append(message)
            if len(self.received) == 1:
                requests.allow_direct_frames()
            if message == b"bad":
                raise ValueError

        if call.path == "/slow":
            async for message in requests:
                self.received.append(message)
            return
        try:
            await requests.for_each(on_message)
            call.respond(b"all")
        except ValueError:
            call.finish(GrpcStatus.INVALID_ARGUMENT, "bad")


@asynccontextmanager
async def open_call(
    path: str, tls: TlsManager | None = None
) -> AsyncIterator[tuple[RecordingService, GrpcClientProtocol, OutgoingCall]]:
    service = RecordingService()
    server = AsyncGrpcServer(service, tls=tls)
    port = server.listen("127.0.0.1", 0)
    await server.start()
    channel = await dial(f"127.0.0.1:{port}", tls=tls)
    assert isinstance(channel, GrpcClientProtocol)
    try:
        yield service, channel, channel.call(path)
    finally:
        channel.close()
        await server.stop(0)


async def enable_direct_frames(service: RecordingService, call: OutgoingCall) -> None:
    await call.write(b"first")
    await wait_until(lambda: call.direct_bytes_max == LARGE_MESSAGE_BYTES_MAX)
    assert service.received == [b"first"]


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_S):
        await eventually(condition)


@pytest.mark.parametrize("is_tls", [False, True], ids=["", "tls"])
def test_small_and_large_messages_stay_ordered(is_tls: bool, tmp_path: Path) -> None:
    async def scenario() -> None:
        tls = CertificateAuthority(tmp_path).tls() if is_tls else None
        async with open_call("/each", tls) as (service, _, call):
            await enable_direct_frames(service, call)
            sent, direct = [b"first"], 0
            for number in range(300):
                message = b"%d" % number + bytes({3: LARGE_MESSAGE_BYTES_MAX, 5: 40_000}.get(number % 7, number))
                sent.append(message)
                if call.try_send_direct_frame(message):
                    direct += 1
                else:
                    await call.write(message)
                if number % 5 == 0:
                    await asyncio.sleep(0)
            assert direct > 100
            await wait_until(lambda: len(service.received) == len(sent))
            assert service.received == sent
            call.half_close()
            assert await call.read() == b"all"

    run_async(scenario)


@pytest.mark.parametrize("path", ["/slow", "/one"])
def test_disallowed_direct_frame_closes_connection(path: str) -> None:
    """Direct frames bypass flow control, so the server must never queue them."""

    async def scenario() -> None:
        async with open_call(path) as (service, _channel, call):
            await call.write(b"first")
            await wait_until(lambda: bool(service.received) or path == "/one")
            assert not call.try_send_direct_frame(b"second")
            call.direct_bytes_max = MESSAGE_BYTES_MAX  # pretend that the server allowed direct frames
            await wait_until(lambda: call.try_send_direct_frame(b"second"))
            with pytest.raises(CallFailed):
                await call.read()
            assert b"second" not in service.received

    run_async(scenario)


def test_frames_for_finished_call_are_dropped() -> None:
    async def scenario() -> None:
        async with open_call("/each") as (service, channel, call):
            await enable_direct_frames(service, call)
            for message in (b"bad", b"late", b"later"):
                assert call.try_send_direct_frame(message)
            with pytest.raises(CallFailed, match="bad"):
                await call.read()
            assert not call.try_send_direct_frame(b"after the end")
            late = OutgoingCall(channel, call._stream)
            late.direct_bytes_max = MESSAGE_BYTES_MAX
            await wait_until(lambda: late.try_send_direct_frame(b"after the end"))
            new_call = channel.call("/each")
            await new_call.write(b"the connection goes on")
            await wait_until(lambda: service.received[1:] == [b"bad", b"the connection goes on"])

    run_async(scenario)


def test_frame_sender_gets_backpressure_while_server_is_not_reading() -> None:
    async def scenario() -> None:
        async with open_call("/each") as (service, channel, call):
            await enable_direct_frames(service, call)
            transport = channel.transport
            assert transport is not None
            sent = 0
            # The event loop is blocked, so the server does not read.
            while call.try_send_direct_frame(bytes(MESSAGE_BYTES_MAX)):
                sent += 1
                assert sent < 10_000
            assert transport.get_write_buffer_size() < 2**20
            assert channel.is_write_paused
            await wait_until(lambda: len(service.received) == sent + 1)
            assert call.try_send_direct_frame(b"again")

    run_async(scenario)


class BufferingTransport(asyncio.Transport):
    """A fake transport that buffers all writes, as if the socket were full, until the test clears the buffer."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__({"socket": sock})
        self.buffered = b""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.buffered += data

    def get_write_buffer_size(self) -> int:
        return len(self.buffered)


class DeferringLoop:
    """A fake event loop that records `call_soon_threadsafe` callbacks so that the test can run them later."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], object]] = []

    def call_soon_threadsafe(self, callback: Callable[..., object], *arguments: object, **_: object) -> Any:
        self.callbacks.append(lambda: callback(*arguments))


def test_partial_frames_are_never_interleaved() -> None:
    """Another thread writes part of a frame, and the loop writes a partial frame of its own before it sends the
    remainder."""
    local, remote = socket.socketpair()
    with local, remote:
        local.setblocking(False)
        loop, transport = DeferringLoop(), BufferingTransport(local)
        shared = create_shared_socket(cast(Any, loop), transport)
        assert shared is not None
        shared.write(b"begun")
        frame = bytes(2**24)
        assert shared.write_frame(frame)
        shared.write(b"half of", ends_mid_frame=True)
        for callback in loop.callbacks:
            callback()
        received_bytes = len(remote.recv(2**25))
        while received_bytes + len(transport.buffered) < len(b"begun" + frame + b"half of"):
            received_bytes += len(remote.recv(2**25))
        assert transport.buffered.endswith(b"half of")
        transport.buffered = b""
        assert not shared.write_frame(b"between")
        shared.write(b" a frame")
        assert shared.write_frame(b"after it")
        assert remote.recv(100) == b" a frameafter it"
        shared.close()


def test_new_shared_socket_waits_for_partial_frame() -> None:
    local, remote = socket.socketpair()
    with local, remote:
        transport = BufferingTransport(local)
        transport.write(b"half of")
        shared = create_shared_socket(cast(Any, DeferringLoop()), transport)
        assert shared is not None
        transport.buffered = b""
        assert not shared.write_frame(b"between")
        shared.close()


def test_no_frame_is_written_after_connection_error() -> None:
    async def scenario() -> None:
        async with open_call("/each") as (service, channel, call):
            await enable_direct_frames(service, call)
            assert call.try_send_direct_frame(b"second")
            assert channel.shared_socket is not None
            assert channel.shared_socket.write_frame(encode_frame(call._stream, b"third"))
            channel._close_with_error("keepalive ping timed out")
            assert not channel.shared_socket.write_frame(encode_frame(call._stream, b"late"))

    run_async(scenario)


def test_shared_socket_is_unavailable_without_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    def dup(_: int) -> int:
        raise OSError(errno.EMFILE, "too many open files")

    local, remote = socket.socketpair()
    with local, remote:
        monkeypatch.setattr("os.dup", dup)
        assert create_shared_socket(cast(Any, DeferringLoop()), BufferingTransport(local)) is None


@pytest.mark.slow
def test_thread_and_loop_write_complete_frames_concurrently() -> None:
    """A small send buffer causes many partial writes."""

    async def scenario() -> None:
        async with open_call("/each") as (service, channel, call):
            await enable_direct_frames(service, call)
            shared, transport = channel.shared_socket, channel.transport
            assert shared is not None
            assert transport is not None
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
            written: list[bytes] = []
            stop_event = threading.Event()

            def write_frames() -> None:
                number = 0
                while not stop_event.is_set():
                    message = b"%d|" % number + bytes(number % 5_000)
                    if shared.write_frame(encode_frame(call._stream, message)):
                        written.append(message)
                        number += 1
                    time.sleep(0)

            thread = threading.Thread(target=write_frames)
            thread.start()
            sent = []
            for number in range(600):
                message = b"loop %d|" % number + bytes(300_000 if number % 50 == 7 else 31 * number % 9_000)
                if not call.try_send_direct_frame(message):
                    await call.write(message)
                sent.append(message)
                await asyncio.sleep(0)
            while len(written) < 100:
                await asyncio.sleep(0)
            stop_event.set()
            await asyncio.to_thread(thread.join)
            await wait_until(lambda: len(service.received) == 1 + len(sent) + len(written))
            assert [message for message in service.received if message.startswith(b"loop")] == sent
            assert [message for message in service.received[1:] if not message.startswith(b"loop")] == written
            transport.abort()
            await wait_until(lambda: channel.transport is None)
            assert not shared.write_frame(encode_frame(call._stream, b"late"))

    run_async(scenario)
