"""Benchmarks flow claims against Redis: `python -m tests.benchmarks.claims [--help]`.

Uses the same systems and method as `tests.benchmarks.compare`. A claim writes a record unless its flow exists, and
returns the winning record. It is implemented as Flow/Update with `if_absent`, and as Redis `SET NX GET` followed by
`WAIT 1`.

    batched  each system with the batch size, depth and connections that give its highest rate
    lookup   in process: `affinity.get_or_assign` of a known flow, compared with `mirror.get`
"""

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
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench.payloads import BatchEncoding
from rocinante.tools.bench.worker_pool import wait_until
from tests.benchmarks.command_line import create_parser
from tests.benchmarks.compare import (
    CANDIDATE_SETTINGS,
    KEY_PLACEHOLDER,
    REDIS_WAIT_COMMAND,
    TIMEOUT_S,
    VALUE_PLACEHOLDER,
    LoadSetting,
    RedisTarget,
    RocinanteTarget,
    WriteWorkload,
    find_best_setting,
    template_filler,
)
from tests.benchmarks.comparison import METRIC_FORMATS, ResultRow, RunMetrics, report_results, run_interleaved
from tests.benchmarks.systems import RedisCluster, RocinanteCluster

CLAIM_CANDIDATES: Final = {
    **CANDIDATE_SETTINGS,
    "rocinante": (LoadSetting(1_000, 8), LoadSetting(4_096, 4), LoadSetting(4_096, 8)),
}
LOOKUP_FLOWS: Final = 100_000
_IF_ABSENT: Final = flow_pb2.UpdateFlowsRequest(if_absent=True).SerializeToString()


class RocinanteClaimTarget(RocinanteTarget):
    def request_builder(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        build_put = super().request_builder(batch)  # Both request types carry the batch in field 1.
        return lambda first: [build_put(first)[0] + _IF_ABSENT]

    async def send(self, channel: Any, requests: Sequence[bytes], batch: int) -> bool:
        response = await channel.unary_call(
            FLOW_UPDATE.path, requests[0], flow_pb2.UpdateFlowsResponse.FromString, TIMEOUT_S
        )
        return bool(response.records == batch)


class RedisClaimTarget(RedisTarget):
    """Redis has no command for several independent claims: MSETNX fails as a whole, and returns no values."""

    def format_reply(self, batch: int) -> bytes:
        return b"$-1\r\n" * batch

    def request_builder(self, batch: int) -> Callable[[int], Sequence[bytes]]:
        command_args = (b"SET", KEY_PLACEHOLDER, VALUE_PLACEHOLDER, b"NX", b"GET")
        build_rows = template_filler(
            b"*5\r\n" + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in command_args), batch
        )
        return lambda first: [build_rows(first).tobytes() + REDIS_WAIT_COMMAND]


@dataclass(frozen=True)
class LookupMethod:
    """A named method of looking up the backends of a list of flows."""

    name: str
    run: Callable[[Sequence[FlowTuple]], object]


@dataclass(frozen=True)
class LookupWorkload:
    flows: Sequence[FlowTuple]
    name: str = "lookup"

    def run_once(self, lookup: LookupMethod) -> RunMetrics:
        started_s = time.thread_time()
        lookup.run(self.flows)
        per_lookup_s = (time.thread_time() - started_s) / len(self.flows)
        return dict.fromkeys(METRIC_FORMATS, 1e3 * per_lookup_s) | {
            "per_second": 1 / per_lookup_s,
            "cpu_us": 1e6 * per_lookup_s,
        }


def compare_lookups(system: RocinanteCluster, rounds: int) -> list[ResultRow]:
    """Measures lookups of known flows in random order. All latency columns report the mean."""
    flows = [FlowTuple(0, 6, number.to_bytes(4), 1024, bytes([192, 0, 2, 1]), 80) for number in range(LOOKUP_FLOWS)]

    def choose_backend() -> str:
        raise SystemExit("a known flow was claimed again")

    with Client(system.endpoints(), timeout_s=TIMEOUT_S) as client:
        client.flows.put([FlowRecord(flow, backend="10.0.0.1:80") for flow in flows], ttl="1h")
        with client.flows.mirror(zone=0) as mirror, client.flows.affinity(ttl="1h", zone=0) as affinity:
            wait_until(lambda: affinity.get(flows[-1]) is not None, "the affinity has loaded the table")
            lookups = [
                LookupMethod("mirror", lambda batch: [mirror.get(flow) for flow in batch]),
                LookupMethod(
                    "affinity", lambda batch: [affinity.get_or_assign(flow, choose=choose_backend) for flow in batch]
                ),
            ]
            random.Random(1).shuffle(flows)
            rows = run_interleaved(lookups, [LookupWorkload(flows)], 3 * rounds)
        client.flows.delete_where(zone=0)
    return rows


def main() -> int:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each run (default: 3)")
    names = ["lookup", "batched"]
    parser.add_argument("--scenarios", nargs="+", choices=names, default=names)
    options = parser.parse_args()
    if options.seconds <= 0 or options.rounds < 1:
        parser.error("--seconds must be positive and --rounds must be at least 1")
    rows, settings = [], {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-claims-")))
        redis = RedisClaimTarget(stack.enter_context(RedisCluster(directory / "redis")))
        rocinante = RocinanteClaimTarget(
            stack.enter_context(RocinanteCluster(directory / "rocinante")), BatchEncoding.PACKED
        )
        scenario = WriteWorkload("batched", {}, options.seconds, options.seconds / 3)
        if "lookup" in options.scenarios:
            rows += compare_lookups(rocinante.system, options.rounds)
        if "batched" in options.scenarios:
            best = {target.name: find_best_setting(target, scenario, CLAIM_CANDIDATES) for target in (redis, rocinante)}
            rows += run_interleaved([redis, rocinante], [replace(scenario, settings=best)], options.rounds)
            settings = {name: asdict(setting) for name, setting in best.items()}
    report_results(options, rows, settings=settings)
    return 0


if __name__ == "__main__":
    sys.exit(main())
