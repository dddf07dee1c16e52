"""Runs one TCP or HTTP health check of a backend."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import socket
from contextlib import closing, suppress
from typing import Final

from rocinante.agents.affinity.config import HealthCheckConfig
from rocinante.flows import Backend
from rocinante.limits import KIB

_LOCAL_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.\d (\d{3})\s")
_BODY_BYTES_MAX: Final = 256 * KIB
_BODY_WAIT_S: Final = 0.1


async def check_backend(backend: Backend, check: HealthCheckConfig, host: str = "") -> str | None:
    """Returns why a backend fails the check, "" if it passes, or None if this host lacks the resources to find out.
    `host` is the default for the Host header."""
    family = socket.AF_INET6 if ":" in backend.host else socket.AF_INET
    try:
        async with asyncio.timeout(check.timeout_s) as timeout:
            reader, writer = await asyncio.open_connection(backend.host, backend.port, family=family)
            with closing(writer):
                if not check.path:
                    return ""
                headers = f"Host: {check.host or host or backend}\r\nUser-Agent: rocinante\r\nConnection: close"
                writer.write(f"GET {check.path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
                status = await _read_status(reader)
                timeout.reschedule(None)
                await _discard_body(reader)
    except TimeoutError:
        return f"no response within {check.timeout_s:g} s"
    except OSError as error:
        return None if error.errno in _LOCAL_ERRORS else os.strerror(error.errno or errno.EIO).lower()
    if status is None:
        return "no valid HTTP response"
    return "" if status in check.statuses else f"status {status}"


async def _read_status(reader: asyncio.StreamReader) -> int | None:
    """Returns the status of the final response."""
    with suppress(asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        while match := _STATUS_LINE.match(await reader.readuntil(b"\r\n\r\n")):
            if not match[1].startswith(b"1"):
                return int(match[1])
    return None


async def _discard_body(reader: asyncio.StreamReader) -> None:
    """Reads a short body to its end, because many applications log an error if the connection is reset."""
    with suppress(OSError, asyncio.IncompleteReadError):
        async with asyncio.timeout(_BODY_WAIT_S):
            await reader.readexactly(_BODY_BYTES_MAX)
