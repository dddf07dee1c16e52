"""Tests how a requested leadership transfer treats a target that is catching up or impaired."""

from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Impairment, MessageType
from rocinante.server.node import constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.fuzz.manual_node import ManualNode
from tests.fuzz.samples import NODE, PEER, THIRD, make_hello, raft_message


@pytest.fixture
def leader() -> Iterator[ManualNode]:
    """Yields a leader whose peers last reported that they are catching up."""
    with ManualNode.leader() as node:
        yield node


def request_transfer(node: ManualNode, to: int) -> Future[int]:
    node.node.replica.leadership._monotonic = lambda: node.now
    future = node.node.transfer_leader(to)
    node.tick(10)
    return future


def report_caught_up(node: ManualNode, peer: int, impairment: int = Impairment.HEALTHY) -> None:
    info = pb.NodeInfo(role="follower", term=2, rules=LATEST_CLUSTER_VERSION.number, impairment=impairment)
    node.receive(pb.PeerBatch(hello=make_hello(sender=peer), messages=[pb.PeerMessage(info=info)]).SerializeToString())


def get_transferee(node: ManualNode) -> int:
    return node.core.role_state.transferee  # type: ignore[attr-defined,no-any-return]


def test_transfer_starts_when_target_has_caught_up(leader: ManualNode) -> None:
    transfer = request_transfer(leader, PEER)
    assert (get_transferee(leader), transfer.done()) == (0, False)
    report_caught_up(leader, PEER)
    leader.tick(20)
    assert get_transferee(leader) == PEER
    leader.feed(raft_message(MessageType.HEARTBEAT, term=3))
    assert transfer.result(0) == PEER


def test_follower_requests_leadership_only_after_it_has_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    with ManualNode.follower() as node:
        frames: list[pb.PeerMessage] = []

        def record_frame(_peer: int, frame: pb.PeerMessage, **_options: bool) -> bool:
            frames.append(frame)
            return True

        monkeypatch.setattr(node.node.replica.transport, "send_frame", record_frame)
        node.core.campaign_disabled = True
        request_transfer(node, NODE)
        assert frames == []
        node.core.campaign_disabled = False
        node.tick(10)
        assert [frame.transfer.to for frame in frames] == [NODE]


def test_transfer_names_the_cause_if_target_never_catches_up(leader: ManualNode) -> None:
    transfer = request_transfer(leader, PEER)
    leader.now += constants.TRANSFER_TIMEOUT_S
    leader.tick()
    with pytest.raises(FailedPrecondition, match="node2 started without data and has not caught up"):
        transfer.result(0)


@pytest.mark.parametrize("impairment", [Impairment.NO_CLIENTS, Impairment.NO_WRITES, 99])
def test_transfer_without_target_prefers_healthy_voter_to_fastest(
    leader: ManualNode, monkeypatch: pytest.MonkeyPatch, impairment: int
) -> None:
    report_caught_up(leader, PEER, impairment)
    report_caught_up(leader, THIRD)
    monkeypatch.setattr(leader.node.replica.transport, "is_connected", lambda _peer: True)
    request_transfer(leader, 0)
    assert get_transferee(leader) == THIRD
