"""Compares key-value performance with Debian's etcd or a baseline: `python -m tests.benchmarks.keys [--help]`.

Measures puts, gets and transactions on three-node clusters. A transaction updates a key as Kubernetes does: it puts the
key if the comparison succeeds, and reads it otherwise. `lease` is the same transaction with a lease, as Kubernetes uses
for events. With `--watch`, a client watches all keys on a follower.

One load generator (h2load, a closed loop over one HTTP/2 connection) sends the same gRPC calls to all systems. The
results are validated in two ways. Every response must contain a message, because h2load only sees HTTP, where a
rejected gRPC call is a 200 response without one. After each round of puts, the key's version on every node must have
increased by the number of puts sent, and the watch must have reported each of them."""

import os
import shutil
import struct
import subprocess
import sys
import tempfile
from array import array
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Final

from google.protobuf.message import Message

from rocinante.config import StorageEngine
from rocinante.pb.etcd import rpc_pb2
from rocinante.tools.bench.kv import PUT_METHOD, RANGE_METHOD
from rocinante.tools.bench.load import CallStats
from rocinante.tools.bench.worker_pool import merge_results, split_evenly, wait_until
from tests.benchmarks.command_line import add_baseline_option, add_tls_option, comma_separated, create_parser
from tests.benchmarks.comparison import RunMetrics, report_results, run_interleaved, summarize_run
from tests.benchmarks.systems import EtcdCluster, RocinanteCluster, create_tls_files
from tests.support.rpc import RawRpcClient
from tests.support.transports import TRANSPORTS

KEY: Final = b"bench/key"
TXN_METHOD: Final = "/etcdserverpb.KV/Txn"
LEASE_GRANT_METHOD: Final = "/etcdserverpb.Lease/LeaseGrant"
WATCH_METHOD: Final = "/etcdserverpb.Watch/Watch"
LEASE_S: Final = 3600
VALUE_BYTES: Final = {"put": 100, "get": 100, "txn": 1500, "lease": 1500}
DEFAULT_TARGETS: Final = {
    "put": ("leader", "follower"),
    "get": ("leader", "follower"),
    "txn": ("all",),
    "lease": ("all",),
}
"""Default target nodes by operation. Each Kubernetes API server uses its own node."""
TIMEOUT_S: Final = 120.0
System = EtcdCluster | RocinanteCluster
REQUEST_COUNT_RANGE: Final = range(100, 200_000)
WARM_UP_REQUESTS: Final = 100
"""Base number of warm-up requests; more are added per in-flight call. The warm-up rate determines the size of a
round."""


def run_h2load(
    endpoint: str, method: str, request: Message, count: int, in_flight: int, rpc: RawRpcClient
) -> tuple[CallStats, int]:
    """Sends `count` calls with h2load, `in_flight` at a time, with the TLS setting and token of `rpc`.

    Returns their timings (first request byte to last response byte) and the total size of the responses. Raises
    `SystemExit` if a call gets no successful response."""
    body = request.SerializeToString()
    with tempfile.TemporaryDirectory(prefix="h2load-") as scratch:
        data, log = Path(scratch, "body"), Path(scratch, "log")
        data.write_bytes(struct.pack(">BI", 0, len(body)) + body)  # gRPC's Length-Prefixed-Message
        command = ["h2load", "-t", "1", "-c", "1", "-m", str(in_flight), "-n", str(count), "-d", str(data)]
        command += ["-H", "te: trailers", "-H", "content-type: application/grpc"]
        command += [f"--header={name}: {value}" for name, value in rpc.metadata]
        command += [f"--log-file={log}", f"{'https' if rpc.authority else 'http'}://{endpoint}{method}"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        # One line per request: start time (µs since the epoch), HTTP status, response time (µs).
        rows = [tuple(map(int, line.split())) for line in log.read_text().splitlines()] if log.exists() else []
    if process.returncode or [row[1] for row in rows] != [200] * count:
        raise SystemExit(
            f"h2load: {endpoint} responded to {len(rows)} of {count} "
            f"requests\n{(process.stderr or process.stdout)[-800:]}"
        )
    started, ended = (
        array("d", (us / 1e6 for us in times_us)) for times_us in ([r[0] for r in rows], [r[0] + r[2] for r in rows])
    )
    # `traffic: 1.2MB (1234567) total, … headers …, 250KB (256000) data`
    traffic = next(line for line in process.stdout.splitlines() if line.startswith("traffic:"))
    size = int(traffic.rpartition("(")[2].partition(")")[0])
    return CallStats(started, ended, seconds=max(ended) - min(started)), size


def run_h2load_across(
    rpc: RawRpcClient, endpoints: Sequence[str], method: str, request: Message, count: int, in_flight: int
) -> tuple[CallStats, int]:
    """Runs h2load with the calls split evenly across `endpoints`, and merges the results.

    If fewer calls are in flight than there are nodes, the nodes are loaded sequentially."""
    nodes = len(endpoints)
    concurrency = min(nodes, in_flight)

    def load_node(node: int) -> tuple[CallStats, int]:
        shares = split_evenly(count, node, nodes), max(1, split_evenly(in_flight, node, nodes))
        return run_h2load(endpoints[node], method, request, *shares, rpc)

    with ThreadPoolExecutor(concurrency) as pool:
        results = list(pool.map(load_node, range(nodes)))
    seconds = sum(calls.seconds for calls, _ in results) / concurrency
    calls = merge_results([calls for calls, _ in results])
    if concurrency < nodes:
        calls.seconds = seconds
    return calls, sum(size for _, size in results)


def build_update_txn(value: bytes, lease: int = 0) -> rpc_pb2.TxnRequest:
    """Builds a Kubernetes-style update transaction whose comparison succeeds as long as the key exists."""
    return rpc_pb2.TxnRequest(
        compare=[rpc_pb2.Compare(key=KEY, target="VERSION", result="GREATER", version=0)],
        success=[rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=KEY, value=value, lease=lease))],
        failure=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=KEY))],
    )


@contextmanager
def watch_all_keys(rpc: RawRpcClient, endpoint: str) -> Iterator[Callable[[], int]]:
    """Watches all keys on one node, and yields a function that returns the number of events received so far."""
    request = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0"))
    counts: list[int] = []
    with rpc.open_channel(endpoint) as channel, ThreadPoolExecutor(1) as reader:
        watch = channel.stream_stream(
            WATCH_METHOD, rpc_pb2.WatchRequest.SerializeToString, rpc_pb2.WatchResponse.FromString
        )
        responses = watch(iter([request]), metadata=rpc.metadata)
        if not next(responses).created:
            raise SystemExit(f"{endpoint} rejected the watch")
        reader.submit(counts.extend, (len(response.events) for response in responses))
        try:
            yield lambda: sum(counts)
        finally:
            responses.cancel()


@dataclass(frozen=True, slots=True)
class KeyWorkload:
    """A workload of `put`, linearizable `get` or transaction (`txn`, `lease`) calls on one key, sent to the `leader`, a
    `follower` or `all` nodes."""

    operation: str
    target: str
    in_flight: int
    seconds: float
    value: bytes
    is_watched: bool = False

    @property
    def name(self) -> str:
        target = "all nodes" if self.target == "all" else f"the {self.target}"
        return f"{self.operation} to {target}, {self.in_flight} in flight{', watched' * self.is_watched}"

    def run_once(self, system: System) -> RunMetrics:
        """Runs the workload for about `seconds`, and repeats it if the leader has changed.

        Raises `SystemExit` if calls were rejected or puts were lost."""
        leader = system.wait_for_leader()
        metrics = self._measure(system)
        return metrics if system.wait_for_leader() == leader else self.run_once(system)

    def _measure(self, system: System) -> RunMetrics:
        put = rpc_pb2.PutRequest(key=KEY, value=self.value)
        if not self._key_versions(system)[0]:
            system.rpc.call(system.endpoint("leader"), PUT_METHOD, put, rpc_pb2.PutResponse)
        lease = 0
        if self.operation == "lease":
            grant = rpc_pb2.LeaseGrantRequest(TTL=LEASE_S)
            lease = system.rpc.call(system.endpoint("leader"), LEASE_GRANT_METHOD, grant, rpc_pb2.LeaseGrantResponse).ID
        method, request = {"put": (PUT_METHOD, put), "get": (RANGE_METHOD, rpc_pb2.RangeRequest(key=KEY))}.get(
            self.operation, (TXN_METHOD, build_update_txn(self.value, lease))
        )
        endpoints = system.endpoints() if self.target == "all" else [system.endpoint(self.target)]
        wait_until(lambda: len(set(self._key_versions(system))) == 1, f"all nodes of {system.name} have the last put")
        initial_version = self._key_versions(system)[0]
        warm_up = WARM_UP_REQUESTS + 20 * self.in_flight
        with watch_all_keys(system.rpc, system.endpoint("follower")) if self.is_watched else nullcontext() as events:
            warm_up_calls, _ = run_h2load_across(system.rpc, endpoints, method, request, warm_up, self.in_flight)
            count = min(
                max(int(warm_up_calls.per_second * self.seconds), REQUEST_COUNT_RANGE.start, self.in_flight),
                REQUEST_COUNT_RANGE.stop,
            )
            written = 0 if self.operation == "get" else warm_up + count
            cpu_s = system.total_cpu_s()
            calls, size = run_h2load_across(system.rpc, endpoints, method, request, count, self.in_flight)
            wait_until(
                lambda: events is None or events() == written,
                f"the watch on {system.name} has received {written} events",
            )
            cpu_s = system.total_cpu_s() - cpu_s
        if size < count * (5 + len(self.value) if self.operation == "get" else 6):
            raise SystemExit(
                f"{system.name}: {self.name}: some gRPC calls were rejected ({size} bytes in {count} responses)"
            )
        puts = initial_version + written
        wait_until(lambda: min(self._key_versions(system)) >= puts, f"{system.name} has all {puts} puts on every node")
        if max(self._key_versions(system)) != puts:
            raise SystemExit(
                f"{system.name}: {puts} puts were acknowledged, but the nodes have {self._key_versions(system)}"
            )
        return summarize_run(calls, cpu_s)

    def _key_versions(self, system: System) -> Sequence[int]:
        """Returns the version of the key, which is its number of puts, on each node."""
        request = rpc_pb2.RangeRequest(key=KEY, serializable=True)
        kvs_by_node = [
            system.rpc.call(endpoint, RANGE_METHOD, request, rpc_pb2.RangeResponse).kvs
            for endpoint in system.endpoints()
        ]
        return [kvs[0].version if kvs else 0 for kvs in kvs_by_node]


def main() -> int:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--in-flight", type=comma_separated(int), default="1,10,100", help="default: %(default)s")
    parser.add_argument("--operations", type=comma_separated(), default=list(DEFAULT_TARGETS), help="put,get,txn,lease")
    parser.add_argument("--targets", type=comma_separated(), help="leader,follower,all (default: by operation)")
    parser.add_argument("--watch", action="store_true", help="watch all keys during the benchmark")
    parser.add_argument("--systems", type=comma_separated(), default=["etcd", "rocinante"], help="etcd,rocinante")
    add_baseline_option(parser)
    add_tls_option(parser)
    parser.add_argument("--transports", type=comma_separated(), help="run Rocinante on each of ngh2,h2,grpcio")
    parser.add_argument("--seconds", type=float, default=3.0, help="approximate duration of each run (default: 3)")
    parser.add_argument("--value-bytes", type=int, help="value size (default: 100 for put and get, otherwise 1500)")
    parser.add_argument(
        "--storage", choices=["leveldb", "memory"], default="leveldb", help="Rocinante's storage engine"
    )
    parser.add_argument("--dir", type=Path, help="parent of the temporary data directory, which is removed afterwards")
    options = parser.parse_args()
    allowed_values = {"operations": set(DEFAULT_TARGETS), "targets": {"leader", "follower", "all"}}
    allowed_values |= {"transports": set(TRANSPORTS), "systems": {"etcd", "rocinante"}}
    for option, allowed in allowed_values.items():
        if unknown := set(getattr(options, option) or ()) - allowed:
            parser.error(f"--{option}: {', '.join(sorted(unknown))} is not one of {', '.join(sorted(allowed))}")
    if options.rounds < 1 or options.seconds <= 0 or min(options.in_flight) < 1 or (options.value_bytes or 1) < 1:
        parser.error("--rounds, --seconds, --in-flight and --value-bytes must be positive")
    for tool in {"h2load"} | {"etcd"} & set(options.systems):
        if shutil.which(tool) is None:
            parser.error(f"{tool} is not installed; see packaging/apt-test.txt for its package")
    value_bytes = {name: options.value_bytes or VALUE_BYTES[name] for name in options.operations}
    workloads = [
        KeyWorkload(operation, target, count, options.seconds, os.urandom(value_bytes[operation]), options.watch)
        for operation in options.operations
        for target, count in product(options.targets or DEFAULT_TARGETS[operation], options.in_flight)
    ]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keys-", dir=options.dir)))
        tls = create_tls_files(directory) if options.tls else None
        systems: list[System] = [EtcdCluster(directory / "etcd", tls=tls)] if "etcd" in options.systems else []
        trees = {"baseline": options.baseline} if options.baseline else {}
        trees |= {"rocinante": None} if "rocinante" in options.systems else {}
        for (label, tree), transport in product(trees.items(), options.transports or [None]):
            name, engine = f"{label}-{transport}" if transport else label, StorageEngine(options.storage)
            systems.append(RocinanteCluster(directory / name, 3, name, tree, transport, tls, storage=engine))
        for system in systems:
            stack.enter_context(system)
        report_results(options, run_interleaved(systems, workloads, options.rounds), value_bytes=value_bytes)
    return 0


if __name__ == "__main__":
    sys.exit(main())
