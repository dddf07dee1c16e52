"""ReadIndex: linearizable reads without a log entry (dissertation, section 6.4).

A read may be served at the commit index once a quorum has confirmed the leader after the read arrived. All reads that
arrive between two Readys share one round of heartbeats. Rounds are numbered and confirmed in order, so a response to
one round also confirms all earlier rounds.

The caller must check that the leader has committed an entry in its own term. Rounds from different terms cannot be
confused, because each leader restarts the numbering and never sees messages from other terms."""

from collections import deque

from .quorum import joint_commit_index
from .types import MembershipConfig, ReadState


class ReadIndexQueue:
    """The pending ReadIndex requests of one leader in one term."""

    __slots__ = ("_acks", "_last_round", "_node_id", "_rounds", "count", "unsent")

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._last_round = 0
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
        """Starts a heartbeat round that confirms leadership for all newly queued reads, with `commit` as their read
        index."""
        self._last_round += 1
        self._acks[self._node_id] = self._last_round
        self._rounds.append((self._last_round, commit, self.unsent))
        self.unsent = []

    @property
    def current_round(self) -> int:
        """The number of the round that the next heartbeat should confirm, or 0 if none is pending."""
        return self._rounds[-1][0] if self._rounds else 0

    def record_ack(self, peer: int, round_number: int) -> None:
        """Records that `peer` has acknowledged a heartbeat round, and with it all earlier rounds."""
        if self._acks.get(peer, 0) < round_number <= self._last_round:
            self._acks[peer] = round_number

    def take_confirmed(self, config: MembershipConfig) -> list[ReadState]:
        """Removes and returns the reads from all rounds that a quorum of `config` has confirmed."""
        read_states: list[ReadState] = []
        if self._rounds:
            confirmed_round = joint_commit_index(config, self._acks)
            while self._rounds and self._rounds[0][0] <= confirmed_round:
                _, index, contexts = self._rounds.popleft()
                read_states.extend(ReadState(context, index) for context in contexts)
            self.count -= len(read_states)
        return read_states

    def fail_unsent_reads(self) -> list[int]:
        """Removes the reads whose leadership confirmation has not started, and returns their request contexts."""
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
