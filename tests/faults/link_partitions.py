"""Two linked datacenters that are cut off from each other again and again.

Both write flows and entries of a stick table all the time. After some cuts the line is slow or long, or one datacenter
gets little processor time. After each cut both must be in step again, by themselves. In the end both have the same.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Final, NamedTuple, Self

from rocinante.client import Client
from rocinante.errors import RocinanteError
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.sticks import TYPES, Column, KeyType, StickTable
from rocinante.sticks.batch import StickEntry
from tests.support.datacenters import Datacenters, table_of

NAMES: Final = ("dc1", "dc2")
TABLE: Final = StickTable("web", KeyType.IPV4, 4, 3_600_000, (Column(TYPES[4]),))
CUTS_S: Final = (0.3, 1.0, 4.0, 12.0)
"""The longest time of a cut is one of these."""
RATES: Final = (math.inf, math.inf, 100_000.0)
"""Bytes a second that the line carries."""
DELAYS_MS: Final = (0.0, 0.0, 80.0)
"""Of the line, each way."""
SHARES: Final = (1.0, 1.0, 0.2)
"""The part of a processor that the nodes of the datacenter dc1 get, each."""
PAUSE_S: Final = 0.05
RECORDS: Final = 10
SLICE_S: Final = 0.002


class Cut(NamedTuple):
    is_silent: bool
    """Everything is held back. Otherwise connections break and are refused."""
    lasts_s: float
    bytes_per_s: float
    share: float
    delay_ms: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        lasts_s = random.uniform(0, random.choice(CUTS_S))
        return cls(
            random.random() < 0.5, lasts_s, random.choice(RATES), random.choice(SHARES), random.choice(DELAYS_MS)
        )


class Writer:
    """Writes the same flows and entries in one datacenter again and again, as a thread."""

    def __init__(self, datacenters: Datacenters, number: int) -> None:
        self.name = NAMES[number]
        self._number = number
        self.client = datacenters.clients(self.name)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"writer-{self.name}")

    def flow(self, number: int, version: int) -> FlowRecord:
        key = FlowTuple(0, 6, bytes((10, self._number)) + number.to_bytes(2), 40_000, bytes((192, 0, 2, 1)), 443)
        return FlowRecord(key, packets_original=version, deadline_ms=int(time.time() * 1000) + 3_600_000)

    def entry(self, number: int, version: int) -> StickEntry:
        return StickEntry(bytes((self._number,)) + number.to_bytes(3), bytes((version % 100,)))

    def _run(self) -> None:
        version = 0
        while not self._stop.wait(PAUSE_S):
            version += 1
            numbers = range(version % 3, RECORDS)
            try:
                self.client.flows.put([self.flow(number, version) for number in numbers])
                self.client.sticks.put(TABLE, [self.entry(number, version) for number in numbers])
            except RocinanteError:
                continue  # nothing here depends on a single write

    def mark(self, number: int) -> None:
        """Writes a flow and an entry that are new."""
        self.client.flows.put(self.flow(RECORDS + number, 1))
        self.client.sticks.put(TABLE, [self.entry(RECORDS + number, 1)])

    def has_mark_of(self, other: Writer, number: int) -> bool:
        key = ".".join(map(str, other.entry(RECORDS + number, 1).key))
        try:
            found = self.client.flows.get(other.flow(RECORDS + number, 1))
            return found is not None and bool(self.client.sticks.get(TABLE.name, key))
        except RocinanteError:
            return False

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


@contextmanager
def slowed(pids: list[int], share: float) -> Iterator[None]:
    """Lets each process have this part of a processor: it is paused for as long as it has had more."""
    over = threading.Event()
    threads = [threading.Thread(target=_hold, args=(pid, share, over)) for pid in pids if share < 1]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads:
            thread.join()


def _hold(pid: int, share: float, over: threading.Event) -> None:
    clock = ~pid << 3 | 2  # its processor time (clock_getcpuclockid)
    at_s, used_s = time.monotonic(), time.clock_gettime(clock)
    while not over.wait(SLICE_S):
        pause_s = (time.clock_gettime(clock) - used_s) / share - (time.monotonic() - at_s)
        if pause_s > 0:
            os.kill(pid, signal.SIGSTOP)
            over.wait(pause_s)
            os.kill(pid, signal.SIGCONT)
        at_s, used_s = time.monotonic(), time.clock_gettime(clock)


def back_in_step_s(datacenters: Datacenters, writers: tuple[Writer, Writer], cut: Cut, number: int) -> float:
    """Cuts the line, mends it, and returns how long it takes until each has what the other wrote last. Raises
    ClusterFailure if that never happens."""
    one, other = writers
    (datacenters.silence if cut.is_silent else datacenters.cut)(*NAMES)
    time.sleep(cut.lasts_s)  # the length of the cut
    for writer in writers:
        writer.mark(number)
    datacenters.throttle(cut.bytes_per_s)
    datacenters.delay(cut.delay_ms)
    pids = [node.process.pid for node in datacenters[NAMES[0]].nodes.values() if node.process is not None]
    with slowed(pids, cut.share):
        datacenters.mend()
        began_s = time.monotonic()
        datacenters[NAMES[0]].wait_until(
            lambda: one.has_mark_of(other, number) and other.has_mark_of(one, number), f"both are in step after {cut}"
        )
        return time.monotonic() - began_s


def run(datacenters: Datacenters, cuts: int, seed: str) -> list[tuple[Cut, float]]:
    """Each cut, and the time that both needed afterwards. Raises ClusterFailure if they differ in the end."""
    random = Random(seed)
    one, other = Writer(datacenters, 0), Writer(datacenters, 1)
    found = []
    with one, other:
        for number in range(cuts):
            cut = Cut.draw(random)
            found.append((cut, back_in_step_s(datacenters, (one, other), cut, number)))
    datacenters.throttle(math.inf)
    datacenters.wait_links()
    here, there = one.client, other.client
    datacenters[NAMES[0]].wait_until(lambda: tables_of(here) == tables_of(there), "both have the same")
    return found


def tables_of(client: Client) -> list[object]:
    sticks = {found.key: found.data for found in client.sticks.list(TABLE.name)}
    return [sticks, *(table_of(client, name) for name in NAMES)]
