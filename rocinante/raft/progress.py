"""The leader's replication progress and flow control for one peer.

`match < next` always holds, and `match` never decreases during a leader's term. There are three states, as in etcd/raft
(for pipelining, see the dissertation, section 10.2.1):

- `PROBE`: the last matching index is unknown. The leader sends one non-empty append and waits for the response.
- `REPLICATE`: appends are pipelined optimistically, so `next` runs ahead of `match`. The in-flight window is limited by
  count and by size, and shrinks after a rejection. The peer is paused while the window is full. To detect lost appends,
  a response to a regular heartbeat allows one empty append if no append was acknowledged since that heartbeat.
- `SNAPSHOT`: the entries that the peer needs are compacted. Nothing is sent until the peer acknowledges the snapshot or
  the caller reports the result of the transfer.
"""

from collections import deque
from enum import StrEnum
from typing import Final

NO_PENDING_HEARTBEAT: Final = -1


class PeerProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class InflightWindow:
    """The flow control window for one peer. Stores the last index and size of each unacknowledged non-empty append.

    Each rejection halves the window, and each new acknowledgment grows it by one, as in TCP (RFC 5681). Appends sent
    before a rejection are still in flight, and each response to them would resend their entries. If messages are
    reordered, a fixed window could send each entry once for every append in the window."""

    __slots__ = ("_appends", "_limit", "bytes", "max_appends", "max_bytes")

    def __init__(self, max_appends: int, max_bytes: int) -> None:
        self.max_appends = max_appends
        self._limit = max_appends
        self.max_bytes = max_bytes
        self.bytes = 0
        self._appends: deque[tuple[int, int]] = deque()

    def __len__(self) -> int:
        return len(self._appends)

    @property
    def full(self) -> bool:
        return len(self._appends) >= self._limit or self.bytes >= self.max_bytes

    def shrink(self) -> None:
        self._limit = max(1, self._limit // 2)

    def grow(self) -> None:
        self._limit = min(self.max_appends, self._limit + 1)

    def add(self, last_index: int, size: int) -> None:
        self._appends.append((last_index, size))
        self.bytes += size

    def free_up_to(self, index: int) -> None:
        """Removes the acknowledged appends up to `index` from the window."""
        appends = self._appends
        while appends and appends[0][0] <= index:
            self.bytes -= appends.popleft()[1]

    def clear(self) -> None:
        self._appends.clear()
        self.bytes = 0


class PeerProgress:
    """The leader's replication state for one peer: match index, next index, flow control and activity."""

    __slots__ = (
        "ack_rank",
        "awaiting_response",
        "commit_notice_index",
        "commit_subscribed",
        "force_append",
        "heartbeat_match",
        "id",
        "infers_commit",
        "inflights",
        "match",
        "next",
        "pending_snapshot",
        "previously_active",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(self, peer: int, next_index: int, inflights: InflightWindow, *, recent_active: bool = False) -> None:
        self.id = peer
        self.state = PeerProgressState.PROBE
        self.match = 0
        self.next = next_index
        self.inflights = inflights
        self.awaiting_response = False
        """Whether sending is paused until the peer responds."""
        self.ack_rank = (0, 0)
        """A sort key that is highest for the fastest peer: the last index that the peer acknowledged before it was
        committed, and the negated sequence number of that acknowledgment."""
        self.pending_snapshot = 0
        self.recent_active = recent_active
        """Whether the peer has responded since the last quorum check."""
        self.previously_active = recent_active
        """Whether the peer responded between the last two quorum checks."""
        self.sent_commit = 0
        """The highest commit index that the peer was sent or can infer."""
        self.commit_notice_index = 0
        """Commits up to this index are sent to the peer immediately, even with `lazy_commit`."""
        self.commit_subscribed = False
        """Whether a client of the peer watches committed entries. If so, every new commit index is sent immediately."""
        self.infers_commit = False
        """Whether the peer can infer that an entry is committed once it knows that the leader has persisted it."""
        self.force_append = False
        """Whether the next flush must send an append, even an empty one."""
        self.heartbeat_match = NO_PENDING_HEARTBEAT
        """The value of `match` when the last regular heartbeat was sent, or `NO_PENDING_HEARTBEAT` once the peer has
        responded."""

    @property
    def paused(self) -> bool:
        return self.awaiting_response or self.state is PeerProgressState.SNAPSHOT

    @property
    def is_active(self) -> bool:
        """Whether the peer has responded during the current or the previous quorum check interval. Unlike
        `recent_active`, this stays true across a check."""
        return self.recent_active or self.previously_active

    @property
    def needs_commit_notice(self) -> bool:
        """Whether a client of the peer is waiting for entries or a commit index that the peer has not been sent."""
        return self.commit_subscribed or self.sent_commit < self.commit_notice_index

    def become_probe(self) -> None:
        """Enters the probe state, starting after the match index or after the pending snapshot."""
        base_index = self.match
        if self.state is PeerProgressState.SNAPSHOT:
            base_index = max(base_index, self.pending_snapshot)
        self._reset_state(PeerProgressState.PROBE, base_index + 1)
        self.sent_commit = min(self.sent_commit, base_index)

    def reset_after_log_loss(self, last_index: int) -> None:
        """Restarts probing after the peer lost all entries after `last_index`, and discards its earlier
        acknowledgments."""
        self.match = 0
        self.commit_notice_index = self.sent_commit = 0
        self._reset_state(PeerProgressState.PROBE, last_index + 1)

    def become_replicate(self) -> None:
        self._reset_state(PeerProgressState.REPLICATE, self.match + 1)

    def become_snapshot(self, index: int) -> None:
        self._reset_state(PeerProgressState.SNAPSHOT, index + 1)
        self.pending_snapshot = index
        self.sent_commit = index

    def _reset_state(self, state: PeerProgressState, next_index: int) -> None:
        self.state = state
        self.next = next_index
        self.awaiting_response = False
        self.pending_snapshot = 0
        self.inflights.clear()

    def record_append(self, last_index: int, size: int) -> None:
        """Records that an append up to `last_index` with `size` bytes of entries was sent. A size of 0 means an empty
        append."""
        if self.state is PeerProgressState.REPLICATE:
            inflights = self.inflights
            if size:
                self.next = last_index + 1
                inflights.add(last_index, size)
            self.awaiting_response = inflights.full
        elif size:
            self.awaiting_response = True

    def can_bump_commit(self, commit: int) -> bool:
        """Returns whether an empty append could advance the peer's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Records that the peer has acknowledged all entries up to `index`. Returns False for a stale
        acknowledgment."""
        if index <= self.match:
            return False
        self.match = index
        self.inflights.grow()
        if self.next <= index:
            self.next = index + 1
        self.awaiting_response = False
        return True

    def decrease_next_index(self, rejected: int, hint: int) -> bool:
        """Decreases the next index after the peer rejected the append that followed index `rejected`.

        `hint` is the last index at which the logs may match. Returns False if the rejection is stale or there is no
        earlier index to try."""
        if self.state is PeerProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.inflights.shrink()
            self.next = self.match + 1
        else:
            if rejected != self.next - 1:
                return False
            new_next = max(min(rejected, hint + 1), self.match + 1)
            if new_next == self.next:
                # The peer rejects entries that it had acknowledged, so it has lost its log and will report that.
                # Retrying immediately would cause a message storm, so wait for the next heartbeat response.
                self.awaiting_response = True
                return False
            self.next = new_next
            self.awaiting_response = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True
