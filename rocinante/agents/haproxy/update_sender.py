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

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import repeat
from typing import Final

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.entry_codec import ServerNameEncoder
from rocinante.agents.haproxy.peer import HaproxyPeer, TableSyncProgress
from rocinante.agents.haproxy.protocol import (
    CLASS_STICK_TABLE,
    RESYNC_FINISHED,
    U32_MAX,
    StickFrameType,
    encode_table_definition,
    is_update_id_at_or_after,
)
from rocinante.agents.haproxy.tables import ReplicaEntry, TableReplica
from rocinante.sticks import KeyType, table_bytes
from rocinante.sticks.varint import SINGLE_BYTE_LIMIT, varint

_CLEARED_TTL_MS: Final = 1
"""TTL that is sent for a cleared entry so that it expires immediately."""
_FRAME_HEADERS: Final = {
    kind: [bytes((CLASS_STICK_TABLE, kind, length)) for length in range(SINGLE_BYTE_LIMIT)]
    for kind in (StickFrameType.TIMED_UPDATE, StickFrameType.UPDATE)
}
"""Precomputed headers of update frames with an explicit ID, indexed by body length. HAProxy 3.3 and later miscounts
updates without an ID and acknowledges the wrong ones."""


@dataclass(slots=True, eq=False)
class _TableSendState:
    """Send state of one table on one HAProxy connection."""

    replica: TableReplica
    definition: bytes
    """Encoded frame that announces the table."""
    progress: TableSyncProgress
    target_change: int = 0
    """Number of the change that the HAProxy reaches once it has received all of `keys`."""
    keys: list[bytes] = field(default_factory=list)
    """Keys to send, starting at index `next_index`."""
    next_index: int = 0
    _key_indexes: dict[bytes, int] = field(default_factory=dict)
    """Maps a key to its index in `keys`. Built on first use."""
    is_resync: bool = False
    """Whether the table is being sent as part of a full resync. HAProxy pushes nothing during one, so there are no
    concurrent writes."""
    resend_queue: dict[bytes, None] = field(default_factory=dict)
    """Keys queued to be resent in the next round."""
    forced_keys: dict[bytes, None] = field(default_factory=dict)
    """Subset of `keys` that is resent even if the HAProxy wrote the entry itself."""
    sent_uncommitted: dict[bytes, tuple[bytes | None, int]] = field(default_factory=dict)
    """Maps a key to the data that was sent before its commit and the ID of that update or a later one. No other state
    of the key has been sent to or pushed by the HAProxy since."""
    unacked: deque[tuple[int, int | None, frozenset[bytes]]] = field(default_factory=deque)
    """Sent but unacknowledged updates, as tuples of the last update ID, the change that the HAProxy reaches by
    acknowledging it (or None), and the keys."""

    def refill_queue(self) -> None:
        if self.next_index >= len(self.keys) and (self.resend_queue or self.replica.change != self.target_change):
            keys = (
                self.replica.get_changed_keys(self.target_change) if self.replica.change != self.target_change else []
            )
            self.forced_keys, self.resend_queue = self.resend_queue, {}
            if self.forced_keys:
                keys = list(self.forced_keys | dict.fromkeys(keys))
            self.keys, self.next_index, self._key_indexes = keys, 0, {}
            self.target_change = self.replica.change

    def select_unsent_keys(self, keys: list[bytes]) -> list[bytes]:
        """Returns the subset of `keys` whose current state was not already sent to the HAProxy before the commit."""
        entries, unsent_keys = self.replica.entries, []
        for key in keys:
            data, update_id = self.sent_uncommitted.pop(key, (None, 0))
            if data is None or key in self.forced_keys or key not in entries or entries[key][0] != data:
                unsent_keys.append(key)
                continue
            for index, (unacked_id, change, unacked_keys) in enumerate(self.unacked):
                # As with any committed change, the HAProxy may write the entry concurrently.
                if unacked_id == update_id:
                    self.unacked[index] = unacked_id, change, unacked_keys | {key}
        return unsent_keys

    def find_queued_keys(self, entries: Iterable[bytes]) -> set[bytes]:
        """Returns the keys among `entries` that are queued but not yet sent."""
        if not self._key_indexes:
            self._key_indexes = dict(zip(self.keys, range(len(self.keys)), strict=True))
        key_indexes, next_index = self._key_indexes, self.next_index
        return {key for key in entries if key_indexes.get(key, -1) >= next_index}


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
        self._peer, self._is_resync_requested, self._resync_started_ms = peer, is_requested, None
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
            while state.next_index < len(state.keys):
                if chunk := self._build_table_chunk(state, now_ms):
                    return chunk
            state.is_resync = False
        return self._finish_resync(is_cut_short=False) if self._is_resync_requested else b""

    def _finish_resync(self, *, is_cut_short: bool) -> bytes:
        """Ends the full resync and returns its end marker.

        HAProxy 3.3 and later sends nothing during a full resync and closes a connection on which it has sent nothing
        for 5 s. A long resync is therefore cut short, and the remaining entries follow as regular updates."""
        self._is_resync_requested, self._resync_end_update_id, self._is_cut_short = (
            False,
            self._last_update_id,
            is_cut_short,
        )
        for state in self._table_states.values():
            state.is_resync = False
        return RESYNC_FINISHED

    def _add_table(self, replica: TableReplica) -> _TableSendState:
        table_id, progress = len(self._table_states) + 1, self._peer.progress[replica]
        self._table_names[table_id] = replica.table.name
        definition, target_change = (
            encode_table_definition(table_id, table_bytes(replica.table)),
            0 if self._is_resync_requested else progress.change,
        )
        state = self._table_states[replica] = _TableSendState(
            replica, definition, progress, target_change, is_resync=self._is_resync_requested
        )
        return state

    def _build_table_chunk(self, state: _TableSendState, now_ms: int) -> bytes:
        keys = state.keys[state.next_index : state.next_index + constants.SEND_BATCH_ENTRIES]
        state.next_index += len(keys)
        is_last_chunk = state.next_index >= len(state.keys)
        change = state.target_change if is_last_chunk else None
        if state.sent_uncommitted:
            keys = state.select_unsent_keys(keys)
        frames, sent_keys = self._encode_updates(state, keys, state.replica.entries, now_ms)
        if not frames:
            self._skip_change(state, change, now_ms)
            return b""
        unacked_keys = frozenset[bytes]() if state.is_resync else frozenset(sent_keys)
        state.unacked.append((self._last_update_id, change, unacked_keys))
        self.sent_count += len(sent_keys)
        return self._prepend_definition(state, frames)

    def _prepend_definition(self, state: _TableSendState, frames: bytes) -> bytes:
        """Returns `frames`, preceded by their table definition if the previous update belonged to another table."""
        if state.replica is self._current_replica:
            return frames
        self._current_replica = state.replica
        return state.definition + frames

    def build_uncommitted_frames(
        self, replica: TableReplica, entries: Mapping[bytes, ReplicaEntry], now_ms: int
    ) -> bytes:
        """Returns the update frames for uncommitted entries, omitting those that the HAProxy wrote itself. Returns
        empty bytes during a full resync."""
        state = self._table_states.get(replica)
        if state is None or state.is_resync or self._is_resync_requested:
            return b""
        keys = [key for key, entry in entries.items() if entry[3] is not self._peer]
        frames, sent_keys = self._encode_updates(state, keys, entries, now_ms)
        if not sent_keys:
            return b""
        state.sent_uncommitted.update((key, (entries[key][0], self._last_update_id)) for key in sent_keys)
        state.unacked.append((self._last_update_id, None, frozenset()))
        self.sent_count += len(sent_keys)
        return self._prepend_definition(state, frames)

    def _skip_change(self, state: _TableSendState, change: int | None, now_ms: int) -> None:
        """Records a change that requires no update. The HAProxy reaches it once it has acknowledged the preceding
        updates."""
        if change is None:
            return
        if state.unacked:
            update_id, _, unacked_keys = state.unacked[-1]
            state.unacked[-1] = update_id, change, unacked_keys
        else:
            state.progress.advance(change, now_ms / 1000)

    def _encode_updates(
        self, state: _TableSendState, keys: list[bytes], entries: Mapping[bytes, ReplicaEntry], now_ms: int
    ) -> tuple[bytes, list[bytes]]:
        """Encodes the update frames for `keys` and returns them with the keys that were included. Skips entries that
        need no update."""
        replica, layout = state.replica, state.replica.layout
        expire_ms, rate_aging_threshold_ms = replica.table.expire_ms, layout.rate_aging_threshold_ms
        is_timed = self.is_timed and expire_ms > 0
        headers = _FRAME_HEADERS[StickFrameType.TIMED_UPDATE if is_timed else StickFrameType.UPDATE]
        has_string_key = replica.table.key_type is KeyType.STRING
        has_server_name, lookup_cached = layout.has_server_name, self._name_encoder.get_cache(layout).get
        peer, forced_keys, corrected_keys = self._peer, state.forced_keys, state.progress.corrected_keys
        chunks: list[bytes] = []
        sent_keys: list[bytes] = []
        age_ms, encoded_ttl, encoded_id = -1, b"", b""
        first_id = self._last_update_id + 1 if self._last_update_id + len(keys) < U32_MAX else 1
        for key, next_id in zip(keys, map(int.to_bytes, range(first_id, first_id + len(keys)), repeat(4)), strict=True):
            entry = entries.get(key)
            if entry is None or (entry[3] is peer and key not in forced_keys and key not in corrected_keys):
                continue
            data, written_ms, _, _ = entry
            if replica.siblings and replica.is_superseded(key, written_ms):
                continue
            if now_ms - written_ms != age_ms:
                age_ms = max(now_ms - written_ms, 0)
                encoded_ttl = min(expire_ms - age_ms, U32_MAX).to_bytes(4) if is_timed and age_ms < expire_ms else b""
            if data is None:
                encoded_data = (
                    self._name_encoder.encode_without_server(layout, layout.empty_data)
                    if has_server_name
                    else layout.empty_data
                )
                ttl_field = _CLEARED_TTL_MS.to_bytes(4) if is_timed else b""
            else:
                if expire_ms and age_ms >= expire_ms:
                    continue
                if rate_aging_threshold_ms is not None and age_ms >= rate_aging_threshold_ms:
                    data = layout.age_rate_counters(data, age_ms)
                encoded_data, ttl_field = (
                    (lookup_cached(data) or self._name_encoder.encode(layout, data)) if has_server_name else data,
                    encoded_ttl,
                )
            encoded_key = varint(len(key)) + key if has_string_key else key
            length = 4 + len(ttl_field) + len(encoded_key) + len(encoded_data)
            header = headers[length] if length < SINGLE_BYTE_LIMIT else headers[0][:2] + varint(length)
            encoded_id = next_id
            chunks += (header, encoded_id, ttl_field, encoded_key, encoded_data)
            sent_keys.append(key)
        if sent_keys:
            self._last_update_id = int.from_bytes(encoded_id)
        return b"".join(chunks), sent_keys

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
        while state.unacked and is_update_id_at_or_after(update_id, state.unacked[0][0]):
            _, change, _ = state.unacked.popleft()
            if change is not None:
                state.progress.advance(change, now_s)

    def find_concurrent_keys(self, replica: TableReplica, entries: dict[bytes, bytes]) -> set[bytes]:
        """Returns the keys whose latest state the HAProxy may not have received when it pushed `entries`, because that
        state was unsent or unacknowledged."""
        state = self._table_states.get(replica)
        concurrent_keys: set[bytes] = set()
        if state is not None:
            for _, _, keys in state.unacked:
                if not keys.isdisjoint(entries):
                    concurrent_keys |= entries.keys() & keys
        sent_change = state.target_change if state is not None else self._peer.progress[replica].change
        if replica.change > sent_change:
            concurrent_keys |= replica.find_written_by_others(entries, sent_change, self._peer)
        if state is not None and state.next_index < len(state.keys):
            concurrent_keys |= replica.find_written_by_others(state.find_queued_keys(entries), 0, self._peer)
        return concurrent_keys

    def find_concurrent_uncommitted_keys(self, replica: TableReplica, entries: Iterable[bytes]) -> set[bytes]:
        """Returns the pushed keys whose uncommitted state had been sent to the HAProxy but may not have arrived before
        the push."""
        state = self._table_states.get(replica)
        if state is None or not state.sent_uncommitted:
            return set()
        unacked = {update_id for update_id, _, _ in state.unacked}
        return {key for key in entries if state.sent_uncommitted.pop(key, (None, 0))[1] in unacked}
