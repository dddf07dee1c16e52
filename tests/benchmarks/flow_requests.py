"""Compares the leader's CPU time for the forms and paths of small requests: `python -m tests.benchmarks.flow_requests`.

One three-node cluster serves all variants, in short blocks and in random order, so that changes in the host's speed
affect them alike. Each result is the median, over all rounds, of a variant's CPU time divided by that of its baseline.

    objects      claims and releases on the write stream with `flows` and `tuples`, against `batch` and `keys`
    audit-file   claims and releases with `auditFile`, against none
    audit-log    the same with `audit: log`
    stream       separate Update and Delete calls in the general handlers, against the write stream
    update       the same, against separate calls in rounds
    put          Flow/Put in the general handler, against its fast path
    key-put      KV/Put in the general handler, against its fast path
    key-get      the same for KV/Range
    control      the write stream against itself, which shows the error of the method"""

from __future__ import annotations

import argparse
import asyncio
import mmap
import os
import random
import signal
import sys
import tempfile
from collections.abc import Iterator
from itertools import count
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from rocinante.flows import Backend, FlowRecord, FlowTuple
from rocinante.flows.batch import encode_single_batch
from rocinante.formats.flow_messages import record_to_message
from rocinante.net.dial import dial
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.router import GrpcRouter
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.tools.dev.process import process_cpu_s
from tests.support.cluster import Cluster

TIMEOUT_S: Final = 30.0
_CLAIM: Final[dict[str, Any]] = {"if_absent": True, "if_unassigned": True, "fields": ["backend"], "ttl_ms": 600_000}


class Variant(NamedTuple):
    load: str
    """`stream`, `objects`, `update`, `put`, `key-put` or `key-get`."""
    has_fast_paths: bool = True
    audit: str = ""
    """`file`, `log`, or "" for none."""
    is_control: bool = False


_STREAM: Final = Variant("stream")
COMPARISONS: Final = {
    "objects": (Variant("objects"), _STREAM),
    "audit-file": (Variant("stream", audit="file"), _STREAM),
    "audit-log": (Variant("stream", audit="log"), _STREAM),
    "stream": (Variant("update", has_fast_paths=False), _STREAM),
    **{load: (Variant(load, has_fast_paths=False), Variant(load)) for load in ("update", "put", "key-put", "key-get")},
    "control": (Variant("stream", is_control=True), _STREAM),
}


def install_switch(switch_path: str) -> None:
    """Makes a node skip the fast paths of unary calls while the first byte of the file is set. Called from
    `sitecustomize`."""
    with Path(switch_path).open("rb") as file:
        switch = mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_READ)
    original = GrpcRouter._dispatch_without_task

    def dispatch(router: GrpcRouter, route: Any, call: Any, raw: bytes) -> None:
        if switch[0]:
            router._shared.bridge.run(router.dispatch(route, call, raw), call)
        else:
            original(router, route, call, raw)

    GrpcRouter._dispatch_without_task = dispatch  # type: ignore[method-assign,assignment]


def build_requests(load: str, number: int) -> Iterator[tuple[str, Message]]:
    """Yields the method and the request of the two steps of a load."""
    flow = FlowTuple(0, 6, number.to_bytes(4), 0, bytes((198, 51, 100, 7)), 443)
    record = FlowRecord(flow, backend=Backend(bytes((10, 0, 0, 5)), 8443))
    if load == "objects":
        message = record_to_message(record)
        message.ClearField("id")
        yield "rocinante.v1.Flow/Update", pb.UpdateFlowsRequest(flows=[message], **_CLAIM)
        yield "rocinante.v1.Flow/Delete", pb.DeleteFlowsRequest(tuples=[message.original])
    elif load in ("stream", "update"):
        yield "rocinante.v1.Flow/Update", pb.UpdateFlowsRequest(batch=encode_single_batch([record]), **_CLAIM)
        yield "rocinante.v1.Flow/Delete", pb.DeleteFlowsRequest(keys=[flow.key()])
    elif load == "put":
        yield from [("rocinante.v1.Flow/Put", pb.PutFlowsRequest(batch=encode_single_batch([record])))] * 2
    elif load == "key-put":
        yield from [("etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=b"%d" % number, value=bytes(100)))] * 2
    else:
        yield from [("etcdserverpb.KV/Range", rpc_pb2.RangeRequest(key=b"%d" % number))] * 2


class Writer:
    """A connection with one request in progress at a time."""

    def __init__(self, connection: Any, session: int, number: int) -> None:
        self.connection = connection
        self._session = session
        self._number = number
        self._seqs = count(1)
        self._stream = connection.call("/rocinante.v1.Flow/Write")

    async def run(self, load: str, repeats: int) -> None:
        steps = list(build_requests(load, self._number))
        for method, request in steps * repeats:
            seq = next(self._seqs)
            if load in ("stream", "objects"):
                field: dict[str, Any] = {method.rpartition("/")[2].lower(): request}
                message = pb.WriteFlowsRequest(session=self._session, seq=seq, ack=seq, timeout_ms=30_000, **field)
                self._stream.write_nowait(message.SerializeToString())
                if (response := pb.WriteFlowsResponse.FromString(await self._stream.read())).error.code:
                    raise RuntimeError(f"{method} failed: {response.error.message}")
                continue
            request_id = {"session": f"{self._session:x}", "seq": str(seq), "ack": str(seq)}
            metadata = [(f"rocinante-{key}", value) for key, value in request_id.items() if "Flow" in method]
            await self.connection.unary_call(f"/{method}", request.SerializeToString(), metadata, timeout_s=TIMEOUT_S)


async def connect_writer(endpoint: str, number: int) -> Writer:
    connection = await dial(endpoint)
    response = await connection.unary_call("/rocinante.v1.Cluster/OpenSession", b"", timeout_s=TIMEOUT_S)
    return Writer(connection, cluster_pb2.OpenSessionResponse.FromString(response).session, number)


def configure_audit(cluster: Cluster, number: int, target: str) -> None:
    auth = {"file": {"auditFile": str(cluster.directory / "audit")}, "log": {"audit": "log"}, "": {}}[target]
    if cluster.options.get("auth", {}) == auth:
        return
    log = cluster.nodes[number].log
    reloads = log.read_bytes().count(b"configuration reloaded")
    cluster.options["auth"] = auth
    cluster.write_config(cluster.config)
    os.kill(cluster.pid(number), signal.SIGHUP)
    cluster.wait_until(lambda: log.read_bytes().count(b"configuration reloaded") > reloads, "the node has reloaded")


async def measure(cluster: Cluster, switch_path: Path, options: argparse.Namespace) -> dict[Variant, list[float]]:
    """Returns the leader's CPU time per request, for each variant and round."""
    leader = cluster.wait_leader()
    writers = [await connect_writer(cluster.endpoint(leader), number) for number in range(options.writers)]
    times_us: dict[Variant, list[float]] = {variant: [] for name in options.names for variant in COMPARISONS[name]}
    rng = random.Random(0)
    with switch_path.open("r+b") as switch:
        for _ in range(1 + options.rounds):
            for variant in rng.sample(list(times_us), len(times_us)):
                configure_audit(cluster, leader, variant.audit)
                os.pwrite(switch.fileno(), bytes([not variant.has_fast_paths]), 0)
                await asyncio.gather(*(writer.run(variant.load, 1) for writer in writers))
                started_s = process_cpu_s(cluster.pid(leader))
                await asyncio.gather(*(writer.run(variant.load, options.repeats) for writer in writers))
                await asyncio.sleep(0.02)  # the audit log is written after the responses
                used_s = process_cpu_s(cluster.pid(leader)) - started_s
                times_us[variant].append(1e6 * used_s / (2 * options.repeats * len(writers)))
    for writer in writers:
        writer.connection.abort()
    if cluster.wait_leader() != leader:
        raise SystemExit("the leader changed during the measurement")
    return {variant: times[1:] for variant, times in times_us.items()}  # the first round warms up


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(COMPARISONS), metavar="COMPARISON", help="default: all")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--writers", type=int, default=64, help="concurrent requests (default: %(default)s)")
    parser.add_argument("--repeats", type=int, default=10, help="pairs of requests per writer and block")
    options = parser.parse_args()
    if unknown := set(options.names) - set(COMPARISONS):
        parser.error(f"{min(unknown)!r} is not one of {', '.join(COMPARISONS)}")
    if min(options.rounds, options.writers, options.repeats) < 1:
        parser.error("--rounds, --writers and --repeats must be positive")
    with tempfile.TemporaryDirectory() as directory:
        switch_path = Path(directory, "switch")
        switch_path.write_bytes(b"\0")
        Path(directory, "sitecustomize.py").write_text(
            f"from tests.benchmarks.flow_requests import install_switch\ninstall_switch({str(switch_path)!r})\n"
        )
        python_path = os.pathsep.join((directory, str(Path(__file__).parents[2])))
        with Cluster(Path(directory, "nodes"), environment={"PYTHONPATH": python_path}) as cluster:
            cluster.start()
            cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
            times_us = asyncio.run(measure(cluster, switch_path, options))
    print(f"{'':12} {'ratio':>6} {'range':>13}   µs per request")
    for name in options.names:
        times, baseline = (times_us[variant] for variant in COMPARISONS[name])
        ratios = list(map(truediv, times, baseline))
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{name:12} {median(ratios):6.2f} {spread:>13}   {median(times):.0f}, against {median(baseline):.0f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
