"""Keeps the flows that have had no conflict as bare records. Performs no I/O. Compiled with Cython.

Nearly every flow begins, is written once or twice, and ends, and no second gateway ever writes it. Such a *young* flow
needs none of the rules for two writers, so it has no `LocalFlow`. It is one of two kinds:

- an *original*, which began here. Its events are its only changes (young_events.py), and the cluster has no other
  gateway's record of it.
- a *copy*, which equals another gateway's latest record and has had no event here.

Anything else *promotes* it: `FlowTable.get` builds the `LocalFlow` that the rules would have made of the same changes.
So does a scan after the flow's first seconds, unless it has *settled*, which means that it can change only with an
event. A settled flow is forgotten when its record expires. There are two kinds of those as well:

- a closed connection.
- an *exchange*, which is a UDP flow that has a response but is not assured. The kernel marks it as assured at its first
  packet after two seconds, which causes an event. Only a flowtable can hide that packet, and one scan shows that."""

from collections.abc import Iterable

from rocinante.agents.conntrack import layout as kernel
from rocinante.agents.conntrack.constants import YOUNG_FLOW_MS
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import LocalFlow, refresh_update_time
from rocinante.agents.conntrack.record_conversion import NO_COUNTS, get_counters
from rocinante.flows import layout
from rocinante.flows.value import times_ms

YoungFlow = tuple[bytes, int, int, bytes | None]
"""A flow's value, its creation time, the time of its last event, and the last record that was written for it. That is
empty before the first write, and None for a copy."""


def _has_same_bytes(value: bytes, other: bytes, start: int, end: int) -> bool:
    """Compares a part of two values, which must also have the same layout."""
    if len(value) != len(other):
        return False
    for index in range(start, end):  # noqa: SIM110 - a generator would not be compiled to a loop
        if value[index] != other[index]:
            return False
    return True


def _has_same_state(value: bytes, other: bytes) -> bool:
    """Compares the mark, the flags and the TCP state."""
    return _has_same_bytes(value, other, layout.MARK_OFFSET, layout.COUNTERS_OFFSET)


def _is_exchange(key: bytes, value: bytes) -> bool:
    protocol = key[layout.PROTOCOL_OFFSET]
    flags = value[layout.LOW_FLAGS_OFFSET]
    return protocol == kernel.UDP and flags & (layout.SEEN_REPLY | layout.ASSURED) == layout.SEEN_REPLY


def _can_wait(key: bytes, value: bytes) -> bool:
    """Returns whether a flow needs no scan in its first seconds, because its timeout is long or an event will come."""
    protocol = key[layout.PROTOCOL_OFFSET]
    return protocol == kernel.TCP or _is_exchange(key, value)


class YoungFlows:
    def __init__(self, disables_window_checks: bool = False) -> None:
        self.disables_window_checks = disables_window_checks
        self.entries_to_set_liberal: list[ConntrackEntry] = []
        """With that option, the originals for which the caller must disable TCP window checks."""
        self.records: dict[bytes, YoungFlow] = {}
        """All young flows. The closed ones are in the order in which they closed."""
        self.open: dict[bytes, None] = {}
        """Those that have not settled."""
        self.exchanges: dict[bytes, None] = {}
        """The exchanges that have."""
        self.unwritten: dict[bytes, None] = {}
        """The originals whose value the cluster lacks."""
        self._unconfirmed: dict[bytes, bytes] = {}
        """The originals whose last write the watch has not delivered, with the record before it."""

    # --- changes

    def add_original(self, key: bytes, value: bytes, now_ms: int) -> None:
        self.records[key] = value, now_ms, now_ms, b""
        self.open[key] = self.unwritten[key] = None

    def add_copy(self, key: bytes, value: bytes) -> None:
        self.records[key] = value, times_ms(value)[1], 0, None
        self.open[key] = None

    def is_copy_of(self, key: bytes, value: bytes) -> bool:
        current, _, _, written = self.records[key]
        return written is None and current == value

    def get_previous(self, key: bytes, value: bytes, is_copy: bool) -> bytes | None:
        """Returns the value of an open flow of this kind, if `value` only gives it another state, flag or mark. For a
        copy, it must also be a later record."""
        if key not in self.open:
            return None
        previous, _, _, written = self.records[key]
        if (written is None) != is_copy or not _has_same_bytes(value, previous, layout.COUNTERS_OFFSET, len(value)):
            return None
        if is_copy and value[layout.UPDATED_OFFSET :] <= previous[layout.UPDATED_OFFSET :]:
            return None
        return None if _has_same_state(value, previous) else previous

    def update(self, key: bytes, value: bytes, now_ms: int) -> None:
        """Changes an open flow. An original that closes before its first write is forgotten (new_flows.py)."""
        _, created_ms, _, written = self.records[key]
        state = value[layout.STATE_OFFSET]
        if state in (kernel.TIME_WAIT, kernel.CLOSE):
            if written == b"":
                self.forget(key)
                return
            del self.open[key]
            del self.records[key]
        self.records[key] = value, created_ms, now_ms, written
        if written is not None:
            self.unwritten[key] = None

    def forget(self, key: bytes) -> None:
        self.open.pop(key, None)
        self.exchanges.pop(key, None)
        self.unwritten.pop(key, None)
        self._unconfirmed.pop(key, None)
        del self.records[key]

    # --- scans

    def classify(self, now_ms: int, grace_ms: int) -> tuple[list[bytes], list[bytes]]:
        """Returns the open flows that a scan must promote, and the exchanges that it must find to settle them."""
        aged = []
        exchanges = []
        expiring = (now_ms + grace_ms).to_bytes(8)
        for key in self.open:
            value, created_ms, _, _ = self.records[key]
            if created_ms > now_ms - YOUNG_FLOW_MS and _can_wait(key, value):
                continue
            if _is_exchange(key, value) and value > expiring:
                exchanges.append(key)
            else:
                aged.append(key)
        return aged, exchanges

    def observe_entry(self, key: bytes, value: bytes, entry: ConntrackEntry, now_ms: int) -> bool:
        """Takes the scanned entry of a young flow with its value, and returns whether the flow stays young."""
        recorded, created_ms, _, written = self.records[key]
        if not (
            _has_same_state(value, recorded) and _has_same_bytes(value, recorded, layout.BACKEND_OFFSET, len(value))
        ):
            return False
        if written is None and (entry.packets_original or entry.packets_reply or not entry.has_counters):
            return False
        if key not in self.open:
            return True
        if created_ms > now_ms - YOUNG_FLOW_MS:
            return _can_wait(key, value)
        if _is_exchange(key, value):
            self.exchanges[key] = self.open.pop(key)
        return key in self.exchanges

    def forget_expired(self, now_ms: int) -> None:
        """Forgets the settled flows whose records have expired. It visits only the oldest closed ones."""
        now = now_ms.to_bytes(8)
        expired = []
        for key, flow in self.records.items():
            if key in self.open or key in self.unwritten:
                continue
            if flow[0] >= now and key not in self.exchanges:
                break
            if flow[0] < now and key not in self._unconfirmed:  # otherwise the cluster may still have it as open
                expired.append(key)
        for key in expired:
            self.exchanges.pop(key, None)
            del self.records[key]

    # --- writes

    def list_overtaking(self) -> list[bytes]:
        """Returns the originals that must be written again before their last write is confirmed."""
        return [key for key in self.unwritten if key in self._unconfirmed]

    def prepare_writes(self, keys: Iterable[bytes], now_ms: int) -> list[tuple[bytes, bytes, bytes]]:
        """Dequeues originals whose last write is confirmed, and returns their records for `encode_batches`."""
        records = []
        for key in keys:
            del self.unwritten[key]
            value, created_ms, event_ms, written = self.records[key]
            assert written is not None
            value = refresh_update_time(value, now_ms, times_ms(written)[1] if written else -1)
            self.records[key] = value, created_ms, event_ms, value
            self._unconfirmed[key] = written
            records.append((key, key, value))
        return records

    def confirm_write(self, key: bytes, value: bytes) -> bool | None:
        """Returns whether this gateway has written a young flow's record, or None if only the rules can decide that."""
        flow = self.records.get(key)
        if flow is None:
            return None
        written = flow[3]
        if value == written:
            self._unconfirmed.pop(key, None)
            return True
        return False if written is None else None

    # --- promotion

    def build_flow(self, key: bytes, scan_number: int) -> LocalFlow | None:
        """Returns the object for a young flow, and changes nothing. Thread-safe."""
        young = self.records.get(key)
        if young is None:
            return None
        value, created_ms, event_ms, written = young
        flow = LocalFlow(key, value, scan_number, created_ms, counters=NO_COUNTS)
        if written is None:
            flow.is_replica = flow.is_liberal = True
            flow.base_counters = get_counters(value)
            return flow
        flow.packet_ms, flow.client_packet_ms = event_ms, created_ms
        is_past_handshake = kernel.ESTABLISHED <= value[layout.STATE_OFFSET] <= kernel.CLOSE
        flow.is_liberal = self.disables_window_checks and is_past_handshake
        if key in self.exchanges:  # the scan that read its counters has not kept them
            flow.counters = None
        if written:
            flow.last_written, flow.written_ms = written, times_ms(written)[1]
            confirmed = self._unconfirmed.get(key, written)
            flow.confirmed_ms = times_ms(confirmed)[1] if confirmed else -1
            flow.earlier_writes_ms = (flow.confirmed_ms,) if confirmed and flow.is_in_flight else ()
        return flow
