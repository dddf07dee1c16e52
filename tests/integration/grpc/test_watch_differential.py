"""Runs the same writes and watches against the server and a real etcd. A client must get the same events and be able to
resume in the same way."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rocinante import limits
from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import Wire
from tests.integration.grpc.watch_client import WatchClient, delete, put
from tests.support.local_node import LocalNode
from tests.support.tools import requires

pytestmark = requires("etcd")

LARGE = bytes(100 * limits.KIB)
ALL = {"key": b"k", "range_end": b"l"}
Told = list[tuple[int, int, bytes]]


@pytest.fixture(autouse=True)
def short_history(node: LocalNode) -> None:
    node.watch_events_max = 20


def events_of(answer: pb.WatchResponse) -> Told:
    return [(event.type, event.kv.mod_revision, event.kv.key) for event in answer.events]


def transact(wire: Wire, keys: int) -> None:
    operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%02d" % n, value=LARGE)) for n in range(keys)]
    wire.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)


def delete_many(wire: Wire, keys: int) -> None:
    for first in range(0, keys, 100):
        operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%099d" % (first + n))) for n in range(100)]
        wire.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)
    delete(wire, b"k", b"l")


def one_large_transaction(wire: Wire) -> object:
    """Returns the first response, which must hold the entire transaction so that a client that resumes after it misses
    nothing."""
    watching = WatchClient(wire)
    watching.create(**ALL)
    transact(wire, 8)
    answer = watching.next()
    watching.end()
    return events_of(answer), answer.header.revision, answer.fragment


def one_large_transaction_from_the_history(wire: Wire) -> object:
    transact(wire, 8)
    watching = WatchClient(wire)
    watching.create(**ALL, start_revision=2)
    answer = watching.next()
    watching.end()
    return events_of(answer), answer.header.revision, answer.fragment


def a_range_deleted_at_once(wire: Wire) -> object:
    delete_many(wire, 4_000)
    watching = WatchClient(wire)
    watching.create(**ALL, start_revision=42)
    answer = watching.next()
    watching.end()
    return len(answer.events), events_of(answer)


def going_on_behind_the_header(wire: Wire) -> object:
    """Reconnects after every response and resumes after the header's revision, as npm's etcd3 client does."""
    for number in range(20):
        put(wire, b"k%02d" % number, LARGE)
    told: Told = []
    start = 2
    while len(told) < 20:
        watching = WatchClient(wire)
        watching.create(**ALL, start_revision=start)
        answer = watching.next()
        watching.end()
        told += events_of(answer)
        start = answer.header.revision + 1
    return told, start


@pytest.mark.parametrize(
    "scenario",
    [
        one_large_transaction,
        one_large_transaction_from_the_history,
        a_range_deleted_at_once,
        going_on_behind_the_header,
    ],
)
def test_a_client_is_told_what_etcd_tells(both: list[Wire], scenario: Callable[[Wire], object]) -> None:
    ours, theirs = (scenario(wire) for wire in both)
    assert ours == theirs
