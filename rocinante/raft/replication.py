"""Log replication on the leader: sends appends and heartbeats, handles the responses, and advances the commit index.

Appends are generated when the next Ready is built, not when an event occurs. `flush` sends at most one append per peer,
limited by `max_append_bytes`, so all proposals between two Readys share it. `flush_due` indicates that a flush has
something to send. Small entries may be deferred until the next tick for peers that the quorum does not need
(`max_late_bytes`).

`matches` is the input to the commit rule. It holds the last index known to be stored by each peer and by the local
disk. Only entries from the leader's own term are committed by counting replicas, and earlier entries are committed
along with them (paper, section 5.4.2 and figure 8)."""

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
_helped, _hurried = attrgetter("ack_rank"), attrgetter("needs_commit_notice")


class Replication:
    """Tracks the replication progress of all peers for one leader in one term."""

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
        """Whether the next flush must also send commit-only appends and deferred entries. It has an effect only with
        `lazy_commit`."""
        self.late = False
        """Whether the last flush deferred entries for any peer that the quorum does not need."""
        self.equal_ticks = 0
        """The remaining ticks for which all peers receive new entries immediately, because the preferred peers were
        slow."""
        self.answers = 0
        """The number of acknowledgments that arrived before their entries were committed. It ranks peers by speed."""
        self.stored_told = 0
        """The highest index announced by `_announce_persisted`. A peer may know that entries up to it are committed
        before the leader does."""
        self.term_start = server.log.last_index + 1
        """The index of the no-op entry that starts this leader's term. All later entries belong to this term."""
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
        """Adds and removes peers to match a new configuration. A new peer counts as active until the next quorum
        check."""
        members = config.members - {self.server.id}
        for peer in [peer for peer in self.peers if peer not in members]:
            del self.peers[peer], self.matches[peer]
        for peer in sorted(members - self.peers.keys()):
            self._add(peer, next_index=max(1, self.server.log.last_index), recent_active=True)
        self.due = True

    # --- sending ------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Sends one append or snapshot to each peer that needs one and is not paused."""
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
        """Notifies a peer with a waiting client once the leader has persisted the entries sent to that peer.

        If the two form a quorum, the peer can commit the entries as soon as it has persisted them too. This saves the
        round trip of its acknowledgment and the leader's commit index."""
        server = self.server
        log, last = server.log, peer.next - 1
        if last <= log.commit or peer.state is not _REPLICATE or log.has_config_between(log.applied, last):
            return
        if joint_commit(server.config, {server.id: 1, peer.id: 1}):
            server.send(Message(MessageType.APPEND_RESPONSE, peer.id, server.id, server.term, last))
            self.stored_told = peer.sent_commit = last

    def _spared(self) -> Sequence[Progress]:
        """Returns the peers that the quorum does not need, so that new entries can be deferred for them.

        They receive the entries at the next tick, or once they lag by more than `max_late_bytes`. The quorum is filled
        first with peers that have a waiting client, and then with the fastest peers."""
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
        # A full window allows only an empty append, which detects lost appends.
        if start <= log.last_index and not (peer.state is _REPLICATE and peer.inflights.full):
            known = cut.get(start)
            if known is None:  # peers with the same next index share one slice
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
        """Sends a snapshot to a peer that needs compacted entries (paper, section 7). Returns False without sending if
        the peer is not recently active."""
        if not peer.recent_active:
            return False
        server = self.server
        snapshot = server.log.snapshot
        peer.become_snapshot(snapshot.index)
        server.outbox.append(Message(MessageType.SNAPSHOT, peer.id, server.id, server.term, snapshot=snapshot))
        return True

    def broadcast_heartbeat(self, context: int, *, timer: bool) -> None:
        """Sends heartbeats to the peers, with the commit index capped at each peer's match index.

        `is_periodic` is true for a regular heartbeat, whose responses also trigger a check for lost appends. It is
        false if the heartbeat only confirms a ReadIndex round."""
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
        """Whether any unpaused peer has not yet been sent the latest entries or commit index."""
        last, commit = self.server.log.last_index, self.server.log.commit
        for peer in self.peers.values():
            if peer.sent_commit >= commit and peer.next > last:
                continue  # the common case on each tick
            if not peer.paused and (peer.can_bump_commit(commit) or (peer.state is _REPLICATE and peer.next <= last)):
                return True
        return False

    def hasten(self, *, for_a_while: bool) -> None:
        """Sends deferred entries now, because the preferred peers are slow. `suspend_deferral` also disables deferral
        for one election timeout."""
        if for_a_while:
            self.equal_ticks = self.server.options.election_ticks
        self.tell_all()

    def tell_all(self) -> None:
        """Schedules a flush of all unsent entries and the commit index to every peer. Runs once per tick."""
        self.equal_ticks = max(0, self.equal_ticks - 1)
        if self.has_news:
            self.bump_due = self.due = True

    def hurry(self, peer_id: int) -> None:
        """Notifies a peer as soon as the entries now in the log are committed, because one of its clients is waiting
        for them."""
        peer = self.peers.get(peer_id)
        if peer is not None:
            log = self.server.log
            peer.hurry_to = log.last_index
            self.due = self.due or peer.next <= log.last_index or peer.can_bump_commit(log.commit)

    def attend(self, peer_id: int, attended: bool, counts: bool) -> None:
        """Sets whether a peer is notified of every commit immediately, and whether it can infer commits from the
        leader's persisted index."""
        peer = self.peers.get(peer_id)
        if peer is not None:
            peer.attended, peer.counts = attended, counts

    def _enough_for_a_round(self, context: int) -> list[Progress]:
        """Returns just enough peers to form a quorum with the leader for a ReadIndex round.

        They are chosen round-robin from the voters that responded to the last heartbeat. Peers with deferred entries
        are skipped, so that they are not woken up and do not mistake their stale reads for fresh ones."""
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
        """Forces the next flush to send an append to `peer`, even an empty one."""
        peer.wants_append = True
        self.due = True

    def start_over(self, peer_id: int, last_index: int) -> None:
        """Resets the progress of a peer that lost acknowledged entries, and whose log now ends at `last_index`.
        Committed entries stay committed."""
        peer = self.peers.get(peer_id)
        if peer is not None and peer.match > last_index:
            peer.start_over(last_index)
            self.matches[peer_id] = 0
            self.want(peer)

    # --- responses ----------------------------------------------------------------------------------------------

    def on_rejected(self, peer: Progress, message: Message) -> None:
        """Backs off after a peer rejected the append at `message.log_index`. All terms above the peer's hint are
        skipped in one step."""
        hint = message.hint_index
        if message.hint_term > 0:
            hint, _ = self.server.log.find_conflict_by_term(hint, message.hint_term)
        if peer.back_off(message.log_index, hint):
            if peer.state is _REPLICATE:
                peer.become_probe()
            self.want(peer)

    def on_accepted(self, peer: Progress, index: int) -> bool:
        """Records that a peer has persisted all entries up to `index`. Returns whether the commit index advanced."""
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
            # This also leaves the `SNAPSHOT` state regardless of the transfer's result, because the peer can now catch
            # up from the log.
            peer.become_replicate()
        eager = peer.hurried or not self.server.options.lazy_commit
        if peer.next <= log.last_index or (eager and peer.can_bump_commit(log.commit)):
            self.due = True
        return index > log.commit and self.maybe_commit()

    def on_heartbeat_answer(self, peer: Progress) -> None:
        """Marks the peer as active, and probes for lost appends if none was acknowledged since the last regular
        heartbeat."""
        peer.recent_active = True
        suspect = peer.nudge_match == peer.match or (peer.state is _PROBE and peer.nudge_match != NO_NUDGE)
        peer.nudge_match = NO_NUDGE
        if suspect:
            peer.held = False
            if peer.match < self.server.log.last_index or peer.state is _PROBE:
                self.want(peer)

    # --- committing ---------------------------------------------------------------------------------------------

    def maybe_commit(self) -> bool:
        """Commits the entries that a quorum has stored, if the last one is from the current term. Returns whether the
        commit index advanced."""
        server = self.server
        index = joint_commit(server.config, self.matches)
        if index < self.term_start or not server.log.commit_to(index):
            return False
        if not server.options.lazy_commit or any(map(_hurried, self.peers.values())):
            self.due = True
        changes = server.log.config_indexes
        if changes and changes[-1] > server.log.applied:
            # Notify the peers immediately, even with `lazy_commit`. A node removed by this change may stop as soon as
            # it learns of the commit, and the other nodes must know about it by then.
            self.bump_due = self.due = True
        return True

    @property
    def followed(self) -> int:
        """The index up to which no active peer needs the log. For each peer, this is its replicated index or the index
        of the snapshot being sent to it."""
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
        """Returns whether a quorum has responded since the last quorum check (dissertation, section 6.2)."""
        active = {peer.id: peer.recent_active for peer in self.peers.values()}
        active[self.server.id] = True
        return joint_vote(self.server.config, active) is Vote.WON

    def set_active(self, active: bool) -> None:
        for peer in self.peers.values():
            peer.recent_active, peer.was_active = active, peer.recent_active
