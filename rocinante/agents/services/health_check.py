"""Runs one health check of a backend, in the protocol of its service.

A check measures the backend, and not this process. Connecting, each turn of a TLS handshake, and responding get the
timeout from the moment at which that step begins, and a late event loop looks at the socket once more before it reports
a timeout."""

import asyncio
import errno
import os
import re
import select
import socket
import ssl
import time
from contextlib import suppress
from typing import Final

from rocinante.agents.half_open import prepare_half_open
from rocinante.agents.services import constants
from rocinante.agents.services.backend_tls import describe_tls_error
from rocinante.agents.services.check_http2 import Http2Check
from rocinante.agents.socket_table import exclude_socket
from rocinante.backends.backend_record import LOCAL_ERRNOS, PASSED, CheckOutcome, CheckResult
from rocinante.backends.settings import HealthCheckConfig, Protocol
from rocinante.flows import Backend
from rocinante.limits import KIB

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})\s")
_HEAD_BYTES_MAX: Final = 64 * KIB
_BODY_BYTES_MAX: Final = 256 * KIB
_BODY_WAIT_S: Final = 0.1
_ROUNDING_S: Final = 1e-6


class CheckPacer:
    """Spreads the regular checks of all services over time. If the event loop is busy, rounds take longer."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._started = 0
        self._epoch_s = time.monotonic()

    def schedule_round(self, started_s: float, interval_s: float) -> float:
        """Returns the time of the round after one that began at `started_s`. It is a little early until the rounds of
        all services with this interval coincide, because each wakeup of a process costs more than a check."""
        lateness_s = (started_s - self._epoch_s + _ROUNDING_S) % interval_s - _ROUNDING_S
        return started_s + interval_s - min(lateness_s, constants.ROUND_ADVANCE_SHARE * interval_s)

    async def wait_for_turn(self) -> None:
        async with self._lock:
            self._started += 1
            if self._started % constants.CHECK_BATCH == 0:
                await asyncio.sleep(constants.CHECK_PAUSE_S)


class _Channel:
    """The connection of a check, with or without TLS."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls_bytes = 0

    async def start_tls(self, context: ssl.SSLContext, check: HealthCheckConfig) -> str | None:
        """Completes the handshake, and returns the negotiated application protocol. Raises OSError."""
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=check.tls.server_name)
        deadline_s = 0.0
        while True:
            try:
                with suppress(ssl.SSLWantReadError):
                    self._tls.do_handshake()
                    return self._tls.selected_alpn_protocol()
            finally:
                if self._outgoing.pending:  # the backend's turn begins, or an alert ends the handshake
                    self._flush()
                    deadline_s = time.monotonic() + check.timeout_s
            await self._fill(deadline_s)

    def send(self, data: bytes) -> None:
        if data:
            (self._tls or self._outgoing).write(data)
        self._flush()

    async def receive(self, deadline_s: float) -> bytes:
        if self._tls is None:
            return await _receive(self._connection, deadline_s)
        while True:
            try:
                return self._tls.read(_HEAD_BYTES_MAX)
            except ssl.SSLWantReadError:
                await self._fill(deadline_s)
            except ssl.SSLEOFError:
                return b""

    def _flush(self) -> None:
        with suppress(BrokenPipeError, ConnectionResetError):  # what the backend has sent is the better explanation
            self._connection.sendall(self._outgoing.read())

    async def _fill(self, deadline_s: float) -> None:
        if not (data := await _receive(self._connection, deadline_s)):
            self._incoming.write_eof()
            return
        self._incoming.write(data)
        self._tls_bytes += len(data)
        if self._tls_bytes > _HEAD_BYTES_MAX + _BODY_BYTES_MAX:  # records without content could go on forever
            raise OSError(errno.EMSGSIZE, "")

    async def close(self) -> None:
        """Ends the connection in an orderly way, because many servers log an error otherwise."""
        with suppress(OSError):
            if self._tls is not None:
                with suppress(ssl.SSLError):
                    self._tls.unwrap()
                self._flush()
                self._tls = None
            self._connection.shutdown(socket.SHUT_WR)
        await _discard_body(self)


async def check_backend(
    backend: Backend, check: HealthCheckConfig, host: str = "", context: ssl.SSLContext | None = None
) -> CheckResult:
    """Checks a backend. `host` is the default for the Host header without TLS. A check with TLS needs a `context`."""
    outcome = CheckOutcome.UNREACHABLE
    try:
        kind = socket.SOCK_DGRAM if check.protocol is Protocol.UDP else socket.SOCK_STREAM
        connection = socket.socket(socket.AF_INET6 if ":" in backend.host else socket.AF_INET, kind)
        with exclude_socket(connection), connection:
            if check.only_connects:
                prepare_half_open(connection)
            await _connect(connection, (backend.host, check.port or backend.port), check.timeout_s)
            if check.only_connects:
                return PASSED
            if check.protocol is Protocol.UDP:
                return await _exchange_datagrams(connection, check)
            outcome = CheckOutcome.UNHEALTHY
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            authority = check.host or check.tls.server_name or host or str(backend)
            return await _run_exchange(_Channel(connection), check, authority, context)
    except TimeoutError:
        return CheckResult(outcome, f"no response within {check.timeout_s:g} s")
    except ssl.SSLError as error:
        return CheckResult(outcome, describe_tls_error(error, check.tls.server_name))
    except PermissionError:  # "permission denied" would suggest a wrong token or user
        return CheckResult(outcome, "prohibited by a route or a firewall")
    except OSError as error:
        if error.errno in LOCAL_ERRNOS:
            outcome = CheckOutcome.UNKNOWN
        elif error.errno == errno.ECONNREFUSED:
            outcome = CheckOutcome.REFUSED
        return CheckResult(outcome, os.strerror(error.errno or errno.EIO).lower())


async def _exchange_datagrams(connection: socket.socket, check: HealthCheckConfig) -> CheckResult:
    """Repeats the datagram within the timeout, because it or its response may be lost. Raises OSError."""
    wrong_responses = 0
    for _ in range(constants.CHECK_DATAGRAMS):
        connection.send(check.send)
        deadline_s = time.monotonic() + check.timeout_s / constants.CHECK_DATAGRAMS
        with suppress(TimeoutError, BlockingIOError):  # the latter follows a datagram with a wrong checksum
            while wrong_responses < constants.CHECK_WRONG_DATAGRAMS_MAX:
                if check.expect in await _receive(connection, deadline_s):
                    return PASSED
                wrong_responses += 1
    if not wrong_responses:
        raise TimeoutError
    return CheckResult(CheckOutcome.UNHEALTHY, "the response lacks the expected bytes")


async def _run_exchange(
    channel: _Channel, check: HealthCheckConfig, authority: str, context: ssl.SSLContext | None
) -> CheckResult:
    if check.protocol.uses_tls:
        assert context is not None
        if await channel.start_tls(context, check) != "h2" and check.protocol.uses_http2:
            return CheckResult(CheckOutcome.UNHEALTHY, "TLS: the backend does not offer HTTP/2")
    if check.protocol.uses_http2:
        result = await _check_http2(channel, check, authority)
    elif check.path:
        headers = f"Host: {authority}\r\nUser-Agent: rocinante\r\nConnection: close"
        channel.send(f"GET {check.path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        result = _judge_status(await _read_status(channel, check.timeout_s), check)
        await _discard_body(channel)
    else:
        result = PASSED
    if check.protocol is not Protocol.HTTP:
        await channel.close()
    return result


async def _check_http2(channel: _Channel, check: HealthCheckConfig, authority: str) -> CheckResult:
    exchange = Http2Check(check, authority)
    channel.send(exchange.take_output())
    deadline_s = time.monotonic() + check.timeout_s
    received_bytes = 0
    while not exchange.is_complete:
        chunk = await channel.receive(deadline_s) if received_bytes < _HEAD_BYTES_MAX else b""
        received_bytes += len(chunk)
        exchange.feed(chunk)
        channel.send(exchange.close() if exchange.is_complete else exchange.take_output())
    if exchange.problem:
        return CheckResult(CheckOutcome.UNHEALTHY, exchange.problem)
    return _judge_status(exchange.status, check) if check.path else PASSED


def _judge_status(status: int | None, check: HealthCheckConfig) -> CheckResult:
    if status in check.statuses:
        return PASSED
    if status in check.drain_statuses:
        return CheckResult(CheckOutcome.DRAINING)
    return CheckResult(CheckOutcome.UNHEALTHY, "no valid HTTP response" if status is None else f"status {status}")


async def _connect(connection: socket.socket, address: tuple[str, int], timeout_s: float) -> None:
    connection.setblocking(False)
    if (error := connection.connect_ex(address)) == errno.EINPROGRESS:
        await _wait_until_ready(connection, select.POLLOUT, time.monotonic() + timeout_s)
        error = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if error == errno.EINVAL:  # Linux reports a blackhole route as "invalid argument"
        error = errno.EHOSTUNREACH
    if error:
        raise OSError(error, os.strerror(error))


async def _read_status(channel: _Channel, timeout_s: float) -> int | None:
    """Returns the status of the final response, or None if there is no valid one."""
    deadline_s = time.monotonic() + timeout_s
    data = b""
    received_bytes = 0
    while received_bytes < _HEAD_BYTES_MAX and (chunk := await channel.receive(deadline_s)):
        received_bytes += len(chunk)
        *heads, data = (data + chunk).split(b"\r\n\r\n")
        for head in heads:
            if not (match := _STATUS_LINE.match(head + b"\r\n")):
                return None
            if not match[1].startswith(b"1"):
                return int(match[1])
    return None


async def _discard_body(channel: _Channel) -> None:
    """Reads a short body to its end, because many applications log an error if the connection is reset."""
    deadline_s = time.monotonic() + _BODY_WAIT_S
    received_bytes = 0
    with suppress(OSError):
        while received_bytes < _BODY_BYTES_MAX and (chunk := await channel.receive(deadline_s)):
            received_bytes += len(chunk)


async def _receive(connection: socket.socket, deadline_s: float) -> bytes:
    await _wait_until_ready(connection, select.POLLIN, deadline_s)
    return connection.recv(_HEAD_BYTES_MAX)


async def _wait_until_ready(connection: socket.socket, event: int, deadline_s: float) -> None:
    """Raises TimeoutError if the kernel has nothing to report after the deadline. The event loop's timers cannot
    decide that, because they count from the beginning of its iteration, which may be long ago."""
    poller = select.poll()
    poller.register(connection, event)
    while True:
        remaining_s = deadline_s - time.monotonic()
        if poller.poll(0):
            return
        if remaining_s <= 0:
            raise TimeoutError
        await _wait_for_event(connection.fileno(), event, remaining_s)


async def _wait_for_event(descriptor: int, event: int, timeout_s: float) -> None:
    loop = asyncio.get_running_loop()
    is_read = event == select.POLLIN
    woken = asyncio.Event()
    (loop.add_reader if is_read else loop.add_writer)(descriptor, woken.set)
    timer = loop.call_later(timeout_s, woken.set)
    try:
        await woken.wait()
    finally:
        timer.cancel()
        (loop.remove_reader if is_read else loop.remove_writer)(descriptor)
