"""ReadIndex: linearizable reads without a log entry (dissertation, section 6.4).

A read may be served at the commit index once a quorum has confirmed the leader after the read arrived. All reads that
arrive between two Readys share one round of heartbeats. Rounds are numbered and confirmed in order, so a response to
one round also confirms all earlier rounds.

The caller must check that the leader has committed an entry in its own term. Rounds from different terms cannot be
confused, because each leader restarts the numbering and never sees messages from other terms."""

from __future__ import annotations

from collections import deque

from .quorum import joint_commit
from .types import Config, ReadState


class Reads:
    """The pending ReadIndex requests of one leader in one term."""

    __slots__ = ("_acks", "_id", "_last", "_rounds", "count", "unsent")

    def __init__(self, node_id: int) -> None:
        self._id = node_id
        self._last = 0
        self._acks: dict[int, int] = {}
        self._rounds: deque[tuple[int, int, list[int]]] = deque()
        self.unsent: list[int] = []
        """The contexts of reads that are waiting for the next heartbeat round."""
        self.count = 0
        """The total number of pending reads, sent or unsent."""

    def add(self, context: int) -> None:
        self.unsent.append(context)
        self.count += 1

    def start_round(self, commit: int) -> None:
        """Starts a heartbeat round for all unsent reads, with `commit` as their read index."""
        self._last += 1
        self._acks[self._id] = self._last
        self._rounds.append((self._last, commit, self.unsent))
        self.unsent = []

    @property
    def current(self) -> int:
        """The number of the round that the next heartbeat should confirm, or 0 if none is pending."""
        return self._rounds[-1][0] if self._rounds else 0

    def confirm(self, peer: int, number: int) -> None:
        """Records that `peer` has acknowledged a heartbeat round, and with it all earlier rounds."""
        if self._acks.get(peer, 0) < number <= self._last:
            self._acks[peer] = number

    def take_confirmed(self, config: Config) -> list[ReadState]:
        """Removes and returns the reads from all rounds that a quorum of `config` has confirmed."""
        answered: list[ReadState] = []
        if self._rounds:
            confirmed = joint_commit(config, self._acks)
            while self._rounds and self._rounds[0][0] <= confirmed:
                _, index, contexts = self._rounds.popleft()
                answered.extend(ReadState(context, index) for context in contexts)
            self.count -= len(answered)
        return answered

    def fail_unsent(self) -> list[int]:
        """Removes the reads whose round has not started, and returns their contexts."""
        failed, self.unsent = self.unsent, []
        self.count -= len(failed)
        return failed

    def fail_all(self) -> list[int]:
        """Removes all pending reads after a loss of leadership, and returns their contexts."""
        failed = [context for _, _, contexts in self._rounds for context in contexts] + self.unsent
        self._rounds.clear()
        self.unsent = []
        self.count = 0
        return failed
