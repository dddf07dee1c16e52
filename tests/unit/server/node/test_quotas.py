"""Tests which commands a node accepts when its state or disk is full."""

from collections.abc import Callable
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from rocinante import limits
from rocinante.config import ClusterConfig, FlowOptions, NodeConfig
from rocinante.config.model import IngressLimits
from rocinante.errors import ResourceExhausted
from rocinante.flows import FlowRecord, packed
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.session import StatusKind
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.raft.types import Impairment
from rocinante.server.node import constants as node_constants
from rocinante.server.node.requests.admission import AdmissionControl
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.state import command
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.storage import NodeStorage
from rocinante.storage.engine import MemoryLog, MemorySnapshotStore
from rocinante.tables import constants as table_constants
from rocinante.tables.flow_commands import encode_put
from rocinante.tools.bench.payloads import BatchGenerator, FlowKind
from tests.support.status_records import make_session, make_status
from tests.unit.raft.harness import InMemoryCluster
from tests.unit.state.harness import Driver

CONFIG = ClusterConfig("test", (NodeConfig("node1", "127.0.0.1", 35001, 8001),))
RESERVE_BYTES = CONFIG.storage.disk_reserve_bytes
PUT = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"1"))
DELETE = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k"))
READ = pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))
TRUE_COMPARE = pb.Compare(key=b"k", target=pb.Compare.VERSION, result=pb.Compare.EQUAL, version=0)
FALSE_COMPARE = pb.Compare(key=b"k", target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0)


class FakeStorage(NodeStorage):
    free_bytes: int | None = None
    inodes: tuple[int, int] | None = None

    def disk_free_bytes(self) -> int | None:
        return self.free_bytes

    def disk_inodes(self) -> tuple[int, int] | None:
        return self.inodes


def make_quotas(
    *,
    free_bytes: int | None = None,
    inodes: tuple[int, int] | None = None,
    key_bytes: int = IngressLimits().key_bytes,
) -> QuotaManager:
    disk = FakeStorage(MemoryLog(), MemorySnapshotStore())
    disk.free_bytes, disk.inodes = free_bytes, inodes
    quotas = QuotaManager(
        AdmissionControl(replace(CONFIG, limits=IngressLimits(key_bytes=key_bytes))), disk, StateMachine()
    )
    quotas.refresh_usage()
    return quotas


def is_accepted(quotas: QuotaManager, kind: CommandKind, body: bytes = b"") -> bool:
    try:
        quotas.check_command(kind, body)
    except ResourceExhausted:
        return False
    return True


TRANSACTIONS = [
    (pb.TxnRequest(success=[DELETE]), True),
    (pb.TxnRequest(success=[READ, DELETE], failure=[DELETE]), True),
    (pb.TxnRequest(success=[PUT]), False),
    (pb.TxnRequest(success=[DELETE, PUT]), False),
    (pb.TxnRequest(compare=[TRUE_COMPARE], success=[DELETE], failure=[PUT]), True),
    (pb.TxnRequest(compare=[FALSE_COMPARE], success=[DELETE], failure=[PUT]), False),
    (pb.TxnRequest(compare=[FALSE_COMPARE], success=[PUT], failure=[DELETE]), True),
    (pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(success=[DELETE]))]), True),
    (pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(compare=[FALSE_COMPARE], failure=[PUT]))]), False),
]


@pytest.mark.parametrize(("txn", "accepted"), TRANSACTIONS)
@pytest.mark.parametrize("full", [{"key_bytes": 0}, {"free_bytes": RESERVE_BYTES - 1}], ids=["keys", "disk"])
def test_over_quota_accepts_transaction_branch_without_puts(
    full: dict[str, Any], txn: pb.TxnRequest, accepted: bool
) -> None:
    assert is_accepted(make_quotas(**full), CommandKind.KV_TXN, txn.SerializeToString()) is accepted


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
def test_nearly_full_disk_accepts_only_deletes(
    free_bytes: int | None, inodes: tuple[int, int] | None, puts: bool, deletes: bool
) -> None:
    quotas = make_quotas(free_bytes=free_bytes, inodes=inodes)
    assert [is_accepted(quotas, kind) for kind in (CommandKind.KV_PUT, CommandKind.FLOW_PUT)] == [puts] * 2
    recovery_kinds = (
        CommandKind.KV_DELETE,
        CommandKind.KV_COMPACT,
        CommandKind.FLOW_DELETE,
        CommandKind.FLOW_DELETE_WHERE,
        CommandKind.SESSION_OPEN,
    )
    assert [is_accepted(quotas, kind) for kind in recovery_kinds] == [deletes] * len(recovery_kinds)
    forwarded = [command.encode_command(kind, 5, 1, 0, b"") for kind in (CommandKind.KV_DELETE, CommandKind.KV_PUT)]
    assert (not quotas.check_forwarded_commands(forwarded), not quotas.check_forwarded_commands(forwarded[:1])) == (
        puts,
        deletes,
    )
    alarm_suffix = {(True, True): "", (False, True): "except for deletes", (False, False): "including deletes"}
    assert "".join(quotas.alarms).rpartition(", ")[2] == alarm_suffix[puts, deletes]


def test_quota_error_matches_etcd_message() -> None:
    with pytest.raises(ResourceExhausted) as caught:
        make_quotas(key_bytes=0).check_command(CommandKind.KV_PUT, b"")
    assert caught.value.message == "etcdserver: mvcc: database space exceeded"


@pytest.mark.parametrize("pack", [bytes, packed])
@pytest.mark.parametrize("max_records", [1_000, 20_000])
def test_flow_table_never_exceeds_max_records(max_records: int, pack: Callable[[bytes], bytes]) -> None:
    """The limit also holds if the table was nearly empty when the quotas were last refreshed."""
    state = StateMachine()
    quotas = QuotaManager(
        AdmissionControl(replace(CONFIG, flows=FlowOptions(max_records=max_records))),
        FakeStorage(MemoryLog(), MemorySnapshotStore()),
        state,
    )
    quotas.refresh_usage()
    generator = BatchGenerator(FlowKind.IPV4, 250, zone=1, deadline_ms=10**13, updated_ms=10**12)
    bodies = [encode_put("dc1", pack(generator.build_batch(first, 1))) for first in range(0, 2 * max_records, 250)]
    for index, body in enumerate(bodies, 1):
        if is_accepted(quotas, CommandKind.FLOW_PUT, body):
            state.apply(index, 1, command.encode_framed_command(CommandKind.FLOW_PUT, 0, 0, 0, body))
    assert state.count_flow_records() == max_records
    assert is_accepted(quotas, CommandKind.FLOW_PUT, bodies[0]), "updates must still be accepted"


def test_table_that_has_filled_since_the_last_refresh_accepts_no_new_flow() -> None:
    """The batch that fills it was in flight during the refresh, or came from another node."""
    state = StateMachine()
    admission = AdmissionControl(replace(CONFIG, flows=FlowOptions(max_records=1000)))
    quotas = QuotaManager(admission, FakeStorage(MemoryLog(), MemorySnapshotStore()), state)
    quotas.refresh_usage()
    batch = BatchGenerator(FlowKind.IPV4, 1000, zone=1, deadline_ms=10**13, updated_ms=10**12).build_batch(0, 1)
    state.apply(1, 1, command.encode_framed_command(CommandKind.FLOW_PUT, 0, 0, 0, encode_put("dc1", batch)))
    batch = BatchGenerator(FlowKind.IPV4, 1, zone=2, deadline_ms=10**13, updated_ms=10**12).build_batch(0, 1)
    assert not quotas.has_flow_capacity(len(batch))
    assert not is_accepted(quotas, CommandKind.FLOW_PUT, encode_put("dc1", batch))


def test_max_log_to_state_size_ratio_depends_on_free_disk_space(monkeypatch: pytest.MonkeyPatch) -> None:
    def log_ratio(free_bytes: int | None) -> float:
        return make_quotas(free_bytes=free_bytes).max_log_to_state_ratio(limits.MIB)

    assert log_ratio(None) == node_constants.SNAPSHOT_LOG_RATIO_LOW_SPACE, "the whole log is in memory"
    monkeypatch.setattr(MemoryLog, "entry_cache_bytes", 64)
    assert log_ratio(None) == log_ratio(RESERVE_BYTES + limits.MIB) == node_constants.SNAPSHOT_LOG_RATIO
    assert log_ratio(RESERVE_BYTES + limits.MIB - 1) == node_constants.SNAPSHOT_LOG_RATIO_LOW_SPACE


@pytest.mark.parametrize("follower", Impairment)
@pytest.mark.parametrize(
    ("free_bytes", "own"),
    [(RESERVE_BYTES, Impairment.HEALTHY), (RESERVE_BYTES - 1, Impairment.NO_WRITES), (1, Impairment.NO_DELETES)],
)
def test_leader_applies_the_limit_of_the_fullest_disk_in_its_quorum(free_bytes, own, follower) -> None:
    quotas = make_quotas(free_bytes=free_bytes)
    quotas.set_quorum_impairments({2: follower}, str)
    assert quotas.disk_impairment is own
    for kind in (CommandKind.KV_PUT, CommandKind.FLOW_PUT, CommandKind.STICK_PUT, CommandKind.LINK_IMPORT):
        assert is_accepted(quotas, kind) == (max(own, follower) < Impairment.NO_WRITES)
    assert is_accepted(quotas, CommandKind.FLOW_DELETE) == (max(own, follower) < Impairment.NO_DELETES)


@pytest.mark.parametrize("states", list(product(("healthy", "low", "down"), repeat=3)), ids="-".join)
def test_cluster_accepts_growing_writes_only_if_a_majority_has_space(states) -> None:
    quotas = {n: make_quotas(free_bytes=RESERVE_BYTES - (state == "low")) for n, state in enumerate(states, 1)}
    cluster = InMemoryCluster(range(1, 4))
    cluster.elect(1)
    for number, node in cluster.nodes.items():
        node.raft.impairment = quotas[number].disk_impairment
        node.raft.peer_impairments = {peer: quotas[peer].disk_impairment for peer in quotas}
        if states[number - 1] == "down":
            cluster.network.isolate(number, tuple(quotas.keys() - {number}))
    cluster.tick(100)
    leader = cluster.leader
    if states.count("down") >= 2:
        assert leader is None
        return
    leader_quotas = quotas[leader.id]
    leader_quotas.set_quorum_impairments(leader.raft.role_state.find_quorum_impairments(), str)
    assert is_accepted(leader_quotas, CommandKind.FLOW_PUT) == (states.count("healthy") >= 2)
    assert is_accepted(leader_quotas, CommandKind.FLOW_DELETE)
    index, _ = leader.raft.propose(b"deletion")
    cluster.stabilize()
    assert leader.machine.data == [(index, b"deletion")]


@pytest.mark.parametrize("options", [FlowOptions(max_records=0), FlowOptions(max_bytes=0)], ids=["records", "bytes"])
def test_full_flow_table_accepts_status_records_within_reserves(options: FlowOptions, monkeypatch) -> None:
    monkeypatch.setattr(table_constants, "STATUS_RESERVE_RECORDS", 3)
    driver = Driver()
    storage = FakeStorage(MemoryLog(), MemorySnapshotStore())
    quotas = QuotaManager(AdmissionControl(replace(CONFIG, flows=options)), storage, driver.machine)
    quotas.refresh_usage()

    def write(*records: FlowRecord) -> bool:
        body = encode_put("dc1", encode_single_batch(records))
        return is_accepted(quotas, CommandKind.FLOW_PUT, body) and bool(driver.do(CommandKind.FLOW_PUT, body))

    assert not write(make_session(0))
    assert not write(make_status(0), make_session(0))
    assert write(make_status(0, StatusKind.REPORT), make_status(0, StatusKind.VOTES))
    assert not write(make_status(1), make_status(2))
    assert write(make_status(0, StatusKind.VERDICT))
    assert not write(make_status(1)), "the reserve is used up"
    assert write(make_status(0, data=b"a longer report"))
    assert write(*(make_status(number, StatusKind.INTENT) for number in range(3)))
    assert not write(make_status(3, StatusKind.INTENT))


def test_status_records_beyond_reserve_cannot_grow_past_max_bytes(monkeypatch) -> None:
    monkeypatch.setattr(table_constants, "STATUS_RESERVE_RECORDS", 1)
    driver = Driver()
    driver.do(CommandKind.FLOW_PUT, encode_put("dc1", encode_single_batch([make_status(0), make_status(1)])))
    storage = FakeStorage(MemoryLog(), MemorySnapshotStore())
    quotas = QuotaManager(AdmissionControl(replace(CONFIG, flows=FlowOptions(max_bytes=0))), storage, driver.machine)
    body = encode_put("dc1", encode_single_batch([make_status(0, data=bytes(1000))]))
    assert not is_accepted(quotas, CommandKind.FLOW_PUT, body)
