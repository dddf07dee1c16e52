"""Builds the updates for one HAProxy: the changes of each table since the last change that it acknowledged. Performs no
I/O.

    sender = UpdateSender(peer, timed=True)
    while data := sender.build_next_chunk(replicas, now_ms):
        send(data)

A HAProxy receives the latest state of each entry, except for its own writes. If it wrote an entry concurrently with
another HAProxy, it receives the cluster's result (see `find_concurrent_keys`), so that all instances converge.

Some entries are sent before they are committed (see `build_uncommitted_frames`). They are not resent after the commit
if the HAProxy is certain to still have them, which is the case if it has neither received nor pushed another state of
the entry since."""

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.entry_codec import ServerNameEncoder
from rocinante.agents.haproxy.entry_store import PaddedEntries, ReplicaEntry
from rocinante.agents.haproxy.layout import U32_MAX
from rocinante.agents.haproxy.peer import HaproxyPeer, TableSyncProgress
from rocinante.agents.haproxy.protocol import RESYNC_FINISHED, encode_table_definition, is_update_id_at_or_after
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.agents.haproxy.update_codec import encode_updates
from rocinante.stick_tables import table_bytes
from rocinante.tables.mmap_array import I64


@dataclass(slots=True, eq=False)
class _UnackedUpdates:
    """Consecutive updates of one table that were sent to HAProxy and not yet acknowledged."""

    last_update_id: int
    change: int | None = None
    """Number of the change that the HAProxy reaches by acknowledging the updates, if any."""
    padded_keys: bytes = b""
    """Keys that have not been added to `keys` yet. Most updates are acknowledged before their keys are needed."""
    keys: set[bytes] = field(default_factory=set)

    def get_keys(self, replica: TableReplica) -> set[bytes]:
        """Returns the keys that the HAProxy may write concurrently with these updates."""
        if self.padded_keys:
            self.keys.update(replica.entries.unpad_keys(self.padded_keys))
            self.padded_keys = b""
        return self.keys


@dataclass(slots=True, eq=False)
class _TableSendState:
    """Send state of one table on one HAProxy connection."""

    replica: TableReplica
    definition: bytes
    """Encoded frame that announces the table."""
    progress: TableSyncProgress
    target_change: int = 0
    """Number of the change that the HAProxy reaches once it has received all of `rows`."""
    rows: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    """Rows of the entries to send, starting at index `next_index`."""
    next_index: int = 0
    _queue_positions: NDArray[np.uint32] | None = None
    """Maps a row to its index in `rows` plus one, or to 0 if it is not queued. Built on first use."""
    is_resync: bool = False
    """Whether the table is being sent as part of a full resync. HAProxy pushes nothing during one, so there are no
    concurrent writes."""
    resend_queue: dict[bytes, None] = field(default_factory=dict)
    """Keys queued to be resent in the next round."""
    forced_keys: dict[bytes, None] = field(default_factory=dict)
    """Keys among `rows` that are resent even if the HAProxy wrote the entry itself."""
    sent_uncommitted: dict[bytes, tuple[bytes | None, int]] = field(default_factory=dict)
    """Maps a key to the data that was sent before its commit and the ID of that update or a later one. No other state
    of the key has been sent to or pushed by the HAProxy since."""
    unacked: deque[_UnackedUpdates] = field(default_factory=deque)

    def refill_queue(self) -> None:
        """Queues the changed entries and those to resend, if the previous queue has been sent."""
        if self.next_index >= len(self.rows) and (self.resend_queue or self.replica.change != self.target_change):
            rows = self.replica.get_changed_rows(self.target_change)
            self.forced_keys, self.resend_queue = self.resend_queue, {}
            if self.forced_keys:
                forced_rows = self.replica.entries.find_rows(self.forced_keys)
                rows = np.concatenate((forced_rows[forced_rows >= 0], rows[~np.isin(rows, forced_rows)]))
            self.rows = rows
            self.next_index = 0
            self._queue_positions = None
            self.target_change = self.replica.change

    def drop_sent_rows(self, rows: I64) -> I64:
        """Returns the rows whose current state was not already sent to the HAProxy before the commit."""
        entries, is_unsent = self.replica.entries, np.ones(len(rows), np.bool_)
        for index, key in enumerate(entries.get_keys(rows)):
            data, update_id = self.sent_uncommitted.pop(key, (None, 0))
            if data is None or key in self.forced_keys or key not in entries or entries[key][0] != data:
                continue
            is_unsent[index] = False
            for updates in self.unacked:
                # As with any committed change, the HAProxy may write the entry concurrently.
                if updates.last_update_id == update_id:
                    updates.keys.add(key)
        return rows[is_unsent]

    def drop_own_rows(self, rows: I64, peer: HaproxyPeer) -> I64:
        """Returns the rows whose entries the HAProxy did not write itself, or must receive even though it did."""
        entries, corrected_keys = self.replica.entries, self.progress.corrected_keys
        is_own = entries.get_column("author", rows) == peer.author_id
        if self.forced_keys or corrected_keys:
            own_keys = entries.get_keys(rows[is_own])
            is_own[is_own.copy()] = [key not in self.forced_keys and key not in corrected_keys for key in own_keys]
        other_rows: I64 = rows[~is_own]
        return other_rows

    def find_queued_keys(self, keys: Collection[bytes]) -> list[bytes]:
        """Returns the subset of `keys` that are queued but not yet sent."""
        entries = self.replica.entries
        if self._queue_positions is None:
            self._queue_positions = np.zeros(entries.row_count, np.uint32)
            self._queue_positions[self.rows] = np.arange(1, len(self.rows) + 1)
        rows = entries.find_rows(keys)
        rows = rows[(rows >= 0) & (rows < len(self._queue_positions))]
        return entries.get_keys(rows[self._queue_positions[rows] > self.next_index])


class UpdateSender:
    """Builds the update frames for one HAProxy connection and tracks their acknowledgement. `timed` indicates that the
    HAProxy supports updates with a remaining TTL."""

    def __init__(self, peer: HaproxyPeer, *, timed: bool) -> None:
        self._peer, self.is_timed = peer, timed
        self._name_encoder = ServerNameEncoder()
        self._table_states: dict[TableReplica, _TableSendState] = {}
        self._table_names: dict[int, str] = {}
        """Maps the agent's table ID to the table name."""
        self._current_replica: TableReplica | None = None
        """Table that the last sent update belonged to."""
        self._last_update_id = 0
        self._is_resync_requested = False
        """Whether the HAProxy has requested a full resync whose end marker has not been sent yet."""
        self._resync_started_ms: int | None = None
        """Time at which the requested full resync started."""
        self._resync_end_update_id: int | None = None
        self._is_cut_short = False
        self.sent_count = 0

    @property
    def is_resync_in_progress(self) -> bool:
        """Whether the HAProxy has requested a full resync and has not yet confirmed its end."""
        return self._is_resync_requested or self._resync_end_update_id is not None

    @property
    def is_resync_unconfirmed(self) -> bool:
        """Whether the end marker of a full resync has been sent but not confirmed."""
        return self._resync_end_update_id is not None

    def restart_full_sync(self, peer: HaproxyPeer, *, is_requested: bool) -> None:
        """Resets the send state so that a HAProxy without entries receives all tables again. `is_requested` means that
        it has requested a full resync and expects an end marker."""
        self._peer = peer
        self._is_resync_requested = is_requested
        self._resync_started_ms = None
        for replica, state in self._table_states.items():
            self._table_states[replica] = _TableSendState(
                replica, state.definition, peer.progress[replica], is_resync=is_requested
            )

    def resend_entries(self, replica: TableReplica, keys: Iterable[bytes]) -> None:
        """Queues the cluster's entries for `keys` to be resent, because they override the HAProxy's conflicting
        entries."""
        if (state := self._table_states.get(replica)) is not None:
            state.resend_queue.update(dict.fromkeys(keys))

    def build_next_chunk(self, replicas: Iterable[TableReplica], now_ms: int) -> bytes:
        """Returns the next chunk of frames to send, or empty bytes if the HAProxy is up to date."""
        if self._is_resync_requested:
            if self._resync_started_ms is None:
                self._resync_started_ms = now_ms
            elif now_ms - self._resync_started_ms > constants.RESYNC_DURATION_MAX_MS // max(
                self._peer.resync_request_count, 1
            ):
                return self._finish_resync(is_cut_short=True)
        for replica in replicas:
            state = self._table_states.get(replica) or self._add_table(replica)
            state.refill_queue()
            while state.next_index < len(state.rows):
                if chunk := self._build_table_chunk(state, now_ms):
                    return chunk
            state.is_resync = False
        return self._finish_resync(is_cut_short=False) if self._is_resync_requested else b""

    def _finish_resync(self, *, is_cut_short: bool) -> bytes:
        """Ends the full resync and returns its end marker.

        HAProxy 3.3 and later sends nothing during a full resync and closes a connection on which it has sent nothing
        for 5 s. A long resync is therefore cut short, and the remaining entries follow as regular updates."""
        self._is_resync_requested = False
        self._resync_end_update_id = self._last_update_id
        self._is_cut_short = is_cut_short
        for state in self._table_states.values():
            state.is_resync = False
        return RESYNC_FINISHED

    def _add_table(self, replica: TableReplica) -> _TableSendState:
        table_id, progress = len(self._table_states) + 1, self._peer.progress[replica]
        self._table_names[table_id] = replica.table.name
        definition = encode_table_definition(table_id, table_bytes(replica.table))
        target_change = 0 if self._is_resync_requested else progress.change
        state = self._table_states[replica] = _TableSendState(
            replica, definition, progress, target_change, is_resync=self._is_resync_requested
        )
        return state

    def _build_table_chunk(self, state: _TableSendState, now_ms: int) -> bytes:
        rows = state.rows[state.next_index : state.next_index + constants.SEND_BATCH_ENTRIES]
        state.next_index += len(rows)
        is_last_chunk = state.next_index >= len(state.rows)
        change = state.target_change if is_last_chunk else None
        if state.sent_uncommitted:
            rows = state.drop_sent_rows(rows)
        replica, rows = state.replica, state.drop_own_rows(rows, self._peer)
        if rows.size:
            rows = replica.drop_superseded_rows(replica.entries.select_unexpired(rows, now_ms))
        if not rows.size:
            self._skip_change(state, change, now_ms)
            return b""
        entries = replica.entries.export_rows(rows)
        frames = self._encode_updates(state, entries, now_ms)
        state.unacked.append(_UnackedUpdates(self._last_update_id, change, b"" if state.is_resync else entries.keys))
        return frames

    def build_uncommitted_frames(
        self, replica: TableReplica, entries: Mapping[bytes, ReplicaEntry], now_ms: int
    ) -> bytes:
        """Returns the update frames for uncommitted entries, omitting those that the HAProxy wrote itself. Returns
        empty bytes during a full resync."""
        state = self._table_states.get(replica)
        if state is None or state.is_resync or self._is_resync_requested:
            return b""
        expire_ms = replica.table.expire_ms
        entries = {
            key: entry
            for key, entry in entries.items()
            if entry[3] != self._peer.author_id
            and not 0 < expire_ms <= now_ms - entry[1]
            and not (replica.siblings and replica.is_superseded(key, entry[1]))
        }
        if not entries:
            return b""
        frames = self._encode_updates(state, replica.entries.pad_entries(entries), now_ms)
        for key, entry in entries.items():
            state.sent_uncommitted[key] = entry[0], self._last_update_id
        state.unacked.append(_UnackedUpdates(self._last_update_id))
        return frames

    def _skip_change(self, state: _TableSendState, change: int | None, now_ms: int) -> None:
        """Records a change that requires no update. The HAProxy reaches it once it has acknowledged the preceding
        updates."""
        if change is None:
            return
        if state.unacked:
            state.unacked[-1].change = change
        else:
            state.progress.advance(change, now_ms / 1000)

    def _encode_updates(self, state: _TableSendState, entries: PaddedEntries, now_ms: int) -> bytes:
        """Encodes the update frames for `entries`, preceded by the table's definition if the previous update belonged
        to another table."""
        replica = state.replica
        first_id = self._last_update_id + 1 if self._last_update_id + entries.size < U32_MAX else 1
        frames = encode_updates(
            entries.keys,
            entries.slots,
            entries.size,
            replica.layout.format,
            first_id,
            self._name_encoder,
            now_ms + replica.entries.lifetime_ms,
            replica.table.expire_ms if self.is_timed else 0,
            replica.layout.rate_aging_threshold_ms,
        )
        self._last_update_id = first_id + entries.size - 1
        self.sent_count += entries.size
        if replica is self._current_replica:
            return frames
        self._current_replica = replica
        return state.definition + frames

    # --- responses from HAProxy

    def on_ack(self, table_id: int, update_id: int, now_s: float) -> None:
        """Handles HAProxy's acknowledgement of an update. HAProxy uses the table ID that it last received for a table
        with that name."""
        name = self._table_names.get(table_id)
        for state in self._table_states.values():
            if state.replica.table.name == name:
                self._apply_ack(state, update_id, now_s)

    def on_resync_confirmed(self, now_s: float) -> bool:
        """Handles HAProxy's confirmation of the end of a full resync, and returns whether the resync was complete.
        HAProxy 3.3 and later does not acknowledge the individual updates of a full resync."""
        if self._resync_end_update_id is None:
            return False
        for state in self._table_states.values():
            self._apply_ack(state, self._resync_end_update_id, now_s)
        self._resync_end_update_id = None
        return not self._is_cut_short

    @staticmethod
    def _apply_ack(state: _TableSendState, update_id: int, now_s: float) -> None:
        while state.unacked and is_update_id_at_or_after(update_id, state.unacked[0].last_update_id):
            if (change := state.unacked.popleft().change) is not None:
                state.progress.advance(change, now_s)

    def find_concurrent_keys(self, replica: TableReplica, entries: Collection[bytes]) -> set[bytes]:
        """Returns the keys whose latest state the HAProxy may not have received when it pushed `entries`, because that
        state was unsent or unacknowledged."""
        state = self._table_states.get(replica)
        concurrent_keys: set[bytes] = set()
        if state is not None:
            for updates in state.unacked:
                concurrent_keys |= updates.get_keys(replica).intersection(entries)
        sent_change = state.target_change if state is not None else self._peer.progress[replica].change
        if replica.change > sent_change:
            concurrent_keys |= replica.find_written_by_others(entries, sent_change, self._peer)
        if state is not None and state.next_index < len(state.rows):
            concurrent_keys |= replica.find_written_by_others(state.find_queued_keys(entries), 0, self._peer)
        return concurrent_keys

    def find_concurrent_uncommitted_keys(self, replica: TableReplica, entries: Iterable[bytes]) -> set[bytes]:
        """Returns the pushed keys whose uncommitted state had been sent to the HAProxy but may not have arrived before
        the push."""
        state = self._table_states.get(replica)
        if state is None or not state.sent_uncommitted:
            return set()
        unacked = {updates.last_update_id for updates in state.unacked}
        return {key for key in entries if state.sent_uncommitted.pop(key, (None, 0))[1] in unacked}
