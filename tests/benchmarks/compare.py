"""Compares how fast Rocinante, Redis and etcd store the same flow records: `python -m tests.benchmarks.compare
[--help]`.

Three nodes of each system run simultaneously on the local host, on the loopback interface and the same file system:
Debian's Redis (a primary and two replicas, appendfsync always, WAIT 1), Debian's etcd, and Rocinante with its defaults.
One system at a time is loaded in a closed loop, with requests that are built before the run. All systems store the same
90 bytes per record (docs/internals/flow-format.md, IPv4), drawn from the traffic mix in tools/bench/traffic.py.
Rocinante receives packed batches, as the client's writer sends them, or unpacked ones with `--encoding plain`. All keys
are new: the system is cleared before each run, and afterwards every node must hold as many records as were
acknowledged.

    best    each system with its fastest batch size, depth and connection count (found by two short trials of each)
    writer  one writer on one connection, batches of 1,000, eight batches in flight
    waits   one writer that waits for each batch of 1,000 before it sends the next
    single  one record at a time on an idle system: a put of one flow, a SET with WAIT, a put of one key
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import uvloop
from numpy.typing import NDArray

from rocinante.client import Client, FlowSelection
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench.bounds import BENCH_TABLE_MAX, BENCH_ZONE
from rocinante.tools.bench.flows import PUT as FLOW_PUT
from rocinante.tools.bench.load import Calls, closed_loop, numbers_for, open_channels
from rocinante.tools.bench.payloads import HEADER_BYTES, Encoding, FlowKind, Pattern
from rocinante.tools.bench.stats import Stretch
from rocinante.tools.bench.worker_pool import until
from tests.benchmarks.harness import Turn, arguments, finish, take_turns, turn_of
from tests.benchmarks.systems import Etcd, Redis, Rocinante, processor_s
from tests.support.ports import HOST
from tests.support.rpc import Rpc

KEY: Final = b"K" * 16
VALUE: Final = b"V" * 74
"""Placeholders in a request template for the key and value of a record, as a node stores them."""
TXN_PUTS_MAX: Final = 128
"""etcd's limit on operations per transaction (--max-txn-ops)."""
TIMEOUT_S: Final = 60.0
LIFE_MS: Final = 24 * 3_600_000
PREPARED_PER_S: Final[Mapping[str, int]] = {"rocinante": 1_500_000, "redis": 600_000, "etcd": 100_000}
"""Number of records to build in advance for each second of a run, by system."""
PREPARED_BATCHES_PER_S: Final = 2_000
"""Maximum number of batches to build in advance for each second of a run."""
PREPARED_BYTES_MAX: Final = 512 << 20
"""Maximum size of the requests built in advance. Further requests are built during the run."""
SETTLE_S: Final = 0.5
"""Pause after clearing a system, so that its remaining writes do not slow down the next run."""
TRIES: Final = 2
"""Number of trials per setting in the search for the fastest one."""
WAIT: Final = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$5\r\n60000\r\n"
_REDIS_BUFFER_BYTES: Final = 1 << 22


@dataclass(frozen=True, slots=True)
class Setting:
    """The batch size and concurrency with which a system is loaded."""

    batch: int
    """Number of records that are acknowledged together."""
    in_flight: int
    """Number of in-flight batches per connection."""
    connections: int = 1


FIXED: Final = {"writer": Setting(1_000, 8), "waits": Setting(1_000, 1), "single": Setting(1, 1)}
CANDIDATES: Final[Mapping[str, Sequence[Setting]]] = {
    "redis": (Setting(1_000, 4), Setting(500, 4, 4), Setting(2_000, 2, 4), Setting(5_000, 2, 2), Setting(10_000, 2)),
    "etcd": (Setting(128, 16), Setting(128, 64), Setting(128, 128)),
    "rocinante": (Setting(4_096, 8), Setting(8_192, 4), Setting(16_384, 4), Setting(32_768, 4), Setting(65_536, 3)),
}
BASELINE: Final = "baseline"
"""Name of the cluster that runs another version of Rocinante."""


def pattern(records: int, encoding: Encoding = Encoding.PLAIN) -> Pattern:
    now_ms = time.time_ns() // 1_000_000
    return Pattern(FlowKind.IPV4, records, deadline_ms=now_ms + LIFE_MS, updated_ms=now_ms, encoding=encoding)


def filled(request: bytes, batch: int) -> Callable[[int], NDArray[np.uint8]]:
    """Returns a function that fills the `request` template with each record of a batch.

    The function takes the first flow number and returns one request per row, with the key and value placeholders
    replaced."""
    made, key_at, value_at = pattern(batch), request.index(KEY), request.index(VALUE)
    rows = np.tile(np.frombuffer(request, np.uint8), (batch, 1))

    def make(first: int) -> NDArray[np.uint8]:
        records = np.frombuffer(made.batch(first, 1), np.uint8, offset=HEADER_BYTES).reshape(batch, -1)
        rows[:, key_at : key_at + len(KEY)] = records[:, : len(KEY)]
        rows[:, value_at : value_at + len(VALUE)] = records[:, len(KEY) :]
        return rows

    return make


class Target(ABC):
    """Adapter that writes flow records to one system under test."""

    def __init__(self, system: Any) -> None:
        self.system, self.name = system, str(system.name)
        self.kind = "rocinante" if self.name == BASELINE else self.name

    async def connect(self) -> Any:
        """Opens a connection to the leader. The returned object has a `close` method."""
        return (await open_channels([self.system.endpoint("leader")], TIMEOUT_S))[0]

    @abstractmethod
    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        """Returns a function that builds the requests for one batch, given its first flow number."""

    @abstractmethod
    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        """Sends the requests of one batch and returns whether all its records were acknowledged."""

    @abstractmethod
    def records(self) -> list[int]:
        """Returns the number of records on each node."""

    @abstractmethod
    def clear(self) -> None: ...


class Flows(Target):
    """Writes flow batches to Rocinante with Flow/Put."""

    def __init__(self, system: Rocinante, encoding: Encoding) -> None:
        super().__init__(system)
        self._encoding = encoding

    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        made = pattern(batch, self._encoding)
        return lambda first: [made.request(first, 1)]

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        answer = await channel.ask(FLOW_PUT, requests[0], flow_pb2.PutFlowsResponse.FromString, TIMEOUT_S)
        return bool(answer.records == batch)

    def records(self) -> list[int]:
        cluster = self.system.cluster
        cluster.wait_applied(timeout_s=TIMEOUT_S)
        return [int(str(cluster.status(number)["flows"])) for number in cluster.nodes]

    def clear(self) -> None:
        with Client(self.system.endpoints(), timeout_s=TIMEOUT_S) as client:
            client.flows.delete_where(FlowSelection(zone=BENCH_ZONE))
        self.system.cluster.wait_applied(timeout_s=TIMEOUT_S)


class Keys(Target):
    """Writes flow records to etcd, splitting each batch into concurrent transactions of at most 128 puts."""

    def __init__(self, system: Etcd) -> None:
        super().__init__(system)
        self._rpc = Rpc()

    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        puts = -(-batch // -(-batch // TXN_PUTS_MAX))
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=KEY, value=VALUE))
        make = filled(rpc_pb2.TxnRequest(success=[put]).SerializeToString(), batch)

        def requests(first: int) -> Sequence[bytes]:
            rows = make(first)
            return [rows[at : at + puts].tobytes() for at in range(0, batch, puts)]

        return requests

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        parse = rpc_pb2.TxnResponse.FromString
        asked = (channel.ask("/etcdserverpb.KV/Txn", each, parse, TIMEOUT_S) for each in requests)
        return sum(len(answer.responses) for answer in await asyncio.gather(*asked)) == batch

    def records(self) -> list[int]:
        everything = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        return [
            self._rpc.call(each, "/etcdserverpb.KV/Range", everything, rpc_pb2.RangeResponse, TIMEOUT_S).count
            for each in self.system.endpoints()
        ]

    def clear(self) -> None:
        leader, everything = self.system.endpoint("leader"), rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")
        method = "/etcdserverpb.KV/DeleteRange"
        answer = self._rpc.call(leader, method, everything, rpc_pb2.DeleteRangeResponse, TIMEOUT_S)
        compaction = rpc_pb2.CompactionRequest(revision=answer.header.revision)
        self._rpc.call(leader, "/etcdserverpb.KV/Compact", compaction, rpc_pb2.CompactionResponse, TIMEOUT_S)


class _Pipeline:
    """A pipelined connection to Redis. Responses arrive in request order."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer, self.order = reader, writer, asyncio.Lock()

    def close(self) -> None:
        self.writer.close()


class Sets(Target):
    """Writes flow records to Redis as a pipeline of SET commands followed by `WAIT 1`.

    An acknowledged batch is therefore synced to disk on the primary and on one replica."""

    reply = b"+OK\r\n"

    async def connect(self) -> Any:
        return _Pipeline(*await asyncio.open_connection(HOST, self.system.ports[0], limit=_REDIS_BUFFER_BYTES))

    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        make = filled(b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(KEY), KEY, len(VALUE), VALUE), batch)
        return lambda first: [make(first).tobytes() + WAIT]

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        channel.writer.write(requests[0])
        expected = self.reply * batch
        async with channel.read_lock:  # An asyncio lock wakes its waiters in FIFO order.
            answers = await channel.reader.readexactly(len(expected))
            replicas = await channel.reader.readline()
        return answers == expected and int(replicas.strip().removeprefix(b":")) >= 1

    def records(self) -> list[int]:
        until(lambda: len(set(self.system.key_counts())) == 1, "all nodes of Redis have the same number of records")
        return self.system.key_counts()

    def clear(self) -> None:
        self.system.clear()


@dataclass(frozen=True, slots=True)
class Scenario:
    """A workload that writes new flow records in a closed loop."""

    name: str
    settings: Mapping[str, Setting]
    """Load settings by system name."""
    seconds: float
    warm_up: float

    def turn(self, target: Target) -> Turn:
        """Clears `target`, loads it and returns the metrics. Raises `SystemExit` if a node is missing acknowledged
        records."""
        target.clear()
        time.sleep(SETTLE_S)
        setting = self.settings[target.name]
        calls, measured, cpu_s = uvloop.run(self._load(target, setting))
        acknowledged = len(calls.ended_s) * setting.batch
        if calls.errors or target.records() != [acknowledged] * len(target.system.pids()):
            raise SystemExit(f"{target.name}: {acknowledged} records were acknowledged, but the nodes have {target.records()}")
        return turn_of(measured, cpu_s, setting.batch)

    async def _load(self, target: Target, setting: Setting) -> tuple[Calls, Calls, float]:
        """Runs the load and returns all calls, the calls completed in the measured interval, and the nodes' CPU time in
        that interval."""
        channels = [await target.connect() for _ in range(setting.connections)]
        make, calls = target.maker(setting.batch), Calls()
        made = deque(self._prepared(make, setting.batch, PREPARED_PER_S[target.kind]))

        async def send(channel: Any, number: int, _due_s: float) -> bool:
            requests = made.popleft() if made else make(number * setting.batch)  # The prebuilt requests are in call order.
            return await target.send(channel, requests, setting.batch)

        async def watch() -> tuple[Stretch, float]:
            await asyncio.sleep(self.warm_up)
            began_s, busy_s = time.monotonic(), sum(map(processor_s, target.system.pids()))
            await asyncio.sleep(self.seconds)
            return Stretch(began_s, time.monotonic(), []), sum(map(processor_s, target.system.pids())) - busy_s

        numbers, clients = numbers_for(self.warm_up + self.seconds), setting.connections * setting.in_flight
        (during, cpu_s), _ = await asyncio.gather(watch(), closed_loop(calls, send, numbers, channels, clients))
        for channel in channels:
            channel.close()
        measured = calls.answered_in(during)
        return calls, measured if measured.ended_s else calls, cpu_s  # A slow system may complete no call in the interval.

    def _prepared(self, make: Callable[[int], Sequence[bytes]], batch: int, per_s: int) -> Iterator[Sequence[bytes]]:
        """Yields the requests to build before a run, up to the batch and memory limits."""
        records, size = int(min(per_s, PREPARED_BATCHES_PER_S * batch) * (self.seconds + self.warm_up)), 0
        for first in range(0, records, batch):
            made = make(first)
            size += sum(map(len, made))
            if size > PREPARED_BYTES_MAX:
                return
            yield made


def best_setting(
    target: Target, scenario: Scenario, candidates: Mapping[str, Sequence[Setting]] = CANDIDATES
) -> Setting:
    """Returns the candidate setting with the highest throughput in short trials.

    The trials are interleaved because the speed of the host varies over time."""
    tried = dict.fromkeys(candidates[target.kind], 0.0)
    for setting in [*tried] * TRIES:
        seconds = scenario.seconds / 3
        short = replace(scenario, settings={target.name: setting}, seconds=seconds, warm_up=seconds / 2)
        tried[setting] = max(tried[setting], short.turn(target)["per_second"])
        print(f"  {target.name}: {setting}: {tried[setting]:,.0f} records/s", file=sys.stderr, flush=True)
    return max(tried, key=lambda setting: tried[setting])


def start(name: str, directory: Path, stack: ExitStack, encoding: Encoding, tree: Path | None = None) -> Target:
    if name == "redis":
        return Sets(stack.enter_context(Redis(directory)))
    if name == "etcd":
        return Keys(stack.enter_context(Etcd(directory)))
    flows = {"max": BENCH_TABLE_MAX, "maxBytes": 16 << 30}
    return Flows(stack.enter_context(Rocinante(directory, name=name, tree=tree, flows=flows)), encoding)


def main() -> int:
    parser = arguments(__doc__, 3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each run (default: 3)")
    parser.add_argument("--warm-up", type=float, default=1.0, help="warm-up before each run, in seconds (default: 1)")
    parser.add_argument("--systems", nargs="+", choices=[*CANDIDATES], default=[*CANDIDATES])
    parser.add_argument("--scenarios", nargs="+", choices=["best", *FIXED], default=["best", *FIXED])
    parser.add_argument("--encoding", choices=list(Encoding), type=Encoding, default=Encoding.PACKED,
                        help="encoding of the batches sent to Rocinante")  # fmt: skip
    parser.add_argument("--baseline", type=Path, help="another built source tree to include in the comparison")
    options = parser.parse_args()
    if options.seconds <= 0 or options.rounds < 1 or options.warm_up < 0:
        parser.error("--seconds must be positive, --rounds must be at least 1, and --warm-up must not be negative")
    rows, settings = [], {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-compare-")))
        names = [name for name in CANDIDATES if name in options.systems]
        targets = [start(name, directory / name, stack, options.encoding) for name in names]
        if options.baseline:
            targets.insert(0, start(BASELINE, directory / BASELINE, stack, options.encoding, options.baseline))
        for name in options.scenarios:
            scenario = Scenario(name, {}, options.seconds, options.warm_up)
            chosen = {each.name: FIXED.get(name) or best_setting(each, scenario) for each in targets}
            rows += take_turns(targets, [replace(scenario, settings=chosen)], options.rounds)
            settings[name] = {system: asdict(setting) for system, setting in chosen.items()}
    finish(options, rows, settings=settings, encoding=options.encoding.value)
    return 0


if __name__ == "__main__":
    sys.exit(main())
