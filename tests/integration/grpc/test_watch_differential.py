"""Runs the same writes and watches against the server and a real etcd. A client must get the same events and be able to
resume in the same way."""

from collections.abc import Callable

import pytest

from rocinante import limits
from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.watch_client import WatchClient, delete, put
from tests.support.local_node import LocalNode
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("etcd")]

LARGE_VALUE = bytes(100 * limits.KIB)
WATCH_RANGE = {"key": b"k", "range_end": b"l"}
Events = list[tuple[int, int, bytes]]


@pytest.fixture(autouse=True)
def short_history(node: LocalNode) -> None:
    node.watch_events_max = 20


def extract_events(response: pb.WatchResponse) -> Events:
    return [(event.type, event.kv.mod_revision, event.kv.key) for event in response.events]


def put_large_txn(grpc_client: RawGrpcClient, keys: int) -> None:
    operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%02d" % n, value=LARGE_VALUE)) for n in range(keys)]
    grpc_client.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)


def put_and_delete_keys(grpc_client: RawGrpcClient, keys: int) -> None:
    for first in range(0, keys, 100):
        operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%099d" % (first + n))) for n in range(100)]
        grpc_client.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)
    delete(grpc_client, b"k", b"l")


def watch_large_txn(grpc_client: RawGrpcClient) -> object:
    """Returns the first response, which must hold the entire transaction so that a client that resumes after it misses
    nothing."""
    watch_client = WatchClient(grpc_client)
    watch_client.create(**WATCH_RANGE)
    put_large_txn(grpc_client, 8)
    response = watch_client.next()
    watch_client.end()
    return extract_events(response), response.header.revision, response.fragment


def watch_large_txn_from_history(grpc_client: RawGrpcClient) -> object:
    put_large_txn(grpc_client, 8)
    watch_client = WatchClient(grpc_client)
    watch_client.create(**WATCH_RANGE, start_revision=2)
    response = watch_client.next()
    watch_client.end()
    return extract_events(response), response.header.revision, response.fragment


def watch_large_range_delete(grpc_client: RawGrpcClient) -> object:
    put_and_delete_keys(grpc_client, 4_000)
    watch_client = WatchClient(grpc_client)
    watch_client.create(**WATCH_RANGE, start_revision=42)
    response = watch_client.next()
    watch_client.end()
    return len(response.events), extract_events(response)


def resume_after_header_revision(grpc_client: RawGrpcClient) -> object:
    """Reconnects after every response and resumes after the header's revision, as npm's etcd3 client does."""
    for number in range(20):
        put(grpc_client, b"k%02d" % number, LARGE_VALUE)
    events: Events = []
    start = 2
    while len(events) < 20:
        watch_client = WatchClient(grpc_client)
        watch_client.create(**WATCH_RANGE, start_revision=start)
        response = watch_client.next()
        watch_client.end()
        events += extract_events(response)
        start = response.header.revision + 1
    return events, start


@pytest.mark.parametrize(
    "scenario",
    [
        watch_large_txn,
        watch_large_txn_from_history,
        watch_large_range_delete,
        resume_after_header_revision,
    ],
)
def test_watch_responses_match_etcd(
    both_clients: list[RawGrpcClient], scenario: Callable[[RawGrpcClient], object]
) -> None:
    ours, theirs = (scenario(grpc_client) for grpc_client in both_clients)
    assert ours == theirs
