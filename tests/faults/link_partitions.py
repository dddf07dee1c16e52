"""A scenario in which two linked datacenters are partitioned from each other repeatedly.

Both write flows and stick table entries continuously. After some partitions the link has low bandwidth or high latency,
or one datacenter is short of CPU. The datacenters must catch up without intervention after each partition, and must
have identical data at the end."""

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
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.support.datacenters import Datacenters, list_origin_flows

NAMES: Final = ("dc1", "dc2")
TABLE: Final = StickTable("web", KeyType.IPV4, 4, 3_600_000, (Column(TYPES[4]),))
MAX_DURATIONS_S: Final = (0.3, 1.0, 4.0, 12.0)
"""Choices for the maximum duration of a partition."""
BANDWIDTHS: Final = (math.inf, math.inf, 100_000.0)
"""Choices for the link bandwidth, in bytes per second."""
DELAYS_MS: Final = (0.0, 0.0, 80.0)
"""Choices for the one-way delay of the link."""
CPU_SHARES: Final = (1.0, 1.0, 0.2)
"""Choices for the fraction of a CPU that each node of dc1 gets."""
PAUSE_S: Final = 0.05
RECORDS: Final = 10
SLICE_S: Final = 0.002


class LinkPartition(NamedTuple):
    is_silent: bool
    """If true, all traffic is silently held back. Otherwise, connections are closed and new ones are refused."""
    lasts_s: float
    bytes_per_s: float
    cpu_share: float
    delay_ms: float

    @classmethod
    def generate(cls, random: Random) -> Self:
        lasts_s = random.uniform(0, random.choice(MAX_DURATIONS_S))
        return cls(
            random.random() < 0.5,
            lasts_s,
            random.choice(BANDWIDTHS),
            random.choice(CPU_SHARES),
            random.choice(DELAYS_MS),
        )


class DatacenterWriter:
    """A background thread that repeatedly writes the same flows and stick table entries in one datacenter."""

    def __init__(self, datacenters: Datacenters, number: int) -> None:
        self.name = NAMES[number]
        self._number = number
        self.client = datacenters.clients(self.name)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run_partitions, name=f"writer-{self.name}")

    def make_flow(self, number: int, version: int) -> FlowRecord:
        key = FlowTuple(0, 6, bytes((10, self._number)) + number.to_bytes(2), 40_000, bytes((192, 0, 2, 1)), 443)
        return FlowRecord(key, packets_original=version, deadline_ms=int(time.time() * 1000) + 3_600_000)

    def make_entry(self, number: int, version: int) -> StickEntry:
        return StickEntry(bytes((self._number,)) + number.to_bytes(3), bytes((version % 100,)))

    def _run_partitions(self) -> None:
        version = 0
        while not self._stop.wait(PAUSE_S):
            version += 1
            numbers = range(version % 3, RECORDS)
            try:
                self.client.flows.put([self.make_flow(number, version) for number in numbers])
                self.client.sticks.put(TABLE, [self.make_entry(number, version) for number in numbers])
            except RocinanteError:
                continue  # the scenario does not depend on any single write

    def write_marker(self, number: int) -> None:
        """Writes a new flow and a new stick table entry as a replication marker."""
        self.client.flows.put(self.make_flow(RECORDS + number, 1))
        self.client.sticks.put(TABLE, [self.make_entry(RECORDS + number, 1)])

    def has_marker_from(self, other: DatacenterWriter, number: int) -> bool:
        key = ".".join(map(str, other.make_entry(RECORDS + number, 1).key))
        try:
            entry = self.client.flows.get(other.make_flow(RECORDS + number, 1))
            return entry is not None and bool(self.client.sticks.get(TABLE.name, key))
        except RocinanteError:
            return False

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


@contextmanager
def throttle_cpu(pids: list[int], cpu_share: float) -> Iterator[None]:
    """Limits each process to the fraction `cpu_share` of a CPU, by pausing it whenever it has used more."""
    stop = threading.Event()
    threads = [threading.Thread(target=_throttle_process, args=(pid, cpu_share, stop)) for pid in pids if cpu_share < 1]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def _throttle_process(pid: int, cpu_share: float, stop: threading.Event) -> None:
    clock = ~pid << 3 | 2  # CPU-time clock of the process (clock_getcpuclockid)
    checked_s, used_s = time.monotonic(), time.clock_gettime(clock)
    while not stop.wait(SLICE_S):
        pause_s = (time.clock_gettime(clock) - used_s) / cpu_share - (time.monotonic() - checked_s)
        if pause_s > 0:
            os.kill(pid, signal.SIGSTOP)
            stop.wait(pause_s)
            os.kill(pid, signal.SIGCONT)
        checked_s, used_s = time.monotonic(), time.clock_gettime(clock)


def measure_catch_up_s(
    datacenters: Datacenters, writers: tuple[DatacenterWriter, DatacenterWriter], partition: LinkPartition, number: int
) -> float:
    """Partitions the datacenters, heals the link, and returns the seconds until each has the other's latest writes.
    Raises ClusterFailure if they do not catch up."""
    first, second = writers
    (datacenters.stall if partition.is_silent else datacenters.partition)(*NAMES)
    time.sleep(partition.lasts_s)  # duration of the partition
    for writer in writers:
        writer.write_marker(number)
    datacenters.throttle(partition.bytes_per_s)
    datacenters.delay(partition.delay_ms)
    pids = [node.process.pid for node in datacenters[NAMES[0]].nodes.values() if node.process is not None]
    with throttle_cpu(pids, partition.cpu_share):
        datacenters.heal()
        start_s = time.monotonic()
        datacenters[NAMES[0]].wait_until(
            lambda: first.has_marker_from(second, number) and second.has_marker_from(first, number),
            f"both datacenters have caught up after {partition}",
        )
        return time.monotonic() - start_s


def run_partitions(datacenters: Datacenters, count: int, seed: str) -> list[tuple[LinkPartition, float]]:
    """Runs random partitions and returns each with its catch-up time. Raises ClusterFailure if the datacenters differ
    at the end."""
    random = Random(seed)
    first, second = DatacenterWriter(datacenters, 0), DatacenterWriter(datacenters, 1)
    results = []
    with first, second:
        for number in range(count):
            partition = LinkPartition.generate(random)
            results.append((partition, measure_catch_up_s(datacenters, (first, second), partition, number)))
    datacenters.throttle(math.inf)
    datacenters.wait_links()
    first_client, second_client = first.client, second.client
    datacenters[NAMES[0]].wait_until(
        lambda: dump_tables(first_client) == dump_tables(second_client), "both datacenters have the same data"
    )
    return results


def dump_tables(client: Client) -> list[object]:
    sticks = {entry.key: entry.data for entry in client.sticks.list(TABLE.name)}
    return [sticks, *(list_origin_flows(client, name) for name in NAMES)]
