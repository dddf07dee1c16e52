"""Prevents a node that lost its data from voting until it is safe.

A voter that lost its data directory has forgotten its votes and the entries that it acknowledged. If it voted
immediately, an entry that it helped to commit could be lost. A node cannot distinguish this case from its first start,
so every node that starts without data neither votes nor campaigns until one of these conditions holds:

- New cluster: every voter, including this node, is new, and all list the same voters. A new voter has only the
  cluster's initial data, which is either empty or the snapshot from which the cluster was restored. A majority would
  not be enough, because a silent voter may have the data. The voter with the lowest ID draws the history ID
  (history.py), and the others wait for it. The list has all voters of an existing cluster, because no
  member becomes a voter until every voter's list has it (membership.py).
- Caught up: the node has reports from n // 2 + 1 other nodes, which intersect every quorum in which it may have voted.
  Its term is at least the highest of their terms. It has applied all committed entries, and all entries that the leader
  reported in its log, because an earlier acknowledgment may still reach the leader and commit one of them. The node
  then has every entry that it ever acknowledged, and cannot vote twice in any term. It must also have the leader's
  voters, because it took its first ones from a configuration file that may have been edited.

Until then, the node accepts and acknowledges entries as usual. A marker file preserves this state across restarts."""

import logging
import re
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from rocinante.error_fragments import Alarm
from rocinante.errors import StorageError
from rocinante.files import sync_directory, write_file_atomically
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import Message, MessageType
from rocinante.server.node.consensus.history import NO_HISTORY, UNNAMED_HISTORY, HistoryGuard

logger = logging.getLogger(__name__)

_ELECTION_MESSAGE_TYPES = frozenset({MessageType.VOTE, MessageType.PRE_VOTE, MessageType.TIMEOUT_NOW})

BOOTSTRAP_INDEX = 1
"""The index and term of the initial snapshot of every new cluster. That snapshot contains only the members."""
CATCH_UP_MARKER_NAME: Final = "CATCHING-UP"
"""The name of the marker file in a data directory."""
_BEHIND: Final = "the node accepts entries but does not vote until it has caught up"
_LEADERLESS: Final = (
    "the cluster has data, but no leader to copy it from; start the other nodes or, if a majority has lost its data, "
    "restore the cluster from a node that has it"
)
_REMEDY_FILE: Final = "correct the configuration file and restart the node"
_OTHER_CONTROLLERS: Final = (
    "it started with other controllers than the cluster has; correct the configuration file, empty the data directory "
    "and restart the node"
)
_BASE_PATTERN: Final = re.compile(r"^begun from (\d+) of term (\d+)$", re.MULTILINE)


class CatchUpMarker:
    """A marker file that records that the node has not caught up yet, so that this state survives a restart."""

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def exists(self) -> bool:
        return self._path is not None and self._path.exists()

    def write(self, base: tuple[int, int] = (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX)) -> None:
        """Writes the marker file. `base` is the index and term of the cluster's initial snapshot."""
        if self._path is not None:
            description = "this node started without data and has not caught up with its cluster yet"
            write_file_atomically(self._path, f"{description}\nbegun from {base[0]} of term {base[1]}\n".encode())

    def read_initial_snapshot_meta(self) -> tuple[int, int]:
        """Returns the index and term of the initial snapshot recorded in the marker, or the bootstrap values if there
        are none."""
        if self._path is None or not self._path.exists():
            return BOOTSTRAP_INDEX, BOOTSTRAP_INDEX
        match = _BASE_PATTERN.search(self._path.read_text(errors="replace"))
        return (int(match[1]), int(match[2])) if match else (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX)

    def remove(self) -> None:
        """Durably deletes the marker file if it exists. Raises `StorageError` on failure."""
        if self._path is None:
            return
        try:
            if self._path.exists():
                self._path.unlink()
                sync_directory(self._path.parent)
        except OSError as error:
            raise StorageError(f"cannot remove {self._path}: {error.strerror}") from error


class DataLossRecovery:
    """Withholds the votes of a node that started without data until it has caught up. Used only on the driver's
    thread."""

    def __init__(
        self,
        core: Raft,
        marker: CatchUpMarker,
        history: HistoryGuard,
        *,
        active: bool,
        rng: Random,
        describe_peer: Callable[[int], str],
        on_done: Callable[[], None],
        base: tuple[int, int] = (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX),
    ) -> None:
        self._core = core
        self._marker = marker
        self._history = history
        self._rng = rng
        self._describe_peer = describe_peer
        self._on_done = on_done
        self._base_index, self._base_term = base
        self._latest_reports: dict[int, pb.NodeInfo] = {}
        self._peer_reports: dict[int, pb.NodeInfo] = {}
        """The most advanced report of each peer."""
        self.alarm_message = ""
        """A human-readable reason why votes are withheld, or "" if the node votes. Any thread may read it."""
        self.active = active
        self._target_index = 0
        self._adopted_term = 0
        """The term in which a vote for the leader was recorded but may not be durable yet, or 0."""
        self.withheld_votes = 0
        core.campaign_disabled = active

    def filter_message(self, message: Message) -> bool:
        """Returns whether a message may be passed to the core. Election messages are dropped during recovery.

        It also caps a heartbeat's commit index at the end of the local log. A leader that is unaware of the data loss
        may send an index that this node acknowledged earlier, and the core would treat that as fatal."""
        if not self.active:
            return True
        if message.type in _ELECTION_MESSAGE_TYPES:
            self.withheld_votes += 1
            return False
        if message.type is MessageType.HEARTBEAT:
            message.commit = min(message.commit, self._core.log.last_index)
        self._history.adopt(self._history.get_peer_history(message.sender))
        return self._history.id != NO_HISTORY and self._history.admits(message.sender)

    def on_node_info(self, sender: int, info: pb.NodeInfo) -> None:
        """Records a peer's status report and checks whether recovery is complete."""
        if not self.active:
            return
        self._latest_reports[sender] = info
        previous = self._peer_reports.setdefault(sender, info)
        if (info.term, info.last_index, info.commit) > (previous.term, previous.last_index, previous.commit):
            self._peer_reports[sender] = info
        self._check_recovery_complete()

    def check_progress(self) -> None:
        """Checks whether the node has caught up after losing its data, so that its catch-up marker file can be removed.
        Runs periodically and whenever the Raft core makes progress."""
        if self.active:
            self._check_recovery_complete()
        elif self._adopted_term:
            # Remove the marker only after the vote for the leader is durable. A node that restarts before then must not
            # assume that it remembers its votes.
            durable = self._core.durable_state
            if durable.term > self._adopted_term or (durable.term == self._adopted_term and durable.vote):
                self._adopted_term = 0
                self._marker.remove()

    def _check_recovery_complete(self) -> None:
        core = self._core
        reports = {peer: self._latest_reports.get(peer) for peer in sorted(core.config.voters - {core.id})}
        has_data = not self._is_new(core.log.last_index, core.term) or any(
            info and not self._is_new(info.last_index, info.term) for info in reports.values()
        )
        obstacle = self._try_catch_up() if has_data or core.id not in core.config.voters else self._try_found(reports)
        message = obstacle and Alarm.CATCHING_UP.describe(f": {obstacle}")
        if message and message != self.alarm_message:
            logger.info("this node %s", message)
        self.alarm_message = message

    def _is_new(self, last_index: int, term: int) -> bool:
        return last_index <= self._base_index and term <= self._base_term

    def _lists_other_voters(self, info: pb.NodeInfo) -> bool:
        return bool(info.voters) and set(info.voters) != self._core.config.voters

    def _try_found(self, reports: dict[int, pb.NodeInfo | None]) -> str:
        """Ends the recovery if this is a new cluster. Otherwise returns what prevents that."""
        if others := [peer for peer, info in reports.items() if info and self._lists_other_voters(info)]:
            return f"{self._list_peers(others)} started with other controllers than this node; {_REMEDY_FILE}"
        missing = [peer for peer, info in reports.items() if info is None]
        history = max([self._history.id, *(info.history for info in reports.values() if info)])
        founder = min([self._core.id, *(peer for peer, info in reports.items() if info and info.voters)])
        if not missing and history == NO_HISTORY and founder != self._core.id:
            missing = [founder]
        if missing:
            return f"a new cluster needs all its nodes for the first start; waiting for {self._list_peers(missing)}"
        self._history.adopt(history or self._rng.randrange(UNNAMED_HISTORY + 1, 2**64))
        return self._finish_recovery("all voters are new, so this is a new cluster")

    def _list_peers(self, peers: list[int]) -> str:
        return ", ".join(sorted(map(self._describe_peer, peers)))

    def _try_catch_up(self) -> str:
        """Ends the recovery if this node has caught up with its cluster. Otherwise returns what prevents that."""
        core, voters = self._core, self._core.config.voters
        voter_reports = {peer: info for peer, info in self._peer_reports.items() if peer in voters and peer != core.id}
        majority = len(voters) // 2 + 1
        has_enough_reports = bool(voters) and len(voter_reports) >= min(majority, len(voters - {core.id}))
        leader = self._latest_reports.get(core.leader)
        if leader and self._lists_other_voters(leader):
            return _OTHER_CONTROLLERS if core.log.applied >= leader.commit else _BEHIND
        if not has_enough_reports or core.leader not in voter_reports:
            return _BEHIND if core.leader or not voters else _LEADERLESS
        if not self._target_index:
            committed = max(info.commit for info in voter_reports.values())
            self._target_index = max(BOOTSTRAP_INDEX, committed, voter_reports[core.leader].last_index)
        if core.term >= max(info.term for info in voter_reports.values()) and core.log.applied >= self._target_index:
            core.vote_for_leader()
            self._adopted_term = core.term
            return self._finish_recovery(f"caught up to entry {core.log.applied} in term {core.term}")
        return _BEHIND

    def _finish_recovery(self, reason: str) -> str:
        self.active = self._core.campaign_disabled = False
        if not self._adopted_term:
            self._marker.remove()
        logger.info("this node started without data and can now vote: %s", reason)
        self._on_done()
        return ""
