"""Tests how a follower retries ReadIndex requests (server/node/requests/read_index.py)."""

import time
from concurrent.futures import Future
from dataclasses import replace

import pytest

from rocinante.config.model import TimerOptions
from rocinante.errors import Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.interfaces import ReadPoint
from rocinante.server.node.requests.admission import AdmissionControl
from rocinante.server.node.requests.read_index import AppliedIndexTracker, ReadCoordinator
from rocinante.server.peers.codec import EncodedMessage
from tests.fuzz.manual_node import CONFIG
from tests.unit.raft.harness import InMemoryCluster


class FollowerHarness:
    """The read coordinator of a follower, with the contexts of the requests that it has sent."""

    def __init__(self, election_ms: int = 1_000) -> None:
        cluster = InMemoryCluster([1, 2, 3])
        cluster.elect(2)
        admission = AdmissionControl(replace(CONFIG, timers=TimerOptions(election_ms=election_ms)))
        self.sent: list[int] = []
        self.is_connected = True
        self.reader = ReadCoordinator(
            cluster.nodes[1].raft, admission, AppliedIndexTracker(5), self._send, lambda: None
        )

    def _send(self, to: int, frame: pb.PeerMessage | EncodedMessage, *, urgent: bool = False) -> bool:
        assert isinstance(frame, pb.PeerMessage)
        if self.is_connected:
            self.sent.append(frame.read.context)
        return self.is_connected

    def read(self) -> Future[ReadPoint]:
        future = self.reader.read(time.monotonic() + 600)
        self.reader.process_queue()
        return future

    def sweep(self, after_s: float) -> None:
        self.reader.expire_and_resend(time.monotonic() + after_s)
        self.reader.process_queue()

    def respond(self, request: int) -> None:
        self.reader.handle_response(pb.ReadResponse(context=self.sent[request], index=5))


def test_read_accepts_first_response_after_retry() -> None:
    follower = FollowerHarness()
    read = follower.read()
    follower.sweep(0.6)
    assert len(follower.sent) == 2
    follower.respond(0)
    assert read.result(0).index == 5


def test_read_ignores_response_to_earlier_request() -> None:
    follower = FollowerHarness()
    early, late = follower.read(), follower.read()
    follower.sweep(0.6)
    follower.respond(0)
    follower.respond(0)
    assert (early.done(), late.done()) == (True, False)


def test_response_to_one_retry_completes_all_overdue_reads() -> None:
    follower = FollowerHarness()
    reads = [follower.read() for _ in range(3)]
    follower.sweep(0.6)
    assert len(follower.sent) == 4
    newer = follower.read()
    follower.respond(3)
    assert [read.done() for read in (*reads, newer)] == [True, True, True, False]


def test_read_ignores_unknown_context() -> None:
    follower = FollowerHarness()
    read = follower.read()
    follower.reader.handle_response(pb.ReadResponse(context=follower.sent[0] + 1, index=5))
    assert not read.done()


def test_read_retry_interval_follows_election_timeout() -> None:
    follower = FollowerHarness(election_ms=200_000)
    follower.read()
    follower.sweep(50)
    assert len(follower.sent) == 1
    follower.sweep(101)
    follower.sweep(102)
    assert len(follower.sent) == 2


def test_failed_retry_reports_unreachable_leader() -> None:
    follower = FollowerHarness()
    read = follower.read()
    follower.is_connected = False
    follower.sweep(0.6)
    follower.sweep(601)
    with pytest.raises(Unavailable, match="the leader is unreachable"):
        read.result(0)
