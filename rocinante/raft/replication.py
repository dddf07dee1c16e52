"""Log replication on the leader: sends appends and heartbeats, handles the responses, and advances the commit index.

Appends are generated when the next Ready is built, not when an event occurs. `flush` sends at most one append per peer,
limited by `max_append_bytes`, so all proposals between two Readys share it. `flush_due` indicates that a flush has
something to send. Small entries may be deferred until the next tick for peers that the quorum does not need
(`max_late_bytes`).

`matches` is the input to the commit rule. It holds the last index known to be stored by each peer and by the local
disk. Only entries from the leader's own term are committed by counting replicas, and earlier entries are committed
along with them (paper, section 5.4.2 and figure 8)."""

from collections.abc import Sequence
from operator import attrgetter

from .log import ENTRY_OVERHEAD_BYTES
from .node_state import NodeState
from .progress import NO_PENDING_HEARTBEAT, InflightWindow, PeerProgress, PeerProgressState
from .quorum import VoteResult, joint_commit_index, tally_joint_votes
from .types import MembershipConfig, Message, MessageType, RaftEntry

_APPEND = MessageType.APPEND
_PROBE = PeerProgressState.PROBE
_REPLICATE = PeerProgressState.REPLICATE
_SNAPSHOT = PeerProgressState.SNAPSHOT
_get_ack_rank, _needs_commit_notice = attrgetter("ack_rank"), attrgetter("needs_commit_notice")


class ReplicationTracker:
    """Tracks the replication progress of all peers for one leader in one term."""

    __slots__ = (
        "ack_sequence",
        "announced_persisted",
        "broadcast_due",
        "flush_due",
        "has_deferred_peers",
        "matches",
        "no_deferral_ticks",
        "node",
        "peers",
        "term_start",
    )

    def __init__(self, node: NodeState) -> None:
        self.node = node
        self.flush_due = False
        self.broadcast_due = False
        """Whether the next flush must also send commit-only appends and deferred entries. It has an effect only with
        `lazy_commit`."""
        self.has_deferred_peers = False
        """Whether the last flush deferred entries for any peer that the quorum does not need."""
        self.no_deferral_ticks = 0
        """The remaining ticks for which all peers receive new entries immediately, because the preferred peers were
        slow."""
        self.ack_sequence = 0
        """The number of acknowledgments that arrived before their entries were committed. It ranks peers by speed."""
        self.announced_persisted = 0
        """The highest index announced by `_send_persisted_index`. A peer may know that entries up to it are committed
        before the leader does."""
        self.term_start = node.log.last_index + 1
        """The index of the no-op entry that starts this leader's term. All later entries belong to this term."""
        self.matches: dict[int, int] = {node.id: node.log.persisted}
        self.peers: dict[int, PeerProgress] = {}
        for peer in sorted(node.config.members - {node.id}):
            self._add_peer(peer, next_index=node.log.last_index + 1, recent_active=False)

    def _add_peer(self, peer: int, *, next_index: int, recent_active: bool) -> None:
        options = self.node.options
        window = InflightWindow(options.max_inflight_appends, options.max_inflight_bytes)
        self.peers[peer] = PeerProgress(peer, next_index, window, recent_active=recent_active)
        self.matches[peer] = 0

    def reconfigure(self, config: MembershipConfig) -> None:
        """Adds and removes peers to match a new configuration. A new peer counts as active until the next quorum
        check."""
        members = config.members - {self.node.id}
        for peer in [peer for peer in self.peers if peer not in members]:
            del self.peers[peer], self.matches[peer]
        for peer in sorted(members - self.peers.keys()):
            self._add_peer(peer, next_index=max(1, self.node.log.last_index), recent_active=True)
        self.flush_due = True

    # --- sending ------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Sends one append or snapshot to each peer that needs one and is not paused."""
        self.flush_due = False
        log = self.node.log
        last_index, commit = log.last_index, log.commit
        eager = self.broadcast_due or not self.node.options.lazy_commit
        deferred: Sequence[PeerProgress] | None = () if eager else None
        self.broadcast_due = self.has_deferred_peers = False
        slice_cache: dict[int, tuple[RaftEntry, ...]] = {}
        for peer in self.peers.values():
            forced, peer.force_append = peer.force_append, False
            if peer.awaiting_response or peer.state is _SNAPSHOT:
                continue
            if not forced and peer.next > last_index:
                if not (eager or peer.needs_commit_notice) or not peer.can_bump_commit(commit):
                    continue
            elif not forced:
                deferred = self._select_deferred_peers() if deferred is None else deferred
                if peer in deferred:
                    self.has_deferred_peers = True
                    continue
            if (
                self._send_append(peer, slice_cache, is_eager=eager or forced)
                and peer.next <= last_index
                and not peer.awaiting_response
                and peer.state is not _SNAPSHOT
            ):
                self.flush_due = True
            if peer.infers_commit and peer.needs_commit_notice:
                self._send_persisted_index(peer)

    def _send_persisted_index(self, peer: PeerProgress) -> None:
        """Notifies a peer with a waiting client once the leader has persisted the entries sent to that peer.

        If the two form a quorum, the peer can commit the entries as soon as it has persisted them too. This saves the
        round trip of its acknowledgment and the leader's commit index."""
        node = self.node
        log, last_index = node.log, peer.next - 1
        if (
            last_index <= log.commit
            or peer.state is not _REPLICATE
            or log.has_config_entry_between(log.applied, last_index)
        ):
            return
        if joint_commit_index(node.config, {node.id: 1, peer.id: 1}):
            node.send(Message(MessageType.APPEND_RESPONSE, peer.id, node.id, node.term, last_index))
            self.announced_persisted = peer.sent_commit = last_index

    def _select_deferred_peers(self) -> Sequence[PeerProgress]:
        """Returns the peers that are not needed for a commit quorum, so that sending new entries to them can be
        delayed.

        They receive the entries at the next tick, or once they lag by more than `max_late_bytes`. The quorum is filled
        first with peers that have a waiting client, and then with the fastest peers."""
        node = self.node
        config = node.config
        log = node.log
        bytes_max = node.options.max_late_bytes
        if self.no_deferral_ticks or bytes_max <= ENTRY_OVERHEAD_BYTES:
            return ()
        if config.voters_outgoing or node.id not in config.voters:
            return ()
        needed, candidates = len(config.voters) // 2, []
        for peer in self.peers.values():
            if peer.state is not _REPLICATE or peer.awaiting_response or not peer.recent_active:
                continue
            if peer.commit_subscribed or peer.sent_commit < peer.commit_notice_index:
                needed -= peer.id in config.voters
            else:
                candidates.append(peer)
        candidates.sort(key=_get_ack_rank, reverse=True)
        deferred = []
        for peer in candidates:
            if needed > 0 and peer.id in config.voters:
                needed -= 1
            elif log.range_size(peer.next - 1, log.last_index) <= bytes_max:
                deferred.append(peer)
        return () if needed > 0 else deferred

    def _send_append(
        self, peer: PeerProgress, slice_cache: dict[int, tuple[RaftEntry, ...]], *, is_eager: bool
    ) -> bool:
        node = self.node
        log = node.log
        start = peer.next
        previous_index = start - 1
        if previous_index < log.min_match_index:
            return self._send_snapshot(peer)
        entries: tuple[RaftEntry, ...] = ()
        # A full window allows only an empty append, which detects lost appends.
        if start <= log.last_index and not (peer.state is _REPLICATE and peer.inflights.full):
            cached = slice_cache.get(start)
            if cached is None:  # peers with the same next index share one slice
                cached = slice_cache[start] = log.slice(start, log.last_index, node.options.max_append_bytes)
            entries = cached
        commit = log.commit if is_eager or self._needs_commit_index(peer) else peer.sent_commit
        node.outbox.append(
            Message(_APPEND, peer.id, node.id, node.term, previous_index, log.term(previous_index), entries, commit)
        )
        peer.sent_commit = max(peer.sent_commit, commit)
        last_index = previous_index + len(entries)
        peer.record_append(last_index, log.range_size(previous_index, last_index) if entries else 0)
        return True

    def _needs_commit_index(self, peer: PeerProgress) -> bool:
        """Returns whether an append must carry the latest commit index. Otherwise the peer gets it at the next tick,
        and applies several entries together instead of one during each write that the leader is waiting for."""
        log, sent_commit = self.node.log, peer.sent_commit
        if peer.needs_commit_notice or not log.min_match_index <= sent_commit < log.commit:
            return True
        return 2 * log.range_size(sent_commit, log.commit) > self.node.options.max_late_bytes

    def _send_snapshot(self, peer: PeerProgress) -> bool:
        """Sends a snapshot to a peer that needs compacted entries (paper, section 7). Returns False without sending if
        the peer is not recently active."""
        if not peer.recent_active:
            return False
        node = self.node
        snapshot = node.log.snapshot
        peer.become_snapshot(snapshot.index)
        node.outbox.append(Message(MessageType.SNAPSHOT, peer.id, node.id, node.term, snapshot=snapshot))
        return True

    def broadcast_heartbeat(self, context: int, *, is_periodic: bool) -> None:
        """Sends heartbeats to the peers, with the commit index capped at each peer's match index.

        `is_periodic` is true for a regular heartbeat, whose responses also trigger a check for lost appends. It is
        false if the heartbeat only confirms a ReadIndex round."""
        node = self.node
        for peer in self.peers.values() if is_periodic else self._select_read_quorum(context):
            commit = min(peer.match, node.log.commit)
            peer.sent_commit = max(peer.sent_commit, commit)
            if is_periodic:
                peer.heartbeat_match = peer.match
            node.outbox.append(
                Message(MessageType.HEARTBEAT, peer.id, node.id, node.term, commit=commit, context=context)
            )

    @property
    def has_unsent_updates(self) -> bool:
        """Whether any unpaused peer has not yet been sent the latest entries or commit index."""
        last_index, commit = self.node.log.last_index, self.node.log.commit
        for peer in self.peers.values():
            if peer.sent_commit >= commit and peer.next > last_index:
                continue  # the common case on each tick
            if not peer.paused and (
                peer.can_bump_commit(commit) or (peer.state is _REPLICATE and peer.next <= last_index)
            ):
                return True
        return False

    def replicate_to_all(self, *, suspend_deferral: bool) -> None:
        """Sends new entries immediately to the peers that were left out of the commit quorum, because that quorum is
        slow. `suspend_deferral` also stops leaving out peers for one election timeout."""
        if suspend_deferral:
            self.no_deferral_ticks = self.node.options.election_ticks
        self.schedule_broadcast()

    def schedule_broadcast(self) -> None:
        """Schedules a flush of all unsent entries and the commit index to every peer. Runs once per tick."""
        self.no_deferral_ticks = max(0, self.no_deferral_ticks - 1)
        if self.has_unsent_updates:
            self.broadcast_due = self.flush_due = True

    def request_commit_notice(self, peer_id: int) -> None:
        """Notifies a peer as soon as the entries now in the log are committed, because one of its clients is waiting
        for them."""
        peer = self.peers.get(peer_id)
        if peer is not None:
            log = self.node.log
            peer.commit_notice_index = log.last_index
            self.flush_due = self.flush_due or peer.next <= log.last_index or peer.can_bump_commit(log.commit)

    def set_commit_subscription(self, peer_id: int, subscribed: bool, infers_commit: bool) -> None:
        """Sets whether a peer is notified of every commit immediately, and whether it can infer commits from the
        leader's persisted index."""
        peer = self.peers.get(peer_id)
        if peer is not None:
            peer.commit_subscribed, peer.infers_commit = subscribed, infers_commit

    def _select_read_quorum(self, context: int) -> list[PeerProgress]:
        """Returns just enough peers to form a quorum with the leader for a ReadIndex round.

        They are chosen round-robin from the voters that responded to the last heartbeat. Peers with deferred entries
        are skipped, so that they are not woken up and do not mistake their stale reads for fresh ones."""
        config = self.node.config
        all_peers = list(self.peers.values())
        if not self.node.options.frugal_reads or config.joint or self.node.id not in config.voters:
            return all_peers
        responsive = [
            p
            for p in all_peers
            if p.id in config.voters and p.recent_active and p.heartbeat_match == NO_PENDING_HEARTBEAT
        ]
        needed = len(config.voters) // 2
        if len(responsive) < needed:
            return all_peers
        highest_next = max([peer.next for peer in responsive], default=0)
        most_current = [peer for peer in responsive if peer.next == highest_next]
        if len(most_current) >= needed:
            responsive = most_current
        first = context % len(responsive) if responsive else 0
        return [*responsive[first:], *responsive[:first]][:needed]

    def schedule_append(self, peer: PeerProgress) -> None:
        """Forces the next flush to send an append to `peer`, even an empty one."""
        peer.force_append = True
        self.flush_due = True

    def reset_after_log_loss(self, peer_id: int, last_index: int) -> None:
        """Resets the progress of a peer that lost acknowledged entries, and whose log now ends at `last_index`.
        Committed entries stay committed."""
        peer = self.peers.get(peer_id)
        if peer is not None and peer.match > last_index:
            peer.reset_after_log_loss(last_index)
            self.matches[peer_id] = 0
            self.schedule_append(peer)

    # --- responses ----------------------------------------------------------------------------------------------

    def on_append_rejected(self, peer: PeerProgress, message: Message) -> None:
        """Backs off after a peer rejected the append at `message.log_index`. All terms above the peer's hint are
        skipped in one step."""
        hint = message.hint_index
        if message.hint_term > 0:
            hint, _ = self.node.log.find_conflict_by_term(hint, message.hint_term)
        if peer.decrease_next_index(message.log_index, hint):
            if peer.state is _REPLICATE:
                peer.become_probe()
            self.schedule_append(peer)

    def on_append_accepted(self, peer: PeerProgress, index: int) -> bool:
        """Records that a peer has persisted all entries up to `index`. Returns whether the commit index advanced."""
        log = self.node.log
        if not peer.maybe_update(index):
            if index == peer.match and peer.state is _PROBE:
                peer.become_replicate()
                self.flush_due = True
            return False
        self.matches[peer.id] = index
        if index > log.commit:
            self.ack_sequence += 1
            peer.ack_rank = (index, -self.ack_sequence)
        if peer.state is _REPLICATE:
            peer.inflights.free_up_to(index)
        elif peer.state is _PROBE or index + 1 >= log.first_index:
            # This also leaves the `SNAPSHOT` state regardless of the transfer's result, because the peer can now catch
            # up from the log.
            peer.become_replicate()
        eager = peer.needs_commit_notice or not self.node.options.lazy_commit
        if peer.next <= log.last_index or (eager and peer.can_bump_commit(log.commit)):
            self.flush_due = True
        return index > log.commit and self.maybe_commit()

    def on_heartbeat_response(self, peer: PeerProgress) -> None:
        """Marks the peer as active, and probes for lost appends if none was acknowledged since the last regular
        heartbeat."""
        peer.recent_active = True
        may_have_lost_appends = peer.heartbeat_match == peer.match or (
            peer.state is _PROBE and peer.heartbeat_match != NO_PENDING_HEARTBEAT
        )
        peer.heartbeat_match = NO_PENDING_HEARTBEAT
        if may_have_lost_appends:
            peer.awaiting_response = False
            if peer.match < self.node.log.last_index or peer.state is _PROBE:
                self.schedule_append(peer)

    # --- committing ---------------------------------------------------------------------------------------------

    def maybe_commit(self) -> bool:
        """Commits the entries that a quorum has stored, if the last one is from the current term. Returns whether the
        commit index advanced."""
        node = self.node
        index = joint_commit_index(node.config, self.matches)
        if index < self.term_start or not node.log.commit_to(index):
            return False
        if not node.options.lazy_commit or any(map(_needs_commit_notice, self.peers.values())):
            self.flush_due = True
        changes = node.log.config_indexes
        if changes and changes[-1] > node.log.applied:
            # Notify the peers immediately, even with `lazy_commit`. A node removed by this change may stop as soon as
            # it learns of the commit, and the other nodes must know about it by then.
            self.broadcast_due = self.flush_due = True
        return True

    @property
    def compactable_index(self) -> int:
        """The index up to which no active peer needs the log. For each peer, this is its replicated index or the index
        of the snapshot being sent to it."""
        log = self.node.log
        positions = [
            peer.match if peer.state is _REPLICATE else peer.next - 1
            for peer in self.peers.values()
            if peer.is_active or peer.state is _SNAPSHOT
        ]
        return min((end for end in positions if end >= log.min_match_index), default=log.last_index)

    @property
    def committed_in_term(self) -> bool:
        return self.node.log.commit >= self.term_start

    def quorum_active(self) -> bool:
        """Returns whether a quorum has responded since the last quorum check (dissertation, section 6.2)."""
        active = {peer.id: peer.recent_active for peer in self.peers.values()}
        active[self.node.id] = True
        return tally_joint_votes(self.node.config, active) is VoteResult.WON

    def set_all_peers_active(self, active: bool) -> None:
        for peer in self.peers.values():
            peer.recent_active, peer.previously_active = active, peer.recent_active
