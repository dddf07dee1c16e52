"""Tests that a node takes Raft messages only from peers with its own history (server/node/consensus/history.py)."""

import pytest

from rocinante.errors import DataDirectoryError
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import MessageType, SnapshotMeta
from rocinante.server.node.consensus.history import NO_HISTORY, UNNAMED_HISTORY, HistoryFile
from tests.fuzz.manual_node import ManualNode, StreamRejected
from tests.fuzz.samples import PEER, make_hello, raft_message

OWN, OTHER = UNNAMED_HISTORY, 77
HEARTBEAT = raft_message(MessageType.HEARTBEAT, term=9)


def report(history):
    return pb.PeerMessage(info=pb.NodeInfo(role="leader", history=history))


def send(node, history, *batches):
    """Delivers a stream that begins with this history, and has one message in each further batch."""
    hello = make_hello()
    hello.ClearField("history")
    if history is not None:
        hello.history = history
    encoded = (pb.PeerBatch(messages=[message]).SerializeToString() for message in batches)
    node.receive(pb.PeerBatch(hello=hello).SerializeToString(), *encoded)


@pytest.fixture
def node():
    with ManualNode.follower() as node:
        yield node


def test_stream_from_another_history_is_rejected(node):
    with pytest.raises(StreamRejected, match="data of different clusters"):
        send(node, OTHER, HEARTBEAT)
    assert node.core.term == 2


def test_stream_ends_when_its_sender_joins_another_history(node):
    with pytest.raises(StreamRejected, match="data of different clusters"):
        send(node, NO_HISTORY, report(OTHER), HEARTBEAT)
    assert node.core.term == 2
    assert node.node.replica.transport.get_node_info(PEER).role == "follower"  # its earlier report


def test_peer_without_history_reaches_raft_once_it_reports_this_one(node):
    send(node, NO_HISTORY, HEARTBEAT)
    assert node.core.term == 2
    assert node.node.replica.receiver.receive_snapshot(PEER, 9, SnapshotMeta(50, 9, node.core.config), 1, b"") is None
    send(node, NO_HISTORY, report(OWN), HEARTBEAT)
    assert node.core.term == 9


def test_peer_of_a_release_without_history_is_rejected(node):
    with pytest.raises(StreamRejected, match=r"finish the upgrade with 0\.11"):
        send(node, None, HEARTBEAT)
    assert node.core.term == 2


def test_history_file_keeps_the_id_and_detects_damage(tmp_path):
    file = HistoryFile(tmp_path / "HISTORY")
    assert file.read() == NO_HISTORY
    file.write(2**64 - 1)
    assert file.read() == 2**64 - 1
    (tmp_path / "HISTORY").write_bytes(b"\xff\0")
    with pytest.raises(DataDirectoryError, match="damaged data directory"):
        file.read()
