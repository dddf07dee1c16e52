"""Tracks the newest record of each connection and template, and decides what is written to the cluster and what is sent
to the kernel. Performs no I/O.

A record is *local* if this director's kernel reported it, and *remote* if another director wrote it. The newer record
wins. Only local records are written. They are sent to the kernel only if it has dropped them (`server_changes.py`).

The backup daemon overwrites a live connection with whatever it receives, so three rules protect local connections:

- A remote record that is older than the local one is not installed, and the local one is written again.
- The cluster's snapshot waits until a scan of the kernel's table has found the connections that predate the agent.
- The kernel reports a connection up to 3 s late. An old record is therefore first installed as inactive, which cannot
  displace a connection, and activated only if the kernel has not reported one by then.

A real server is *ending* if the balancer has found it disabled, or dead in a UDP service. The kernel silently drops the
entries of a removed server, except those that were installed while it lacked the server. So the table also removes the
connections of such a server from the kernel. It ends their records only if this director carries them, or by an
operator's command: with ECMP or anycast, every director holds the address, and may be alone in not reaching the server.

The TCP connections of a dead server do not end. They are *held* (`holding_service.py`)."""

import heapq
import struct
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from typing import Final

from rocinante.agents.ipvs.constants import (
    ENDED_LIFETIME_MS,
    KERNEL_REPORT_DELAY_MS,
    SCAN_TOLERANCE_MS,
    TEMPLATE_EXPIRY_MS,
)
from rocinante.agents.ipvs.holding_service import (
    ENTRIES_PER_CONNECTION_MAX,
    can_hold,
    compute_holding_mark,
    record_to_held_entries,
)
from rocinante.agents.ipvs.record_conversion import (
    FlowPair,
    has_same_server,
    is_open,
    is_template,
    read_client_address,
    read_destination,
    record_to_cut_entry,
    record_to_entry,
    replace_server,
    server_address,
    to_ended_value,
    to_fixed_value,
)
from rocinante.agents.ipvs.services import RealServer, Services
from rocinante.flows import BatchKind, TcpState, iter_pairs, validate_batch
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.key import PROTOCOL_UDP
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.value import times_ms
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX

# Timestamps are big endian, so their bytes compare like their numbers.
_DEADLINE: Final = slice(0, 8)
_UPDATED: Final = slice(8, 16)
_CONTENT: Final = slice(16, None)
_FORWARDING: Final = slice(16, STATE_OFFSET)
"""The mark and the flags."""
_TIMES: Final = struct.Struct(">QQ")
_ESTABLISHED: Final = int(TcpState.ESTABLISHED)


class KernelAction(Enum):
    """What the kernel must do with the record of a key."""

    INSTALL = auto()
    REPLACE = auto()
    """Install it in place of an entry that has another server."""
    ACTIVATE = auto()
    """Mark an established connection as active, after it was installed as inactive."""
    CUT = auto()
    END = auto()
    """Remove the connection, if its server is still ending."""
    MOVE = auto()
    """The same for one that the kernel has just reported. A busy UDP flow never expires, so it is moved."""
    HOLD = auto()
    """Bind the connection to the holding service, if its server is still dead."""


_INSTALL, _REPLACE, _ACTIVATE, _CUT, _END, _MOVE, _HOLD = KernelAction


class ConnectionTable:
    """The connections and persistence templates of a group of IPVS directors, as one director knows them."""

    def __init__(self) -> None:
        self.local: dict[bytes, bytes] = {}
        self.remote: dict[bytes, bytes] = {}
        self.dirty: set[bytes] = set()
        """Keys of the local records that must be written to the cluster."""
        self.services = Services()
        self._restoring: set[bytes] = set()
        """Keys of the local records that may be sent to the kernel. A report proves that the kernel has the entry, and
        removes its key."""
        self._cuts: dict[bytes, bytes] = {}
        """The latest record of each connection that an operator has cut."""
        self._disputed: set[bytes] = set()
        """Keys of the local records that another director has ended. The next sweep writes them again, so that two
        directors that disagree cannot loop."""
        self._unconfirmed: set[bytes] = set()
        """Keys of the local records that the current snapshot has not delivered yet."""
        self._changes: dict[bytes, KernelAction] = {}
        self._backlog: dict[bytes, KernelAction] = {}
        """Bulk work, such as a snapshot, which must not delay `_changes`."""
        self._activations: deque[tuple[int, list[bytes]]] = deque()
        """Keys to activate, with the time at which they are due."""
        self._expiring_templates: dict[bytes, int] = {}
        """The time at which the kernel's old template has expired, by key and in that order."""
        self._template_renewals: list[tuple[int, bytes, bytes]] = []
        """A heap of the times at which templates are sent again, with their keys and values."""
        self._keys_to_sweep: list[bytes] = []
        self._ending: frozenset[RealServer] = frozenset()
        self._commanded: frozenset[RealServer] = frozenset()
        self._ending_addresses: set[bytes] = set()
        self._absent: frozenset[RealServer] = frozenset()
        """The ending servers that the kernel lacked from the start, so that it does not drop their entries."""
        self._dead: frozenset[RealServer] = frozenset()
        self._dead_addresses: set[bytes] = set()
        self.held_servers: frozenset[RealServer] = frozenset()
        """The dead servers all of whose known connections have been sent to the holding service."""
        self._is_active = False
        self.is_in_snapshot = False
        self.cut_count = self.stale_count = 0

    @property
    def uninstalled_count(self) -> int:
        """Number of records that wait to be sent to the kernel."""
        return len(self._changes) + len(self._backlog) + len(self._expiring_templates)

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog)

    # --- from the kernel

    def apply_reports(self, records: Iterable[FlowPair]) -> None:
        """Applies the records that the master daemon has reported."""
        local = self.local
        remote = self.remote
        cuts = self._cuts
        mark_dirty = self.dirty.add
        restoring = self._restoring
        for key, value in records:
            previous = local.get(key) or remote.pop(key, None)
            if previous is None and cuts and (previous := cuts.get(key)) is not None:
                age_ms = times_ms(value)[1] - times_ms(previous)[1]
                if age_ms < KERNEL_REPORT_DELAY_MS and has_same_server(value, previous):
                    continue  # the report was in the kernel's buffer when the connection was cut
            local[key] = value if previous is None else _stamp_after(value, previous)
            mark_dirty(key)
            if restoring:
                restoring.discard(key)
            if self._ending and self._needs_ending(key, value):
                self._changes[key] = _MOVE
            elif self._dead and self._needs_holding(key, value) and not _is_held(key, value):
                self._changes[key] = _HOLD

    def apply_scan(self, records: Iterable[FlowPair], *, began_here: bool) -> None:
        """Reconciles records from a scan of the kernel's table with the known ones.

        A scan shows when an entry expires, but not when it was last used, so the later deadline wins. `began_here` is
        False for entries that were installed by the backup daemon."""
        for key, scanned in records:
            value = scanned
            known = self.local.get(key) or self.remote.get(key)
            if known is None and (cut := self._cuts.get(key)) is not None and has_same_server(value, cut):
                self._changes[key] = _CUT
                continue
            if known is not None:
                tolerance_ms = 0 if began_here else SCAN_TOLERANCE_MS
                is_newer = times_ms(value)[0] > times_ms(known)[0] + tolerance_ms if is_open(known) else began_here
                if not (is_newer and is_open(value)):
                    if key in self.remote and not has_same_server(value, known):
                        self._backlog[key] = _REPLACE
                    continue
                if has_same_server(value, known):  # a scan can only guess the method and the mark
                    value = value[: _FORWARDING.start] + known[_FORWARDING] + value[_FORWARDING.stop :]
            self.apply_reports([(key, value)])

    def resend_to_servers(self, addresses: Collection[bytes]) -> None:
        """Queues the remote records of real servers that were just added, so that the kernel binds their entries."""
        for key, value in self.remote.items():
            if server_address(value) in addresses:
                self._backlog.setdefault(key, _INSTALL)

    def restore_local_records(self, servers: Collection[RealServer]) -> None:
        """Queues the local records of real servers whose entries the kernel has dropped."""
        for key, _ in self._select_by_server(self.local, servers):
            self._restoring.add(key)
            self._backlog.setdefault(key, _INSTALL)

    def end_local_connections(self, servers: Collection[RealServer], now_ms: int) -> None:
        """Ends the records of the local connections to real servers that have failed."""
        self.apply_reports(
            [
                (key, to_ended_value(value, now_ms, ENDED_LIFETIME_MS))
                for key, value in self._select_open_connections(self.local, servers, now_ms)
            ]
        )

    def count_open_connections(self, servers: Collection[RealServer], until_ms: int) -> int:
        """Returns the number of open connections to `servers` whose records last beyond `until_ms`."""
        return sum(
            1
            for records in (self.local, self.remote)
            for _ in self._select_open_connections(records, servers, until_ms)
        )

    def _select_open_connections(
        self, records: dict[bytes, bytes], servers: Collection[RealServer], until_ms: int
    ) -> Iterator[FlowPair]:
        until = until_ms.to_bytes(8)
        for key, value in self._select_by_server(records, servers):
            if value[_DEADLINE] > until and is_open(value) and not is_template(key, value):
                yield key, value

    def _select_by_server(self, records: dict[bytes, bytes], servers: Collection[RealServer]) -> Iterator[FlowPair]:
        addresses = {server.address for server in servers}  # rules out most records without decoding them
        for key, value in records.items():
            if server_address(value) in addresses and self.services.uses_server(servers, key, value):
                yield key, value

    # --- from the balancer

    def set_ending_servers(
        self, servers: frozenset[RealServer], *, is_active: bool, commanded: frozenset[RealServer] = frozenset()
    ) -> None:
        """Sets the servers whose connections must end, and those among them that an operator has disabled or removed.
        `is_active` means that the director holds a virtual address."""
        if is_active == self._is_active and servers is self._ending and commanded == self._commanded:
            return
        changed = (servers - self._ending) | (commanded - self._commanded)
        added = servers if is_active and not self._is_active else changed
        if recovered := self._ending - servers:  # other directors may have kept their connections
            self.resend_to_servers({server.address for server in recovered})
            self.restore_local_records(recovered)
        self._commanded = commanded
        self._absent = (self._absent & servers) | (servers - self._ending - self.services.servers)
        self._ending = servers
        self._ending_addresses = {server.address for server in servers}
        self._is_active = is_active
        if addresses := {server.address for server in added}:
            for records in (self.local, self.remote):
                for key, value in records.items():
                    if server_address(value) in addresses and self._needs_ending(key, value):
                        self._backlog[key] = _END

    def set_dead_servers(self, servers: frozenset[RealServer]) -> None:
        """Sets the servers whose TCP connections must be held. That changes no record."""
        if servers == self._dead:
            return
        added = servers - self._dead
        self._dead = servers
        self._dead_addresses = {server.address for server in servers}
        self.held_servers &= servers
        for records in (self.local, self.remote) if added else ():
            for key, value in self._select_by_server(records, added):
                if can_hold(value):
                    self._changes[key] = _HOLD

    def _needs_holding(self, key: bytes, value: bytes) -> bool:
        is_candidate = server_address(value) in self._dead_addresses and can_hold(value)
        return is_candidate and _read_server(key, value) in self._dead

    def _has_ending_server(self, key: bytes, value: bytes) -> bool:
        """Returns whether a record is a connection to an ending server. The kernel invalidates its templates itself."""
        if server_address(value) not in self._ending_addresses or is_template(key, value):
            return False
        return _read_server(key, value) in self._ending

    def _needs_ending(self, key: bytes, value: bytes) -> bool:
        return not _is_ended(value) and is_open(value) and self._has_ending_server(key, value)

    def _carries(self, key: bytes) -> bool:
        """Returns whether this director carries a connection. A record is local only if no other director has reported
        a later packet. The address proves nothing, because several directors can hold it."""
        return self._is_active and key in self.local

    def _end_connection(self, key: bytes, action: KernelAction, now_ms: int) -> bytes | None:
        """Returns the entry, possibly b"", that takes the place of an action. Returns None if the action's record is
        not a connection to an ending server."""
        value = self.remote.get(key) or self.local.get(key)
        if value is None or not (is_open(value) or action in (_END, _MOVE)) or not self._has_ending_server(key, value):
            return None
        may_end = self._carries(key) or (self._is_active and _read_server(key, value) in self._commanded)
        if may_end and self._needs_ending(key, value) and times_ms(value)[0] > now_ms:
            self.apply_reports([(key, to_ended_value(value, now_ms, ENDED_LIFETIME_MS))])
        if key[3] != PROTOCOL_UDP:
            return record_to_cut_entry(key, value, now_ms)
        # An entry for a UDP flow that the kernel has dropped would bring the flow back.
        if (server := _read_server(key, value)) not in self._absent or action not in (_END, _MOVE):
            return b""
        if action is _MOVE and (other := self.services.choose_server(server.service, read_client_address(key, value))):
            return record_to_entry(key, replace_server(value, other.address, other.port), now_ms, displace=True)
        return record_to_cut_entry(key, value, now_ms)

    # --- from the cluster

    def start_snapshot(self) -> None:
        self.is_in_snapshot, self._unconfirmed = True, set(self.local)

    def finish_snapshot(self) -> None:
        """Ends a snapshot, and marks the local records that the cluster lacks as dirty."""
        self.mark_dirty(self._unconfirmed)
        self.is_in_snapshot, self._unconfirmed = False, set()

    def apply_batch(self, batch: bytes, now_ms: int) -> None:
        """Applies a batch of records from the watch, which also delivers this director's own records."""
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
        if info.kind is not BatchKind.VARIABLE:
            self._apply_records(iter_pairs(batch, info), now_ms)
            return
        for key, value in iter_pairs(batch, info):
            if (fixed := to_fixed_value(key, value)) is None:
                continue
            if read_cut_time_ms(value) is None:
                self._apply_records([(key, fixed)], now_ms)
            else:
                self._apply_cut(key, fixed)

    def _apply_records(self, records: Iterable[FlowPair], now_ms: int) -> None:
        local = self.local
        remote = self.remote
        cuts = self._cuts
        backlog = self._backlog
        now = now_ms.to_bytes(8)
        queue = backlog if self.is_in_snapshot else self._changes
        for key, value in records:
            if (known := local.get(key)) is not None:
                if value == known or (value[_DEADLINE] == known[_DEADLINE] and value[_CONTENT] == known[_CONTENT]):
                    self._unconfirmed.discard(key)
                    continue
                if not self._resolve_conflict(key, known, value):
                    continue
            elif (known := remote.get(key) or (cuts.get(key) if cuts else None)) is not None:
                if (value[_UPDATED], value) <= (known[_UPDATED], known):
                    continue
            elif value[_DEADLINE] <= now:
                continue
            remote[key] = value
            if known is None:
                queue[key] = _INSTALL
            elif backlog.pop(key, None) is _REPLACE or queue.get(key) is _REPLACE or not has_same_server(value, known):
                queue[key] = _REPLACE
            else:
                queue[key] = _INSTALL

    def _resolve_conflict(self, key: bytes, local: bytes, received: bytes) -> bool:
        """Drops a local record if the received one is newer and returns True. Otherwise, writes it again."""
        deadline_ms, updated_ms = times_ms(received)
        # A cluster with links raises the timestamp of a record that overwrites a newer one, as happens when directors
        # catch up after an outage. The lifetime then is no longer whole seconds, and only the deadline shows the age.
        is_raised = (deadline_ms - updated_ms) % 1000 != 0
        age_field = _DEADLINE if is_raised else _UPDATED
        if (received[age_field], received) > (local[age_field], local):
            if self._reject_end(key, local, received):
                return False
            del self.local[key]
            self.dirty.discard(key)
            return True
        if is_raised:
            self.local[key] = _stamp_after(local, received)
        self.stale_count += not has_same_server(local, received)
        self.dirty.add(key)
        return False

    def _reject_end(self, key: bytes, local: bytes, received: bytes) -> bool:
        """Keeps a connection that this director carries if another one has ended its record, and returns True then.
        That director may be older, or may not know that the connection has moved here."""
        if not (_is_ended(received) and has_same_server(local, received) and is_open(local) and self._carries(key)):
            return False
        deadline_ms, updated_ms = times_ms(local)
        updated_ms += 1000 * max((times_ms(received)[1] - updated_ms) // 1000 + 1, 0)
        kept = _TIMES.pack(deadline_ms, updated_ms) + local[_CONTENT]
        if _is_ended(kept):
            return False
        self.local[key] = kept
        self._disputed.add(key)
        return True

    def _apply_cut(self, key: bytes, cut: bytes) -> None:
        if (previous := self._cuts.get(key)) is not None and previous[_UPDATED] >= cut[_UPDATED]:
            return
        self._cuts[key] = cut
        if (known := self.local.get(key) or self.remote.get(key)) is None:
            return
        # A newer record belongs to a new connection, unless it is a refresh that could not be written yet.
        if known[_UPDATED] > cut[_UPDATED] and not (key in self.dirty and has_same_server(known, cut)):
            return
        self.local.pop(key, None)
        self.remote.pop(key, None)
        self.dirty.discard(key)
        self._changes[key] = _CUT

    def apply_deletes(self, keys: Collection[bytes]) -> None:
        """Applies the deletion of records from the cluster. Local ones are written again, because the kernel still has
        their connections."""
        self.mark_dirty(keys)
        for key in keys:
            self.remote.pop(key, None)
            self._cuts.pop(key, None)

    # --- to the cluster

    def mark_dirty(self, keys: Iterable[bytes]) -> None:
        self.dirty.update(key for key in keys if key in self.local)

    def take_dirty_keys(self, limit: int) -> list[bytes]:
        """Removes and returns up to `limit` keys of local records that must be written."""
        keys = [self.dirty.pop() for _ in range(min(limit, len(self.dirty)))]
        if not self.dirty:
            self.dirty.clear()  # releases the memory
        return keys

    # --- to the kernel

    def take_entries(
        self, limit: int, now_ms: int, *, is_scanning: bool
    ) -> tuple[dict[bytes, KernelAction], list[bytes]]:
        """Removes about `limit` actions from the queues, and returns them with the entries for the backup daemon."""
        if self._dead:  # the burst must fit into the daemon's socket
            limit //= ENTRIES_PER_CONNECTION_MAX
        actions = self._take_actions(limit, now_ms, is_scanning=is_scanning or self.is_in_snapshot)
        if not self._changes:
            self.held_servers = self._dead
        entries: list[bytes] = []
        inactive_keys: list[bytes] = []
        recent = max(now_ms - KERNEL_REPORT_DELAY_MS, 0).to_bytes(8)
        for key, action in actions.items():
            if self._ending and (removal := self._end_connection(key, action, now_ms)) is not None:
                entries.append(removal)
                continue
            value = self.remote.get(key)
            if self._dead and (known := value or self.local.get(key)) and self._needs_holding(key, known):
                entries += record_to_held_entries(key, known, _read_server(key, known).service, now_ms)
                continue
            if value is None and key in self._restoring:
                value = self.local.get(key)
            if value is None:
                if action is _CUT and key not in self.local and (cut := self._cuts.get(key)) is not None:
                    entries.append(record_to_cut_entry(key, cut, now_ms))
                    self.cut_count += 1
            elif value[STATE_OFFSET] == _ESTABLISHED:
                displace = action is _ACTIVATE or (value[_UPDATED] >= recent and key in self.remote)
                entries.append(record_to_entry(key, value, now_ms, displace=displace))
                if not displace:
                    inactive_keys.append(key)
            elif is_template(key, value):
                entries.append(self._encode_template(key, value, action, now_ms))
            else:
                if action is _REPLACE and is_open(value):  # UDP, which is inactive again after the second entry
                    entries.append(record_to_entry(key, value, now_ms, displace=True))
                entries.append(record_to_entry(key, value, now_ms, displace=False))
        if inactive_keys:
            self._activations.append((now_ms + KERNEL_REPORT_DELAY_MS, inactive_keys))
        return actions, list(filter(None, entries))

    def _encode_template(self, key: bytes, value: bytes, action: KernelAction, now_ms: int) -> bytes:
        """Returns the entry for a template, or b"" if none must be sent now, and schedules the next one."""
        if action is _REPLACE:
            # The kernel never changes the server of a template, so the old one must expire first.
            self._expiring_templates.pop(key, None)
            self._expiring_templates[key] = now_ms + TEMPLATE_EXPIRY_MS
            return record_to_entry(key, value, now_ms, displace=False, timeout_s=1)
        if key in self._expiring_templates:
            return b""
        # The kernel renews a template with the timeout that it was installed with, which must therefore be that of its
        # service. A record that lasts longer is sent again, so that both end together.
        timeout_s = self.services.find_persistence_s(key, value)
        remaining_ms = times_ms(value)[0] - now_ms
        if 0 < 1000 * timeout_s < remaining_ms:
            delay_ms = min(remaining_ms - 1000 * timeout_s, 1000 * timeout_s)
            heapq.heappush(self._template_renewals, (now_ms + delay_ms, key, value))
        return record_to_entry(key, value, now_ms, displace=False, timeout_s=timeout_s)

    def _take_actions(self, limit: int, now_ms: int, *, is_scanning: bool) -> dict[bytes, KernelAction]:
        expired_keys = []
        for key, expired_ms in self._expiring_templates.items():
            if expired_ms > now_ms:
                break
            expired_keys.append(key)
        for key in expired_keys:
            del self._expiring_templates[key]
            self._changes.setdefault(key, _INSTALL)
            if key in self.local:  # its connections kept it from expiring, and the kernel has set its timeout to 60 s
                self._restoring.add(key)
        while self._template_renewals and self._template_renewals[0][0] <= now_ms:
            _, key, value = heapq.heappop(self._template_renewals)
            # A newer record has its own renewal.
            if value == (self.remote.get(key) or self.local.get(key)) and key not in self._backlog:
                self._changes.setdefault(key, _INSTALL)
        actions: dict[bytes, KernelAction] = {}
        for queue in (self._changes,) if is_scanning else (self._changes, self._backlog):
            for _ in range(min(limit - len(actions), len(queue))):
                key, action = queue.popitem()
                actions.setdefault(key, action)
            if not queue:
                queue.clear()  # releases the memory
        while not (actions or is_scanning) and self._activations and self._activations[0][0] <= now_ms:
            due_ms, keys = self._activations.popleft()
            actions = dict.fromkeys(keys[:limit], _ACTIVATE)
            if len(keys) > limit:
                self._activations.appendleft((due_ms, keys[limit:]))
        return actions

    def requeue(self, actions: dict[bytes, KernelAction]) -> None:
        """Queues actions again whose entries may not have reached the kernel."""
        for key, action in actions.items():
            if action is _REPLACE or key not in self._changes:
                self._backlog[key] = action

    # --- expiry

    def start_sweep(self) -> None:
        self.mark_dirty(self._disputed)
        self._disputed = set()
        self._restoring = {key for key in self._restoring if key in self.local}
        self._keys_to_sweep = self._keys_to_sweep or [*self.local, *self.remote, *self._cuts]

    def sweep(self, limit: int, now_ms: int) -> bool:
        """Removes the expired records among the next `limit` keys of the sweep. Returns whether keys remain.

        The kernel does not report that an entry has expired, and the cluster cannot while it is unreachable."""
        keys, now = self._keys_to_sweep[-limit:], now_ms.to_bytes(8)
        del self._keys_to_sweep[-limit:]
        for records in filter(None, (self.local, self.remote, self._cuts)):
            for key in keys:
                if (value := records.get(key)) is not None and value < now:
                    del records[key]
                    if records is self.local:
                        self.dirty.discard(key)
        return bool(self._keys_to_sweep)


def _is_ended(value: bytes) -> bool:
    """Returns whether a director has ended a record, which only its short lifetime shows."""
    deadline_ms, updated_ms = times_ms(value)
    return deadline_ms - updated_ms <= ENDED_LIFETIME_MS


def _read_server(key: bytes, value: bytes) -> RealServer:
    protocol, address, port, _, server, server_port = read_destination(key, value)
    return RealServer((protocol, address, port), server, server_port)


def _is_held(key: bytes, value: bytes) -> bool:
    return read_destination(key, value).mark == compute_holding_mark(_read_server(key, value).service)


def _stamp_after(value: bytes, previous: bytes) -> bytes:
    """Returns a record with its timestamps moved forward if necessary, so that it is newer than `previous`."""
    if value[_UPDATED] > previous[_UPDATED]:
        return value
    (deadline_ms, updated_ms), previous_ms = times_ms(value), times_ms(previous)[1]
    shift_ms = previous_ms + 1 - updated_ms
    return _TIMES.pack(deadline_ms + shift_ms, updated_ms + shift_ms) + value[_CONTENT]
