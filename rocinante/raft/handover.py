"""Chooses the successor of a leader that cannot serve. It is an extension to Raft.

A leader cannot serve if its disk has stalled, which it detects itself (`leader.py`), or if the caller reports an
`Impairment`. It then transfers leadership to the least impaired voter that is up to date.

- Leadership does not oscillate: it moves only to a node that is strictly less impaired. A stalled disk is worse than
  any impairment.
- The cluster keeps a leader: an impaired leader without a successor stays, because it still serves reads and
  deletions. An impaired follower only postpones its campaign (`NodeState.defers_campaign`).
- A leader that is low on disk space stays unless voters with more space form a quorum. Its successor could not accept
  more writes without filling a disk that the quorum needs.
- Safety is not affected: impairments decide who campaigns and when, but never how a node votes."""

from collections.abc import Iterable
from typing import Final

from .node_state import NodeState

RETRY_ELECTION_TIMEOUTS: Final = 10
"""Election timeouts before an impaired leader tries the same successor again. A failed attempt blocks proposals for
one election timeout."""


class SuccessorSelector:
    """Decides which peers may succeed a leader that cannot serve. It lasts for one leadership."""

    __slots__ = ("_elapsed_timeouts", "_node", "_retry_at")

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._elapsed_timeouts = 0
        self._retry_at: dict[int, int] = {}
        """For each peer that was tried, the value of `_elapsed_timeouts` from which it may be tried again."""

    @property
    def is_new_leadership(self) -> bool:
        """Whether the leader's first election timeout is still running."""
        return not self._elapsed_timeouts

    def on_election_timeout(self) -> None:
        self._elapsed_timeouts += 1

    def record_attempt(self, peer: int) -> None:
        self._retry_at[peer] = self._elapsed_timeouts + RETRY_ELECTION_TIMEOUTS

    def select(self, voters: Iterable[int], *, is_disk_stalled: bool) -> list[int]:
        """Returns the best successors among the up-to-date `voters`, or none if the leader should stay."""
        node = self._node
        levels = {voter: node.get_impairment(voter) for voter in voters if is_disk_stalled or self._is_eligible(voter)}
        best = min(levels.values(), default=None)
        return [voter for voter, level in levels.items() if level == best]

    def _is_eligible(self, voter: int) -> bool:
        # A new leader waits one election timeout, because its predecessor may have handed over in order to stop.
        is_due = self._elapsed_timeouts >= self._retry_at.get(voter, 1)
        return is_due and self._node.get_impairment(voter) < self._node.impairment
