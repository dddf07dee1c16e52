"""Benchmarks flow claims against Redis and etcd: `python -m tests.benchmarks.claims [--help]`.

Uses the same systems and method as `tests.benchmarks.compare`. A claim writes a record unless its flow exists, and
returns the winning record. It is implemented as Flow/Update with `if_absent`, as Redis `SET NX GET` followed by `WAIT
1`, and as an etcd transaction that puts the key if its version is 0 and reads it otherwise.

    batched  each system with the batch size, depth and connections that give its highest rate (without etcd)
    single   one claim at a time
    lookup   in process: `affinity.get_or_assign` of a known flow, compared with `mirror.get`
"""

from __future__ import annotations

import random
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from rocinante.client import Client
from rocinante.client.flow_messages import FLOW_UPDATE
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench.bounds import BENCH_TABLE_MAX
from rocinante.tools.bench.payloads import Encoding
from rocinante.tools.bench.worker_pool import until
from tests.benchmarks.compare import (
    CANDIDATES,
    KEY,
    TIMEOUT_S,
    VALUE,
    WAIT,
    Flows,
    Keys,
    Scenario,
    Sets,
    Setting,
    best_setting,
    filled,
)
from tests.benchmarks.harness import FIGURES, Row, Turn, arguments, finish, take_turns
from tests.benchmarks.systems import Etcd, Redis, Rocinante

SETTINGS: Final = {**CANDIDATES, "rocinante": (Setting(1_000, 8), Setting(4_096, 4), Setting(4_096, 8))}
LOOKUP_FLOWS: Final = 100_000
_IF_ABSENT: Final = flow_pb2.UpdateFlowsRequest(if_absent=True).SerializeToString()


class FlowClaims(Flows):
    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        put = super().maker(batch)  # Both request types carry the batch in field 1.
        return lambda first: [put(first)[0] + _IF_ABSENT]

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        response = await channel.ask(FLOW_UPDATE.path, requests[0], flow_pb2.UpdateFlowsResponse.FromString, TIMEOUT_S)
        return bool(response.records == batch)


class RedisClaims(Sets):
    reply = b"$-1\r\n"

    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        words = (b"SET", KEY, VALUE, b"NX", b"GET")
        make = filled(b"*5\r\n" + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words), batch)
        return lambda first: [make(first).tobytes() + WAIT]


class EtcdClaims(Keys):
    def maker(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        make = filled(KEY + VALUE, 1)

        def requests(first: int) -> Sequence[bytes]:
            record = make(first).tobytes()
            key, value = record[: len(KEY)], record[len(KEY) :]
            request = rpc_pb2.TxnRequest(
                compare=[rpc_pb2.Compare(key=key, version=0)],
                success=[rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value))],
                failure=[rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key))],
            )
            return [request.SerializeToString()]

        return requests


@dataclass(frozen=True)
class Lookup:
    """A named method of looking up the backends of a list of flows."""

    name: str
    run: Callable[[Sequence[FlowTuple]], object]


@dataclass(frozen=True)
class Lookups:
    flows: Sequence[FlowTuple]
    name: str = "lookup"

    def turn(self, lookup: Lookup) -> Turn:
        began_s = time.thread_time()
        lookup.run(self.flows)
        each_s = (time.thread_time() - began_s) / len(self.flows)
        return dict.fromkeys(FIGURES, 1e3 * each_s) | {"per_second": 1 / each_s, "cpu_us": 1e6 * each_s}


def compare_lookups(system: Rocinante, rounds: int) -> list[Row]:
    """Measures lookups of known flows in random order. All latency columns report the mean."""
    flows = [FlowTuple(0, 6, number.to_bytes(4), 1024, bytes([192, 0, 2, 1]), 80) for number in range(LOOKUP_FLOWS)]

    def choose() -> str:
        raise SystemExit("a known flow was claimed again")

    with Client(system.endpoints(), timeout_s=TIMEOUT_S) as client:
        client.flows.put([FlowRecord(flow, backend="10.0.0.1:80") for flow in flows], ttl="1h")
        with client.flows.mirror(zone=0) as mirror, client.flows.affinity(ttl="1h", zone=0) as affinity:
            until(lambda: affinity.get(flows[-1]) is not None, "the affinity has loaded the table")
            lookups = [
                Lookup("mirror", lambda some: [mirror.get(flow) for flow in some]),
                Lookup("affinity", lambda some: [affinity.get_or_assign(flow, choose=choose) for flow in some]),
            ]
            random.Random(1).shuffle(flows)
            rows = take_turns(lookups, [Lookups(flows)], 3 * rounds)
        client.flows.delete_where(zone=0)
    return rows


def main() -> int:
    parser = arguments(__doc__, 3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each run (default: 3)")
    names = ["lookup", "batched", "single"]
    parser.add_argument("--scenarios", nargs="+", choices=names, default=names)
    options = parser.parse_args()
    if options.seconds <= 0 or options.rounds < 1:
        parser.error("--seconds must be positive and --rounds must be at least 1")
    rows, settings = [], {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-claims-")))
        limits = {"max": BENCH_TABLE_MAX, "maxBytes": 16 << 30}
        redis = RedisClaims(stack.enter_context(Redis(directory / "redis")))
        etcd = EtcdClaims(stack.enter_context(Etcd(directory / "etcd")))
        ours = FlowClaims(stack.enter_context(Rocinante(directory / "rocinante", flows=limits)), Encoding.PACKED)
        scenario = Scenario("batched", {}, options.seconds, options.seconds / 3)
        if "lookup" in options.scenarios:
            rows += compare_lookups(ours.system, options.rounds)
        if "batched" in options.scenarios:
            best = {each.name: best_setting(each, scenario, SETTINGS) for each in (redis, ours)}
            rows += take_turns([redis, ours], [replace(scenario, settings=best)], options.rounds)
            settings = {name: asdict(setting) for name, setting in best.items()}
        if "single" in options.scenarios:
            single = replace(scenario, name="single", settings=dict.fromkeys(SETTINGS, Setting(1, 1)))
            rows += take_turns([redis, etcd, ours], [single], options.rounds)
    finish(options, rows, settings=settings)
    return 0


if __name__ == "__main__":
    sys.exit(main())
