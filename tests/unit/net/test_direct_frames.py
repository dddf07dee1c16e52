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

from rocinante.net import direct_frames
from rocinante.net.client import CallFailed, ClientCarrier, OutgoingCall, line_of
from rocinante.net.client_connection import ClientConnection
from rocinante.net.codes import Status
from rocinante.net.dial import dial
from rocinante.net.direct_frames import LONG_BYTES_MAX, MESSAGE_BYTES_MAX, TYPE, Cutter, framed, message_of, settings_of
from rocinante.net.http2 import Broken
from rocinante.net.server import Server
from rocinante.net.server_call import IncomingCall, Requests
from rocinante.net.server_connection import ServerConnection
from rocinante.net.tls import Tls
from tests.support.ca import Authority
from tests.unit.net.echo_server import WAIT_S, eventually, run

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
PING = b"\0\0\x08\x06\0\0\0\0\0" + b"12345678"


def split(parts: list[bytes]) -> tuple[list[tuple[int, bytes]], bytes]:
    """Returns the decoded direct frames and the remaining bytes, which go to the HTTP/2 library."""
    cutter, found, rest = Cutter(TYPE), [], b""
    for part in parts:
        for is_direct, data in cutter.cut(memoryview(part)):
            if is_direct:
                found.append(message_of(bytes(data)))
            else:
                rest += data
    return found, rest


@given(
    st.lists(st.one_of(st.binary(max_size=30), st.just(PING), st.just(bytes(9))), max_size=8),
    st.lists(st.integers(0, 200), max_size=8),
)
def test_any_cut_of_the_bytes_gives_the_same_frames(messages: list[bytes], cuts: list[int]) -> None:
    """Every second message is sent in a regular DATA frame."""
    sent, expected, library = PREFACE, [], PREFACE
    for number, message in enumerate(messages):
        if number % 2:
            frame = len(message).to_bytes(3) + b"\0\0\0\0\0\1" + message
            library += frame
            sent += frame
        else:
            expected.append((number + 1, message))
            sent += framed(number + 1, message)
    places = [0, *sorted(cut for cut in cuts if cut < len(sent)), len(sent)]
    assert split([sent[a:b] for a, b in pairwise(places)]) == (expected, library)


@pytest.mark.parametrize(
    "frame",
    [framed(0, b"for nobody"), framed(1, b"")[:4] + b"\1" + framed(1, b"")[5:]],
    ids=["stream 0", "flag set"],
)
def test_frames_that_nobody_sends(frame: bytes) -> None:
    with pytest.raises(Broken, match="invalid direct frame"):
        split([PREFACE + PING + frame])


def test_a_frame_that_is_too_long_goes_to_the_library_which_refuses_it() -> None:
    sent = PREFACE + b"\0\0\0\4\0\0\0\0\0" + framed(1, bytes(MESSAGE_BYTES_MAX + 1))
    assert split([sent]) == ([], sent)
    server = ServerConnection(0)
    with suppress(Broken):
        server.receive(sent, 0)
    goaway, frame_size_error = b"\7\0\0\0\0\0", b"\0\0\0\6"
    assert goaway + bytes(4) + frame_size_error in server.take()


def test_a_server_of_0_3_0_gets_no_long_frames() -> None:
    assert direct_frames.allowed_bytes((direct_frames.ALLOWED,)) == MESSAGE_BYTES_MAX
    assert direct_frames.allowed_bytes(()) == 0


def test_only_those_who_announce_them_send_any() -> None:
    for has_frames in (False, True):
        begun = ClientConnection(0, "x", has_direct_frames=has_frames).take()
        settings = settings_of(begun)
        assert settings is not None
        assert settings[direct_frames.SETTING] == has_frames
        size = len(PREFACE) + direct_frames.HEADER_BYTES + 6 * len(settings)
        assert settings_of(begun[:size]) == settings
        assert [settings_of(begun[:part]) for part in range(size)] == [None] * size
    assert settings_of(b"SSH-2.0") == settings_of(PREFACE + PING) == {}


class Taker:
    """A gRPC service that records the request messages it receives.

    `/each` allows direct frames after its first message. `/slow` iterates over the messages and `/one` is a unary
    method; neither allows direct frames."""

    def __init__(self) -> None:
        self.came: list[bytes] = []
        self.direct = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def __call__(self, call: IncomingCall) -> None:
        if call.path == "/one":
            return
        call.requests = Requests(call)
        task = asyncio.get_running_loop().create_task(self._read(call, call.requests))
        self._tasks.add(task)

    async def _read(self, call: IncomingCall, requests: Requests) -> None:
        def take(message: bytes) -> None:
            self.came.append(message)
            if len(self.came) == 1:
                requests.allow_direct_frames()
            if message == b"bad":
                raise ValueError

        if call.path == "/slow":
            async for message in requests:
                self.came.append(message)
            return
        try:
            await requests.each(take)
            call.answer(b"all")
        except ValueError:
            call.finish(Status.INVALID_ARGUMENT, "bad")


@asynccontextmanager
async def calling(path: str, tls: Tls | None = None) -> AsyncIterator[tuple[Taker, ClientCarrier, OutgoingCall]]:
    taker = Taker()
    server = Server(taker, tls=tls)
    port = server.listen("127.0.0.1", 0)
    await server.start()
    channel = await dial(f"127.0.0.1:{port}", tls=tls)
    assert isinstance(channel, ClientCarrier)
    try:
        yield taker, channel, channel.call(path)
    finally:
        channel.close()
        await server.stop(0)


async def allowed(taker: Taker, call: OutgoingCall) -> None:
    await call.write(b"first")
    await until(lambda: call.direct_bytes_max == LONG_BYTES_MAX)
    assert taker.came == [b"first"]


async def until(is_so: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_S):
        await eventually(is_so)


@pytest.mark.parametrize("is_tls", [False, True], ids=["", "tls"])
def test_small_and_large_messages_keep_their_order(is_tls: bool, tmp_path: Path) -> None:
    async def script() -> None:
        tls = Authority(tmp_path).tls() if is_tls else None
        async with calling("/each", tls) as (taker, _, call):
            await allowed(taker, call)
            sent, direct = [b"first"], 0
            for number in range(300):
                message = b"%d" % number + bytes({3: LONG_BYTES_MAX, 5: 40_000}.get(number % 7, number))
                sent.append(message)
                if call.push_small(message):
                    direct += 1
                else:
                    await call.write(message)
                if number % 5 == 0:
                    await asyncio.sleep(0)
            assert direct > 100
            await until(lambda: len(taker.came) == len(sent))
            assert taker.came == sent
            call.end()
            assert await call.read() == b"all"

    run(script)


@pytest.mark.parametrize("path", ["/slow", "/one"])
def test_a_call_that_has_not_allowed_them_ends_its_connection(path: str) -> None:
    """Direct frames bypass flow control, so the server must never queue them."""

    async def script() -> None:
        async with calling(path) as (taker, _channel, call):
            await call.write(b"first")
            await until(lambda: bool(taker.came) or path == "/one")
            assert not call.push_small(b"second")
            call.direct_bytes_max = MESSAGE_BYTES_MAX  # pretend that the server allowed direct frames
            await until(lambda: call.push_small(b"second"))
            with pytest.raises(CallFailed):
                await call.read()
            assert b"second" not in taker.came

    run(script)


def test_frames_for_a_call_that_has_ended_are_dropped() -> None:
    async def script() -> None:
        async with calling("/each") as (taker, channel, call):
            await allowed(taker, call)
            for message in (b"bad", b"late", b"later"):
                assert call.push_small(message)
            with pytest.raises(CallFailed, match="bad"):
                await call.read()
            assert not call.push_small(b"after the end")
            late = OutgoingCall(channel, call._stream)
            late.direct_bytes_max = MESSAGE_BYTES_MAX
            await until(lambda: late.push_small(b"after the end"))
            again = channel.call("/each")
            await again.write(b"the connection goes on")
            await until(lambda: taker.came[1:] == [b"bad", b"the connection goes on"])

    run(script)


def test_a_server_that_does_not_read_has_them_wait_at_the_client() -> None:
    async def script() -> None:
        async with calling("/each") as (taker, channel, call):
            await allowed(taker, call)
            transport = channel.transport
            assert transport is not None
            sent = 0
            while call.push_small(bytes(MESSAGE_BYTES_MAX)):  # the event loop is blocked, so the server does not read
                sent += 1
                assert sent < 10_000
            assert transport.get_write_buffer_size() < 2**20
            assert channel.is_full
            await until(lambda: len(taker.came) == sent + 1)
            assert call.push_small(b"again")

    run(script)


class FullTransport(asyncio.Transport):
    """A fake transport that buffers all writes, as if the socket were full, until the test clears the buffer."""

    def __init__(self, own: socket.socket) -> None:
        super().__init__({"socket": own})
        self.kept = b""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.kept += data

    def get_write_buffer_size(self) -> int:
        return len(self.kept)


class LaterLoop:
    """A fake event loop that records `call_soon_threadsafe` callbacks so that the test can run them later."""

    def __init__(self) -> None:
        self.due: list[Callable[[], object]] = []

    def call_soon_threadsafe(self, callback: Callable[..., object], *arguments: object, **_: object) -> Any:
        self.due.append(lambda: callback(*arguments))


def test_no_frame_comes_into_the_middle_of_another_one() -> None:
    """Another thread writes part of a frame, and the loop writes a partial frame of its own before it sends the
    remainder."""
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        loop, transport = LaterLoop(), FullTransport(near)
        line = line_of(cast(Any, loop), transport)
        assert line is not None
        line.write(b"begun")
        frame = bytes(2**24)
        assert line.write_frame(frame)
        line.write(b"half of", is_cut=True)
        for act in loop.due:
            act()
        came = len(far.recv(2**25))
        while came + len(transport.kept) < len(b"begun" + frame + b"half of"):
            came += len(far.recv(2**25))
        assert transport.kept.endswith(b"half of")
        transport.kept = b""
        assert not line.write_frame(b"between")
        line.write(b" a frame")
        assert line.write_frame(b"after it")
        assert far.recv(100) == b" a frameafter it"
        line.close()


def test_a_new_line_waits_for_the_end_of_the_frame_that_is_on_its_way() -> None:
    near, far = socket.socketpair()
    with near, far:
        transport = FullTransport(near)
        transport.write(b"half of")
        line = line_of(cast(Any, LaterLoop()), transport)
        assert line is not None
        transport.kept = b""
        assert not line.write_frame(b"between")
        line.close()


def test_nothing_follows_the_last_words_of_a_connection() -> None:
    async def script() -> None:
        async with calling("/each") as (taker, channel, call):
            await allowed(taker, call)
            assert call.push_small(b"second")
            assert channel.line is not None
            assert channel.line.write_frame(framed(call._stream, b"third"))
            channel._give_up("keepalive ping timed out")
            assert not channel.line.write_frame(framed(call._stream, b"late"))

    run(script)


def test_without_a_descriptor_to_spare_the_loop_writes_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def dup(_: int) -> int:
        raise OSError(errno.EMFILE, "too many open files")

    near, far = socket.socketpair()
    with near, far:
        monkeypatch.setattr("os.dup", dup)
        assert line_of(cast(Any, LaterLoop()), FullTransport(near)) is None


def test_another_thread_writes_whole_frames_between_those_of_the_loop() -> None:
    """A small send buffer causes many partial writes."""

    async def script() -> None:
        async with calling("/each") as (taker, channel, call):
            await allowed(taker, call)
            line, transport = channel.line, channel.transport
            assert line is not None
            assert transport is not None
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
            written: list[bytes] = []
            is_over = threading.Event()

            def write() -> None:
                number = 0
                while not is_over.is_set():
                    message = b"%d|" % number + bytes(number % 5_000)
                    if line.write_frame(framed(call._stream, message)):
                        written.append(message)
                        number += 1
                    time.sleep(0)

            thread = threading.Thread(target=write)
            thread.start()
            sent = []
            for number in range(600):
                message = b"loop %d|" % number + bytes(300_000 if number % 50 == 7 else 31 * number % 9_000)
                if not call.push_small(message):
                    await call.write(message)
                sent.append(message)
                await asyncio.sleep(0)
            while len(written) < 100:
                await asyncio.sleep(0)
            is_over.set()
            await asyncio.to_thread(thread.join)
            await until(lambda: len(taker.came) == 1 + len(sent) + len(written))
            assert [message for message in taker.came if message.startswith(b"loop")] == sent
            assert [message for message in taker.came[1:] if not message.startswith(b"loop")] == written
            transport.abort()
            await until(lambda: channel.transport is None)
            assert not line.write_frame(framed(call._stream, b"late"))

    run(script)
