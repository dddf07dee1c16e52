"""Keeps a node that lost its data from voting too early.

A voter that lost its data directory has forgotten its votes and the entries that it acknowledged. If it voted at once,
an entry that it once helped to commit could be lost. The node itself cannot tell this case from its very first start.
So every node that starts without data gives no vote, and does not campaign, until one of these holds:

- *new cluster*: a majority of the configured voters, with this node, is new. A new voter has only the data with which
  the cluster began: nothing, or the snapshot from which it was restored;
- *caught up*: it has heard from n // 2 + 1 other nodes, so that one of them was in every quorum in which it may have
  voted. Its own term is at least the highest of theirs. It has applied everything that was committed, and everything
  that the leader had in its log when it asked, because an earlier acknowledgement may still reach the leader and commit
  an entry. Then it has everything again that it ever acknowledged, and it does not vote twice in any term.

Until then it takes entries and acknowledges them like any other node. The state survives a restart as a marker file.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocinante.errors import StorageError
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.protocol_texts import Alarm
from rocinante.raft.core import Raft
from rocinante.raft.types import Message, MessageType
from rocinante.storage.snapshots import sync_directory, write_whole

logger = logging.getLogger(__name__)

_ASKS_FOR_A_VOTE = frozenset({MessageType.VOTE, MessageType.PRE_VOTE, MessageType.TIMEOUT_NOW})

BOOTSTRAP_INDEX = 1
"""Every new cluster starts from the same snapshot, at this index and term. It has only the members."""
CATCHING_UP: Final = "CATCHING-UP"
"""The name of the marker file in a data directory."""
_BASE: Final = re.compile(r"^begun from (\d+) of term (\d+)$", re.MULTILINE)


class Marker:
    """A file that says that the node of this directory has not caught up yet. So the node knows it even after a
    restart."""

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def exists(self) -> bool:
        return self._path is not None and self._path.exists()

    def set(self, base: tuple[int, int] = (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX)) -> None:
        """Writes the marker. `base` is the index and term of the snapshot with which the cluster began."""
        if self._path is not None:
            why = "this node started without data and has not caught up with its cluster yet"
            write_whole(self._path, f"{why}\nbegun from {base[0]} of term {base[1]}\n".encode())

    def base(self) -> tuple[int, int]:
        """The `base` that the marker has."""
        if self._path is None or not self._path.exists():
            return BOOTSTRAP_INDEX, BOOTSTRAP_INDEX
        found = _BASE.search(self._path.read_text(errors="replace"))
        return (int(found[1]), int(found[2])) if found else (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX)

    def clear(self) -> None:
        """Raises StorageError."""
        if self._path is None:
            return
        try:
            if self._path.exists():
                self._path.unlink()
                sync_directory(self._path.parent)
        except OSError as error:
            raise StorageError(f"cannot remove {self._path}: {error.strerror}") from error


class Recovery:
    """See the module. Only the driver uses it."""

    def __init__(
        self,
        core: Raft,
        marker: Marker,
        *,
        active: bool,
        on_done: Callable[[], None],
        base: tuple[int, int] = (BOOTSTRAP_INDEX, BOOTSTRAP_INDEX),
    ) -> None:
        self._core = core
        self._marker = marker
        self._on_done = on_done
        self._base_index, self._base_term = base
        self._infos: dict[int, pb.NodeInfo] = {}
        self.active = active
        self._target = 0
        self._adopted_term = 0
        """The term whose vote was adopted but may not be durable yet; 0 otherwise."""
        self.withheld = 0
        core.abstains = active
        if active:
            self._check()

    def admits(self, message: Message) -> bool:
        """Returns False for a request for a vote, which this node must not give yet.

        It also limits the commit index of a heartbeat to the end of this node's log. A leader that has not heard of the
        loss may send an index that this node acknowledged before, and the core would stop the node because of it.
        """
        if not self.active:
            return True
        if message.type in _ASKS_FOR_A_VOTE:
            self.withheld += 1
            return False
        if message.type is MessageType.HEARTBEAT:
            message.commit = min(message.commit, self._core.log.last_index)
        return True

    def heard(self, sender: int, info: pb.NodeInfo) -> None:
        """Takes the node information of a peer."""
        if not self.active:
            return
        known = self._infos.setdefault(sender, info)
        if (info.term, info.last_index, info.commit) > (known.term, known.last_index, known.commit):
            self._infos[sender] = info
        self._check()

    def check(self) -> None:
        """Called now and then, and when the core has made progress."""
        if self.active:
            self._check()
        elif self._adopted_term:
            # The marker is removed only once the adopted vote is on the disk. A restart before that must not believe
            # that this node remembers its votes.
            durable = self._core.durable
            if durable.term > self._adopted_term or (durable.term == self._adopted_term and durable.vote):
                self._adopted_term = 0
                self._marker.clear()

    def _check(self) -> None:
        voters = self._core.config.voters
        others = {peer: info for peer, info in self._infos.items() if peer in voters and peer != self._core.id}
        is_voter = self._core.id in voters
        fresh = [
            info for info in others.values() if info.last_index <= self._base_index and info.term <= self._base_term
        ]
        majority = len(voters) // 2 + 1
        if is_voter and len(fresh) == len(others) and len(fresh) + 1 >= majority:
            if self._core.log.last_index <= self._base_index:
                self._done("a majority of the voters is new: this is a new cluster")
            return
        core = self._core
        enough = bool(voters) and len(others) >= min(majority, len(voters - {core.id}))
        if not enough or core.leader not in others:
            return
        if not self._target:
            committed = max(info.commit for info in others.values())
            self._target = max(BOOTSTRAP_INDEX, committed, others[core.leader].last_index)
        if core.term >= max(info.term for info in others.values()) and core.log.applied >= self._target:
            core.adopt_vote()
            self._adopted_term = core.term
            self._done(f"caught up to entry {core.log.applied} in term {core.term}")

    def _done(self, why: str) -> None:
        self.active = self._core.abstains = False
        if not self._adopted_term:
            self._marker.clear()
        logger.info("this node started without data; it votes from now on: %s", why)
        self._on_done()

    @property
    def reason(self) -> str:
        """The reason for withholding votes, for people; "" if the node votes."""
        return f"{Alarm.CATCHING_UP}: takes entries, gives no vote before it has caught up" if self.active else ""
