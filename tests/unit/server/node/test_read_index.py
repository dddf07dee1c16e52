"""Tests how a follower retries ReadIndex requests (server/node/requests/read_index.py)."""

from __future__ import annotations

import time
from concurrent.futures import Future
from dataclasses import replace

import pytest

from rocinante.config.model import Timers
from rocinante.errors import Unavailable
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.interfaces import ReadPoint
from rocinante.server.node.requests.admission import Admission
from rocinante.server.node.requests.read_index import AppliedIndex, Reader
from rocinante.server.peers.codec import Encoded
from tests.fuzz.manual_node import CONFIG
from tests.unit.raft.harness import Cluster


class Follower:
    """The read coordinator of a follower, with the contexts of the requests that it has sent."""

    def __init__(self, election_ms: int = 1_000) -> None:
        cluster = Cluster([1, 2, 3])
        cluster.elect(2)
        admission = Admission(replace(CONFIG, timers=Timers(election_ms=election_ms)))
        self.sent: list[int] = []
        self.is_connected = True
        self.reader = Reader(cluster.nodes[1].raft, admission, AppliedIndex(5), self._send, lambda: None)

    def _send(self, to: int, frame: pb.PeerMessage | Encoded, *, urgent: bool = False) -> bool:
        assert isinstance(frame, pb.PeerMessage)
        if self.is_connected:
            self.sent.append(frame.read.context)
        return self.is_connected

    def read(self) -> Future[ReadPoint]:
        future = self.reader.read(time.monotonic() + 600)
        self.reader.run()
        return future

    def sweep(self, after_s: float) -> None:
        self.reader.sweep(time.monotonic() + after_s)
        self.reader.run()

    def respond(self, request: int) -> None:
        self.reader.take_response(pb.ReadResponse(context=self.sent[request], index=5))


def test_read_accepts_response_to_first_attempt_after_retry() -> None:
    follower = Follower()
    read = follower.read()
    follower.sweep(0.6)
    assert len(follower.sent) == 2
    follower.respond(0)
    assert read.result(0).index == 5


def test_read_ignores_response_to_request_sent_before_it_arrived() -> None:
    follower = Follower()
    early, late = follower.read(), follower.read()
    follower.sweep(0.6)
    follower.respond(0)
    follower.respond(0)
    assert (early.done(), late.done()) == (True, False)


def test_one_retry_completes_all_overdue_rounds() -> None:
    follower = Follower()
    reads = [follower.read() for _ in range(3)]
    follower.sweep(0.6)
    assert len(follower.sent) == 4
    newer = follower.read()
    follower.respond(3)
    assert [read.done() for read in (*reads, newer)] == [True, True, True, False]


def test_read_ignores_unknown_context() -> None:
    follower = Follower()
    read = follower.read()
    follower.reader.take_response(pb.ReadResponse(context=follower.sent[0] + 1, index=5))
    assert not read.done()


def test_read_retry_interval_follows_election_timeout() -> None:
    follower = Follower(election_ms=200_000)
    follower.read()
    follower.sweep(50)
    assert len(follower.sent) == 1
    follower.sweep(101)
    follower.sweep(102)
    assert len(follower.sent) == 2


def test_read_reports_unreachable_leader_if_retry_cannot_be_sent() -> None:
    follower = Follower()
    read = follower.read()
    follower.is_connected = False
    follower.sweep(0.6)
    follower.sweep(601)
    with pytest.raises(Unavailable, match="the leader is unreachable"):
        read.result(0)
