"""Replication: the leader's messages to each peer, the handling of the answers, and the commit index that follows from
them.

Contract: appends are sent when the next Ready is made, not when something happens. `flush` writes at most one append to
each peer, with as many entries as `max_append_bytes` allows, so that all proposals between two Readys share it. `due`
says that a flush would send something. Peers that a quorum does not need may get small entries at the next tick
(`max_late_bytes`).

`matches` is the input of the commit rule: the last index that each peer, and this node's own disk, is known to have.
Only entries of the leader's own term are committed by counting (paper, section 5.4.2, figure 8); earlier entries are
committed with them.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from .log import ENTRY_OVERHEAD_BYTES
from .node_state import Server
from .progress import NO_NUDGE, Inflights, Progress, ProgressState
from .quorum import Vote, joint_commit, joint_vote
from .types import Config, Entry, Message, MessageType

_APPEND = MessageType.APPEND
_PROBE = ProgressState.PROBE
_REPLICATE = ProgressState.REPLICATE
_SNAPSHOT = ProgressState.SNAPSHOT
_helped, _hurried = attrgetter("helped"), attrgetter("hurried")


class Replication:
    """The peers of one leader in one term."""

    __slots__ = (
        "answers",
        "bump_due",
        "due",
        "equal_ticks",
        "late",
        "matches",
        "peers",
        "server",
        "stored_told",
        "term_start",
    )

    def __init__(self, server: Server) -> None:
        self.server = server
        self.due = False
        self.bump_due = False
        """Whether the next flush also sends a commit index without entries, and entries to peers that a quorum does not
        need (matters with `lazy_commit`)."""
        self.late = False
        """Whether the last flush left out such peers."""
        self.equal_ticks = 0
        """For so many ticks all peers get new entries at once, because the first ones were slow."""
        self.answers = 0
        """The number of answers that came before their entries were committed."""
        self.stored_told = 0
        """Up to this index, a peer may know that an entry is committed before this node does (`_tell_stored`)."""
        self.term_start = server.log.last_index + 1
        """The index of the no-op that opens this leader's term. From there on, every entry is of this term."""
        self.matches: dict[int, int] = {server.id: server.log.persisted}
        self.peers: dict[int, Progress] = {}
        for peer in sorted(server.config.members - {server.id}):
            self._add(peer, next_index=server.log.last_index + 1, recent_active=False)

    def _add(self, peer: int, *, next_index: int, recent_active: bool) -> None:
        options = self.server.options
        window = Inflights(options.max_inflight_appends, options.max_inflight_bytes)
        self.peers[peer] = Progress(peer, next_index, window, recent_active=recent_active)
        self.matches[peer] = 0

    def reconfigure(self, config: Config) -> None:
        """Follows a new configuration. A new peer counts as active until the next check of the quorum."""
        members = config.members - {self.server.id}
        for peer in [peer for peer in self.peers if peer not in members]:
            del self.peers[peer], self.matches[peer]
        for peer in sorted(members - self.peers.keys()):
            self._add(peer, next_index=max(1, self.server.log.last_index), recent_active=True)
        self.due = True

    # --- sending ------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Sends one append or a snapshot to each peer that can take and use it."""
        self.due = False
        log = self.server.log
        last, commit = log.last_index, log.commit
        eager = self.bump_due or not self.server.options.lazy_commit
        spared: Sequence[Progress] | None = () if eager else None
        self.bump_due = self.late = False
        cut: dict[int, tuple[Entry, ...]] = {}
        for peer in self.peers.values():
            wanted, peer.wants_append = peer.wants_append, False
            if peer.held or peer.state is _SNAPSHOT:
                continue
            if not wanted and peer.next > last:
                if not (eager or peer.hurried) or not peer.can_bump_commit(commit):
                    continue
            elif not wanted:
                spared = self._spared() if spared is None else spared
                if peer in spared:
                    self.late = True
                    continue
            if self._send_append(peer, cut) and peer.next <= last and not peer.held and peer.state is not _SNAPSHOT:
                self.due = True
            if peer.counts and peer.hurried:
                self._tell_stored(peer)

    def _tell_stored(self, peer: Progress) -> None:
        """Tells a peer at which a client waits that this node has stored what the peer was sent, as soon as that is so.
        If the two are a quorum, the peer knows that the entries are committed once it has stored them as well. It does
        not have to wait until its answer has come here, and a commit index back."""
        server = self.server
        log, last = server.log, peer.next - 1
        if last <= log.commit or peer.state is not _REPLICATE or log.has_config_between(log.applied, last):
            return
        if joint_commit(server.config, {server.id: 1, peer.id: 1}):
            server.send(Message(MessageType.APPEND_RESPONSE, peer.id, server.id, server.term, last))
            self.stored_told = peer.sent_commit = last

    def _spared(self) -> Sequence[Progress]:
        """The peers that get new entries later, since a quorum does not need them: at the next tick, or when they lack
        more than `max_late_bytes`. The others are those at which a client waits, and then the quickest."""
        server = self.server
        config, log, bytes_max = server.config, server.log, server.options.max_late_bytes
        if self.equal_ticks or bytes_max <= ENTRY_OVERHEAD_BYTES:
            return ()
        if config.voters_outgoing or server.id not in config.voters:
            return ()
        needed, others = len(config.voters) // 2, []
        for peer in self.peers.values():
            if peer.state is not _REPLICATE or peer.held or not peer.recent_active:
                continue
            if peer.attended or peer.sent_commit < peer.hurry_to:
                needed -= peer.id in config.voters
            else:
                others.append(peer)
        others.sort(key=_helped, reverse=True)
        spared = []
        for peer in others:
            if needed > 0 and peer.id in config.voters:
                needed -= 1
            elif log.size(peer.next - 1, log.last_index) <= bytes_max:
                spared.append(peer)
        return () if needed > 0 else spared

    def _send_append(self, peer: Progress, cut: dict[int, tuple[Entry, ...]]) -> bool:
        server = self.server
        log = server.log
        start = peer.next
        previous = start - 1
        if previous < log.low:
            return self._send_snapshot(peer)
        entries: tuple[Entry, ...] = ()
        # A full window lets only an empty append through, so that lost ones are noticed.
        if start <= log.last_index and not (peer.state is _REPLICATE and peer.inflights.full):
            known = cut.get(start)
            if known is None:  # peers with the same position share one slice
                known = cut[start] = log.slice(start, log.last_index, server.options.max_append_bytes)
            entries = known
        server.outbox.append(
            Message(_APPEND, peer.id, server.id, server.term, previous, log.term(previous), entries, log.commit)
        )
        peer.sent_commit = max(peer.sent_commit, log.commit)
        last = previous + len(entries)
        peer.sent(last, log.size(previous, last) if entries else 0)
        return True

    def _send_snapshot(self, peer: Progress) -> bool:
        """Sends a snapshot to a peer that needs compacted entries (paper, section 7). A peer that is not connected gets
        none."""
        if not peer.recent_active:
            return False
        server = self.server
        snapshot = server.log.snapshot
        peer.become_snapshot(snapshot.index)
        server.outbox.append(Message(MessageType.SNAPSHOT, peer.id, server.id, server.term, snapshot=snapshot))
        return True

    def broadcast_heartbeat(self, context: int, *, timer: bool) -> None:
        """Sends a heartbeat to every peer, with a commit index that the peer is known to have (`match`).

        `timer`: the heartbeat was due, and is not only for a round of reads. Its answer is a reason to look for lost
        appends.
        """
        server = self.server
        for peer in self.peers.values() if timer else self._enough_for_a_round(context):
            commit = min(peer.match, server.log.commit)
            peer.sent_commit = max(peer.sent_commit, commit)
            if timer:
                peer.nudge_match = peer.match
            server.outbox.append(
                Message(MessageType.HEARTBEAT, peer.id, server.id, server.term, commit=commit, context=context)
            )

    @property
    def has_news(self) -> bool:
        """Whether a peer can take the commit index or entries, and was not sent them."""
        last, commit = self.server.log.last_index, self.server.log.commit
        for peer in self.peers.values():
            if peer.sent_commit >= commit and peer.next > last:
                continue  # as mostly, at each tick
            if not peer.paused and (peer.can_bump_commit(commit) or (peer.state is _REPLICATE and peer.next <= last)):
                return True
        return False

    def hasten(self, *, for_a_while: bool) -> None:
        """The first peers are slow: the others get the entries now."""
        if for_a_while:
            self.equal_ticks = self.server.options.election_ticks
        self.tell_all()

    def tell_all(self) -> None:
        """Once a tick: sends all peers the commit index and the entries that they were not sent."""
        self.equal_ticks = max(0, self.equal_ticks - 1)
        if self.has_news:
            self.bump_due = self.due = True

    def hurry(self, peer_id: int) -> None:
        """A client at this peer waits for the present entries: the peer hears at once when they are committed."""
        peer = self.peers.get(peer_id)
        if peer is not None:
            log = self.server.log
            peer.hurry_to = log.last_index
            self.due = self.due or peer.next <= log.last_index or peer.can_bump_commit(log.commit)

    def attend(self, peer_id: int, attended: bool, counts: bool) -> None:
        """See `core.Raft.attend`."""
        peer = self.peers.get(peer_id)
        if peer is not None:
            peer.attended, peer.counts = attended, counts

    def _enough_for_a_round(self, context: int) -> list[Progress]:
        """As many peers as a quorum needs beside this node. They are chosen in turns among those that answered the last
        heartbeat. Those that were not sent the newest entries yet are left out, so that they sleep on, and do not take
        their stale reads for fresh ones."""
        config = self.server.config
        everybody = list(self.peers.values())
        if not self.server.options.frugal_reads or config.joint or self.server.id not in config.voters:
            return everybody
        lively = [p for p in everybody if p.id in config.voters and p.recent_active and p.nudge_match == NO_NUDGE]
        needed = len(config.voters) // 2
        if len(lively) < needed:
            return everybody
        furthest = max([peer.next for peer in lively], default=0)
        level = [peer for peer in lively if peer.next == furthest]
        if len(level) >= needed:
            lively = level
        first = context % len(lively) if lively else 0
        return [*lively[first:], *lively[:first]][:needed]

    def want(self, peer: Progress) -> None:
        """Makes the next flush send an append to `peer`, even an empty one."""
        peer.wants_append = True
        self.due = True

    def start_over(self, peer_id: int, last_index: int) -> None:
        """Called when a peer lost entries that it had acknowledged, and its log now ends at `last_index`. Committed
        entries stay committed."""
        peer = self.peers.get(peer_id)
        if peer is not None and peer.match > last_index:
            peer.start_over(last_index)
            self.matches[peer_id] = 0
            self.want(peer)

    # --- answers ------------------------------------------------------------------------------------------------

    def on_rejected(self, peer: Progress, message: Message) -> None:
        """Steps back after the logs differed at `message.log_index`. It skips all terms above the follower's hint at
        once."""
        hint = message.hint_index
        if message.hint_term > 0:
            hint, _ = self.server.log.find_conflict_by_term(hint, message.hint_term)
        if peer.back_off(message.log_index, hint):
            if peer.state is _REPLICATE:
                peer.become_probe()
            self.want(peer)

    def on_accepted(self, peer: Progress, index: int) -> bool:
        """Records that the peer has stored everything up to `index`. Returns whether that commits more entries."""
        log = self.server.log
        if not peer.update(index):
            if index == peer.match and peer.state is _PROBE:
                peer.become_replicate()
                self.due = True
            return False
        self.matches[peer.id] = index
        if index > log.commit:
            self.answers += 1
            peer.helped = (index, -self.answers)
        if peer.state is _REPLICATE:
            peer.inflights.free_to(index)
        elif peer.state is _PROBE or index + 1 >= log.first_index:
            # This also ends the state SNAPSHOT, whatever became of the snapshot: the peer's log has caught up with this
            # one.
            peer.become_replicate()
        eager = peer.hurried or not self.server.options.lazy_commit
        if peer.next <= log.last_index or (eager and peer.can_bump_commit(log.commit)):
            self.due = True
        return index > log.commit and self.maybe_commit()

    def on_heartbeat_answer(self, peer: Progress) -> None:
        """Records that the peer is alive. If no append was answered since the timer's last heartbeat was sent, the last
        appends may be lost."""
        peer.recent_active = True
        suspect = peer.nudge_match == peer.match or (peer.state is _PROBE and peer.nudge_match != NO_NUDGE)
        peer.nudge_match = NO_NUDGE
        if suspect:
            peer.held = False
            if peer.match < self.server.log.last_index or peer.state is _PROBE:
                self.want(peer)

    # --- counting -----------------------------------------------------------------------------------------------

    def maybe_commit(self) -> bool:
        """Commits the entries that a quorum has, if they are of this term. Returns whether the commit index moved."""
        server = self.server
        index = joint_commit(server.config, self.matches)
        if index < self.term_start or not server.log.commit_to(index):
            return False
        if not server.options.lazy_commit or any(map(_hurried, self.peers.values())):
            self.due = True
        changes = server.log.config_indexes
        if changes and changes[-1] > server.log.applied:
            # The peers are told at once, even with `lazy_commit`. A node that this change removes may stop as soon as
            # it knows of the commit, and the others must know by then.
            self.bump_due = self.due = True
        return True

    @property
    def followed(self) -> int:
        """The lowest index from which an active peer needs this log: after its own position, or after the snapshot that
        it is being sent."""
        log = self.server.log
        ends = [
            peer.match if peer.state is _REPLICATE else peer.next - 1
            for peer in self.peers.values()
            if peer.is_here or peer.state is _SNAPSHOT
        ]
        return min((end for end in ends if end >= log.low), default=log.last_index)

    @property
    def committed_in_term(self) -> bool:
        return self.server.log.commit >= self.term_start

    def quorum_active(self) -> bool:
        """Whether a quorum was heard since the last call (dissertation, section 6.2)."""
        active = {peer.id: peer.recent_active for peer in self.peers.values()}
        active[self.server.id] = True
        return joint_vote(self.server.config, active) is Vote.WON

    def set_active(self, active: bool) -> None:
        for peer in self.peers.values():
            peer.recent_active, peer.was_active = active, peer.recent_active
