"""Tests that the third-party aetcd client works in the same process as the server, without its `etcdserverpb` messages
clashing with ours.

aetcd registers the same message names in protobuf's default descriptor pool, while ours are in a separate pool
(rocinante/pb/pool.py)."""

import asyncio
from typing import Any

import pytest
from google.protobuf import descriptor_pool

from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.pool import POOL
from rocinante.server.api.grpc.server import GrpcServer

aetcd: Any = pytest.importorskip("aetcd", reason="aetcd is a development dependency (pip install aetcd)")
WAIT_S = 60.0


def test_protobuf_descriptors_do_not_conflict_with_aetcd() -> None:
    aetcd_descriptor = descriptor_pool.Default().FindMessageTypeByName("etcdserverpb.PutRequest")
    our_descriptor = POOL.FindMessageTypeByName("etcdserverpb.PutRequest")
    assert aetcd_descriptor is not our_descriptor
    assert rpc_pb2.PutRequest.DESCRIPTOR is our_descriptor
    request = rpc_pb2.PutRequest(key=b"k", value=b"v", prev_kv=True)
    message = aetcd.rpc.PutRequest.FromString(request.SerializeToString())
    assert (message.key, message.value, message.prev_kv) == (b"k", b"v", True)


def test_aetcd_writes_reads_and_watches(server: GrpcServer) -> None:
    async def scenario() -> None:
        async with aetcd.Client(host="127.0.0.1", port=server.port) as client, asyncio.timeout(WAIT_S):
            watch = await client.watch(b"k")
            await client.put(b"k", b"1")
            succeeded, _ = await client.transaction(
                compare=[client.transactions.value(b"k") == b"1"],
                success=[client.transactions.put(b"k", b"2")],
                failure=[],
            )
            assert (succeeded, (await client.get(b"k")).value) == (True, b"2")
            async for event in watch:
                if event.kv.value == b"2":
                    await watch.cancel()
                    break
            with pytest.raises(Exception, match="key is not provided"):
                await client.put(b"", b"v")

    asyncio.run(scenario())
