"""The data types of the Raft core: entries, hard state, snapshots, configurations, messages and errors.

These are plain data with only trivial methods. The core accepts and returns them, `storage/` persists them, and
`peers/` transmits them. The names follow Ongaro's dissertation and etcd/raft.

Indexes and terms are integers from 1, and node IDs are unsigned 64-bit integers. For all three, 0 means "none". Time is
measured in ticks."""

from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import NamedTuple

NONE = 0
"""The null node ID, and the index that precedes the first log entry."""


class RaftRole(StrEnum):
    """The Raft role of a node. The values appear in the REST API, metrics and the web UI."""

    NOT_READY = "not_ready"
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"

    @property
    def public_name(self) -> str:
        """The stable role name used in public interfaces. A pre-candidate is reported as `candidate`."""
        return "candidate" if self is RaftRole.PRE_CANDIDATE else self.value


class Impairment(IntEnum):
    """What the cluster would lose with a given node as its leader, in increasing severity (see `handover.py`). The
    values are part of the peer protocol."""

    HEALTHY = 0
    NO_CLIENTS = 1
    """The node cannot serve its own clients, but writes through other nodes succeed."""
    NO_WRITES = 2
    """The node is low on disk space. As the leader, it would reject the writes of all nodes, except for deletions."""
    NO_DELETES = 3
    """The node has no disk space for deletions either."""


class EntryKind(IntEnum):
    NORMAL = 0
    """Opaque data for the state machine. An empty entry is the no-op that starts a term."""
    CONFIG = 1
    """A `ConfigChange` and the resulting configuration, as encoded by `membership.encode_change`."""
    RULES = 2
    """A cluster version upgrade: opaque data for the state machine that changes the meaning of later entries.

    A release that does not know this kind cannot proceed past such an entry, whether it arrives in a message or is read
    from disk."""


class RaftEntry(NamedTuple):
    """An immutable Raft log entry. `data` is never copied or re-encoded between the proposer and the state machine."""

    index: int  # type: ignore[assignment]  # intentionally shadows tuple.index
    term: int
    kind: EntryKind
    data: bytes
    evicted_bytes: int = 0
    """The size of the data if `RaftLog.evict_data` has evicted it from memory and `data` is empty. Otherwise 0."""

    def without_data(self) -> RaftEntry:
        """Returns a copy of the entry with its data evicted. `CONFIG` entries are returned unchanged, because they are
        read again."""
        if not self.data or self.kind is EntryKind.CONFIG:
            return self
        return RaftEntry(self.index, self.term, self.kind, b"", len(self.data))


class HardState(NamedTuple):
    """The Raft state that must be durable before the node responds to any message in the term (figure 2, persistent
    state)."""

    term: int = 0
    vote: int = NONE
    commit: int = 0


@dataclass(frozen=True, slots=True)
class MembershipConfig:
    """The voters and learners of a cluster. The configuration is joint if `voters_outgoing` is not empty (dissertation,
    section 4.3)."""

    voters: frozenset[int] = frozenset()
    voters_outgoing: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()
    learners_next: frozenset[int] = frozenset()
    auto_leave: bool = False

    @property
    def joint(self) -> bool:
        return bool(self.voters_outgoing)

    @property
    def members(self) -> frozenset[int]:
        """The IDs of all members: the voters, including the outgoing voters of a joint configuration, and the
        learners."""
        return self.voters | self.voters_outgoing | self.learners | self.learners_next


class SnapshotMeta(NamedTuple):
    """The metadata of a snapshot: the index and term of its last entry, and the configuration at that index."""

    index: int = 0  # type: ignore[assignment]  # intentionally shadows tuple.index
    term: int = 0
    config: MembershipConfig = MembershipConfig()


class ConfigChangeKind(IntEnum):
    ADD_VOTER = 0
    ADD_LEARNER = 1
    REMOVE = 2


class SingleConfigChange(NamedTuple):
    """One membership operation: adding a voter, adding a learner or removing a node."""

    kind: ConfigChangeKind
    node: int


class ConfigTransition(IntEnum):
    """Specifies whether a membership change uses a joint configuration, and how the cluster leaves it."""

    AUTO = 0
    """Uses a simple change if at most one voter changes, and otherwise a joint configuration that is left
    automatically."""
    JOINT_IMPLICIT = 1
    JOINT_EXPLICIT = 2
    LEAVE = 3
    """Leaves a joint configuration. The list of changes must be empty."""


class ConfigChange(NamedTuple):
    changes: tuple[SingleConfigChange, ...] = ()
    transition: ConfigTransition = ConfigTransition.AUTO
    context: bytes = b""
    """The caller's description of the members, such as addresses and names. It is opaque to the core."""


class MessageType(IntEnum):
    PRE_VOTE = 1
    PRE_VOTE_RESPONSE = 2
    VOTE = 3
    VOTE_RESPONSE = 4
    APPEND = 5
    APPEND_RESPONSE = 6
    HEARTBEAT = 7
    HEARTBEAT_RESPONSE = 8
    SNAPSHOT = 9
    TIMEOUT_NOW = 10


@dataclass(slots=True)
class Message:
    """A Raft message between two nodes. `type` determines which fields are used, and the others keep their defaults.

    - `PRE_VOTE`, `VOTE`: `log_index` and `log_term` identify the candidate's last entry. `force` marks a leadership
      transfer, which bypasses the lease. `commit` is the sender's commit index, and `hint_term` is the term of that
      entry.
    - `PRE_VOTE_RESPONSE`, `VOTE_RESPONSE`: `reject`, with `commit` and `hint_term` as in the request.
    - `APPEND`: `entries` and `commit`. `log_index` and `log_term` identify the entry that precedes `entries`.
    - `APPEND_RESPONSE`: `log_index` is the last index known to match. With `reject`, it is the rejected index, and
      `hint_index` and `hint_term` allow fast backtracking (paper, figure 7 and section 5.3). From a leader to a
      follower, it means that the leader has persisted all entries up to `log_index`.
    - `HEARTBEAT`: `commit` never exceeds the receiver's match index. `context` is the ReadIndex round.
    - `HEARTBEAT_RESPONSE`: echoes `context`.
    - `SNAPSHOT`: `snapshot` is the metadata. The caller transfers the content out of band, in chunks.
    - `TIMEOUT_NOW`: tells the receiver to campaign immediately (leadership transfer; dissertation, section 3.10).
    """

    type: MessageType
    to: int
    sender: int
    term: int
    log_index: int = 0
    log_term: int = 0
    entries: tuple[RaftEntry, ...] = ()
    commit: int = 0
    reject: bool = False
    hint_index: int = 0
    hint_term: int = 0
    context: int = 0
    force: bool = False
    snapshot: SnapshotMeta | None = None


class ReadState(NamedTuple):
    """A confirmed ReadIndex request. The read may be served once `index` is applied (dissertation, section 6.4)."""

    context: int
    index: int  # type: ignore[assignment]  # intentionally shadows tuple.index


@dataclass(slots=True)
class Ready:
    """A batch of work that the caller of the Raft core must perform: messages to send, state to persist and entries to
    apply.

    The work is expressed as data so that tests can verify it. The steps are:

    - Step 1: Send `messages` immediately, in parallel with the leader's disk write.
    - Step 2: Persist `snapshot` (if any), then `entries` and `hard_state`, in one synced write and in order of
      `number`. A snapshot replaces the entire stored log. `entries` replaces everything from `entries[0].index` onward,
      which may overwrite a conflicting suffix.
    - Step 3: Only then send `messages_after_persist` and call `Raft.report_persisted(number)`. A Ready that has such
      messages but nothing to persist must still wait for the writes of earlier Readys. `report_persisted(n)` covers all
      Readys up to n, so one call may acknowledge several.
    - Step 4: Pass `committed` to the state machine in order. Call `Raft.apply_config_change(entry)` first for each
      `CONFIG` entry, and report progress with `Raft.applied_to(index)`. A snapshot counts as applied once its Ready is
      persisted, so load it before the `committed` entries of later Readys.
    - Step 5: Serve each of `reads` once its `index` is applied, and reject `failed_reads`.

    Several Readys may be in flight. A new commit index alone does not trigger a write (figure 2: commitIndex is
    volatile), and is included in the next `hard_state`. If nothing else is written, it is persisted separately at most
    once per election timeout, so that a restart can replay most entries immediately."""

    number: int
    hard_state: HardState | None = None
    entries: tuple[RaftEntry, ...] = ()
    snapshot: SnapshotMeta | None = None
    messages: list[Message] = field(default_factory=list)
    messages_after_persist: list[Message] = field(default_factory=list)
    committed: tuple[RaftEntry, ...] = ()
    reads: tuple[ReadState, ...] = ()
    failed_reads: tuple[int, ...] = ()
    """The contexts of `read_index` calls that failed because leadership was lost before they were confirmed."""

    @property
    def must_persist(self) -> bool:
        return self.hard_state is not None or bool(self.entries) or self.snapshot is not None


class RaftError(Exception):
    """Base class for all errors raised by the Raft core."""


class ProposalDropped(RaftError):  # more descriptive without an Error suffix
    """The proposal was not appended to the log, so it is guaranteed not to be committed."""

    def __init__(self, reason: str, leader: int = NONE, *, over_limit: bool = False) -> None:
        """Creates the error with a human-readable `reason`. `over_limit` is true if the cause is
        `max_uncommitted_bytes` and not the leader's state."""
        super().__init__(reason)
        self.over_limit = over_limit
        self.reason = reason
        self.leader = leader


class NotLeader(ProposalDropped):
    """The request was made on a node that is not the leader. `leader` is the leader's ID, or 0 if it is unknown."""


class ReadNotPossible(RaftError):  # more descriptive without an Error suffix
    """A linearizable read cannot start, for example because this node is not the leader or has not committed an entry
    in its term."""


class InvalidChange(RaftError):  # more descriptive without an Error suffix
    """A membership change is not allowed, for example because another one is pending or it would remove the last
    voter."""


class TransferRejected(RaftError):  # more descriptive without an Error suffix
    """Leadership cannot be transferred to the requested node, for example a learner, a non-member or the leader
    itself."""


class FatalInconsistency(RaftError):  # more descriptive without an Error suffix
    """A Raft invariant is violated, for example because a committed entry would be overwritten. The node must stop."""


class LostEntries(FatalInconsistency):
    """This node has lost entries that it acknowledged and that the leader or its own key store relies on."""
