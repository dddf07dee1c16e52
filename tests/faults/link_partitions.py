"""A scenario in which two linked datacenters are partitioned from each other repeatedly.

Both write flows and stick table entries continuously. After some partitions the link has low bandwidth or high latency,
or one datacenter is short of CPU. The datacenters must catch up without intervention after each partition, and must
have identical data at the end."""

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
"""Choices for the maximum duration of a partition."""
RATES: Final = (math.inf, math.inf, 100_000.0)
"""Choices for the link bandwidth, in bytes per second."""
DELAYS_MS: Final = (0.0, 0.0, 80.0)
"""Choices for the one-way delay of the link."""
SHARES: Final = (1.0, 1.0, 0.2)
"""Choices for the fraction of a CPU that each node of dc1 gets."""
PAUSE_S: Final = 0.05
RECORDS: Final = 10
SLICE_S: Final = 0.002


class Cut(NamedTuple):
    is_silent: bool
    """If true, all traffic is silently held back. Otherwise, connections are closed and new ones are refused."""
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
    """A background thread that repeatedly writes the same flows and stick table entries in one datacenter."""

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
                continue  # the scenario does not depend on any single write

    def mark(self, number: int) -> None:
        """Writes a new flow and a new stick table entry as a replication marker."""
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
    """Limits each process to the fraction `cpu_share` of a CPU, by pausing it whenever it has used more."""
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
    clock = ~pid << 3 | 2  # CPU-time clock of the process (clock_getcpuclockid)
    at_s, used_s = time.monotonic(), time.clock_gettime(clock)
    while not over.wait(SLICE_S):
        pause_s = (time.clock_gettime(clock) - used_s) / share - (time.monotonic() - at_s)
        if pause_s > 0:
            os.kill(pid, signal.SIGSTOP)
            over.wait(pause_s)
            os.kill(pid, signal.SIGCONT)
        at_s, used_s = time.monotonic(), time.clock_gettime(clock)


def back_in_step_s(datacenters: Datacenters, writers: tuple[Writer, Writer], cut: Cut, number: int) -> float:
    """Partitions the datacenters, heals the link, and returns the seconds until each has the other's latest writes.
    Raises ClusterFailure if they do not catch up."""
    one, other = writers
    (datacenters.silence if cut.is_silent else datacenters.cut)(*NAMES)
    time.sleep(cut.lasts_s)  # duration of the partition
    for writer in writers:
        writer.mark(number)
    datacenters.throttle(cut.bytes_per_s)
    datacenters.delay(cut.delay_ms)
    pids = [node.process.pid for node in datacenters[NAMES[0]].nodes.values() if node.process is not None]
    with slowed(pids, cut.share):
        datacenters.mend()
        began_s = time.monotonic()
        datacenters[NAMES[0]].wait_until(
            lambda: one.has_mark_of(other, number) and other.has_mark_of(one, number), f"both datacenters have caught up after {cut}"
        )
        return time.monotonic() - began_s


def run(datacenters: Datacenters, cuts: int, seed: str) -> list[tuple[Cut, float]]:
    """Runs random partitions and returns each with its catch-up time. Raises ClusterFailure if the datacenters differ
    at the end."""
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
    datacenters[NAMES[0]].wait_until(lambda: tables_of(here) == tables_of(there), "both datacenters have the same data")
    return found


def tables_of(client: Client) -> list[object]:
    sticks = {found.key: found.data for found in client.sticks.list(TABLE.name)}
    return [sticks, *(table_of(client, name) for name in NAMES)]
