"""Balancers that use only grpcio and generated stubs: `stock_client.py ENDPOINT BALANCERS FORM`.

FORM is `flows` for protobuf objects or `batch` for encoded records. Each line of input is a JSON list with a duration
and a rate. The program then claims flows that arrive as a Poisson process, and prints their number. Like a simulated
balancer, each has its own connection and one request in flight."""

import asyncio
import importlib
import itertools
import json
import random
import struct
import sys
import time
from typing import Any, Final

import grpc

cluster_pb2, cluster_pb2_grpc, pb, flow_pb2_grpc = (
    importlib.import_module(f"rocinante.v1.{name}")  # generated for each run
    for name in ("cluster_pb2", "cluster_pb2_grpc", "flow_pb2", "flow_pb2_grpc")
)

_SERVICE: Final = bytes((10, 99, 77, 7))
_CLAIM: Final = {"if_absent": True, "if_unassigned": True, "fields": ["backend"], "ttl_ms": 900_000}
_BATCH_HEADER: Final = struct.Struct(">4sBB2xI")
_RECORD: Final = struct.Struct(">2xBB4s4sHH20xH34x4sH12x")
_REVERSED_WITH_BACKEND: Final = 0x21
_TIMEOUT_S: Final = 60
Flow = tuple[bytes, int, bytes]
"""The client's address and port, and the backend's address."""


def encode_objects(flows: list[Flow]) -> dict[str, Any]:
    service = pb.Endpoint(address=_SERVICE, port=443)
    records = [
        pb.FlowRecord(
            original=pb.Tuple(protocol=6, source=pb.Endpoint(address=client, port=port), destination=service),
            backend=pb.Endpoint(address=backend, port=8443),
        )
        for client, port, backend in flows
    ]
    return {"flows": records}


def encode_batch(flows: list[Flow]) -> dict[str, Any]:
    records = (
        _RECORD.pack(4, 6, _SERVICE, client, 443, port, _REVERSED_WITH_BACKEND, backend, 8443)
        for client, port, backend in flows
    )
    return {"batch": _BATCH_HEADER.pack(b"RFB1", 1, 1, len(flows)) + b"".join(records)}


async def run_balancer(endpoint: str, form: str, queue: asyncio.Queue[Flow]) -> None:
    encode = {"flows": encode_objects, "batch": encode_batch}[form]
    async with grpc.aio.insecure_channel(endpoint, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        cluster = cluster_pb2_grpc.ClusterStub(channel)
        session = (await cluster.OpenSession(cluster_pb2.OpenSessionRequest(), timeout=_TIMEOUT_S)).session
        stream = flow_pb2_grpc.FlowStub(channel).Write()
        for seq in itertools.count(1):
            flows = [await queue.get(), *(queue.get_nowait() for _ in range(queue.qsize()))]
            update = pb.UpdateFlowsRequest(**encode(flows), **_CLAIM)
            await stream.write(pb.WriteFlowsRequest(session=session, seq=seq, ack=seq, update=update))
            if (response := await stream.read()).update.records != len(flows):
                raise RuntimeError(f"a claim failed: {response}")
            for _ in flows:
                queue.task_done()


async def offer_flows(queues: list[asyncio.Queue[Flow]], seconds: float, rate: float) -> int:
    started_s = time.monotonic()
    flows, arrival_s = 0, 0.0
    while arrival_s < seconds:
        if (wait_s := started_s + arrival_s - time.monotonic()) > 0:
            await asyncio.sleep(wait_s)
        client = random.randrange(1 << 31, 1 << 32).to_bytes(4)
        backend = bytes((10, 0, 0, random.randint(1, 100)))
        random.choice(queues).put_nowait((client, random.randrange(1 << 15, 1 << 16), backend))
        flows += 1
        arrival_s += random.expovariate(rate)
    for queue in queues:
        await queue.join()
    return flows


async def main() -> None:
    endpoint, balancers, form = sys.argv[1:]
    queues: list[asyncio.Queue[Flow]] = [asyncio.Queue() for _ in range(int(balancers))]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run_balancer(endpoint, form, queue)) for queue in queues]
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(await offer_flows(queues, *json.loads(line)), flush=True)
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main())
