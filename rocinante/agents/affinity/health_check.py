"""Runs one TCP or HTTP health check of a backend.

A check measures the backend, and not this process. Connecting and responding each get the timeout from the moment at
which that step begins, and a late event loop looks at the socket once more before it reports a timeout."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import select
import socket
import time
from contextlib import suppress
from enum import Enum, auto
from typing import Final, NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.config import HealthCheckConfig
from rocinante.agents.socket_table import exclude_socket
from rocinante.flows import Backend
from rocinante.limits import KIB

_LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})\s")
_HEAD_BYTES_MAX: Final = 64 * KIB
_BODY_BYTES_MAX: Final = 256 * KIB
_BODY_WAIT_S: Final = 0.1


class CheckOutcome(Enum):
    PASSED = auto()
    DRAINING = auto()
    """The backend is healthy, but asks for no new sessions."""
    REFUSED = auto()
    """Nothing listens on the port."""
    UNREACHABLE = auto()
    """The connection timed out, or has no route."""
    UNHEALTHY = auto()
    """The backend accepted the connection, but its response was wrong or late."""
    UNKNOWN = auto()
    """This host lacks the resources to find out."""


class CheckResult(NamedTuple):
    outcome: CheckOutcome
    cause: str = ""

    @property
    def is_pass(self) -> bool:
        return self.outcome in (CheckOutcome.PASSED, CheckOutcome.DRAINING)

    @property
    def is_failure(self) -> bool:
        return not self.is_pass and self.outcome is not CheckOutcome.UNKNOWN


PASSED: Final = CheckResult(CheckOutcome.PASSED)


class CheckPacer:
    """Spreads the regular checks of all services over time. If the event loop is busy, rounds take longer."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._started = 0

    async def wait_for_turn(self) -> None:
        async with self._lock:
            self._started += 1
            if self._started % constants.CHECK_BATCH == 0:
                await asyncio.sleep(constants.CHECK_PAUSE_S)


async def check_backend(backend: Backend, check: HealthCheckConfig, host: str = "") -> CheckResult:
    """Checks a backend. `host` is the default for the Host header."""
    outcome = CheckOutcome.UNREACHABLE
    try:
        connection = socket.socket(socket.AF_INET6 if ":" in backend.host else socket.AF_INET)
        with exclude_socket(connection), connection:
            await _connect(connection, (backend.host, check.port or backend.port), check.timeout_s)
            if not check.path:
                return PASSED
            outcome = CheckOutcome.UNHEALTHY
            headers = f"Host: {check.host or host or backend}\r\nUser-Agent: rocinante\r\nConnection: close"
            connection.sendall(f"GET {check.path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            status = await _read_status(connection, check.timeout_s)
            await _discard_body(connection)
    except TimeoutError:
        return CheckResult(outcome, f"no response within {check.timeout_s:g} s")
    except OSError as error:
        if error.errno in _LOCAL_ERRORS:
            outcome = CheckOutcome.UNKNOWN
        elif error.errno == errno.ECONNREFUSED:
            outcome = CheckOutcome.REFUSED
        return CheckResult(outcome, os.strerror(error.errno or errno.EIO).lower())
    if status in check.statuses:
        return PASSED
    if status in check.drain_statuses:
        return CheckResult(CheckOutcome.DRAINING)
    return CheckResult(outcome, "no valid HTTP response" if status is None else f"status {status}")


async def _connect(connection: socket.socket, address: tuple[str, int], timeout_s: float) -> None:
    connection.setblocking(False)
    if (error := connection.connect_ex(address)) == errno.EINPROGRESS:
        await _wait_until_ready(connection, select.POLLOUT, time.monotonic() + timeout_s)
        error = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if error:
        raise OSError(error, os.strerror(error))


async def _read_status(connection: socket.socket, timeout_s: float) -> int | None:
    """Returns the status of the final response, or None if there is no valid one."""
    deadline_s = time.monotonic() + timeout_s
    data = b""
    received_bytes = 0
    while received_bytes < _HEAD_BYTES_MAX and (chunk := await _receive(connection, deadline_s)):
        received_bytes += len(chunk)
        *heads, data = (data + chunk).split(b"\r\n\r\n")
        for head in heads:
            if not (match := _STATUS_LINE.match(head + b"\r\n")):
                return None
            if not match[1].startswith(b"1"):
                return int(match[1])
    return None


async def _discard_body(connection: socket.socket) -> None:
    """Reads a short body to its end, because many applications log an error if the connection is reset."""
    deadline_s = time.monotonic() + _BODY_WAIT_S
    received_bytes = 0
    with suppress(OSError):
        while received_bytes < _BODY_BYTES_MAX and (chunk := await _receive(connection, deadline_s)):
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
