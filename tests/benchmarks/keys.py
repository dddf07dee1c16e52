"""Compares key-value performance with Debian's etcd or other source trees: `python -m tests.benchmarks.keys [--help]`.

Measures puts, gets and transactions on three-node clusters. A transaction updates a key as Kubernetes does: it puts the
key if the comparison succeeds, and reads it otherwise. `lease` is the same transaction with a lease, as Kubernetes uses
for events. With `--watch`, a client watches all keys on a follower.

One load generator (h2load, a closed loop over one HTTP/2 connection) sends the same gRPC calls to all systems. The
results are validated in two ways. Every response must contain a message, because h2load only sees HTTP, where a
rejected gRPC call is a 200 response without one. After each round of puts, the key's version on every node must have
increased by the number of puts sent, and the watch must have reported each of them."""

from __future__ import annotations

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
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Final

import grpc
from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2
from rocinante.tools.bench.kv import PUT, RANGE
from rocinante.tools.bench.load import Calls
from rocinante.tools.bench.worker_pool import share, together, until
from tests.benchmarks.harness import Turn, arguments, finish, several, take_turns, turn_of
from tests.benchmarks.systems import Etcd, Rocinante, System
from tests.support.rpc import Rpc

KEY: Final = b"bench/key"
TXN: Final = "/etcdserverpb.KV/Txn"
GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
WATCH: Final = "/etcdserverpb.Watch/Watch"
LEASE_S: Final = 3600
VALUE_BYTES: Final = {"put": 100, "get": 100, "txn": 1500, "lease": 1500}
TARGETS: Final = {"put": ("leader", "follower"), "get": ("leader", "follower"), "txn": ("all",), "lease": ("all",)}
"""Default target nodes by operation. Each Kubernetes API server uses its own node."""
TIMEOUT_S: Final = 120.0
REQUESTS: Final = range(100, 200_000)
WARM_UP_REQUESTS: Final = 100
"""Base number of warm-up requests; more are added per in-flight call. The warm-up rate determines the size of a
round."""


def h2load(endpoint: str, method: str, request: Message, count: int, in_flight: int) -> tuple[Calls, int]:
    """Sends `count` calls with h2load, `in_flight` at a time.

    Returns their timings (first request byte to last response byte) and the total size of the responses. Raises
    `SystemExit` if a call gets no successful response."""
    body = request.SerializeToString()
    with tempfile.TemporaryDirectory(prefix="h2load-") as scratch:
        data, log = Path(scratch, "body"), Path(scratch, "log")
        data.write_bytes(struct.pack(">BI", 0, len(body)) + body)  # gRPC's Length-Prefixed-Message
        command = ["h2load", "-t", "1", "-c", "1", "-m", str(in_flight), "-n", str(count), "-d", str(data)]
        command += ["-H", "te: trailers", "-H", "content-type: application/grpc"]
        command += [f"--log-file={log}", f"http://{endpoint}{method}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        # One line per request: start time (µs since the epoch), HTTP status, response time (µs).
        rows = [tuple(map(int, line.split())) for line in log.read_text().splitlines()] if log.exists() else []
    if done.returncode or [row[1] for row in rows] != [200] * count:
        raise SystemExit(
            f"h2load: {endpoint} responded to {len(rows)} of {count} requests\n{(done.stderr or done.stdout)[-800:]}"
        )
    began, ended = (
        array("d", (us / 1e6 for us in some)) for some in ([r[0] for r in rows], [r[0] + r[2] for r in rows])
    )
    # `traffic: 1.2MB (1234567) total, … headers …, 250KB (256000) data`
    traffic = next(line for line in done.stdout.splitlines() if line.startswith("traffic:"))
    size = int(traffic.rpartition("(")[2].partition(")")[0])
    return Calls(began, ended, seconds=max(ended) - min(began)), size


def spread(endpoints: Sequence[str], method: str, request: Message, count: int, in_flight: int) -> tuple[Calls, int]:
    """Runs h2load with the calls split evenly across `endpoints`, and merges the results.

    If fewer calls are in flight than there are nodes, the nodes are loaded sequentially."""
    nodes = len(endpoints)
    at_once = min(nodes, in_flight)

    def ask(node: int) -> tuple[Calls, int]:
        shares = share(count, node, nodes), max(1, share(in_flight, node, nodes))
        return h2load(endpoints[node], method, request, *shares)

    with ThreadPoolExecutor(at_once) as pool:
        done = list(pool.map(ask, range(nodes)))
    seconds = sum(calls.seconds for calls, _ in done) / at_once
    calls = together([calls for calls, _ in done])
    if at_once < nodes:
        calls.seconds = seconds
    return calls, sum(size for _, size in done)


def update(value: bytes, lease: int = 0) -> rpc_pb2.TxnRequest:
    """Builds a Kubernetes-style update transaction whose comparison succeeds as long as the key exists."""
    return rpc_pb2.TxnRequest(
        compare=[rpc_pb2.Compare(key=KEY, target="VERSION", result="GREATER", version=0)],
        success=[rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=KEY, value=value, lease=lease))],
        failure=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=KEY))],
    )


@contextmanager
def watching(endpoint: str) -> Iterator[Callable[[], int]]:
    """Watches all keys on one node, and yields a function that returns the number of events received so far."""
    request = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0"))
    counts: list[int] = []
    options = [("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(endpoint, options) as channel, ThreadPoolExecutor(1) as reader:
        watch = channel.stream_stream(WATCH, rpc_pb2.WatchRequest.SerializeToString, rpc_pb2.WatchResponse.FromString)
        answers = watch(iter([request]))
        if not next(answers).created:
            raise SystemExit(f"{endpoint} rejected the watch")
        reader.submit(counts.extend, (len(answer.events) for answer in answers))
        try:
            yield lambda: sum(counts)
        finally:
            answers.cancel()


@dataclass(frozen=True, slots=True)
class Call:
    """A workload of `put`, linearizable `get` or transaction (`txn`, `lease`) calls on one key, sent to the `leader`, a
    `follower` or `all` nodes."""

    operation: str
    target: str
    in_flight: int
    seconds: float
    value: bytes
    is_watched: bool = False
    rpc: Rpc = field(default_factory=Rpc, compare=False)

    @property
    def name(self) -> str:
        target = "all nodes" if self.target == "all" else f"the {self.target}"
        return f"{self.operation} to {target}, {self.in_flight} in flight{', watched' * self.is_watched}"

    def turn(self, system: System) -> Turn:
        """Runs the workload for about `seconds`, and repeats it if the leader has changed.

        Raises `SystemExit` if calls were rejected or puts were lost."""
        leader = system.wait_leader()
        found = self._measured(system)
        return found if system.wait_leader() == leader else self.turn(system)

    def _measured(self, system: System) -> Turn:
        put = rpc_pb2.PutRequest(key=KEY, value=self.value)
        if not self._versions(system)[0]:
            self.rpc.call(system.endpoint("leader"), PUT, put, rpc_pb2.PutResponse)
        lease = 0
        if self.operation == "lease":
            grant = rpc_pb2.LeaseGrantRequest(TTL=LEASE_S)
            lease = self.rpc.call(system.endpoint("leader"), GRANT, grant, rpc_pb2.LeaseGrantResponse).ID
        method, request = {"put": (PUT, put), "get": (RANGE, rpc_pb2.RangeRequest(key=KEY))}.get(
            self.operation, (TXN, update(self.value, lease))
        )
        endpoints = system.endpoints() if self.target == "all" else [system.endpoint(self.target)]
        until(lambda: len(set(self._versions(system))) == 1, f"all nodes of {system.name} have the last put")
        before = self._versions(system)[0]
        warm_up = WARM_UP_REQUESTS + 20 * self.in_flight
        with watching(system.endpoint("follower")) if self.is_watched else nullcontext() as events:
            short, _ = spread(endpoints, method, request, warm_up, self.in_flight)
            count = min(max(int(short.per_second * self.seconds), REQUESTS.start, self.in_flight), REQUESTS.stop)
            written = 0 if self.operation == "get" else warm_up + count
            busy_s = system.busy_s()
            calls, size = spread(endpoints, method, request, count, self.in_flight)
            until(lambda: events is None or events() == written, f"the watch on {system.name} has received {written} events")
            busy_s = system.busy_s() - busy_s
        if size < count * (5 + len(self.value) if self.operation == "get" else 6):
            raise SystemExit(f"{system.name}: {self.name}: some gRPC calls were rejected ({size} bytes in {count} responses)")
        puts = before + written
        until(lambda: min(self._versions(system)) >= puts, f"{system.name} has all {puts} puts on every node")
        if max(self._versions(system)) != puts:
            raise SystemExit(f"{system.name}: {puts} puts were acknowledged, but the nodes have {self._versions(system)}")
        return turn_of(calls, busy_s)

    def _versions(self, system: System) -> Sequence[int]:
        """Returns the version of the key, which is its number of puts, on each node."""
        request = rpc_pb2.RangeRequest(key=KEY, serializable=True)
        found = [self.rpc.call(each, RANGE, request, rpc_pb2.RangeResponse).kvs for each in system.endpoints()]
        return [kvs[0].version if kvs else 0 for kvs in found]


def main() -> int:
    parser = arguments(__doc__, 3)
    parser.add_argument("--in-flight", type=several(int), default=[1, 10, 100], help="numbers of concurrent calls (default: 1,10,100)")
    parser.add_argument("--operations", type=several(), default=list(TARGETS), help="put,get,txn,lease")
    parser.add_argument(
        "--targets", type=several(), help="leader,follower,all (default: leader,follower for put and get, otherwise all)"
    )
    parser.add_argument("--watch", action="store_true", help="watch all keys during the benchmark")
    parser.add_argument("--systems", type=several(), default=["etcd", "rocinante"],
                        help="etcd, rocinante, or NAME=DIRECTORY for another built clone")  # fmt: skip
    parser.add_argument("--seconds", type=float, default=3.0, help="approximate duration of each run (default: 3)")
    parser.add_argument("--value-bytes", type=int, help="value size (default: 100 for put and get, otherwise 1500)")
    parser.add_argument("--storage", choices=["leveldb", "memory"], default="leveldb", help="Rocinante's storage engine")
    parser.add_argument("--dir", type=Path, help="parent of the temporary data directory, which is removed afterwards")
    options = parser.parse_args()
    known = {"operations": set(TARGETS), "targets": {"leader", "follower", "all"}}
    for option, allowed in known.items():
        if unknown := set(getattr(options, option) or ()) - allowed:
            parser.error(f"--{option}: {', '.join(sorted(unknown))} is not one of {', '.join(sorted(allowed))}")
    if options.rounds < 1 or options.seconds <= 0 or min(options.in_flight) < 1 or (options.value_bytes or 1) < 1:
        parser.error("--rounds, --seconds, --in-flight and --value-bytes must be positive")
    for tool in {"h2load"} | {"etcd"} & set(options.systems):
        if shutil.which(tool) is None:
            parser.error(f"{tool} is not installed; see packaging/apt-test.txt for its package")
    value_bytes = {each: options.value_bytes or VALUE_BYTES[each] for each in options.operations}
    loads = [
        Call(operation, target, count, options.seconds, os.urandom(value_bytes[operation]), options.watch)
        for operation in options.operations
        for target, count in product(options.targets or TARGETS[operation], options.in_flight)
    ]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keys-", dir=options.dir)))
        systems = [stack.enter_context(_system(each, directory, options.storage)) for each in options.systems]
        finish(options, take_turns(systems, loads, options.rounds), value_bytes=value_bytes)
    return 0


def _system(what: str, directory: Path, engine: str) -> System:
    """Creates the system described by `spec`, one element of `--systems`."""
    name, _, tree = what.partition("=")
    if name == "etcd":
        return Etcd(directory / name)
    return Rocinante(directory / name, name=name, tree=Path(tree) if tree else None, storage={"engine": engine})


if __name__ == "__main__":
    sys.exit(main())
