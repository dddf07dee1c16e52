"""Closed-loop and open-loop request generators for the benchmarks, and the statistics that they collect.

In a closed loop, a client sends its next call when the previous one completes. An open loop sends each call at its
scheduled time, regardless of how many are in flight (up to a limit), and measures latency from that time. A stall
therefore counts for every call that it delays (no coordinated omission).

Calls are not retried: a failure is counted by status, and its client pauses briefly. The latency of a call includes
parsing and checking the response. Channels use `rocinante.net` instead of the gRPC library because the load shares the
CPUs with the nodes under test."""

from __future__ import annotations

import asyncio
import time
from array import array
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from itertools import takewhile
from typing import Any, Final, Self, TypeVar

import numpy as np

from rocinante.errors import Unavailable
from rocinante.net.client import CallFailed as CallFailed  # re-exported for callers of a channel
from rocinante.net.client import ClientCarrier
from rocinante.net.codes import Status
from rocinante.net.dial import dial
from rocinante.net.tls import Tls, own_files
from rocinante.net.tokens import own_metadata
from rocinante.tools.bench.bounds import BENCH_CALLS_MAX, BENCH_ERROR_PAUSE_S, BENCH_OPEN_IN_FLIGHT_MAX
from rocinante.tools.bench.stats import Latency, Stretch, latency_of

Answer = TypeVar("Answer")
_AT_ONCE: Final = frozenset({"seconds", "begun"})
"""Fields that are merged across concurrent processes by taking the maximum instead of the sum."""


class LoadChannel:
    """A gRPC connection to a node that uses the access token from the environment. Calls may raise `CallFailed`."""

    def __init__(self, carrier: ClientCarrier) -> None:
        self._carrier = carrier
        self._metadata = own_metadata()

    async def ask(self, path: str, request: bytes, parse: Callable[[bytes], Answer], timeout_s: float) -> Answer:
        return parse(await self._carrier.ask(path, request, self._metadata, timeout_s=timeout_s))

    def close(self) -> None:
        self._carrier.close()


async def open_channels(endpoints: Sequence[str], timeout_s: float) -> list[LoadChannel]:
    """Opens one connection to each endpoint, with TLS if the environment specifies a CA.

    Raises `Unavailable`, `ConfigError` or `InvalidArgument`."""
    files = own_files()
    tls = Tls(files) if files else None
    try:
        async with asyncio.timeout(timeout_s):
            channels = await asyncio.gather(*(dial(endpoint, tls=tls) for endpoint in endpoints))
    except OSError:  # includes TimeoutError
        raise Unavailable(f"cannot connect to {', '.join(dict.fromkeys(endpoints))}") from None
    return [LoadChannel(channel) for channel in channels if isinstance(channel, ClientCarrier)]


Channel = TypeVar("Channel")
Ask = Callable[[Channel, int, float], Coroutine[Any, Any, bool]]
"""A coroutine function that sends one call, given its channel, sequence number and scheduled time, and returns whether
the response is correct. May raise `CallFailed`."""


def _times() -> array[float]:
    return array("d")


@dataclass(slots=True)
class Calls:
    """Timing and error statistics for the calls of one load process, or of several concurrent ones."""

    due_s: array[float] = field(default_factory=_times)
    """Scheduled time of each successful call (in a closed loop, its send time)."""
    ended_s: array[float] = field(default_factory=_times)
    """Completion time of each successful call."""
    given_up_s: array[float] = field(default_factory=_times)
    """Scheduled time of each call that timed out, or that was due but never sent."""
    waited_s: array[float] = field(default_factory=_times)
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
        for name in (each.name for each in fields(self)):
            mine, theirs = getattr(self, name), getattr(other, name)
            if isinstance(mine, array):
                mine.extend(theirs)
            elif isinstance(mine, Counter):
                mine.update(theirs)
            else:
                setattr(self, name, max(mine, theirs) if name in _AT_ONCE else mine + theirs)

    def answered_in(self, stretch: Stretch) -> Calls:
        """Returns the statistics of the successful calls that completed in `interval`."""
        inside = stretch.has(self.ended_s)
        due_s, ended_s = (array("d", np.array(times)[inside].tobytes()) for times in (self.due_s, self.ended_s))
        return Calls(due_s, ended_s, seconds=stretch.seconds)

    @property
    def latency(self) -> Latency:
        """Latency percentiles of the successful calls."""
        return latency_of(np.array(self.ended_s) - np.array(self.due_s))

    @property
    def per_second(self) -> float:
        return len(self.ended_s) / self.seconds if self.seconds else 0.0


def numbers_for(seconds: float, most: int = BENCH_CALLS_MAX) -> Iterator[int]:
    """Returns an iterator of call sequence numbers that ends after `seconds` from now, or after `max_calls`."""
    until_s = time.monotonic() + seconds
    return takewhile(lambda _: time.monotonic() < until_s, range(most))


async def closed_loop(
    calls: Calls,
    ask: Ask[Channel],
    numbers: Iterator[int],
    channels: Sequence[Channel],
    clients: int,
    note: Callable[[int], None] = lambda _: None,
) -> None:
    """Sends one call per sequence number, with one call in flight per client.

    The clients are distributed over the channels. `on_progress` is called with the number of successful calls so
    far."""

    async def client(channel: Channel) -> None:
        for number in numbers:
            is_right = await _call(calls, ask(channel, number, due_s := time.monotonic()), due_s)
            note(len(calls.ended_s))
            if not is_right:
                await asyncio.sleep(BENCH_ERROR_PAUSE_S)

    with _timed(calls):
        await asyncio.gather(*(client(channels[number % len(channels)]) for number in range(clients)))


async def open_loop(
    calls: Calls,
    ask: Ask[Channel],
    numbers: Iterator[int],
    channels: Sequence[Channel],
    interval_s: float,
    note: Callable[[int], None] = lambda _: None,
    first_after_s: float = 0.0,
) -> None:
    """Sends one call per sequence number every `interval_s`, using the channels round-robin. The first call is due
    after `initial_delay_s`."""
    due_s, under_way = time.monotonic() + first_after_s, set[asyncio.Task[bool]]()
    with _timed(calls):
        for turn, number in enumerate(numbers):
            if (pause_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(pause_s)
            if len(under_way) >= BENCH_OPEN_IN_FLIGHT_MAX * len(channels):
                calls.late += 1
                await asyncio.wait(under_way, return_when=asyncio.FIRST_COMPLETED)
            asked = ask(channels[turn % len(channels)], number, due_s)
            task = asyncio.create_task(_call(calls, asked, due_s), name="bench-put")
            under_way.add(task)
            task.add_done_callback(under_way.discard)
            note(len(calls.ended_s))
            due_s += interval_s
        while due_s < (now_s := time.monotonic()):
            _give_up(calls, due_s, now_s)
            due_s += interval_s
        await asyncio.gather(*under_way)


@contextmanager
def _timed(calls: Calls) -> Iterator[None]:
    began_s, busy_s = time.monotonic(), time.process_time()
    try:
        yield
    finally:
        calls.seconds, calls.cpu_s = time.monotonic() - began_s, time.process_time() - busy_s


async def _call(calls: Calls, asked: Coroutine[Any, Any, bool], due_s: float) -> bool:
    try:
        error = "" if await asked else "WRONG_ANSWER"
    except CallFailed as failure:
        error = failure.status.name
        if failure.status is Status.DEADLINE_EXCEEDED:
            _give_up(calls, due_s, time.monotonic())
    if error:
        calls.errors[error] += 1
        return False
    calls.due_s.append(due_s)
    calls.ended_s.append(time.monotonic())
    return True


def _give_up(calls: Calls, due_s: float, now_s: float) -> None:
    calls.given_up_s.append(due_s)
    calls.waited_s.append(now_s - due_s)
