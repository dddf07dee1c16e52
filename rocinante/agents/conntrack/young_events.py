"""Applies the events of young originals (young_flows.py), and passes all others to the rules. Performs no I/O. Compiled
with Cython.

This is the path of nearly every event. It has the same result as `LocalFlows.on_entry`, except that a connection is
forgotten if it closes before its first write."""

from collections.abc import Callable, Container, Sequence

from rocinante.agents.conntrack import layout as kernel
from rocinante.agents.conntrack.constants import ENDED_FLOW_TIMEOUT_S, HANDSHAKE_EVENTS
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.record_conversion import extend_established_deadline
from rocinante.flows import layout


class YoungEvents:
    """Serves one batch of current events, for flows that are to be written at once.

    - `on_entry` applies the rules.
    - `claims` hold the keys for which the rules have unfinished work.
    - `half_open` is that of `LocalFlows`.
    - With `needs_return_address`, the responses of any other flow may pass another gateway."""

    def __init__(
        self,
        table: FlowTable,
        on_entry: Callable[[ConntrackEntry], None],
        claims: Sequence[Container[bytes]],
        half_open: bool,
        needs_return_address: bool,
    ) -> None:
        self._table = table
        self._young = table.young
        self._remote_flows = table.remote_flows
        self._scope = table.scope
        self._on_entry = on_entry
        self._claims: list[Container[bytes]] = [table.flows, table.young.records, *claims]
        self._half_open = half_open
        self._needs_return_address = needs_return_address
        self._has_filters = table.scope.has_filters or table.scope.zone is not None
        self._now_ms = table.now_ms
        self._grace_ms = table.grace_ms

    def apply(self, entry: ConntrackEntry) -> None:
        state = entry.tcp_state
        status = entry.status
        if self._is_plain(entry, state, status):
            key, value = entry_to_record(entry, self._now_ms, self._grace_ms)
            if key in self._young.open:
                if self._update(key, value, entry, state, status):
                    return
            elif self._is_unknown(key) and self._is_symmetric(entry) and self._is_in_scope(key, entry):
                self._add(key, value, entry, state, status)
                return
        self._on_entry(entry)

    def _is_plain(self, entry: ConntrackEntry, state: int, status: int) -> bool:
        """Returns whether an event has all fields of an ordinary TCP or UDP flow."""
        if entry.extras or entry.directional_zone or entry.has_counters:
            return False
        protocol = entry.protocol
        if protocol != kernel.TCP:
            return protocol == kernel.UDP
        if state == kernel.SYN_SENT:
            return self._half_open
        if not status & kernel.SEEN_REPLY:  # the agent has created the entry, or the kernel has picked it up
            return False
        if state == kernel.ESTABLISHED:
            return entry.timeout_s > ENDED_FLOW_TIMEOUT_S
        return self._half_open if state == kernel.SYN_RECV else kernel.ESTABLISHED < state <= kernel.CLOSE

    def _is_unknown(self, key: bytes) -> bool:
        for claimed in self._claims:
            if key in claimed:
                return False
        return self._remote_flows.get(key) is None

    def _is_symmetric(self, entry: ConntrackEntry) -> bool:
        return not self._needs_return_address or entry.reply_destination in self._scope.return_addresses

    def _is_in_scope(self, key: bytes, entry: ConntrackEntry) -> bool:
        return self._scope.is_replicated(entry) and (not self._has_filters or self._scope.matches_filters(key))

    def _add(self, key: bytes, value: bytes, entry: ConntrackEntry, state: int, status: int) -> None:
        self._table.counters.unassured += -HANDSHAKE_EVENTS if status & kernel.ASSURED else 1
        if state in (kernel.TIME_WAIT, kernel.CLOSE):
            self._table.note_closed(key)
        else:
            self._young.add_original(key, self._follow_state(value, b"", entry, state), self._now_ms)

    def _update(self, key: bytes, value: bytes, entry: ConntrackEntry, state: int, status: int) -> bool:
        previous = self._young.get_previous(key, value, False)
        if previous is None:
            return False
        previous_flags = previous[layout.LOW_FLAGS_OFFSET]
        if status & kernel.ASSURED and not previous_flags & layout.ASSURED:
            self._table.counters.unassured -= 1
        if state in (kernel.TIME_WAIT, kernel.CLOSE):
            self._table.note_closed(key)
        self._young.update(key, self._follow_state(value, previous, entry, state), self._now_ms)
        return True

    def _follow_state(self, value: bytes, previous: bytes, entry: ConntrackEntry, state: int) -> bytes:
        """Notes a connection that has completed its handshake, and returns the value with its final deadline."""
        previous_state = previous[layout.STATE_OFFSET] if len(previous) else 0
        if self._young.disables_window_checks and previous_state < kernel.ESTABLISHED <= state < kernel.TIME_WAIT:
            self._young.entries_to_set_liberal.append(entry)
        if state != kernel.ESTABLISHED:
            return value
        packet_ms = self._now_ms + self._grace_ms
        return extend_established_deadline(value, previous, self._table.default_timeouts_s, packet_ms)
