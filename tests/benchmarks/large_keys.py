"""Compares Rocinante with etcd on a key space too large to keep in memory: `python -m tests.benchmarks.large_keys
[--help]`.

One node of each system (three with `--nodes 3`) runs with its defaults and a quota that fits the data. Both are loaded
with the same keys in random order, through the etcd API and the same client. Once both are idle, they alternately serve
puts and linearizable gets of random keys for several rounds, because the host may be much slower a few minutes later.
The benchmark then measures each system's memory excluding mapped files, the maximum latency of one writer during a
snapshot, a prefix deletion and a compaction, and the time from startup to the first response.

The disk of a virtual machine can stall, so the maximum write latency is also measured without a background
operation."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from random import Random
from typing import Final

from google.protobuf.message import Message

from rocinante.errors import Unavailable
from rocinante.pb.etcd import rpc_pb2
from rocinante.tools.bench.kv import PUT, RANGE
from rocinante.tools.bench.load import CallFailed, Calls, LoadChannel, closed_loop, numbers_for, open_channels
from tests.benchmarks.harness import Turn, arguments, finish, several, take_turns, turn_of
from tests.benchmarks.systems import Etcd, Rocinante, System
from tests.support.rpc import Rpc

DELETE: Final = "/etcdserverpb.KV/DeleteRange"
COMPACT: Final = "/etcdserverpb.KV/Compact"
TXN: Final = "/etcdserverpb.KV/Txn"
SNAPSHOT: Final = "/rocinante.v1.Admin/Snapshot"
TXN_PUTS: Final = 100
LOADERS: Final = 8
"""Number of in-flight transactions during the initial load."""
TIMEOUT_S: Final = 600.0
QUOTA_BYTES: Final = 64 << 30
RESTING_SHARE: Final = 0.1
"""Fraction of one CPU below which a system is considered idle."""
REST_S_MAX: Final = 120


def key_of(number: int) -> bytes:
    """Returns the key for `number`. Consecutive numbers map to keys that are far apart."""
    return b"large/%016x" % (number * 0x9E3779B97F4A7C15 % (1 << 64))


class Values:
    """Generates random values of a fixed size."""

    def __init__(self, size: int) -> None:
        self.size, self.random = size, Random(1)
        self._noise = self.random.randbytes((1 << 20) + size)

    def one(self) -> bytes:
        at = self.random.randrange(1 << 20)
        return self._noise[at : at + self.size]


async def connect(endpoint: str) -> LoadChannel:
    """Connects to `endpoint`, retrying until the node serves a linearizable get."""
    deadline_s, request = time.monotonic() + TIMEOUT_S, rpc_pb2.RangeRequest(key=b"any").SerializeToString()
    while True:
        try:
            (channel,) = await open_channels([endpoint], 5.0)
            await channel.ask(RANGE, request, bytes, 5.0)
        except (CallFailed, Unavailable):
            if time.monotonic() > deadline_s:
                raise
            await asyncio.sleep(0.02)
        else:
            return channel


async def send(
    endpoint: str, numbers: Iterator[int], clients: int, make: Callable[[int], tuple[str, Message]]
) -> Calls:
    """Sends calls in a closed loop and returns their statistics. Raises `SystemExit` if a call fails or a get finds no
    value."""
    channel, calls = await connect(endpoint), Calls()

    async def ask(channel: LoadChannel, number: int, _due_s: float) -> bool:
        method, request = make(number)
        answer = await channel.ask(method, request.SerializeToString(), bytes, TIMEOUT_S)
        return method != RANGE or bool(rpc_pb2.RangeResponse.FromString(answer).kvs)

    await closed_loop(calls, ask, numbers, [channel], clients)
    channel.close()
    if calls.errors:
        raise SystemExit(f"{endpoint}: {dict(calls.errors)}")
    return calls


def fill(system: System, prefix: bytes, keys: int, values: Values) -> float:
    """Writes `keys` keys under `prefix` and returns the rate in keys per second."""

    def make(number: int) -> tuple[str, Message]:
        txn = rpc_pb2.TxnRequest()
        for each in range(number * TXN_PUTS, min((number + 1) * TXN_PUTS, keys)):
            put = txn.success.add().request_put
            put.key, put.value = prefix + key_of(each), values.one()
        return TXN, txn

    calls = asyncio.run(send(system.endpoint("leader"), iter(range(-(-keys // TXN_PUTS))), LOADERS, make))
    return keys / calls.seconds


@dataclass(frozen=True, slots=True)
class Rate:
    """A workload of puts or linearizable gets of random keys."""

    operation: str
    in_flight: int
    keys: int
    seconds: float
    values: Values

    @property
    def name(self) -> str:
        return f"{self.operation}, {self.in_flight} in flight"

    def turn(self, system: System) -> Turn:
        busy_s = system.busy_s()
        calls = asyncio.run(send(system.endpoint("leader"), numbers_for(self.seconds), self.in_flight, self.make))
        return turn_of(calls, system.busy_s() - busy_s)

    def make(self, _number: int) -> tuple[str, Message]:
        key = key_of(self.values.random.randrange(self.keys))
        if self.operation == "get":
            return RANGE, rpc_pb2.RangeRequest(key=key)
        return PUT, rpc_pb2.PutRequest(key=key, value=self.values.one())


def rest(system: System) -> None:
    """Waits until the system has finished the background merges that follow a bulk load."""
    for _ in range(REST_S_MAX):
        before_s = system.busy_s()
        time.sleep(1)
        if system.busy_s() - before_s < RESTING_SHARE:
            return


@contextmanager
def standing_still(systems: Sequence[System]) -> Iterator[None]:
    """Pauses the processes of `systems` for the duration of the block.

    Even idle systems disturb a measurement: Go's garbage collector in etcd occasionally occupies both CPUs of a small
    host for seconds."""
    pids = [pid for system in systems for pid in system.pids()]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


async def longest_wait_ms(endpoint: str, method: str, request: Message, seconds: float) -> float:
    """Returns the maximum latency of a sequential writer while `request` is being executed."""
    channel, put = await connect(endpoint), rpc_pb2.PutRequest(key=b"writer", value=b"x").SerializeToString()
    asked = asyncio.create_task(channel.ask(method, request.SerializeToString(), bytes, TIMEOUT_S))
    waits_ms, end_s = list[float](), time.monotonic() + seconds
    while not asked.done() or time.monotonic() < end_s:
        began_s = time.monotonic()
        await channel.ask(PUT, put, bytes, TIMEOUT_S)
        waits_ms.append(1000 * (time.monotonic() - began_s))
    await asked
    channel.close()
    return max(waits_ms)


def waits(system: System, seconds: float, deleted: int, revisions: int) -> dict[str, float]:
    """Measures the maximum write latency during each expensive operation."""
    fill(system, b"old/", deleted, Values(100))
    leader = system.endpoint("leader")
    hot = (PUT, [rpc_pb2.PutRequest(key=b"hot/%d" % number, value=b"x") for number in range(977)])
    asyncio.run(send(leader, iter(range(revisions)), TXN_PUTS, lambda number: (hot[0], hot[1][number % 977])))
    header = Rpc().call(leader, RANGE, rpc_pb2.RangeRequest(key=b"hot/0"), rpc_pb2.RangeResponse).header
    large: dict[str, tuple[str, Message]] = {
        "nothing else": (RANGE, rpc_pb2.RangeRequest(key=b"hot/0")),
        "a deletion": (DELETE, rpc_pb2.DeleteRangeRequest(key=b"old/", range_end=b"old0")),
        "a compaction": (COMPACT, rpc_pb2.CompactionRequest(revision=header.revision)),
    }
    if system.name == "rocinante":
        large["a snapshot"] = (SNAPSHOT, rpc_pb2.CompactionRequest())
    found = {}
    for name, (method, request) in large.items():
        longest_ms = asyncio.run(longest_wait_ms(leader, method, request, seconds))
        found[f"longest wait beside {name}, ms"] = longest_ms
    return found


def memory_mb(pid: int) -> float:
    """Returns the resident memory of a process in MiB, excluding mapped files."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def restart_s(system: System) -> float:
    """Restarts a follower, or the only node, and returns the seconds from its start to its first response."""
    node = (system.wait_leader() - 1) % len(system.endpoints())
    system.stop(node)
    began_s = time.monotonic()
    system.start(node)
    asyncio.run(connect(system.endpoints()[node]))
    return time.monotonic() - began_s


def make(name: str, directory: Path, nodes: int) -> System:
    if name == "etcd":
        return Etcd(directory, nodes, f"--quota-backend-bytes={QUOTA_BYTES}")
    return Rocinante(directory, nodes, limits={"keyBytes": QUOTA_BYTES})


def say(system: System, figures: dict[str, float]) -> dict[str, float]:
    """Prints `results` immediately and returns them, so that a later failure in this long benchmark does not lose
    them."""
    for name, value in figures.items():
        print(f"{system.name}: {name}: {value:,.1f}", file=sys.stderr, flush=True)
    return figures


def main() -> int:
    parser = arguments(__doc__, 3)
    parser.add_argument("--keys", type=int, default=5_000_000)
    parser.add_argument("--nodes", type=int, default=1, help="nodes per cluster, all on this host")
    parser.add_argument("--value-bytes", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each throughput run")
    parser.add_argument("--deleted", type=int, default=100_000, help="number of keys under the deleted prefix")
    parser.add_argument("--revisions", type=int, default=1_000_000, help="number of revisions to compact")
    parser.add_argument("--systems", type=several(), default=["rocinante", "etcd"])
    parser.add_argument("--directory", type=Path, help="parent directory for the data (default: the system's temporary directory)")
    options = parser.parse_args()
    values = Values(options.value_bytes)
    with tempfile.TemporaryDirectory(dir=options.directory) as place, ExitStack() as stack:
        directory, systems, more = Path(place), list[System](), dict[str, dict[str, float]]()
        for name in sorted(options.systems):
            system = stack.enter_context(make(name, directory / name, options.nodes))
            systems.append(system)
            more[name] = say(system, {"keys filled in per second": fill(system, b"", options.keys, values)})
        for system in systems:
            rest(system)
        kinds = product(("get", "put"), (1, 10, 100))
        loads = [Rate(what, in_flight, options.keys, options.seconds, values) for what, in_flight in kinds]
        rows = take_turns(systems, loads, options.rounds)
        for system in systems:
            with standing_still([each for each in systems if each is not system]):
                leader = system.pids()[system.wait_leader()]
                more[system.name] |= say(system, {"memory without mapped files, MB": memory_mb(leader)})
                found = waits(system, options.seconds, options.deleted, options.revisions)
                more[system.name] |= say(system, found)
                more[system.name] |= say(system, {"ready after a start, s": restart_s(system)})
    finish(options, rows, more=more)
    return 0


if __name__ == "__main__":
    sys.exit(main())
