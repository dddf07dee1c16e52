"""Compares a node's CPU time for flows as protobuf objects and as batches: `python -m tests.benchmarks.flow_objects`.

Each round starts one node per form. It claims new flows in requests of 1,000, and then reads them as snapshots."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from statistics import median

import grpc

from rocinante.flows import Backend, FlowRecord, FlowTuple, encode_batch
from rocinante.formats.flow_messages import record_to_message
from rocinante.pb.v1 import flow_pb2 as pb
from tests.benchmarks.systems import RocinanteCluster

REQUEST_FLOWS = 1_000
SNAPSHOTS = 5


def build_claims(flows, *, as_objects):
    for start in range(0, flows, REQUEST_FLOWS):
        records = [
            FlowRecord(
                FlowTuple(0, 6, number.to_bytes(4), 0, b"\xc6\x33\x64\7", 443), backend=Backend(b"\12\0\0\5", 80)
            )
            for number in range(start, min(flows, start + REQUEST_FLOWS))
        ]
        content = {"flows": map(record_to_message, records)} if as_objects else {"batch": encode_batch(records)[0]}
        request = pb.UpdateFlowsRequest(
            if_absent=True, if_unassigned=True, fields=["backend"], ttl_ms=600_000, **content
        )
        yield request.SerializeToString()


def measure_us(claims, flows, *, as_objects):
    """Returns the node's CPU time per flow, for claims and for snapshots."""
    with (
        tempfile.TemporaryDirectory() as directory,
        RocinanteCluster(Path(directory), nodes=1) as node,
        grpc.insecure_channel(node.endpoints()[0]) as channel,
    ):
        update = channel.unary_unary("/rocinante.v1.Flow/Update", None, pb.UpdateFlowsResponse.FromString)
        watch = channel.unary_stream("/rocinante.v1.Flow/Watch", None, pb.WatchFlowsResponse.FromString)
        started_s = node.total_cpu_s()
        assert sum(update(claim).records for claim in claims) == flows
        claimed_s = node.total_cpu_s()
        for _ in range(SNAPSHOTS):
            call = watch(pb.WatchFlowsRequest(snapshot=True, pieces=True, batches=not as_objects).SerializeToString())
            next(response for response in call if response.state == response.SNAPSHOT_DONE)
            call.cancel()
        snapshot_s = (node.total_cpu_s() - claimed_s) / SNAPSHOTS
    return {"claim": 1e6 * (claimed_s - started_s) / flows, "snapshot": 1e6 * snapshot_s / flows}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--flows", type=int, default=100_000)
    options = parser.parse_args()
    claims = {form: list(build_claims(options.flows, as_objects=form)) for form in (True, False)}
    ratios = {"claim": [], "snapshot": []}
    for _ in range(options.rounds):
        objects, batches = (measure_us(requests, options.flows, as_objects=form) for form, requests in claims.items())
        for name, values in ratios.items():
            values.append(objects[name] / batches[name])
            print(f"{name}: {objects[name]:.2f} µs per flow as objects, {batches[name]:.2f} µs in batches")
    print("median ratios:", ", ".join(f"{name} {median(values):.1f}" for name, values in ratios.items()))


if __name__ == "__main__":
    main()
