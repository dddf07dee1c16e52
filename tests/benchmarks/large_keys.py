"""Compares Rocinante with etcd on a key space too large to keep in memory: `python -m tests.benchmarks.large_keys
[--help]`.

One node of each system (three with `--nodes 3`) runs with its defaults and a quota that fits the data. Both are loaded
with the same keys in random order, through the etcd API and the same client. Once both are idle, they alternately serve
puts and linearizable gets of random keys for several rounds, because the host may be much slower a few minutes later.
The benchmark then measures each system's memory excluding mapped files, the maximum latency of one writer during a
snapshot, a prefix deletion and a compaction, and the time from startup to the first response.

The disk of a virtual machine can stall, so the maximum write latency is also measured without a background
operation."""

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
from rocinante.tools.bench.clusters import BenchmarkCluster
from rocinante.tools.bench.kv import PUT_METHOD, RANGE_METHOD
from rocinante.tools.bench.load import (
    CallFailed,
    CallStats,
    LoadChannel,
    iter_call_numbers,
    open_channels,
    run_closed_loop,
)
from tests.benchmarks.command_line import comma_separated, create_parser
from tests.benchmarks.comparison import RunMetrics, report_results, run_interleaved, summarize_run
from tests.benchmarks.systems import EtcdCluster, RocinanteCluster
from tests.support.rpc import RawRpcClient

DELETE_METHOD: Final = "/etcdserverpb.KV/DeleteRange"
COMPACT_METHOD: Final = "/etcdserverpb.KV/Compact"
TXN_METHOD: Final = "/etcdserverpb.KV/Txn"
SNAPSHOT_METHOD: Final = "/rocinante.v1.Admin/Snapshot"
TXN_PUTS: Final = 100
LOAD_CONCURRENCY: Final = 8
"""Number of in-flight transactions during the initial load."""
TIMEOUT_S: Final = 600.0
QUOTA_BYTES: Final = 64 << 30
IDLE_CPU_FRACTION: Final = 0.1
"""Fraction of one CPU below which a system is considered idle."""
IDLE_WAIT_S_MAX: Final = 120


def scattered_key(number: int) -> bytes:
    """Returns the key for `number`. Consecutive numbers map to keys that are far apart."""
    return b"large/%016x" % (number * 0x9E3779B97F4A7C15 % (1 << 64))


class ValueGenerator:
    """Generates random values of a fixed size."""

    def __init__(self, size: int) -> None:
        self.size, self.random = size, Random(1)
        self._noise = self.random.randbytes((1 << 20) + size)

    def next_value(self) -> bytes:
        offset = self.random.randrange(1 << 20)
        return self._noise[offset : offset + self.size]


async def connect(endpoint: str) -> LoadChannel:
    """Connects to `endpoint`, retrying until the node serves a linearizable get."""
    deadline_s, request = time.monotonic() + TIMEOUT_S, rpc_pb2.RangeRequest(key=b"any").SerializeToString()
    while True:
        try:
            (channel,) = await open_channels([endpoint], 5.0)
            await channel.unary_call(RANGE_METHOD, request, bytes, 5.0)
        except CallFailed, Unavailable:
            if time.monotonic() > deadline_s:
                raise
            await asyncio.sleep(0.02)
        else:
            return channel


async def run_calls(
    endpoint: str, numbers: Iterator[int], clients: int, build_call: Callable[[int], tuple[str, Message]]
) -> CallStats:
    """Sends calls in a closed loop and returns their statistics. Raises `SystemExit` if a call fails or a get finds no
    value."""
    channel, calls = await connect(endpoint), CallStats()

    async def send_call(channel: LoadChannel, number: int, _due_s: float) -> bool:
        method, request = build_call(number)
        response = await channel.unary_call(method, request.SerializeToString(), bytes, TIMEOUT_S)
        return method != RANGE_METHOD or bool(rpc_pb2.RangeResponse.FromString(response).kvs)

    await run_closed_loop(calls, send_call, numbers, [channel], clients)
    channel.close()
    if calls.errors:
        raise SystemExit(f"{endpoint}: {dict(calls.errors)}")
    return calls


def load_keys(system: BenchmarkCluster, prefix: bytes, keys: int, values: ValueGenerator) -> float:
    """Writes `keys` keys under `prefix` and returns the rate in keys per second."""

    def build_txn(number: int) -> tuple[str, Message]:
        txn = rpc_pb2.TxnRequest()
        for key_number in range(number * TXN_PUTS, min((number + 1) * TXN_PUTS, keys)):
            put = txn.success.add().request_put
            put.key, put.value = prefix + scattered_key(key_number), values.next_value()
        return TXN_METHOD, txn

    calls = asyncio.run(
        run_calls(system.endpoint("leader"), iter(range(-(-keys // TXN_PUTS))), LOAD_CONCURRENCY, build_txn)
    )
    return keys / calls.seconds


@dataclass(frozen=True, slots=True)
class RandomKeyWorkload:
    """A workload of puts or linearizable gets of random keys."""

    operation: str
    in_flight: int
    keys: int
    seconds: float
    values: ValueGenerator

    @property
    def name(self) -> str:
        return f"{self.operation}, {self.in_flight} in flight"

    def run_once(self, system: BenchmarkCluster) -> RunMetrics:
        cpu_before_s = system.total_cpu_s()
        calls = asyncio.run(
            run_calls(system.endpoint("leader"), iter_call_numbers(self.seconds), self.in_flight, self.build_call)
        )
        return summarize_run(calls, system.total_cpu_s() - cpu_before_s)

    def build_call(self, _number: int) -> tuple[str, Message]:
        key = scattered_key(self.values.random.randrange(self.keys))
        if self.operation == "get":
            return RANGE_METHOD, rpc_pb2.RangeRequest(key=key)
        return PUT_METHOD, rpc_pb2.PutRequest(key=key, value=self.values.next_value())


def wait_idle(system: BenchmarkCluster) -> None:
    """Waits until the system has finished the background merges that follow a bulk load."""
    for _ in range(IDLE_WAIT_S_MAX):
        before_s = system.total_cpu_s()
        time.sleep(1)
        if system.total_cpu_s() - before_s < IDLE_CPU_FRACTION:
            return


@contextmanager
def pause_systems(systems: Sequence[BenchmarkCluster]) -> Iterator[None]:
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


async def max_write_latency_ms(endpoint: str, method: str, request: Message, seconds: float) -> float:
    """Returns the maximum latency of a sequential writer while `request` is being executed."""
    channel, put = await connect(endpoint), rpc_pb2.PutRequest(key=b"writer", value=b"x").SerializeToString()
    background_call = asyncio.create_task(channel.unary_call(method, request.SerializeToString(), bytes, TIMEOUT_S))
    latencies_ms, end_s = list[float](), time.monotonic() + seconds
    while not background_call.done() or time.monotonic() < end_s:
        started_s = time.monotonic()
        await channel.unary_call(PUT_METHOD, put, bytes, TIMEOUT_S)
        latencies_ms.append(1000 * (time.monotonic() - started_s))
    await background_call
    channel.close()
    return max(latencies_ms)


def measure_write_stalls(system: BenchmarkCluster, seconds: float, deleted: int, revisions: int) -> dict[str, float]:
    """Measures the maximum write latency during each expensive operation."""
    load_keys(system, b"old/", deleted, ValueGenerator(100))
    leader = system.endpoint("leader")
    hot_puts = (PUT_METHOD, [rpc_pb2.PutRequest(key=b"hot/%d" % number, value=b"x") for number in range(977)])
    asyncio.run(
        run_calls(leader, iter(range(revisions)), TXN_PUTS, lambda number: (hot_puts[0], hot_puts[1][number % 977]))
    )
    header = RawRpcClient().call(leader, RANGE_METHOD, rpc_pb2.RangeRequest(key=b"hot/0"), rpc_pb2.RangeResponse).header
    operations: dict[str, tuple[str, Message]] = {
        "nothing else": (RANGE_METHOD, rpc_pb2.RangeRequest(key=b"hot/0")),
        "a deletion": (DELETE_METHOD, rpc_pb2.DeleteRangeRequest(key=b"old/", range_end=b"old0")),
        "a compaction": (COMPACT_METHOD, rpc_pb2.CompactionRequest(revision=header.revision)),
    }
    if system.name == "rocinante":
        operations["a snapshot"] = (SNAPSHOT_METHOD, rpc_pb2.CompactionRequest())
    results = {}
    for name, (method, request) in operations.items():
        max_ms = asyncio.run(max_write_latency_ms(leader, method, request, seconds))
        results[f"longest wait beside {name}, ms"] = max_ms
    return results


def memory_mb(pid: int) -> float:
    """Returns the resident memory of a process in MiB, excluding mapped files."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def measure_restart_s(system: BenchmarkCluster) -> float:
    """Restarts a follower, or the only node, and returns the seconds from its start to its first response."""
    node = (system.wait_for_leader() - 1) % len(system.endpoints())
    system.stop_node(node)
    started_s = time.monotonic()
    system.start(node)
    asyncio.run(connect(system.endpoints()[node]))
    return time.monotonic() - started_s


def create_system(name: str, directory: Path, nodes: int) -> BenchmarkCluster:
    if name == "etcd":
        return EtcdCluster(directory, nodes, f"--quota-backend-bytes={QUOTA_BYTES}")
    return RocinanteCluster(directory, nodes, limits={"keyBytes": QUOTA_BYTES})


def print_results(system: BenchmarkCluster, results: dict[str, float]) -> dict[str, float]:
    """Prints `results` immediately and returns them, so that a later failure in this long benchmark does not lose
    them."""
    for name, value in results.items():
        print(f"{system.name}: {name}: {value:,.1f}", file=sys.stderr, flush=True)
    return results


def main() -> int:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--keys", type=int, default=5_000_000)
    parser.add_argument("--nodes", type=int, default=1, help="nodes per cluster, all on this host")
    parser.add_argument("--value-bytes", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each throughput run")
    parser.add_argument("--deleted", type=int, default=100_000, help="number of keys under the deleted prefix")
    parser.add_argument("--revisions", type=int, default=1_000_000, help="number of revisions to compact")
    parser.add_argument("--systems", type=comma_separated(), default=["rocinante", "etcd"])
    parser.add_argument(
        "--directory", type=Path, help="parent directory for the data (default: the system's temporary directory)"
    )
    options = parser.parse_args()
    values = ValueGenerator(options.value_bytes)
    with tempfile.TemporaryDirectory(dir=options.directory) as temp_dir, ExitStack() as stack:
        directory, systems, extra_results = Path(temp_dir), list[BenchmarkCluster](), dict[str, dict[str, float]]()
        for name in sorted(options.systems):
            system = stack.enter_context(create_system(name, directory / name, options.nodes))
            systems.append(system)
            extra_results[name] = print_results(
                system, {"keys filled in per second": load_keys(system, b"", options.keys, values)}
            )
        for system in systems:
            wait_idle(system)
        combinations = product(("get", "put"), (1, 10, 100))
        workloads = [
            RandomKeyWorkload(operation, in_flight, options.keys, options.seconds, values)
            for operation, in_flight in combinations
        ]
        rows = run_interleaved(systems, workloads, options.rounds)
        for system in systems:
            with pause_systems([other for other in systems if other is not system]):
                leader = system.pids()[system.wait_for_leader()]
                extra_results[system.name] |= print_results(
                    system, {"memory without mapped files, MB": memory_mb(leader)}
                )
                results = measure_write_stalls(system, options.seconds, options.deleted, options.revisions)
                extra_results[system.name] |= print_results(system, results)
                extra_results[system.name] |= print_results(
                    system, {"ready after a start, s": measure_restart_s(system)}
                )
    report_results(options, rows, more=extra_results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
