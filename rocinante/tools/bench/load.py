"""Closed-loop and open-loop request generators for the benchmarks, and the statistics that they collect.

In a closed loop, a client sends its next call when the previous one completes. An open loop sends each call at its
scheduled time, regardless of how many are in flight (up to a limit), and measures latency from that time. A stall
therefore counts for every call that it delays (no coordinated omission).

Calls are not retried: a failure is counted by status, and its client pauses briefly. The latency of a call includes
parsing and checking the response. Channels use `rocinante.net` instead of the gRPC library because the load shares the
CPUs with the nodes under test."""

import asyncio
import time
from array import array
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from itertools import takewhile
from typing import Any, Final, Self

import numpy as np

from rocinante.errors import Unavailable
from rocinante.net.client import CallFailed as CallFailed  # re-exported for callers of a channel
from rocinante.net.client import GrpcClientProtocol
from rocinante.net.codes import GrpcStatus
from rocinante.net.dial import dial
from rocinante.net.tls import resolve_client_tls_files
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import env_token_metadata
from rocinante.tools.bench.constants import BENCH_CALLS_MAX, BENCH_ERROR_PAUSE_S, BENCH_OPEN_LOOP_IN_FLIGHT_MAX
from rocinante.tools.bench.stats import LatencySummary, MeasuredInterval, summarize_latency

_MERGE_BY_MAX: Final = frozenset({"seconds", "begun"})
"""Fields that are merged across concurrent processes by taking the maximum instead of the sum."""


class LoadChannel:
    """A gRPC connection to a node that uses the access token from the environment. Calls may raise `CallFailed`."""

    def __init__(self, transport: GrpcClientProtocol) -> None:
        self._transport = transport
        self._metadata = env_token_metadata()

    async def unary_call[ResponseT](
        self, path: str, request: bytes, parse: Callable[[bytes], ResponseT], timeout_s: float
    ) -> ResponseT:
        return parse(await self._transport.unary_call(path, request, self._metadata, timeout_s=timeout_s))

    def close(self) -> None:
        self._transport.close()


async def open_channels(endpoints: Sequence[str], timeout_s: float) -> list[LoadChannel]:
    """Opens one connection to each endpoint, with TLS if the environment specifies a CA.

    Raises `Unavailable`, `ConfigError` or `InvalidArgument`."""
    files = resolve_client_tls_files()
    tls = TlsManager(files) if files else None
    try:
        async with asyncio.timeout(timeout_s):
            channels = await asyncio.gather(*(dial(endpoint, tls=tls) for endpoint in endpoints))
    except OSError:  # includes TimeoutError
        raise Unavailable(f"cannot connect to {', '.join(dict.fromkeys(endpoints))}") from None
    return [LoadChannel(channel) for channel in channels if isinstance(channel, GrpcClientProtocol)]


type SendCall[ChannelT] = Callable[[ChannelT, int, float], Coroutine[Any, Any, bool]]
"""A coroutine function that sends one call, given its channel, sequence number and scheduled time, and returns whether
the response is correct. May raise `CallFailed`."""


def _new_float_array() -> array[float]:
    return array("d")


@dataclass(slots=True)
class CallStats:
    """Timing and error statistics for the calls of one load process, or of several concurrent ones."""

    due_s: array[float] = field(default_factory=_new_float_array)
    """Scheduled time of each successful call (in a closed loop, its send time)."""
    ended_s: array[float] = field(default_factory=_new_float_array)
    """Completion time of each successful call."""
    given_up_s: array[float] = field(default_factory=_new_float_array)
    """Scheduled time of each call that timed out, or that was due but never sent."""
    waited_s: array[float] = field(default_factory=_new_float_array)
    """Time that each call in `given_up_s` had waited when it was abandoned."""
    errors: Counter[str] = field(default_factory=Counter)
    """Number of failed calls by gRPC status."""
    late: int = 0
    """Number of open-loop calls that were sent late because too many calls were in flight."""
    seconds: float = 0.0
    """Time until the last call completed or failed."""
    cpu_s: float = 0.0
    """CPU time that the load generator used."""

    def add(self, other: Self) -> None:
        """Merges the statistics of another process into this object."""
        for name in (stats_field.name for stats_field in fields(self)):
            own_value, other_value = getattr(self, name), getattr(other, name)
            if isinstance(own_value, array):
                own_value.extend(other_value)
            elif isinstance(own_value, Counter):
                own_value.update(other_value)
            else:
                setattr(self, name, max(own_value, other_value) if name in _MERGE_BY_MAX else own_value + other_value)

    def completed_in(self, interval: MeasuredInterval) -> CallStats:
        """Returns the statistics of the successful calls that completed in `interval`."""
        in_interval = interval.contains(self.ended_s)
        due_s, ended_s = (array("d", np.array(times)[in_interval].tobytes()) for times in (self.due_s, self.ended_s))
        return CallStats(due_s, ended_s, seconds=interval.seconds)

    @property
    def latency(self) -> LatencySummary:
        """Latency percentiles of the successful calls."""
        return summarize_latency(np.array(self.ended_s) - np.array(self.due_s))

    @property
    def per_second(self) -> float:
        return len(self.ended_s) / self.seconds if self.seconds else 0.0


def iter_call_numbers(seconds: float, max_calls: int = BENCH_CALLS_MAX) -> Iterator[int]:
    """Returns an iterator of call sequence numbers that ends after `seconds` from now, or after `max_calls`."""
    deadline_s = time.monotonic() + seconds
    return takewhile(lambda _: time.monotonic() < deadline_s, range(max_calls))


async def run_closed_loop[ChannelT](
    calls: CallStats,
    send_call: SendCall[ChannelT],
    numbers: Iterator[int],
    channels: Sequence[ChannelT],
    clients: int,
    on_progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Sends one call per sequence number, with one call in flight per client.

    The clients are distributed over the channels. `on_progress` is called with the number of successful calls so
    far."""

    async def run_client(channel: ChannelT) -> None:
        for number in numbers:
            succeeded = await _record_call(calls, send_call(channel, number, due_s := time.monotonic()), due_s)
            on_progress(len(calls.ended_s))
            if not succeeded:
                await asyncio.sleep(BENCH_ERROR_PAUSE_S)

    with _record_wall_and_cpu_time(calls):
        await asyncio.gather(*(run_client(channels[number % len(channels)]) for number in range(clients)))


async def run_open_loop[ChannelT](
    calls: CallStats,
    send_call: SendCall[ChannelT],
    numbers: Iterator[int],
    channels: Sequence[ChannelT],
    interval_s: float,
    on_progress: Callable[[int], None] = lambda _: None,
    initial_delay_s: float = 0.0,
) -> None:
    """Sends one call per sequence number every `interval_s`, using the channels round-robin. The first call is due
    after `initial_delay_s`."""
    due_s, in_flight = time.monotonic() + initial_delay_s, set[asyncio.Task[bool]]()
    with _record_wall_and_cpu_time(calls):
        for position, number in enumerate(numbers):
            if (pause_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(pause_s)
            if len(in_flight) >= BENCH_OPEN_LOOP_IN_FLIGHT_MAX * len(channels):
                calls.late += 1
                await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
            call = send_call(channels[position % len(channels)], number, due_s)
            task = asyncio.create_task(_record_call(calls, call, due_s), name="bench-put")
            in_flight.add(task)
            task.add_done_callback(in_flight.discard)
            on_progress(len(calls.ended_s))
            due_s += interval_s
        while due_s < (now_s := time.monotonic()):
            _record_abandoned_call(calls, due_s, now_s)
            due_s += interval_s
        await asyncio.gather(*in_flight)


@contextmanager
def _record_wall_and_cpu_time(calls: CallStats) -> Iterator[None]:
    started_s, cpu_start_s = time.monotonic(), time.process_time()
    try:
        yield
    finally:
        calls.seconds, calls.cpu_s = time.monotonic() - started_s, time.process_time() - cpu_start_s


async def _record_call(calls: CallStats, call: Coroutine[Any, Any, bool], due_s: float) -> bool:
    try:
        error = "" if await call else "WRONG_ANSWER"
    except CallFailed as failure:
        error = failure.status.name
        if failure.status is GrpcStatus.DEADLINE_EXCEEDED:
            _record_abandoned_call(calls, due_s, time.monotonic())
    if error:
        calls.errors[error] += 1
        return False
    calls.due_s.append(due_s)
    calls.ended_s.append(time.monotonic())
    return True


def _record_abandoned_call(calls: CallStats, due_s: float, now_s: float) -> None:
    calls.given_up_s.append(due_s)
    calls.waited_s.append(now_s - due_s)
