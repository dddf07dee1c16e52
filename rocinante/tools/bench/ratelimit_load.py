"""Load generators for `rocinante bench limit`: HTTP requests to Envoy at a fixed rate, and rate limit requests to an
agent in a closed loop."""

from __future__ import annotations

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from rocinante.agents.ratelimit.server import DECIDE
from rocinante.limits import KIB
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.tools.bench.load import Calls, LoadChannel, closed_loop, numbers_for, open_channels
from rocinante.tools.bench.worker_pool import Control, together
from rocinante.tools.dev.layout import ADDRESS

_ANSWER_S: Final = 30.0
_USERS: Final = 1_000
_IN_FLIGHT: Final = 32
_CONNECTIONS: Final = 8


def visit(port: int, user: str, rate: float, seconds: float, control: Control) -> Calls:
    """Sends HTTP requests for one user to one port at a fixed rate, over several connections. Runs as a worker job.

    Requests that were not allowed are counted as errors by HTTP status, or as "failed" if the connection broke."""
    control.ready()
    began_s, step_s = time.monotonic(), _CONNECTIONS / rate
    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        first_s = (began_s + number / rate for number in range(_CONNECTIONS))
        found: Calls = together(list(pool.map(partial(_visit, port, user, step_s, seconds), first_s)))
    return found


def _visit(port: int, user: str, step_s: float, seconds: float, due_s: float) -> Calls:
    """Sends a request every `step_s` over one connection. The first request is due at `due_s`."""
    found, ends_s, place = Calls(), due_s + seconds, (ADDRESS, port)
    request = f"GET / HTTP/1.1\r\nHost: shop\r\nx-user: {user}\r\n\r\n".encode()
    connection = socket.create_connection(place, _ANSWER_S)
    while due_s < ends_s:
        time.sleep(max(0.0, due_s - time.monotonic()))
        try:
            status = _ask(connection, request)
        except OSError:
            status = "failed"
            connection.close()
            connection = socket.create_connection(place, _ANSWER_S)
        found.due_s.append(due_s)
        found.ended_s.append(time.monotonic())
        if status != "200":
            found.errors[status] += 1
        due_s += step_s
    connection.close()
    return found


def _ask(connection: socket.socket, request: bytes) -> str:
    """Sends an HTTP request and returns the response status. Raises `OSError` if the connection breaks.

    Python's HTTP client would use several times as much CPU time, which the services under test need because they share
    the host with the load."""
    connection.sendall(request)
    received = b""
    while data := connection.recv(KIB):
        received += data
        head, end, body = received.partition(b"\r\n\r\n")
        length = head.lower().partition(b"\r\ncontent-length: ")[2].partition(b"\r\n")[0]
        if end and len(body) >= int(length or 0):
            return head[9:12].decode()
    raise ConnectionError("connection closed before the response was complete")


async def question(port: int, seconds: float, control: Control) -> Calls:
    """Requests decisions from a rate limit service as fast as it responds, without reaching any limit. Runs as a worker
    job."""
    calls, requests = Calls(), []
    for number in range(_USERS):
        asked = pb.RateLimitRequest(domain=b"shop")
        asked.descriptors.add().entries.add(key=b"many", value=b"%d" % number)
        requests.append(asked.SerializeToString())
    channels = await open_channels([f"{ADDRESS}:{port}"], _ANSWER_S)

    async def ask(channel: LoadChannel, number: int, _due_s: float) -> bool:
        return bool(await channel.ask(DECIDE, requests[number % _USERS], bytes, _ANSWER_S))

    control.ready()
    await closed_loop(calls, ask, numbers_for(seconds), channels, _IN_FLIGHT)
    channels[0].close()
    return calls
