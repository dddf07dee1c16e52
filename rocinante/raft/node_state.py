"""The state shared by all Raft roles: the persistent and volatile state from figure 2 of the paper, timers and outgoing
messages.

A `NodeState` has exactly one `RoleState` at a time. Role-specific state (votes, progress, reads, rotation) is discarded
when the role changes. Roles change only through the `become_*` methods, which `core.Raft` implements. A message that
depends on state that is not yet durable goes to `outbox_after_persist`."""

from abc import ABC, abstractmethod
from random import Random
from typing import ClassVar, Final

from .log import RaftLog
from .options import RaftOptions
from .types import (
    NONE,
    FatalInconsistency,
    HardState,
    Impairment,
    MembershipConfig,
    Message,
    MessageType,
    NotLeader,
    ProposalDropped,
    RaftRole,
    ReadState,
)

SEND_AFTER_PERSIST: Final = frozenset(
    {
        MessageType.VOTE,
        MessageType.VOTE_RESPONSE,
        MessageType.PRE_VOTE_RESPONSE,
        MessageType.APPEND_RESPONSE,
    }
)
"""Message types that may be sent only after the state that they report is durable (dissertation, section 3.8)."""

CAMPAIGN_DEFERRAL_ELECTION_TIMEOUTS: Final = 3
"""Election timeouts without a leader before an impaired node campaigns. Other nodes campaign within two."""


class RoleState(ABC):
    """Base class for Raft roles. Defines how a role handles ticks, messages and requests. The defaults suit a
    non-leader."""

    __slots__ = ("node",)

    role: ClassVar[RaftRole]
    accepts_messages: ClassVar[bool] = True
    """Whether this role processes Raft messages."""

    def __init__(self, node: NodeState) -> None:
        self.node = node

    def tick(self) -> None:
        """Advances the timers by one tick, and starts an election if the election timeout has expired."""
        node = self.node
        node.election_elapsed += 1
        node.ticks_since_leader += 1
        if node.election_elapsed >= node.election_timeout_ticks:
            node.reset_election_timer()
            node.leader = NONE  # cleared even if this node is not allowed to campaign
            node.start_election()

    def advance_idle_ticks(self, ticks: int) -> None:
        """Advances the timers by several ticks that are known to have no effect (see `idle_ticks`)."""
        self.node.election_elapsed += ticks
        self.node.ticks_since_leader += ticks

    @abstractmethod
    def step(self, message: Message) -> None:
        """Processes a message from the current term, or a pre-vote for a higher term."""

    @property
    def enforces_leader_lease(self) -> bool:
        """Whether this role rejects vote requests after recent contact with a leader."""
        return True

    @property
    def compactable_index(self) -> int:
        """The index up to which the log can be compacted without affecting any active peer."""
        return self.node.log.last_index

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect. By default, these are the ticks before the election
        timeout."""
        return self.node.election_timeout_ticks - self.node.election_elapsed - 1

    @property
    def has_deferred_peers(self) -> bool:
        """Whether the leader has sent uncommitted entries only to a quorum and is delaying them for the other peers
        (see `max_late_bytes`).

        If the acknowledgments are slow, the caller should call `core.Raft.replicate_to_all`."""
        return False

    @property
    def commit_waits_for_disk(self) -> bool:
        """Whether the next commit is waiting only for this node's own log write to become durable."""
        return False

    @property
    def deferrable_ack_index(self) -> int:
        """The log index for which further append acknowledgments cannot advance the commit index, so that processing
        them can wait until the next tick. 0 means that every response must be processed immediately."""
        return 0

    def find_quorum_impairments(self) -> dict[int, Impairment]:
        """Returns the impaired voters on which a leader's commits depend: none if the healthy voters that respond form
        a quorum, and otherwise the least impaired ones that complete it. Returns none in the other roles."""
        return {}

    @property
    def all_caught_up(self) -> bool:
        """Whether this node is the leader and every peer has its complete log.

        Heartbeat responses can then be processed later, unless they confirm a ReadIndex round."""
        return False

    @property
    def has_pending_messages(self) -> bool:
        """Whether `flush` has messages to send."""
        return False

    def flush(self) -> None:
        """Sends the Raft messages that this role has batched for the next `Ready`."""
        return

    def on_persisted(self) -> None:
        """Handles the completion of a disk write."""
        return

    def on_disk_progress(self) -> None:
        """Handles the completion of disk work other than a log write, such as a compaction."""
        return

    def on_applied(self) -> None:
        """Handles an advance of the applied index."""
        return

    def on_config_change(self) -> None:
        """Handles a change of the cluster configuration."""
        return

    def on_exit(self) -> None:
        """Cleans up before the node switches to another role."""
        return

    def build_rejection_error(self) -> ProposalDropped:
        """Returns the error with which this role rejects requests that need a leader."""
        return NotLeader("not the leader", self.node.leader)


class NotReadyState(RoleState):
    """The role of a node that is replaying its log, is disabled or was removed. It is an extension to Raft.

    The node rejects all messages and requests, and its timers are stopped. It keeps its term, vote and log. In-flight
    writes are still acknowledged and committed entries are still released, so the log is replayed before the node
    participates. To its peers, the node appears partitioned."""

    __slots__ = ()

    role = RaftRole.NOT_READY
    accepts_messages = False

    @property
    def idle_ticks(self) -> int:
        """The number of clock ticks that may be skipped. Always 0, because the caller must run on every tick while a
        node is starting or stopping."""
        return 0

    def tick(self) -> None:
        """Ignores the tick, because timers are stopped while the node is not ready."""

    def step(self, message: Message) -> None:
        """Raises `FatalInconsistency`, because `core.Raft.step` must drop all messages while the node is not ready."""
        raise FatalInconsistency(f"unexpected message of type {message.type} while the node is not ready")

    def build_rejection_error(self) -> ProposalDropped:
        return ProposalDropped("not ready")


class NodeState(ABC):
    """The role-independent Raft state of one node."""

    __slots__ = (
        "campaign_disabled",
        "config",
        "confirmed_reads",
        "disk_stalled",
        "durable_state",
        "election_elapsed",
        "election_timeout_ticks",
        "failed_reads",
        "id",
        "ignored_messages",
        "impairment",
        "leader",
        "log",
        "log_conflict",
        "newer_log_term",
        "options",
        "outbox",
        "outbox_after_persist",
        "peer_impairments",
        "random",
        "role_state",
        "term",
        "ticks_since_leader",
        "vote",
    )

    role_state: RoleState

    def __init__(
        self,
        node_id: int,
        options: RaftOptions,
        hard_state: HardState,
        log: RaftLog,
        config: MembershipConfig,
        random: Random,
    ) -> None:
        self.id = node_id
        self.options = options
        self.random = random
        self.log = log
        self.config = config
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.leader = NONE
        self.campaign_disabled = False
        """Whether the caller has forbidden this node to campaign."""
        self.log_conflict = ""
        """A description of the conflict between the committed log and the leader's log, or "". Once it is set, the node
        stays not ready."""
        self.disk_stalled = False
        """Whether this node gave up leadership because its disk stalled, and no write has completed since."""
        self.impairment = Impairment.HEALTHY
        """This node's impairment. The caller sets it."""
        self.peer_impairments: dict[int, Impairment] = {}
        """The impairment that each peer last reported. The caller sets them."""
        self.newer_log_term: int | None = None
        """The last term in which this node had a newer log than a node that requested its vote."""
        self.durable_state = hard_state
        """The latest hard state that is known to be on disk."""
        self.election_elapsed = 0
        """Ticks since the election timer was reset. On a leader, it times the next quorum check."""
        self.ticks_since_leader = 0
        """Ticks since the last message from a leader."""
        self.election_timeout_ticks = 0
        """The current randomized election timeout, in ticks."""
        self.outbox: list[Message] = []
        self.outbox_after_persist: list[Message] = []
        self.confirmed_reads: list[ReadState] = []
        self.failed_reads: list[int] = []
        self.ignored_messages = 0
        """The number of messages dropped because they were misaddressed, from a non-member, stale, malformed or
        received while not ready."""

    # --- transitions, see core.py -------------------------------------------------------------------------------

    @abstractmethod
    def halt(self, log_conflict: str) -> None: ...

    @abstractmethod
    def become_follower(self, term: int, leader: int) -> None: ...

    @abstractmethod
    def become_candidate(self, *, force: bool) -> None: ...

    @abstractmethod
    def become_leader(self) -> None: ...

    @abstractmethod
    def start_election(self, *, force: bool = False) -> None: ...

    @abstractmethod
    def apply_snapshot_config(self, config: MembershipConfig) -> None: ...

    # --- shared helpers -----------------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        if message.type in SEND_AFTER_PERSIST:
            self.outbox_after_persist.append(message)
        else:
            self.outbox.append(message)

    def reset_election_timer(self) -> None:
        """Restarts the election timer with a random timeout in [election_ticks, 2 * election_ticks).

        Randomization resolves split votes (paper, section 5.2)."""
        ticks = self.options.election_ticks
        self.election_elapsed = 0
        self.election_timeout_ticks = ticks + self.random.randrange(ticks)

    def record_leader_contact(self, leader: int) -> None:
        self.leader = leader
        self.election_elapsed = 0
        self.ticks_since_leader = 0

    @property
    def in_lease(self) -> bool:
        """Whether the last contact with a leader is recent enough that vote requests are rejected (dissertation,
        section 4.2.3)."""
        return (
            self.options.check_quorum
            and self.leader != NONE
            and self.election_elapsed < self.options.election_ticks
            and self.role_state.enforces_leader_lease
        )

    @property
    def promotable(self) -> bool:
        """Whether this node may become leader: it is a voter in its own configuration, campaigning is enabled, its disk
        has not stalled, and it is not restoring a snapshot."""
        if self.campaign_disabled or self.disk_stalled:
            return False
        config = self.config
        return (self.id in config.voters or self.id in config.voters_outgoing) and not self.log.pending_snapshot

    def get_impairment(self, member: int) -> Impairment:
        """Returns a member's impairment. A peer that has reported none counts as healthy."""
        return self.impairment if member == self.id else self.peer_impairments.get(member, Impairment.HEALTHY)

    @property
    def defers_campaign(self) -> bool:
        """Whether this node leaves the election to a less impaired voter for now.

        The deferral must end, because this may be the only node that can win. It ends early if a candidate's log turns
        out to be older."""
        return (
            any(self.get_impairment(voter) < self.impairment for voter in self.config.voters)
            and self.ticks_since_leader < CAMPAIGN_DEFERRAL_ELECTION_TIMEOUTS * self.options.election_ticks
            and self.newer_log_term != self.term
        )
