"""Load generators for `rocinante bench limit`: HTTP requests to Envoy at a fixed rate, and rate limit requests to an
agent in a closed loop."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from rocinante.agents.ratelimit.server import RATE_LIMIT_METHOD
from rocinante.limits import KIB
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.tools.bench.load import CallStats, LoadChannel, iter_call_numbers, open_channels, run_closed_loop
from rocinante.tools.bench.worker_pool import WorkerJobControl, merge_results
from rocinante.tools.dev.layout import ADDRESS

_RESPONSE_TIMEOUT_S: Final = 30.0
_USERS: Final = 1_000
_IN_FLIGHT: Final = 32
_CONNECTIONS: Final = 8


def send_http_load(port: int, user: str, rate: float, seconds: float, control: WorkerJobControl) -> CallStats:
    """Sends HTTP requests for one user to one port at a fixed rate, over several connections. Runs as a worker job.

    Requests that were not allowed are counted as errors by HTTP status, or as "failed" if the connection broke."""
    control.wait_for_start()
    started_s, step_s = time.monotonic(), _CONNECTIONS / rate
    with ThreadPoolExecutor(_CONNECTIONS) as pool:
        first_due_times_s = (started_s + number / rate for number in range(_CONNECTIONS))
        stats: CallStats = merge_results(
            list(pool.map(partial(_run_connection, port, user, step_s, seconds), first_due_times_s))
        )
    return stats


def _run_connection(port: int, user: str, step_s: float, seconds: float, due_s: float) -> CallStats:
    """Sends a request every `step_s` over one connection. The first request is due at `due_s`."""
    stats = CallStats()
    end_s = due_s + seconds
    address = (ADDRESS, port)
    request = f"GET / HTTP/1.1\r\nHost: shop\r\nx-user: {user}\r\n\r\n".encode()
    connection = socket.create_connection(address, _RESPONSE_TIMEOUT_S)
    while due_s < end_s:
        time.sleep(max(0.0, due_s - time.monotonic()))
        try:
            status = _send_request(connection, request)
        except OSError:
            status = "failed"
            connection.close()
            connection = socket.create_connection(address, _RESPONSE_TIMEOUT_S)
        stats.due_s.append(due_s)
        stats.ended_s.append(time.monotonic())
        if status != "200":
            stats.errors[status] += 1
        due_s += step_s
    connection.close()
    return stats


def _send_request(connection: socket.socket, request: bytes) -> str:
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


async def send_decision_load(port: int, seconds: float, control: WorkerJobControl) -> CallStats:
    """Sends rate limit checks to a rate limit service as fast as it responds, without exceeding any limit. Runs in a
    worker process."""
    calls, requests = CallStats(), []
    for number in range(_USERS):
        request = pb.RateLimitRequest(domain=b"shop")
        request.descriptors.add().entries.add(key=b"many", value=b"%d" % number)
        requests.append(request.SerializeToString())
    channels = await open_channels([f"{ADDRESS}:{port}"], _RESPONSE_TIMEOUT_S)

    async def send_rate_limit_check(channel: LoadChannel, number: int, _due_s: float) -> bool:
        return bool(await channel.unary_call(RATE_LIMIT_METHOD, requests[number % _USERS], bytes, _RESPONSE_TIMEOUT_S))

    control.wait_for_start()
    await run_closed_loop(calls, send_rate_limit_check, iter_call_numbers(seconds), channels, _IN_FLIGHT)
    channels[0].close()
    return calls
