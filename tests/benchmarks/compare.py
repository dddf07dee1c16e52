"""Compares how fast Rocinante, Redis and etcd store the same flow records: `python -m tests.benchmarks.compare
[--help]`.

Three nodes of each system run simultaneously on the local host, on the loopback interface and the same file system:
Debian's Redis (a primary and two replicas, appendfsync always, WAIT 1), Debian's etcd, and Rocinante with its defaults.
One system at a time is loaded in a closed loop, with requests that are built before the run. All systems store the same
90 bytes per record (docs/internals/flow-format.md, IPv4), drawn from the traffic mix in tools/bench/synthetic_flows.py.
Rocinante receives packed batches, as the client's writer sends them, or unpacked ones with `--encoding plain`. All keys
are new: the system is cleared before each run, and afterwards every node must hold as many records as were
acknowledged.

    best    each system with its fastest batch size, depth and connection count (found by two short trials of each)
    writer  one writer on one connection, batches of 1,000, eight batches in flight
    waits   one writer that waits for each batch of 1,000 before it sends the next
    single  one record at a time on an idle system: a put of one flow, a SET with WAIT, a put of one key
"""

import asyncio
import os
import ssl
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
from unittest.mock import patch

import numpy as np
import uvloop
from numpy.typing import NDArray

from rocinante.client import FlowSelection
from rocinante.net.tls import CA_CERT_ENV_VAR, TlsFiles
from rocinante.net.tokens import TOKEN_ENV_VAR
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench.constants import BENCH_ZONE
from rocinante.tools.bench.flows import PUT_METHOD as FLOW_PUT
from rocinante.tools.bench.load import CallStats, iter_call_numbers, open_channels, run_closed_loop
from rocinante.tools.bench.payloads import HEADER_BYTES, BatchEncoding, BatchGenerator, FlowKind
from rocinante.tools.bench.stats import MeasuredInterval
from rocinante.tools.bench.worker_pool import wait_until
from tests.benchmarks.command_line import add_baseline_option, add_tls_option, create_parser
from tests.benchmarks.comparison import RunMetrics, report_results, run_interleaved, summarize_run
from tests.benchmarks.systems import TOKEN, EtcdCluster, RedisCluster, RocinanteCluster, create_tls_files
from tests.support.ports import HOST

KEY_PLACEHOLDER: Final = b"K" * 16
VALUE_PLACEHOLDER: Final = b"V" * 74
"""Placeholders in a request template for the key and value of a record, as a node stores them."""
TXN_PUTS_MAX: Final = 128
"""etcd's limit on operations per transaction (--max-txn-ops)."""
TIMEOUT_S: Final = 60.0
FLOW_TTL_MS: Final = 24 * 3_600_000
PREPARED_PER_S: Final[Mapping[str, int]] = {"rocinante": 1_500_000, "redis": 600_000, "etcd": 100_000}
"""Number of records to build in advance for each second of a run, by system."""
PREPARED_BATCHES_PER_S: Final = 2_000
"""Maximum number of batches to build in advance for each second of a run."""
PREPARED_BYTES_MAX: Final = 512 << 20
"""Maximum size of the requests built in advance. Further requests are built during the run."""
SETTLE_S: Final = 0.5
"""Pause after clearing a system, so that its remaining writes do not slow down the next run."""
TRIALS: Final = 2
"""Number of trials per setting in the search for the fastest one."""
REDIS_WAIT_COMMAND: Final = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$5\r\n60000\r\n"
_REDIS_BUFFER_BYTES: Final = 1 << 22


@dataclass(frozen=True, slots=True)
class LoadSetting:
    """The batch size and concurrency with which a system is loaded."""

    batch: int
    """Number of records that are acknowledged together."""
    in_flight: int
    """Number of in-flight batches per connection."""
    connections: int = 1


FIXED_SETTINGS: Final = {"writer": LoadSetting(1_000, 8), "waits": LoadSetting(1_000, 1), "single": LoadSetting(1, 1)}
CANDIDATE_SETTINGS: Final[Mapping[str, Sequence[LoadSetting]]] = {
    "redis": (
        LoadSetting(1_000, 4),
        LoadSetting(500, 4, 4),
        LoadSetting(2_000, 2, 4),
        LoadSetting(5_000, 2, 2),
        LoadSetting(10_000, 2),
    ),
    "etcd": (LoadSetting(128, 16), LoadSetting(128, 64), LoadSetting(128, 128)),
    "rocinante": (
        LoadSetting(4_096, 8),
        LoadSetting(8_192, 4),
        LoadSetting(16_384, 4),
        LoadSetting(32_768, 4),
        LoadSetting(65_536, 3),
    ),
}
BASELINE: Final = "baseline"
"""Name of the cluster that runs another version of Rocinante."""


def create_generator(records: int, encoding: BatchEncoding = BatchEncoding.PLAIN) -> BatchGenerator:
    now_ms = time.time_ns() // 1_000_000
    return BatchGenerator(
        FlowKind.IPV4, records, deadline_ms=now_ms + FLOW_TTL_MS, updated_ms=now_ms, encoding=encoding
    )


def template_filler(request: bytes, batch: int) -> Callable[[int], NDArray[np.uint8]]:
    """Returns a function that fills the `request` template with each record of a batch.

    The function takes the first flow number and returns one request per row, with the key and value placeholders
    replaced."""
    generator, key_offset, value_offset = (
        create_generator(batch),
        request.index(KEY_PLACEHOLDER),
        request.index(VALUE_PLACEHOLDER),
    )
    rows = np.tile(np.frombuffer(request, np.uint8), (batch, 1))

    def fill_rows(first: int) -> NDArray[np.uint8]:
        records = np.frombuffer(generator.build_batch(first, 1), np.uint8, offset=HEADER_BYTES).reshape(batch, -1)
        rows[:, key_offset : key_offset + len(KEY_PLACEHOLDER)] = records[:, : len(KEY_PLACEHOLDER)]
        rows[:, value_offset : value_offset + len(VALUE_PLACEHOLDER)] = records[:, len(KEY_PLACEHOLDER) :]
        return rows

    return fill_rows


class WriteTarget(ABC):
    """Adapter that writes flow records to one system under test."""

    def __init__(self, system: Any) -> None:
        self.system, self.name = system, str(system.name)
        self.kind = "rocinante" if self.name == BASELINE else self.name

    async def connect(self) -> Any:
        """Opens a connection to the leader. The returned object has a `close` method."""
        rpc = self.system.rpc
        environment = {CA_CERT_ENV_VAR: str(rpc.authority or ""), TOKEN_ENV_VAR: TOKEN if rpc.metadata else ""}
        with patch.dict(os.environ, environment):
            return (await open_channels([self.system.endpoint("leader")], TIMEOUT_S))[0]

    @abstractmethod
    def request_builder(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        """Returns a function that builds the requests for one batch, given its first flow number."""

    @abstractmethod
    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        """Sends the requests of one batch and returns whether all its records were acknowledged."""

    @abstractmethod
    def record_counts(self) -> list[int]:
        """Returns the number of records on each node."""

    @abstractmethod
    def clear(self) -> None: ...


class RocinanteTarget(WriteTarget):
    """Writes flow batches to Rocinante with Flow/Put."""

    def __init__(self, system: RocinanteCluster, encoding: BatchEncoding) -> None:
        super().__init__(system)
        self._encoding = encoding

    def request_builder(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        generator = create_generator(batch, self._encoding)
        return lambda first: [generator.build_request(first, 1)]

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        response = await channel.unary_call(FLOW_PUT, requests[0], flow_pb2.PutFlowsResponse.FromString, TIMEOUT_S)
        return bool(response.records == batch)

    def record_counts(self) -> list[int]:
        self.system.wait_until_applied()
        return [int(self.system.status(node)["flows"]) for node in self.system.list_running()]

    def clear(self) -> None:
        self.system.client.flows.delete_where(FlowSelection(zone=BENCH_ZONE), timeout_s=TIMEOUT_S)
        self.system.wait_until_applied()


class EtcdTarget(WriteTarget):
    """Writes flow records to etcd, splitting each batch into concurrent transactions of at most 128 puts."""

    def request_builder(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        puts_per_txn = -(-batch // -(-batch // TXN_PUTS_MAX))
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=KEY_PLACEHOLDER, value=VALUE_PLACEHOLDER))
        fill_rows = template_filler(rpc_pb2.TxnRequest(success=[put]).SerializeToString(), batch)

        def build_requests(first: int) -> Sequence[bytes]:
            rows = fill_rows(first)
            return [rows[offset : offset + puts_per_txn].tobytes() for offset in range(0, batch, puts_per_txn)]

        return build_requests

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        parse = rpc_pb2.TxnResponse.FromString
        pending = (channel.unary_call("/etcdserverpb.KV/Txn", request, parse, TIMEOUT_S) for request in requests)
        return sum(len(response.responses) for response in await asyncio.gather(*pending)) == batch

    def record_counts(self) -> list[int]:
        all_keys = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
        return [
            self.system.rpc.call(endpoint, "/etcdserverpb.KV/Range", all_keys, rpc_pb2.RangeResponse, TIMEOUT_S).count
            for endpoint in self.system.endpoints()
        ]

    def clear(self) -> None:
        leader, all_keys = self.system.endpoint("leader"), rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")
        method = "/etcdserverpb.KV/DeleteRange"
        response = self.system.rpc.call(leader, method, all_keys, rpc_pb2.DeleteRangeResponse, TIMEOUT_S)
        compaction = rpc_pb2.CompactionRequest(revision=response.header.revision)
        self.system.rpc.call(leader, "/etcdserverpb.KV/Compact", compaction, rpc_pb2.CompactionResponse, TIMEOUT_S)


class _RedisPipeline:
    """A pipelined connection to Redis. Responses arrive in request order."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer, self.read_lock = reader, writer, asyncio.Lock()

    def close(self) -> None:
        self.writer.close()


class RedisTarget(WriteTarget):
    """Writes flow records to Redis with one MSET for each batch, followed by `WAIT 1`.

    An acknowledged batch is therefore synced to disk on the primary and on one replica."""

    def format_reply(self, batch: int) -> bytes:
        return b"+OK\r\n"

    async def connect(self) -> Any:
        context = self.system.tls and ssl.create_default_context(cafile=self.system.tls.authority)
        port = (self.system.tls_ports or self.system.ports)[0]
        return _RedisPipeline(*await asyncio.open_connection(HOST, port, ssl=context, limit=_REDIS_BUFFER_BYTES))

    def request_builder(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        fill_rows = template_filler(
            b"$%d\r\n%b\r\n$%d\r\n%b\r\n"
            % (len(KEY_PLACEHOLDER), KEY_PLACEHOLDER, len(VALUE_PLACEHOLDER), VALUE_PLACEHOLDER),
            batch,
        )
        command = b"*%d\r\n$4\r\nMSET\r\n" % (1 + 2 * batch)
        return lambda first: [command + fill_rows(first).tobytes() + REDIS_WAIT_COMMAND]

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        channel.writer.write(requests[0])
        expected = self.format_reply(batch)
        async with channel.read_lock:  # An asyncio lock wakes its waiters in FIFO order.
            replies = await channel.reader.readexactly(len(expected))
            replicas = await channel.reader.readline()
        return replies == expected and int(replicas.strip().removeprefix(b":")) >= 1

    def record_counts(self) -> list[int]:
        wait_until(
            lambda: len(set(self.system.key_counts())) == 1, "all nodes of Redis have the same number of records"
        )
        return self.system.key_counts()

    def clear(self) -> None:
        self.system.clear()


@dataclass(frozen=True, slots=True)
class WriteWorkload:
    """A workload that writes new flow records in a closed loop."""

    name: str
    settings: Mapping[str, LoadSetting]
    """Load settings by system name."""
    seconds: float
    warm_up: float

    def run_once(self, target: WriteTarget) -> RunMetrics:
        """Clears `target`, loads it and returns the metrics. Raises `SystemExit` if a node is missing acknowledged
        records."""
        target.clear()
        time.sleep(SETTLE_S)
        setting = self.settings[target.name]
        calls, measured, cpu_s = uvloop.run(self._run_load(target, setting))
        acknowledged = len(calls.ended_s) * setting.batch
        if calls.errors or target.record_counts() != [acknowledged] * len(target.system.pids()):
            raise SystemExit(
                f"{target.name}: {acknowledged} records were acknowledged, but the nodes have {target.record_counts()}"
            )
        return summarize_run(measured, cpu_s, setting.batch)

    async def _run_load(self, target: WriteTarget, setting: LoadSetting) -> tuple[CallStats, CallStats, float]:
        """Runs the load and returns all calls, the calls completed in the measured interval, and the nodes' CPU time in
        that interval."""
        channels = [await target.connect() for _ in range(setting.connections)]
        build_requests, calls = target.request_builder(setting.batch), CallStats()
        prebuilt = deque(self._prebuild_requests(build_requests, setting.batch, PREPARED_PER_S[target.kind]))

        async def send(channel: Any, number: int, _due_s: float) -> bool:
            # The prebuilt requests are in call order.
            requests = prebuilt.popleft() if prebuilt else build_requests(number * setting.batch)
            return await target.send(channel, requests, setting.batch)

        async def measure_interval() -> tuple[MeasuredInterval, float]:
            await asyncio.sleep(self.warm_up)
            started_s, cpu_before_s = time.monotonic(), target.system.total_cpu_s()
            await asyncio.sleep(self.seconds)
            return MeasuredInterval(started_s, time.monotonic(), []), target.system.total_cpu_s() - cpu_before_s

        numbers, clients = iter_call_numbers(self.warm_up + self.seconds), setting.connections * setting.in_flight
        (interval, cpu_s), _ = await asyncio.gather(
            measure_interval(), run_closed_loop(calls, send, numbers, channels, clients)
        )
        for channel in channels:
            channel.close()
        measured = calls.completed_in(interval)
        # A slow system may complete no call in the interval.
        return calls, measured if measured.ended_s else calls, cpu_s

    def _prebuild_requests(
        self, build_requests: Callable[[int], Sequence[bytes]], batch: int, per_s: int
    ) -> Iterator[Sequence[bytes]]:
        """Yields the requests to build before a run, up to the batch and memory limits."""
        records, size = int(min(per_s, PREPARED_BATCHES_PER_S * batch) * (self.seconds + self.warm_up)), 0
        for first in range(0, records, batch):
            requests = build_requests(first)
            size += sum(map(len, requests))
            if size > PREPARED_BYTES_MAX:
                return
            yield requests


def find_best_setting(
    target: WriteTarget, scenario: WriteWorkload, candidates: Mapping[str, Sequence[LoadSetting]] = CANDIDATE_SETTINGS
) -> LoadSetting:
    """Returns the candidate setting with the highest throughput in short trials.

    The trials are interleaved because the speed of the host varies over time."""
    best_rates = dict.fromkeys(candidates[target.kind], 0.0)
    for setting in [*best_rates] * TRIALS:
        seconds = scenario.seconds / 3
        trial = replace(scenario, settings={target.name: setting}, seconds=seconds, warm_up=seconds / 2)
        best_rates[setting] = max(best_rates[setting], trial.run_once(target)["per_second"])
        print(f"  {target.name}: {setting}: {best_rates[setting]:,.0f} records/s", file=sys.stderr, flush=True)
    return max(best_rates, key=lambda setting: best_rates[setting])


def start_target(
    name: str,
    directory: Path,
    stack: ExitStack,
    encoding: BatchEncoding,
    tls: TlsFiles | None,
    tree: Path | None = None,
) -> WriteTarget:
    if name == "redis":
        return RedisTarget(stack.enter_context(RedisCluster(directory, tls=tls)))
    if name == "etcd":
        return EtcdTarget(stack.enter_context(EtcdCluster(directory, tls=tls)))
    return RocinanteTarget(stack.enter_context(RocinanteCluster(directory, name=name, tree=tree, tls=tls)), encoding)


def main() -> int:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each run (default: 3)")
    parser.add_argument("--warm-up", type=float, default=1.0, help="warm-up before each run, in seconds (default: 1)")
    parser.add_argument("--systems", nargs="+", choices=[*CANDIDATE_SETTINGS], default=[*CANDIDATE_SETTINGS])
    parser.add_argument("--scenarios", nargs="+", choices=["best", *FIXED_SETTINGS], default=["best", *FIXED_SETTINGS])
    parser.add_argument("--encoding", choices=list(BatchEncoding), type=BatchEncoding, default=BatchEncoding.PACKED,
                        help="encoding of the batches sent to Rocinante")  # fmt: skip
    add_baseline_option(parser)
    add_tls_option(parser)
    options = parser.parse_args()
    if options.seconds <= 0 or options.rounds < 1 or options.warm_up < 0:
        parser.error("--seconds must be positive, --rounds must be at least 1, and --warm-up must not be negative")
    rows, settings = [], {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-compare-")))
        names = [name for name in CANDIDATE_SETTINGS if name in options.systems]
        tls = create_tls_files(directory) if options.tls else None
        targets = [start_target(name, directory / name, stack, options.encoding, tls) for name in names]
        if options.baseline:
            targets.insert(
                0, start_target(BASELINE, directory / BASELINE, stack, options.encoding, tls, options.baseline)
            )
        for name in options.scenarios:
            scenario = WriteWorkload(name, {}, options.seconds, options.warm_up)
            chosen = {
                target.name: FIXED_SETTINGS.get(name) or find_best_setting(target, scenario) for target in targets
            }
            rows += run_interleaved(targets, [replace(scenario, settings=chosen)], options.rounds)
            settings[name] = {system: asdict(setting) for system, setting in chosen.items()}
    report_results(options, rows, settings=settings, encoding=options.encoding.value)
    return 0


if __name__ == "__main__":
    sys.exit(main())
