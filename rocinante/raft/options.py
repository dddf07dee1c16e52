"""The settings of the Raft core, including all of its limits.

`RaftOptions` is validated on construction, and an invalid value raises a `ValueError` that names the field. Times are
in ticks, whose length the caller chooses. Sizes are in bytes of entry data plus `log.ENTRY_OVERHEAD_BYTES` per
entry."""

from dataclasses import dataclass, fields
from enum import StrEnum


class LeaderRotationPolicy(StrEnum):
    """Specifies whether and how a leader periodically gives up leadership: by delaying heartbeats or by a leadership
    transfer (see `leader_rotation.py`)."""

    OFF = "off"
    DELAY_HEARTBEATS = "delay_heartbeats"
    TRANSFER = "transfer"


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """The Raft settings of one node. All nodes in a cluster should use the same tick counts."""

    election_ticks: int = 10
    """The minimum election timeout. Each timeout is chosen at random from [election_ticks, 2 * election_ticks) (paper,
    section 5.2)."""
    heartbeat_ticks: int = 1
    """The leader's heartbeat interval. It should be much lower than `election_ticks`."""
    max_inflight_appends: int = 256
    """The maximum number of unacknowledged non-empty appends per peer before the leader pauses replication to it
    (dissertation, section 10.2.1)."""
    max_inflight_bytes: int = 64 * 1024 * 1024
    """The maximum size of unacknowledged entries per peer before the leader pauses replication to it."""
    max_append_bytes: int = 1024 * 1024
    """The maximum size of the entries in one append. A single entry may exceed it."""
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """The maximum size of the leader's uncommitted entries before proposals are dropped. If there are none, a proposal
    of any size is accepted."""
    max_committed_bytes: int = 4 * 1024 * 1024
    """The maximum size of the committed entries in one Ready. A single entry may exceed it."""
    max_applying_bytes: int = 64 * 1024 * 1024
    """The maximum size of entries that were released to the state machine but are not yet applied. No more are released
    above it."""
    max_pending_reads: int = 65536
    """The maximum number of ReadIndex requests that may wait for confirmation."""
    max_term_leap: int = 1 << 32
    """Messages whose term is more than this far ahead of the local term are dropped as corrupt.

    No real cluster reaches such a term, and adopting it could overflow the 64-bit term fields on disk and on the
    wire."""
    pre_vote: bool = True
    """Whether to run a pre-vote before incrementing the term (dissertation, section 9.6)."""
    check_quorum: bool = True
    """Whether a leader steps down when it loses its quorum, and nodes reject vote requests while they have an active
    leader (dissertation, sections 6.2 and 4.2.3)."""
    lazy_commit: bool = False
    """Whether to send a new commit index with the next entries or at the next tick, instead of immediately in an empty
    append.

    Peers passed to `Raft.request_commit_notice` are still notified immediately. Followers do not respond to an append
    that only advances the commit index. This halves the number of messages for an isolated proposal."""
    max_late_bytes: int = 1
    """The maximum size of the entries that may be deferred until the next tick for a peer that the quorum does not
    need.

    The peer then receives them in one append. The commit index for entries of up to half this size also waits for the
    tick. A value of 1 defers nothing. It has an effect only with `lazy_commit`."""
    frugal_reads: bool = False
    """Whether to send a ReadIndex round to only as many peers as a quorum needs. The next regular heartbeat includes
    all peers."""
    spare_heartbeats: bool = False
    """Whether to skip every second heartbeat while all peers are caught up. Peers may then go two heartbeat intervals
    without contact from the leader."""
    rotation: LeaderRotationPolicy = LeaderRotationPolicy.OFF
    rotation_min_ticks: int = 600
    """The minimum time that a node stays leader before it rotates leadership."""
    rotation_max_ticks: int = 1200
    """The maximum time that a node stays leader before it rotates leadership."""
    rotation_margin_ticks: int = 10
    """How long a rotating leader withholds heartbeats beyond the maximum election timeout of 2 * election_ticks."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "rotation", _parse_rotation_policy(self.rotation))  # also accepts a string
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name in _BOOL_FIELDS:
                if not isinstance(value, bool):
                    raise ValueError(f"{field.name}: expected true or false, got {value!r}")
            elif field.name != "rotation" and (type(value) is not int or value < 1):
                raise ValueError(f"{field.name}: expected an integer of at least 1, got {value!r}")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError(
                f"election_ticks: must be greater than heartbeat_ticks ({self.heartbeat_ticks}), "
                f"got {self.election_ticks}"
            )
        if self.rotation_max_ticks < self.rotation_min_ticks:
            raise ValueError(
                f"rotation_max_ticks: must be at least rotation_min_ticks ({self.rotation_min_ticks}), "
                f"got {self.rotation_max_ticks}"
            )


_BOOL_FIELDS = frozenset({"pre_vote", "check_quorum", "lazy_commit", "frugal_reads", "spare_heartbeats"})


def _parse_rotation_policy(value: object) -> LeaderRotationPolicy:
    try:
        return LeaderRotationPolicy(str(value))
    except ValueError:
        allowed = ", ".join(mode.value for mode in LeaderRotationPolicy)
        raise ValueError(f"rotation: expected one of {allowed}, got {value!r}") from None
