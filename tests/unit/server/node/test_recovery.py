"""Tests when a node that lost its data may vote again (server/node/consensus/recovery.py), with a real Raft core and
simulated peer reports."""

from pathlib import Path
from random import Random

import pytest

from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import NONE, Message, MessageType, RaftRole
from rocinante.server.node.consensus.history import NO_HISTORY, UNNAMED_HISTORY, HistoryFile, HistoryGuard
from rocinante.server.node.consensus.recovery import CatchUpMarker, DataLossRecovery
from tests.unit.raft.harness import FakeDisk, InMemoryCluster, InMemoryNode


def make_history(history=NO_HISTORY):
    return HistoryGuard(HistoryFile(None), history)


def make_recovery(core, marker, history, base=(1, 1)):
    recovery = DataLossRecovery(
        core,
        marker,
        history,
        active=True,
        rng=Random(1),
        describe_peer="node{}".format,
        on_done=lambda: None,
        base=base,
    )
    recovery.check_progress()
    return recovery


class WipedNode:
    """Node 3 of a cluster led by node 1, restarted after losing its disk. It has only the bootstrap snapshot at index
    1."""

    def __init__(self, path: Path, size: int = 3) -> None:
        self.cluster = InMemoryCluster(range(1, size + 1), index=1)
        self.leader = self.cluster.elect(1)
        for data in (b"a", b"b", b"c"):
            self.leader.raft.propose(data)
        self.cluster.stabilize()
        lost = self.cluster.nodes[3].disk
        self.cluster.nodes[3].disk = FakeDisk(snapshot=lost.snapshot._replace(), content=lost.content)
        self.cluster.nodes[3].disk.hard_state = lost.hard_state._replace(term=1, vote=0, commit=1)
        self.node: InMemoryNode = self.cluster.restart(3)
        self.marker = CatchUpMarker(path / "CATCHING-UP")
        self.marker.write()
        self.history = make_history()
        self.recovery = make_recovery(self.node.raft, self.marker, self.history)

    def withholds_vote(self) -> bool:
        """Returns whether the node still withholds its vote."""
        return self.recovery.active

    def receive_info(self, *peers: int, term: int = 0, last_index: int = 0) -> None:
        """Delivers the log status of the given peers, optionally with a different term or last index."""
        for peer in peers:
            core = self.cluster.nodes[peer].raft
            log = core.log
            info = pb.NodeInfo(term=term or core.term, commit=log.commit, last_index=last_index or log.last_index)
            self.recovery.on_node_info(peer, info)

    def catch_up(self) -> None:
        """Makes the leader detect the data loss and replicate its whole log to the node."""
        self.leader.raft.report_peer_log_loss(3, self.node.raft.log.last_index)
        self.cluster.tick(2)
        self.recovery.check_progress()


@pytest.fixture
def wiped(tmp_path: Path) -> WipedNode:
    return WipedNode(tmp_path)


@pytest.mark.parametrize("kind", [MessageType.VOTE, MessageType.PRE_VOTE, MessageType.TIMEOUT_NOW])
def test_wiped_node_neither_votes_nor_campaigns(wiped: WipedNode, kind: MessageType) -> None:
    assert not wiped.recovery.filter_message(Message(kind, 3, 2, 9))
    assert wiped.recovery.withheld_votes == 1


def test_wiped_node_forgets_unresponsive_leader(wiped: WipedNode) -> None:
    """Recovery can take long. During that time the node must still report the age of its reads and that it has no
    leader."""
    wiped.catch_up()
    core = wiped.node.raft
    assert (core.leader, core.ticks_since_leader) == (1, 0)
    wiped.cluster.network.isolate(3, (1, 2))
    wiped.cluster.tick(30, only=[3])
    assert (core.leader, core.ticks_since_leader, core.role, core.term) == (NONE, 30, RaftRole.FOLLOWER, 2)


def test_wiped_node_accepts_entries_and_clamps_commit(wiped: WipedNode) -> None:
    wiped.history.record_peer(1, pb.Hello(history=10))
    assert wiped.recovery.filter_message(Message(MessageType.APPEND, 3, 1, 2))
    heartbeat = Message(MessageType.HEARTBEAT, 3, 1, 2, commit=5)
    assert wiped.recovery.filter_message(heartbeat)
    assert heartbeat.commit == 1


def test_wiped_node_votes_after_catching_up(wiped: WipedNode) -> None:
    wiped.receive_info(1, 2)
    assert wiped.withholds_vote()
    wiped.catch_up()
    assert wiped.node.raft.log.applied == wiped.leader.raft.log.commit
    assert not wiped.withholds_vote()
    assert wiped.recovery.filter_message(Message(MessageType.VOTE, 3, 2, 9))


def test_recovery_waits_for_leader_last_index(wiped: WipedNode) -> None:
    """An acknowledgment from before the data loss may still be in flight and commit those entries."""
    last = wiped.leader.raft.log.last_index
    wiped.catch_up()
    wiped.receive_info(2)
    wiped.receive_info(1, last_index=last + 2)
    assert wiped.withholds_vote()
    wiped.leader.raft.propose(b"d")
    wiped.cluster.tick()
    wiped.recovery.check_progress()
    assert wiped.withholds_vote()
    wiped.leader.raft.propose(b"e")
    wiped.cluster.tick()
    wiped.recovery.check_progress()
    assert not wiped.withholds_vote()


@pytest.mark.parametrize(("peers", "enough"), [((1,), False), ((1, 2), False), ((1, 2, 4), True)])
def test_recovery_needs_reports_intersecting_every_quorum(tmp_path: Path, peers: tuple[int, ...], enough: bool) -> None:
    wiped = WipedNode(tmp_path, size=5)
    wiped.receive_info(*peers)
    wiped.catch_up()
    assert wiped.withholds_vote() is not enough


def test_recovery_waits_for_highest_reported_term(wiped: WipedNode) -> None:
    wiped.receive_info(1)
    wiped.receive_info(2, term=9)
    wiped.catch_up()
    assert wiped.withholds_vote()


def test_recovered_node_durably_votes_for_leader(wiped: WipedNode) -> None:
    """The node may already have voted in this term. The marker stays until the vote is durable, so a restart cannot
    lose it again."""
    wiped.receive_info(1, 2)
    wiped.catch_up()
    assert wiped.node.raft.vote == 1
    assert wiped.marker.exists()
    wiped.cluster.run_until_idle(wiped.node)
    wiped.recovery.check_progress()
    assert not wiped.marker.exists()
    wiped.cluster.restart(3)
    assert wiped.cluster.nodes[3].raft.vote == 1


def test_wiped_node_with_edited_member_list_does_not_vote(wiped):
    wiped.catch_up()
    log = wiped.leader.raft.log
    info = pb.NodeInfo(term=2, commit=log.commit, last_index=log.last_index, voters=[1, 3, 4])
    for peer in (1, 2):
        wiped.recovery.on_node_info(peer, info)
    assert wiped.withholds_vote()
    assert "other controllers than the cluster has" in wiped.recovery.alarm_message


def test_wiped_node_follows_only_the_history_of_its_first_leader(wiped):
    for peer, history in ((1, NO_HISTORY), (2, 20)):
        wiped.history.record_peer(peer, pb.Hello(history=history))
    assert not wiped.recovery.filter_message(Message(MessageType.APPEND, 3, 1, 2))
    assert not wiped.recovery.filter_message(Message(MessageType.PRE_VOTE, 3, 2, 2))
    wiped.history.record_peer(1, pb.Hello(history=10))
    assert wiped.recovery.filter_message(Message(MessageType.APPEND, 3, 1, 2))
    assert not wiped.recovery.filter_message(Message(MessageType.APPEND, 3, 2, 2))
    assert wiped.history.id == 10


def report_new(**fields):
    return pb.NodeInfo(**{"term": 1, "last_index": 1, "voters": [1, 2, 3], "history": NO_HISTORY} | fields)


def start_new_node(number):
    history = make_history()
    core = InMemoryCluster([1, 2, 3], index=1).nodes[number].raft
    return make_recovery(core, CatchUpMarker(None), history), history


def test_new_cluster_waits_for_every_voter_and_names_it():
    recovery, history = start_new_node(1)
    assert recovery.alarm_message.endswith("waiting for node2, node3")
    recovery.on_node_info(2, report_new())
    assert recovery.active
    assert recovery.alarm_message.endswith("waiting for node3")
    recovery.on_node_info(3, report_new())
    assert not recovery.active
    assert not recovery.alarm_message
    assert history.id > UNNAMED_HISTORY


def test_only_the_lowest_voter_draws_the_history_id():
    recovery, history = start_new_node(2)
    recovery.on_node_info(1, report_new())
    recovery.on_node_info(3, report_new())
    assert recovery.alarm_message.endswith("waiting for node1")
    recovery.on_node_info(1, report_new(history=77))
    assert not recovery.active
    assert history.id == 77


def test_voter_that_waits_for_a_snapshot_draws_no_history_id():
    recovery, _ = start_new_node(2)
    recovery.on_node_info(1, report_new(voters=[]))
    recovery.on_node_info(3, report_new())
    assert not recovery.active


def test_new_nodes_with_different_member_lists_form_no_cluster():
    recovery, _ = start_new_node(1)
    recovery.on_node_info(2, report_new())
    recovery.on_node_info(3, report_new(voters=[1, 2, 3, 4, 5]))
    assert recovery.active
    assert "node3 started with other controllers" in recovery.alarm_message


def test_new_majority_waits_until_the_voter_with_data_is_emptied_too():
    recovery, _ = start_new_node(1)
    recovery.on_node_info(2, report_new())
    recovery.on_node_info(3, report_new(term=2, last_index=9, history=77))
    assert recovery.active
    assert "restore the cluster from a node that has it" in recovery.alarm_message
    recovery.on_node_info(3, report_new())
    assert not recovery.active


def test_single_new_node_founds_a_cluster_at_once():
    assert not make_recovery(InMemoryCluster([1], index=1).nodes[1].raft, CatchUpMarker(None), make_history()).active


BASE = (1_000_000_028, 3)
"""Index and term of the snapshot that the cluster was restored from."""


def make_restored_recovery(tmp_path: Path) -> DataLossRecovery:
    """Returns the recovery state of node 1 of three, which was restored and has only the snapshot."""
    marker = CatchUpMarker(tmp_path / "CATCHING-UP")
    marker.write(BASE)
    node = InMemoryCluster([1, 2, 3], index=BASE[0]).nodes[1]
    return make_recovery(node.raft, marker, make_history(77), marker.read_initial_snapshot_meta())


def test_restored_nodes_form_new_cluster(tmp_path: Path) -> None:
    recovery = make_restored_recovery(tmp_path)
    for peer in (2, 3):
        assert recovery.active
        recovery.on_node_info(peer, pb.NodeInfo(term=BASE[1], last_index=BASE[0], commit=BASE[0]))
    assert (recovery.active, (tmp_path / "CATCHING-UP").exists()) == (False, False)


@pytest.mark.parametrize(("entries", "terms"), [(1, 0), (0, 1), (5, 2)])
def test_restored_node_withholds_vote_if_peers_advanced(tmp_path: Path, entries: int, terms: int) -> None:
    """Before the second restore, the node may have voted and acknowledged entries under the same lineage."""
    recovery = make_restored_recovery(tmp_path)
    recovery.on_node_info(3, pb.NodeInfo(term=BASE[1], last_index=BASE[0], commit=BASE[0]))
    recovery.on_node_info(2, pb.NodeInfo(term=BASE[1] + terms, last_index=BASE[0] + entries, commit=BASE[0]))
    assert recovery.active


def test_missing_or_legacy_catch_up_marker_defaults_to_index_and_term_1(tmp_path: Path) -> None:
    path = tmp_path / "CATCHING-UP"
    assert CatchUpMarker(path).read_initial_snapshot_meta() == (1, 1)
    path.write_text("this node started without data and has not caught up with its cluster yet\n")
    assert CatchUpMarker(path).read_initial_snapshot_meta() == (1, 1)
    CatchUpMarker(path).write(BASE)
    assert CatchUpMarker(path).read_initial_snapshot_meta() == BASE
