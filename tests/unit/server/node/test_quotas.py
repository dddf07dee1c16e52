"""Tests which commands a node accepts when its state or disk is full."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from rocinante import limits
from rocinante.config import ClusterConfig, Controller, FlowOptions
from rocinante.config.model import IngressLimits
from rocinante.errors import ResourceExhausted
from rocinante.flows import packed
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.node import bounds as node_bounds
from rocinante.server.node.requests.admission import Admission
from rocinante.server.node.requests.quotas import Quotas
from rocinante.state import command
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.storage import Engine
from rocinante.storage.engine import MemoryLog, MemorySnapshots
from rocinante.tables.flow_commands import encode_put
from rocinante.tools.bench.payloads import FlowKind, Pattern

CONFIG = ClusterConfig("test", (Controller("node1", "127.0.0.1", 35001, 8001),))
RESERVE_BYTES = CONFIG.storage.disk_reserve_bytes
PUT = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"1"))
DELETE = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k"))
READ = pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))
HOLDS = pb.Compare(key=b"k", target=pb.Compare.VERSION, result=pb.Compare.EQUAL, version=0)
FAILS = pb.Compare(key=b"k", target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0)


class Disk(Engine):
    free_bytes: int | None = None
    inodes: tuple[int, int] | None = None

    def disk_free_bytes(self) -> int | None:
        return self.free_bytes

    def disk_inodes(self) -> tuple[int, int] | None:
        return self.inodes


def room_with(
    *,
    free_bytes: int | None = None,
    inodes: tuple[int, int] | None = None,
    key_bytes: int = IngressLimits().key_bytes,
) -> Quotas:
    disk = Disk(MemoryLog(), MemorySnapshots())
    disk.free_bytes, disk.inodes = free_bytes, inodes
    room = Quotas(Admission(replace(CONFIG, limits=IngressLimits(key_bytes=key_bytes))), disk, StateMachine())
    room.look()
    return room


def takes(room: Quotas, kind: Kind, body: bytes = b"") -> bool:
    try:
        room.check(kind, body)
    except ResourceExhausted:
        return False
    return True


TRANSACTIONS = [
    (pb.TxnRequest(success=[DELETE]), True),
    (pb.TxnRequest(success=[READ, DELETE], failure=[DELETE]), True),
    (pb.TxnRequest(success=[PUT]), False),
    (pb.TxnRequest(success=[DELETE, PUT]), False),
    (pb.TxnRequest(compare=[HOLDS], success=[DELETE], failure=[PUT]), True),
    (pb.TxnRequest(compare=[FAILS], success=[DELETE], failure=[PUT]), False),
    (pb.TxnRequest(compare=[FAILS], success=[PUT], failure=[DELETE]), True),
    (pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(success=[DELETE]))]), True),
    (pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(compare=[FAILS], failure=[PUT]))]), False),
]


@pytest.mark.parametrize(("txn", "taken"), TRANSACTIONS)
@pytest.mark.parametrize("full", [{"key_bytes": 0}, {"free_bytes": RESERVE_BYTES - 1}], ids=["keys", "disk"])
def test_a_transaction_is_taken_where_its_chosen_branch_puts_nothing(
    full: dict[str, Any], txn: pb.TxnRequest, taken: bool
) -> None:
    assert takes(room_with(**full), Kind.KV_TXN, txn.SerializeToString()) is taken


@pytest.mark.parametrize(
    ("free_bytes", "inodes", "puts", "deletes"),
    [
        (None, None, True, True),
        (RESERVE_BYTES, None, True, True),
        (RESERVE_BYTES - 1, None, False, True),
        (64 * limits.MIB, None, False, True),
        (64 * limits.MIB - 1, None, False, False),
        (64 * limits.MIB - 1, (10**6, 10**6), False, False),
        (RESERVE_BYTES, (1_000, 10**6), True, True),
        (RESERVE_BYTES, (999, 10**6), False, True),
        (RESERVE_BYTES, (499, 10**6), False, False),
        (RESERVE_BYTES, (15, 150), True, True),
        (RESERVE_BYTES, (14, 150), False, True),
    ],
)
def test_a_disk_that_is_nearly_full_has_room_for_the_way_out(
    free_bytes: int | None, inodes: tuple[int, int] | None, puts: bool, deletes: bool
) -> None:
    room = room_with(free_bytes=free_bytes, inodes=inodes)
    assert [takes(room, kind) for kind in (Kind.KV_PUT, Kind.FLOW_PUT)] == [puts] * 2
    way_out = (Kind.KV_DELETE, Kind.KV_COMPACT, Kind.FLOW_DELETE, Kind.FLOW_DELETE_WHERE, Kind.SESSION_OPEN)
    assert [takes(room, kind) for kind in way_out] == [deletes] * len(way_out)
    forwarded = [command.encode(kind, 5, 1, 0, b"") for kind in (Kind.KV_DELETE, Kind.KV_PUT)]
    assert (not room.refusal_of(forwarded), not room.refusal_of(forwarded[:1])) == (puts, deletes)
    says = {(True, True): "", (False, True): "except for deletes", (False, False): "including deletes"}
    assert "".join(room.alarms).rpartition(", ")[2] == says[puts, deletes]


def test_etcds_clients_know_the_refusal_by_its_whole_text() -> None:
    with pytest.raises(ResourceExhausted) as refusal:
        room_with(key_bytes=0).check(Kind.KV_PUT, b"")
    assert refusal.value.message == "etcdserver: mvcc: database space exceeded"


@pytest.mark.parametrize("pack", [bytes, packed])
@pytest.mark.parametrize("most", [1_000, 20_000])
def test_a_table_of_flows_takes_no_more_than_it_may(most: int, pack: Callable[[bytes], bytes]) -> None:
    """The limit also holds if the table was nearly empty when the quotas were last refreshed."""
    state = StateMachine()
    room = Quotas(
        Admission(replace(CONFIG, flows=FlowOptions(max_records=most))), Disk(MemoryLog(), MemorySnapshots()), state
    )
    room.look()
    made = Pattern(FlowKind.IPV4, 250, zone=1, deadline_ms=10**13, updated_ms=10**12)
    bodies = [encode_put("dc1", pack(made.batch(first, 1))) for first in range(0, 2 * most, 250)]
    for index, body in enumerate(bodies, 1):
        if takes(room, Kind.FLOW_PUT, body):
            state.apply(index, 1, command.framed(Kind.FLOW_PUT, 0, 0, 0, body))
    assert state.flows_count() == most
    assert takes(room, Kind.FLOW_PUT, bodies[0]), "updates must still be accepted"


def test_the_log_may_grow_where_the_disk_has_room_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def share(free_bytes: int | None) -> float:
        return room_with(free_bytes=free_bytes).log_share(limits.MIB)

    assert share(None) == node_bounds.COMPACT_SHARE_NARROW, "the whole log is in memory"
    monkeypatch.setattr(MemoryLog, "held_bytes", 64)
    assert share(None) == share(RESERVE_BYTES + limits.MIB) == node_bounds.COMPACT_SHARE
    assert share(RESERVE_BYTES + limits.MIB - 1) == node_bounds.COMPACT_SHARE_NARROW
