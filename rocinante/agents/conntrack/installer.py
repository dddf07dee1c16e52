"""Installs the flows of other gateways in the local conntrack table, either in bulk during a takeover or individually
as they change.

An existing entry holds more state than any record (TCP windows, sequence numbers, counters), so it is updated rather
than replaced as long as its NAT mapping is correct. Its TCP windows become stale while other gateways carry the traffic
and would block the connection, so the agent disables window checks for it (liberal mode).

When another gateway reports the end of a connection, the local entry is kept with a short timeout. If packets still
arrive, the next one restores the long timeout. The entry of a connection that was cut is deleted."""

import errno
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from rocinante.agents.conntrack.constants import (
    DEADLINE_TOLERANCE_MS,
    ENDED_FLOW_TIMEOUT_S,
    INSTALL_BATCH_SIZE,
    SHORT_TIMEOUT_S,
)
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import ENDED_REMOTELY, NEVER, LocalFlow
from rocinante.agents.conntrack.layout import ESTABLISHED, TCP
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.agents.conntrack.record_conversion import (
    HALF_OPEN_STATES,
    STICKY_FLAGS,
    STICKY_FLAGS_OFFSET,
    has_newer_seqadj,
    has_same_nat,
    is_earlier_connection_stage,
    is_tuple_reused,
    state_differs,
    with_deadline,
)
from rocinante.flows import TcpState
from rocinante.flows.extensions import ExtensionKind, read_cut_time_ms, read_extensions
from rocinante.flows.layout import PROTOCOL_OFFSET, STATE_OFFSET, WIDE_BYTES
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms

_UNREPLIED_STATES: Final = frozenset({int(TcpState.SYN_SENT), int(TcpState.SYN_SENT2)})
"""TCP states in which conntrack drops the packets of an established connection."""
_TABLE_FULL_ERRNOS: Final = frozenset({errno.ENOMEM, errno.ENOSPC})
"""Errors that the kernel returns when the conntrack table or one of its hash buckets is full."""
_EXPIRY_HORIZON_MS: Final = 3_600_000
_IDENTITY_FIELDS: Final = slice(0, ConntrackEntry._fields.index("zone") + 1)
"""The fields of a conntrack entry that identify it and define its NAT mapping."""
EntryChange = tuple[bytes, bytes, ConntrackEntry]


class FlowInstaller:
    """Applies the flows of other gateways to the local conntrack table.

    `deleter` removes entries through a separate socket, so that the agent receives events for these deletions as it
    does for those of any other process."""

    def __init__(self, local_flows: LocalFlows, ctnetlink: CtnetlinkClient, deleter: CtnetlinkClient) -> None:
        self._local_flows = local_flows
        self._table, self._traffic = local_flows.table, local_flows.traffic
        self._remote_flows, self._scope = self._table.remote_flows, self._table.scope
        self._removals, self._copies = local_flows.removals, local_flows.copies
        self._queue = local_flows.queue
        self._ctnetlink, self._deleter = ctnetlink, deleter
        self._pending_installs: Iterator[EntryChange] | None = None
        self._pending_liberal: Iterator[LocalFlow] | None = None
        """Connections whose TCP window checks still have to be disabled."""
        self._outdated_entries: list[ConntrackEntry] = []
        """Entries of earlier connections with a reused tuple, to be deleted before new entries are created."""
        self.has_failed_installs = False
        """Whether the kernel has rejected entries since `start_bulk_install`, for example because its table was
        full."""
        self.missing_count = 0
        """Number of flows that are not installed because the table is full. It is recomputed by each bulk install."""
        self._rejected_count = 0
        """Number of entries rejected by a full table since `start_bulk_install`."""
        self._uncounted: Iterator[tuple[bytes, bytes]] | None = None
        """Missing flows that remain to be counted after a full table aborted a bulk install."""

    @property
    def is_installing(self) -> bool:
        """Whether a bulk install of remote flows is in progress."""
        return self._pending_installs is not None

    @property
    def is_busy(self) -> bool:
        """Whether `run_step` has work to do."""
        has_removals = self._removals.entries_to_delete or self._removals.entries_to_recheck
        has_steps = self._pending_installs or self._pending_liberal or self._uncounted
        return bool(has_steps or has_removals or self._removals.keys_to_restore)

    def start_bulk_install(self) -> None:
        """Starts installing all remote flows that the kernel lacks. `run_step` does the work incrementally."""
        self._pending_installs, self.has_failed_installs = self._iter_required_changes(), False
        self._rejected_count, self._uncounted = 0, None

    def cancel_bulk_install(self) -> None:
        """Cancels the bulk install, leaving the remaining flows uninstalled."""
        self._pending_installs = self._uncounted = None
        self._rejected_count = self.missing_count = 0

    def start_window_check_disabling(self) -> None:
        """Starts disabling TCP window checks for all local connections.

        Call it when other gateways carry or have carried the traffic, because they may have forwarded packets of these
        connections."""
        self._pending_liberal = (
            flow
            for flow in self._local_flows.flows()
            if flow.key[PROTOCOL_OFFSET] == TCP
            and (not flow.is_liberal or flow.value[STATE_OFFSET] in _UNREPLIED_STATES)
        )

    def run_step(self) -> None:
        """Performs one batch of pending kernel updates, such as disabling TCP window checks or installing flows."""
        young = self._table.young
        self._delete_terminated_entries()
        if self._removals.keys_to_restore:
            self._restore_copies()
        if self._local_flows.flows_to_set_liberal:
            flows, self._local_flows.flows_to_set_liberal = self._local_flows.flows_to_set_liberal, []
            self._disable_window_checks(flows)
        if young.entries_to_set_liberal:
            self._ctnetlink.set_liberal(young.entries_to_set_liberal)
            young.entries_to_set_liberal = []
        if self._copies.timeouts_to_extend:
            extensions, self._copies.timeouts_to_extend = self._copies.timeouts_to_extend, []
            self._ctnetlink.set_timeouts(extensions)
        if self._pending_liberal is not None:
            self._disable_window_checks(liberal_batch := list(islice(self._pending_liberal, INSTALL_BATCH_SIZE)))
            if len(liberal_batch) < INSTALL_BATCH_SIZE:
                self._pending_liberal = None
        elif self._pending_installs is not None:
            batch = list(islice(self._pending_installs, INSTALL_BATCH_SIZE))
            enomem_before = self._ctnetlink.failed[errno.ENOMEM]
            self._apply_changes(batch)
            is_full = self._ctnetlink.failed[errno.ENOMEM] - enomem_before == len(batch)
            # A full table would also reject the remaining entries, so they wait for the next scan.
            if len(batch) < INSTALL_BATCH_SIZE:
                self._pending_installs, self.missing_count = None, self._rejected_count
            elif is_full:
                self._pending_installs = None
                self._uncounted = self.iter_missing_flows()
                self._rejected_count = 0
        elif self._uncounted is not None:
            count = len(list(islice(self._uncounted, INSTALL_BATCH_SIZE)))
            self._rejected_count += count
            if count < INSTALL_BATCH_SIZE:
                self._uncounted, self.missing_count = None, self._rejected_count

    def _restore_copies(self) -> None:
        keys = self._removals.keys_to_restore[-INSTALL_BATCH_SIZE:]
        del self._removals.keys_to_restore[-INSTALL_BATCH_SIZE:]
        if self._traffic.role.installs_flows:
            self.apply_remote_changes([key for key in keys if key not in self._table], create=True)

    def apply_remote_changes(self, keys: Iterable[bytes], *, create: bool) -> None:
        """Applies remote changes to the flows in `keys` by updating or ending their local entries. With `create`, also
        installs missing entries."""
        changes: list[EntryChange] = []
        for key in keys:
            value = self._remote_flows.get(key)
            if key in self._table.young.records and value is not None and self._follow_young_copy(key, value, changes):
                continue
            if (local_flow := self._local_flows.get(key)) and local_flow.value == value and local_flow.written_ms == -1:
                continue  # it was installed before its commit
            local_flow = self._get_current_flow(key, value)
            if value is not None and read_cut_time_ms(value) is not None:
                if local_flow is not None:
                    self._removals.apply_cut(key, value)
            elif local_flow is not None and value is not None and _is_stale_end_record(value, local_flow):
                continue
            elif local_flow is not None:
                if value is not None and not _is_rival(key, value, local_flow.value):
                    self._traffic.observe_record(local_flow, value)
                if (change := self._plan_entry_update(key, local_flow.value, value)) is not None:
                    changes.append(change)
                elif value is not None:
                    self._copies.reconcile_remote_record(local_flow, value)
            elif create and value is not None and (change := self._plan_entry_creation(key, value)) is not None:
                changes.append(change)
        self._apply_changes(changes)
        self._delete_terminated_entries()

    def _follow_young_copy(self, key: bytes, value: bytes, changes: list[EntryChange]) -> bool:
        """Adds the change that a record means for a young copy, and returns whether that has needed no other rule."""
        if self._table.young.is_copy_of(key, value):  # it was installed before its commit
            return True
        previous = self._table.young.get_previous(key, value, is_copy=True)
        change = None if previous is None else self._plan_entry_update(key, previous, value)
        if change is not None:
            changes.append(change)
        return change is not None

    def _get_current_flow(self, key: bytes, value: bytes | None) -> LocalFlow | None:
        """Returns the local flow for a key, or None if there is none or it is outdated.

        If the remote record `value` belongs to a new connection that reuses the tuple, the old entry is queued for
        deletion. It would otherwise soon end the new connection or adjust its sequence numbers."""
        local_flow = self._local_flows.get(key)
        if local_flow is None or value is None:
            return local_flow
        if not self._is_outdated(local_flow, value) or (entry := record_to_entry(key, local_flow.value, 0)) is None:
            return local_flow
        self._outdated_entries.append(entry)
        self._removals.remove(local_flow)
        return None

    def _is_outdated(self, flow: LocalFlow, value: bytes) -> bool:
        if _is_rival(flow.key, value, flow.value) and (entry := record_to_entry(flow.key, flow.value, 0)) is not None:
            current = self._ctnetlink.look_up([entry]).get(0)
            return current is None or not self._copies.defend_nat(flow, current, value)
        if not is_tuple_reused(value, flow.value) and flow.written_ms != ENDED_REMOTELY:
            return False
        is_own = flow.written_ms >= 0 or self._queue.has_pending_write(flow)
        recorded_ms = times_ms(value)[1]
        if self._table.is_same_connection(value, flow.value):  # a renewal can be later than the close
            recorded_ms = min(recorded_ms, self._removals.date_last_packet_ms(value) + DEADLINE_TOLERANCE_MS)
        return not is_own or recorded_ms > times_ms(flow.value)[1]  # otherwise its time may come from a scan

    def _is_forwarding(self, flow: LocalFlow) -> bool:
        return not self._traffic.role.is_standby and self._traffic.has_packets_since_release(flow)

    def end_uncommitted_flows(self, keys: Iterable[bytes]) -> None:
        """Ends the flows that were received from other gateways before their Raft commit and were then never committed.
        If their packets now pass through this gateway, queues them for writing instead."""
        for key in keys:
            if (local_flow := self._local_flows.get(key)) is None or self._queue.has_pending_write(local_flow):
                continue
            if self._traffic.holds_address(local_flow) or self._is_forwarding(local_flow):
                self._queue.mark_dirty(local_flow)
            else:
                self.apply_remote_changes([key], create=False)

    def iter_missing_flows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key and record of each remote flow that the kernel should have but lacks."""
        for key, value in self._remote_flows.items(self._table.young.records):
            if key not in self._table and self._plan_entry_creation(key, value):
                yield key, value

    def _iter_required_changes(self) -> Iterator[EntryChange]:
        get_flow = self._local_flows.get
        for key, value in self._remote_flows.items(self._table.young.records):
            # Nearly every record has closed before it was installed, or equals its copy.
            if (local_flow := get_flow(key)) is None:
                if value[STATE_OFFSET] in CLOSED_STATES:
                    continue
            elif local_flow.value == value and local_flow.written_ms != ENDED_REMOTELY:
                continue
            if local_flow is None or self._get_current_flow(key, value) is None:
                change = self._plan_entry_creation(key, value)
            elif _is_stale_end_record(value, local_flow) or (
                is_tuple_reused(local_flow.value, value) and self._queue.has_pending_write(local_flow)
            ):
                continue
            elif state_differs(value, local_flow.value) or self._expires_prematurely(local_flow.value, value):
                change = self._plan_entry_update(key, local_flow.value, value)
            else:
                continue
            if change is not None:
                yield change

    def _expires_prematurely(self, local_value: bytes, value: bytes) -> bool:
        """Returns whether the local entry will soon expire although another gateway still forwards the connection. An
        established TCP connection has days left, so its entry needs no update."""
        deadline_ms = times_ms(local_value)[0]
        return deadline_ms < self._table.now_ms + _EXPIRY_HORIZON_MS and times_ms(value)[0] > deadline_ms

    def _plan_entry_creation(self, key: bytes, value: bytes) -> EntryChange | None:
        """Returns the change that creates the entry for a missing flow, or None if the flow should not be installed."""
        if value[STATE_OFFSET] in CLOSED_STATES or self._queue.is_end_pending(key):
            return None
        entry = record_to_entry(key, value, self._table.now_ms) if self._scope.matches_filters(key) else None
        if entry is None or not self._scope.is_replicated(entry):
            return None
        return key, value, self._complete_copy(entry, value)

    def _plan_entry_update(self, key: bytes, local_value: bytes, value: bytes | None) -> EntryChange | None:
        """Returns the change that updates an existing entry from the remote record `value`, or None if no update is
        needed. A `value` of None means that the flow has ended."""
        now_ms = self._table.now_ms
        if value is None:
            if local_value[STATE_OFFSET] not in CLOSED_STATES:  # such a copy outlasts its record
                local_value = max(local_value, with_deadline(local_value, now_ms + self._table.grace_ms))
            if (final_entry := record_to_entry(key, local_value, now_ms)) is None:
                return None
            final_timeout_s = min(final_entry.timeout_s, ENDED_FLOW_TIMEOUT_S)
            deadline_ms = now_ms + 1000 * final_timeout_s + self._table.grace_ms
            return key, with_deadline(local_value, deadline_ms), final_entry._replace(timeout_s=final_timeout_s)
        if _is_rival(key, value, local_value):  # it has lost in `_is_outdated`
            return None
        expires_later = times_ms(value)[0] > times_ms(local_value)[0]
        if not (state_differs(value, local_value) or expires_later) or is_earlier_connection_stage(value, local_value):
            return None
        # An older record must not shorten the entry's timeout.
        if not expires_later and value[STATE_OFFSET] == local_value[STATE_OFFSET]:
            value = local_value[:8] + value[8:]
        if (entry := record_to_entry(key, value, now_ms)) is None:  # the record is about to expire
            return self._plan_entry_update(key, local_value, None) if value[STATE_OFFSET] in CLOSED_STATES else None
        if missing_flags := local_value[STICKY_FLAGS_OFFSET] & STICKY_FLAGS & ~entry.status:
            entry = entry._replace(status=entry.status | missing_flags)
        return key, value, self._complete_copy(entry, value)

    def _complete_copy(self, entry: ConntrackEntry, value: bytes) -> ConntrackEntry:
        """Returns the entry with the longer timeout of a copy (copies.py), and a state that passes its packets."""
        if entry.timeout_s < SHORT_TIMEOUT_S and (margin_s := self._copies.get_margin_s(entry, value)):
            return entry._replace(timeout_s=max(entry.timeout_s, margin_s))
        return self._promote_half_open(entry)

    def _promote_half_open(self, entry: ConntrackEntry) -> ConntrackEntry:
        """Returns the entry with an unanswered SYN state promoted to SYN_RECV, in which conntrack accepts the rest of
        the handshake as well as the packets of the open connection.

        Another gateway may have forwarded the SYN-ACK, and its record may never arrive. That is so after a takeover,
        and with return addresses. Otherwise the SYN-ACK may be expected here."""
        if entry.tcp_state in _UNREPLIED_STATES and (self._traffic.role.is_active or self._scope.return_addresses):
            return entry._replace(tcp_state=TcpState.SYN_RECV)
        return entry

    def _apply_changes(self, changes: list[EntryChange]) -> None:
        """Applies changes to the kernel by creating, updating or replacing entries, depending on which already
        exist."""
        if self._outdated_entries:
            self._ctnetlink.delete(self._outdated_entries)
            self._outdated_entries = []
        to_create: list[EntryChange] = []
        to_update: list[EntryChange] = []
        to_replace: list[EntryChange] = []
        """Changes for entries that exist in the kernel with a different NAT mapping."""
        for change in changes:
            key, value, _ = change
            if self._table.young.get_previous(key, value, is_copy=True) is not None:
                to_update.append(change)
            elif (local_flow := self._local_flows.get(key)) is None:
                to_create.append(change)
            elif self._is_mere_renewal(local_flow, value):
                self._copies.mark_installed(key, value, created=False)
                if local_flow.packet_ms != NEVER:  # its windows have missed the packets at the record's gateway
                    self._local_flows.flows_to_set_liberal.append(local_flow)
            elif _can_update_in_place(local_flow.value, change):
                to_update.append(change)
            else:
                # The later sequence number adjustment wins, unless it belongs to an earlier connection with the same
                # tuple.
                is_adjusted = has_newer_seqadj(value, local_flow.value)
                since_ms = local_flow.created_ms if is_adjusted else times_ms(local_flow.value)[1]
                is_newer = times_ms(value)[1] > since_ms or self._has_lost_handshake(local_flow, value)
                if is_newer or not self._is_forwarding(local_flow):
                    to_replace.append(change)
        if to_update:
            rejected = {
                index: error
                for index, error in self._ctnetlink.change([entry for _, _, entry in to_update]).items()
                # A flow whose entry is gone must still follow its close, or the audit would store it as open again.
                if error != errno.ENOENT or to_update[index][1][STATE_OFFSET] not in CLOSED_STATES
            }
            self._record_install_results(to_update, rejected, created=False)
            if expired := [to_update[index][0] for index, error in rejected.items() if error == errno.ENOENT]:
                self._removals.missed_updates.update(expired)
                self.has_failed_installs = self.has_failed_installs or self.is_installing
        if to_create:
            rejected = self._ctnetlink.create([entry for _, _, entry in to_create])
            self._record_install_results(to_create, rejected)
            for index, error in rejected.items():
                if error != errno.EEXIST:
                    self.has_failed_installs = True
                elif self._resolve_conflict(to_create[index]):
                    to_replace.append(to_create[index])
        if to_replace := [change for change in to_replace if not self._conflicts_with_local_only(change[2])]:
            rejected = self._ctnetlink.replace([entry for _, _, entry in to_replace])
            self._record_install_results(to_replace, rejected)
            self.has_failed_installs = self.has_failed_installs or bool(rejected)

    def _has_lost_handshake(self, flow: LocalFlow, value: bytes) -> bool:
        """Returns whether a scan has found a handshake whose repeated SYN has got further at another gateway. Its time
        is that of the scan."""
        is_own = flow.written_ms >= 0 or self._queue.has_pending_write(flow)
        is_behind = flow.value[STATE_OFFSET] in HALF_OPEN_STATES and is_earlier_connection_stage(flow.value, value)
        return is_behind and not is_own

    def _is_mere_renewal(self, flow: LocalFlow, value: bytes) -> bool:
        """Returns whether a record only extends a connection whose entry the scans keep alive (copies.py). An update
        would undo the short timeout of a reset that the kernel has not validated."""
        is_established = flow.is_liberal and value[STATE_OFFSET] == ESTABLISHED and len(value) <= WIDE_BYTES
        is_extended = self._table.is_long_lived(flow) and times_ms(value)[0] >= times_ms(flow.value)[0]
        return is_established and is_extended and not state_differs(value, flow.value)

    def _resolve_conflict(self, change: EntryChange) -> bool:
        """Resolves a conflict with an untracked kernel entry that uses one of the new entry's tuples. Returns whether
        the existing entry is outdated and may be replaced.

        If it belongs to the same connection, whose handshake another gateway has completed, it is updated instead."""
        key, value, entry = change
        for existing in self._ctnetlink.find_conflicts(entry):
            existing_key, existing_value = entry_to_record(existing, self._table.now_ms, 0)
            if existing[_IDENTITY_FIELDS] == entry[_IDENTITY_FIELDS] and not is_tuple_reused(value, existing_value):
                self._table.needs_dump = True  # the entry may stay without a flow
                if not is_earlier_connection_stage(existing_value, value):
                    return False
                if not _can_update_in_place(existing_value, change):
                    return True  # an update cannot add the missing sequence number adjustment
                self._record_install_results([change], self._ctnetlink.change([entry]), created=False)
                return False
            if existing_key == key and _is_rival(key, value, existing_value):  # its event may date from a pause
                self._local_flows.on_scanned_entry(existing)
                if (flow := self._local_flows.get(key)) and self._copies.defend_nat(flow, existing, value):
                    return False
            local_flow = self._local_flows.get(existing_key)
            if existing_key != key and local_flow is not None and self._holds_port(local_flow, existing):
                return False
        # An uncommitted record may arrive late, when the entry already belongs to a newer connection.
        return self._remote_flows.get_committed(key) is not None

    def _holds_port(self, flow: LocalFlow, entry: ConntrackEntry) -> bool:
        """Returns whether an entry keeps its translation against another connection. One that has ended does not: it
        can outlast the entry at the gateway that chose its port, which then uses that port again."""
        has_ended = entry.tcp_state in CLOSED_STATES or flow.written_ms == ENDED_REMOTELY
        return not has_ended and self._is_forwarding(flow)

    def _conflicts_with_local_only(self, entry: ConntrackEntry) -> bool:
        """Returns whether a connection that is not replicated, such as one of this host's own, uses one of the entry's
        tuples. Replacing it would break that connection."""
        return any(not self._scope.is_replicated(existing) for existing in self._ctnetlink.find_conflicts(entry))

    def _delete_terminated_entries(self) -> None:
        if self._removals.entries_to_delete:
            entries, self._removals.entries_to_delete = self._removals.entries_to_delete, []
            self._deleter.delete(entries)
        if self._removals.entries_to_recheck:
            entries, self._removals.entries_to_recheck = self._removals.entries_to_recheck, []
            for entry in self._ctnetlink.look_up(entries).values():
                self._local_flows.on_tuple_reused(entry)

    def _disable_window_checks(self, flows: list[LocalFlow]) -> None:
        for flow in flows:
            flow.is_liberal = True
        entries = [
            record_to_entry(flow.key, flow.value, 0) for flow in flows if flow.value[STATE_OFFSET] not in CLOSED_STATES
        ]
        self._ctnetlink.set_liberal([entry for entry in entries if entry is not None])
        if self._traffic.role.is_active:
            self._promote_own_handshakes([flow for flow in flows if flow.value[STATE_OFFSET] in _UNREPLIED_STATES])

    def _promote_own_handshakes(self, flows: list[LocalFlow]) -> None:
        """Applies `_promote_half_open` to the handshakes that started before this gateway took over the traffic."""
        entries = [
            record_to_entry(flow.key, flow.value, self._table.now_ms)
            for flow in flows
            if not (flow.created_ms and self._is_forwarding(flow))
        ]
        self._ctnetlink.change([self._promote_half_open(entry) for entry in entries if entry is not None])

    def _record_install_results(
        self, changes: list[EntryChange], rejected: dict[int, int], *, created: bool = True
    ) -> None:
        if created and rejected and self._traffic.role.installs_flows:
            self._rejected_count += sum(error in _TABLE_FULL_ERRNOS for error in rejected.values())
            self.missing_count = max(self.missing_count, self._rejected_count)
        for index, (key, value, _) in enumerate(changes):
            if index not in rejected:
                self._copies.mark_installed(key, value, created=created)


def _is_rival(key: bytes, value: bytes, local_value: bytes) -> bool:
    """Returns whether a record translates a flow without a handshake differently than the local entry."""
    return key[PROTOCOL_OFFSET] != TCP and not has_same_nat(value, local_value) and read_cut_time_ms(value) is None


def _is_stale_end_record(value: bytes, local_flow: LocalFlow) -> bool:
    """Returns whether a record reports the end of an earlier connection with the same tuple as the local flow."""
    return is_tuple_reused(local_flow.value, value) and local_flow.created_ms > times_ms(value)[1]


def _can_update_in_place(local_value: bytes, change: EntryChange) -> bool:
    """Returns whether a change can be applied to the existing entry in place.

    The NAT mapping cannot be changed, and sequence number adjustments cannot be added to an entry that was created
    without them."""
    key, value, entry = change
    existing = record_to_entry(key, local_value, 0)
    if existing is None or existing[_IDENTITY_FIELDS] != entry[_IDENTITY_FIELDS]:
        return False
    return (
        len(value) <= WIDE_BYTES
        or ExtensionKind.SEQ_ADJUST not in read_extensions(value)
        or ExtensionKind.SEQ_ADJUST in read_extensions(local_value)
    )
