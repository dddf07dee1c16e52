"""The state shared by all Raft roles: the persistent and volatile state from figure 2 of the paper, timers and outgoing
messages.

A `NodeState` has exactly one `RoleState` at a time. Role-specific state (votes, progress, reads, rotation) is discarded
when the role changes. Roles change only through the `become_*` methods, which `core.Raft` implements. A message that
depends on state that is not yet durable goes to `outbox_after_persist`."""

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
"""Message types that may be sent only after the state that they report is durable (dissertation, section 3.8)."""


class Behaviour(ABC):
    """Base class for Raft roles. Defines how a role handles ticks, messages and requests. The defaults suit a
    non-leader."""

    __slots__ = ("server",)

    role: ClassVar[Role]
    listening: ClassVar[bool] = True
    """Whether this role processes Raft messages."""

    def __init__(self, server: Server) -> None:
        self.server = server

    def tick(self) -> None:
        """Advances the timers by one tick, and starts an election if the election timeout has expired."""
        server = self.server
        server.elapsed += 1
        server.silence += 1
        if server.elapsed >= server.timeout:
            server.reset_election_timer()
            server.leader = NONE  # cleared even if this node is not allowed to campaign
            server.start_election()

    def rest(self, ticks: int) -> None:
        """Advances the timers by several ticks that are known to have no effect (see `idle_ticks`)."""
        self.server.elapsed += ticks
        self.server.silence += ticks

    @abstractmethod
    def step(self, message: Message) -> None:
        """Processes a message from the current term, or a pre-vote for a higher term."""

    @property
    def claims_lease(self) -> bool:
        """Whether this role rejects vote requests after recent contact with a leader."""
        return True

    @property
    def followed(self) -> int:
        """The index up to which the log can be compacted without affecting any active peer."""
        return self.server.log.last_index

    @property
    def quiet_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect. By default, these are the ticks before the election
        timeout."""
        return self.server.timeout - self.server.elapsed - 1

    @property
    def spares_peers(self) -> bool:
        """Whether uncommitted entries were sent to only some peers and deferred for the others (see `max_late_bytes`).

        If the acknowledgments are slow, the caller should call `core.Raft.replicate_to_all`."""
        return False

    @property
    def awaits_disk(self) -> bool:
        """Whether an entry needs only the local disk write to be committed."""
        return False

    @property
    def settled(self) -> int:
        """An index whose acknowledgment changes nothing, so that append responses for it can wait until the next tick.
        0 means that every response must be processed immediately."""
        return 0

    @property
    def is_level(self) -> bool:
        """Whether this node is the leader and every peer has its complete log.

        Heartbeat responses can then be processed later, unless they confirm a ReadIndex round."""
        return False

    @property
    def has_output(self) -> bool:
        """Whether `flush` has messages to send."""
        return False

    def flush(self) -> None:
        """Sends the messages that were batched for the next Ready."""
        return

    def on_persisted(self) -> None:
        """Handles the completion of a disk write."""
        return

    def on_disk_progress(self) -> None:
        """Handles disk progress on work other than a Ready, such as a compaction."""
        return

    def on_applied(self) -> None:
        """Handles an advance of the applied index."""
        return

    def on_config(self) -> None:
        """Handles a change of the cluster configuration."""
        return

    def leave(self) -> None:
        """Cleans up before the node switches to another role."""
        return

    def refusal(self) -> ProposalDropped:
        """Returns the error with which this role rejects requests that need a leader."""
        return NotLeader("not the leader", self.server.leader)


class NotReady(Behaviour):
    """The role of a node that is replaying its log, is disabled or was removed. It is an extension to Raft.

    The node rejects all messages and requests, and its timers are stopped. It keeps its term, vote and log. In-flight
    writes are still acknowledged and committed entries are still released, so the log is replayed before the node
    participates. To its peers, the node appears partitioned."""

    __slots__ = ()

    role = Role.NOT_READY
    listening = False

    @property
    def quiet_ticks(self) -> int:
        """Always 0, because the caller must run on every tick while a node is starting or stopping."""
        return 0

    def tick(self) -> None:
        """Ignores the tick, because timers are stopped while the node is not ready."""

    def step(self, message: Message) -> None:
        """Raises `FatalInconsistency`, because `core.Raft.step` must drop all messages while the node is not ready."""
        raise FatalInconsistency(f"unexpected message of type {message.type} while the node is not ready")

    def refusal(self) -> ProposalDropped:
        return ProposalDropped("not ready")


class Server(ABC):
    """The role-independent Raft state of one node."""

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
        """Whether the caller has forbidden this node to campaign."""
        self.conflict = ""
        """A description of the conflict between the committed log and the leader's log, or "". Once it is set, the node
        stays not ready."""
        self.disk_stalled = False
        """Whether this node gave up leadership because its disk stalled, and no write has completed since."""
        self.durable = hard_state
        """The latest hard state that is known to be on disk."""
        self.elapsed = 0
        """Ticks since the election timer was reset. On a leader, it times the next quorum check."""
        self.silence = 0
        """Ticks since the last message from a leader."""
        self.timeout = 0
        """The current randomized election timeout, in ticks."""
        self.outbox: list[Message] = []
        self.outbox_after_persist: list[Message] = []
        self.reads_done: list[ReadState] = []
        self.reads_failed: list[int] = []
        self.ignored = 0
        """The number of messages dropped because they were misaddressed, from a non-member, stale, malformed or
        received while not ready."""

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

    # --- shared helpers -----------------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        if message.type in AFTER_PERSIST:
            self.outbox_after_persist.append(message)
        else:
            self.outbox.append(message)

    def reset_election_timer(self) -> None:
        """Restarts the election timer with a random timeout in [election_ticks, 2 * election_ticks).

        Randomization resolves split votes (paper, section 5.2)."""
        ticks = self.options.election_ticks
        self.elapsed = 0
        self.timeout = ticks + self.random.randrange(ticks)

    def heard_leader(self, leader: int) -> None:
        self.leader = leader
        self.elapsed = 0
        self.silence = 0

    @property
    def in_lease(self) -> bool:
        """Whether the last contact with a leader is recent enough that vote requests are rejected (dissertation,
        section 4.2.3)."""
        return (
            self.options.check_quorum
            and self.leader != NONE
            and self.elapsed < self.options.election_ticks
            and self.behaviour.claims_lease
        )

    @property
    def promotable(self) -> bool:
        """Whether this node may become leader: it is a voter in its own configuration, campaigning is enabled, its disk
        has not stalled, and it is not restoring a snapshot."""
        if self.abstains or self.disk_stalled:
            return False
        config = self.config
        return (self.id in config.voters or self.id in config.voters_outgoing) and not self.log.pending_snapshot
