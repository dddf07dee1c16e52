"""The common part of all roles: the persistent and volatile state of figure 2, the timers, and the outgoing messages.

Contract: a `Server` has exactly one `Behaviour` at a time, the role; a role's own state (votes, progress, reads,
rotation) lives and dies with it. Roles change only through the `become_*` methods, which `core.Raft` implements. A
message that depends on something not yet durable goes to `outbox_after_persist`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from random import Random
from typing import ClassVar, Final

from .log import RaftLog
from .options import RaftOptions
from .types import (
    NONE,
    Config,
    FatalInconsistency,
    HardState,
    Message,
    MessageType,
    NotLeader,
    ProposalDropped,
    ReadState,
    Role,
)

AFTER_PERSIST: Final = frozenset(
    {
        MessageType.VOTE,
        MessageType.VOTE_RESPONSE,
        MessageType.PRE_VOTE_RESPONSE,
        MessageType.APPEND_RESPONSE,
    }
)
"""Messages that promise something about this node's disk. They are sent once it is durable (dissertation, section
3.8)."""


class Behaviour(ABC):
    """A role: its reaction to time, messages and requests. The defaults are those of a node that does not lead."""

    __slots__ = ("server",)

    role: ClassVar[Role]
    listening: ClassVar[bool] = True
    """Whether protocol messages are taken at all."""

    def __init__(self, server: Server) -> None:
        self.server = server

    def tick(self) -> None:
        """Called for each tick. By default, begins an election when the timeout has passed."""
        server = self.server
        server.elapsed += 1
        server.silence += 1
        if server.elapsed >= server.timeout:
            server.reset_election_timer()
            server.leader = NONE  # a node that may not campaign also drops its leader
            server.start_election()

    def rest(self, ticks: int) -> None:
        """See `core.Raft.rest`."""
        self.server.elapsed += ticks
        self.server.silence += ticks

    @abstractmethod
    def step(self, message: Message) -> None:
        """Takes a message of this term (or a pre-vote of a higher one)."""

    @property
    def claims_lease(self) -> bool:
        """Whether a leader that was heard lately is a reason to refuse votes."""
        return True

    @property
    def followed(self) -> int:
        """Active peers no longer need the log up to this index."""
        return self.server.log.last_index

    @property
    def quiet_ticks(self) -> int:
        """See `core.Raft.quiet_ticks`. By default, the ticks until the election timeout."""
        return self.server.timeout - self.server.elapsed - 1

    @property
    def spares_peers(self) -> bool:
        """Whether entries wait for the answers of a few peers, and others were not sent them yet (`max_late_bytes`). If
        the answers take long, the caller should call `core.Raft.hasten`."""
        return False

    @property
    def awaits_disk(self) -> bool:
        """See `core.Raft.awaits_disk`."""
        return False

    @property
    def settled(self) -> int:
        """An answer to an append that acknowledges this index changes nothing, and may wait for the next tick. 0: every
        answer is needed at once."""
        return 0

    @property
    def is_level(self) -> bool:
        """Whether this node leads and all others have its whole log. Then their answers to heartbeats may wait, except
        for those to a round of reads."""
        return False

    @property
    def has_output(self) -> bool:
        """Whether `flush` would send something."""
        return False

    def flush(self) -> None:
        """Sends the messages that were postponed until the next Ready."""
        return

    def on_persisted(self) -> None:
        """Called when something became durable."""
        return

    def on_disk_progress(self) -> None:
        """See `core.Raft.report_disk_progress`."""
        return

    def on_applied(self) -> None:
        """Called when `log.applied` moved."""
        return

    def on_config(self) -> None:
        """Called when `server.config` changed."""
        return

    def leave(self) -> None:
        """Called when another role takes over."""
        return

    def refusal(self) -> ProposalDropped:
        """The reason for which this role takes no request."""
        return NotLeader("not the leader", self.server.leader)


class NotReady(Behaviour):
    """Rocinante's addition to Raft: the role of a node that replays its log, is switched off or was removed.

    It takes no protocol message and no request, and its timers stand still. It keeps its promises: term, vote and log.
    Writes in flight are acknowledged, and committed entries are still handed out, so that a log is replayed before the
    node takes part. To the others a node that is not ready is a node that is cut off.
    """

    __slots__ = ()

    role = Role.NOT_READY
    listening = False

    @property
    def quiet_ticks(self) -> int:
        """None: while a node starts or ends, the caller has to look at each tick."""
        return 0

    def tick(self) -> None:
        """Does nothing: time stands still in this role."""

    def step(self, message: Message) -> None:
        """Does nothing: `core.Raft.step` ignores and counts messages before they get here."""
        raise FatalInconsistency(f"a node that is not ready was given a message of type {message.type}")

    def refusal(self) -> ProposalDropped:
        return ProposalDropped("not ready")


class Server(ABC):
    """One node's consensus state, without the behaviour of any role."""

    __slots__ = (
        "abstains",
        "behaviour",
        "config",
        "conflict",
        "disk_stalled",
        "durable",
        "elapsed",
        "id",
        "ignored",
        "leader",
        "log",
        "options",
        "outbox",
        "outbox_after_persist",
        "random",
        "reads_done",
        "reads_failed",
        "silence",
        "term",
        "timeout",
        "vote",
    )

    behaviour: Behaviour

    def __init__(
        self, node_id: int, options: RaftOptions, hard_state: HardState, log: RaftLog, config: Config, random: Random
    ) -> None:
        self.id = node_id
        self.options = options
        self.random = random
        self.log = log
        self.config = config
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.leader = NONE
        self.abstains = False
        """Whether the caller keeps this node from campaigning."""
        self.conflict = ""
        """How the committed log contradicts the leader's; "" if it does not. Once set, the node stays not ready."""
        self.disk_stalled = False
        """Whether this node gave up leadership because of its disk, which has written nothing since."""
        self.durable = hard_state
        """The last hard state that is known to be on disk."""
        self.elapsed = 0
        """Ticks since the election timer was reset. A leader counts the ticks to its next check of the quorum."""
        self.silence = 0
        """Ticks since a leader was heard."""
        self.timeout = 0
        """The present election timeout, in ticks."""
        self.outbox: list[Message] = []
        self.outbox_after_persist: list[Message] = []
        self.reads_done: list[ReadState] = []
        self.reads_failed: list[int] = []
        self.ignored = 0
        """Messages dropped: for another node, from a stranger, stale, malformed, or while not ready."""

    # --- transitions, see core.py -------------------------------------------------------------------------------

    @abstractmethod
    def halt(self, conflict: str) -> None: ...

    @abstractmethod
    def become_follower(self, term: int, leader: int) -> None: ...

    @abstractmethod
    def become_candidate(self, *, force: bool) -> None: ...

    @abstractmethod
    def become_leader(self) -> None: ...

    @abstractmethod
    def start_election(self, *, force: bool = False) -> None: ...

    @abstractmethod
    def apply_snapshot_config(self, config: Config) -> None: ...

    # --- shared acts --------------------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        if message.type in AFTER_PERSIST:
            self.outbox_after_persist.append(message)
        else:
            self.outbox.append(message)

    def reset_election_timer(self) -> None:
        """Draws a new timeout from [election_ticks, 2 * election_ticks), so that split votes resolve (paper, 5.2)."""
        ticks = self.options.election_ticks
        self.elapsed = 0
        self.timeout = ticks + self.random.randrange(ticks)

    def heard_leader(self, leader: int) -> None:
        self.leader = leader
        self.elapsed = 0
        self.silence = 0

    @property
    def in_lease(self) -> bool:
        """Whether a leader was heard so recently that votes are refused (dissertation, section 4.2.3)."""
        return (
            self.options.check_quorum
            and self.leader != NONE
            and self.elapsed < self.options.election_ticks
            and self.behaviour.claims_lease
        )

    @property
    def promotable(self) -> bool:
        """Whether this node may lead: it is a voter as far as it knows, its disk has not stalled, and it is not
        restoring a snapshot."""
        if self.abstains or self.disk_stalled:
            return False
        config = self.config
        return (self.id in config.voters or self.id in config.voters_outgoing) and not self.log.pending_snapshot
