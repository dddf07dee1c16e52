"""Invariants for links between datacenters, checked after each entry that changes flows or links.

A link position represents exactly what the source had at that index of its log, so a cluster's replica of an origin
must equal the source's flows at that index, except for expired flows. Every write arrives once and in the source's
order. No live flow is lost during a full sync."""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn

from rocinante.flows import iter_pairs, times_ms, unpacked, validate_batch
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportCommand,
    LinkImportFlags,
    LinkSetAction,
    decode_link_action,
    decode_link_import,
    iter_changes,
)
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_commands import decode_expire
from tests.sim.cluster.key_invariants import KeyInvariants, VersionGraph
from tests.sim.scheduler import Scheduler, SimulationFailure

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.state_invariants import ExecutedCommands

FlowTable = dict[bytes, bytes]
CLOCK_SKEW_MS_MAX: Final = 2_000
"""Maximum clock skew between the nodes of one cluster."""
CLOCK_RATE_MAX: Final = 1.1
"""Speed of the fastest clock relative to true time."""
BATCH_MAX: Final = 1 << 20
_CHECKED_KINDS: Final = frozenset(int(kind) for kind in CommandKind if kind.name.startswith(("FLOW_", "LINK_")))


class TablesVersion(NamedTuple):
    """The flow tables of a cluster from a given index on."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    time_s: float
    tables: dict[str, FlowTable]


class DatacenterRegistry:
    """All clusters of a run by incarnation, including those that were lost."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.histories: dict[int, LinkInvariants] = {}
        self.version_graph = VersionGraph(scheduler)
        self.current: dict[str, LinkInvariants] = {}
        """The current cluster of each datacenter."""
        self.expiry_times_ms: dict[tuple[str, str], int] = {}
        """(datacenter, origin) → the latest time that a node of the datacenter has used to expire that origin's
        flows."""

    def expiry_time_ms(self, datacenter: str, origin: str) -> int:
        """Returns the latest time that a node of the datacenter uses to expire an origin's flows."""
        for host in self.current[datacenter].hosts:
            if host.up:
                self.scheduler.call_on_host(host, lambda host=host: self.record_node_times(datacenter, host))  # type: ignore[misc]
        return self.expiry_times_ms.get((datacenter, origin), 0)

    def record_node_times(self, datacenter: str, host: Host) -> None:
        """Records a node's current expiry time for each origin. Other datacenters may learn a later time from it than
        its own cluster has after all nodes restart."""
        now_ms = host.node.now_ms()
        for origin in self.current:
            self.record_expiry_time(datacenter, origin, host.node.state.origin_now_ms(origin, now_ms))

    def record_expiry_time(self, datacenter: str, origin: str, now_ms: int) -> None:
        self.expiry_times_ms[datacenter, origin] = max(now_ms, self.expiry_times_ms.get((datacenter, origin), 0))

    def moved_flows(self) -> set[bytes]:
        """Returns the flows that several datacenters have written.

        If one of them ends such a flow, whether another datacenter's record is superseded depends on the order of
        timestamps from different clocks (ARCHITECTURE)."""
        first_origins: dict[bytes, str] = {}
        moved = set()
        for history in [*self.histories.values(), *self.current.values()]:
            for origin, key, _ in history.written:
                if first_origins.setdefault(key, origin) != origin and origin in self.current:
                    moved.add(key)
        return moved


class LinkInvariants:
    """Tracks one cluster's flows at each index and its link positions, and checks them against the source
    datacenters."""

    def __init__(self, registry: DatacenterRegistry, datacenter: str, hosts: list[Host]) -> None:
        self.datacenter, self.hosts = datacenter, hosts
        self.keys = KeyInvariants(datacenter, registry.version_graph)
        self.index = 0
        """Highest index that any node has applied."""
        self.registry, self._scheduler = registry, registry.scheduler
        self._versions = [TablesVersion(0, 0.0, {})]
        self.written: dict[tuple[str, bytes, bytes], int] = {}
        """(origin, key, value) → the first index at which the record was present."""
        self._put_indexes: dict[tuple[str, bytes, bytes], list[int]] = {}
        """(origin, key, value) → every index that wrote it. A renewal to the same deadline repeats a record."""
        self._positions: dict[str, LinkPosition] = {}
        self._past_positions: dict[str, list[tuple[int, LinkPosition]]] = {}
        """Origin → (index, the replica's position from that index on)."""
        self._highest_imported: dict[tuple[str, int], int] = {}
        """(origin, incarnation) → the highest source index that was imported."""
        self._sync_starts: dict[str, TablesVersion] = {}
        """Origin → the local tables at the start of its current sync."""
        self._last_import_at: dict[str, float] = {}
        """Origin → time of the last import from it."""
        self._expired_until_ms: dict[str, int] = {}
        """Origin → the latest time used to expire its flows locally."""
        self._incarnation = 0
        registry.current[datacenter] = self

    def on_restore(self, state: StateMachine) -> None:
        """Initializes the tracked tables and positions from a restored state."""
        self.index = state.position.index
        self.keys.on_restore(state)
        self._versions = [TablesVersion(self.index, self._scheduler.now, dump_flows(state)[0])]
        self._positions = {origin: imported.link_position for origin, imported in state.imports.items()}
        self._sync_starts = dict.fromkeys(self._positions, self._versions[-1])
        # Flows missing from the backup may have expired before it was taken.
        expired_until_ms = self.registry.expiry_times_ms
        self._expired_until_ms = {
            origin: expired_until_ms.get((self.datacenter, origin), 0) for origin in self._positions
        }
        self._record_writes(self.index, None)

    def _fail(self, message: str) -> NoReturn:
        raise SimulationFailure(f"{self.datacenter}: {message}")

    def table_at(self, index: int, origin: str) -> FlowTable:
        position = bisect_right(self._versions, index, key=lambda version: version.index)
        return self._versions[position - 1].tables.get(origin, {})

    def has_records(self, origin: str, index: int, puts: FlowTable) -> bool:
        """Returns whether each of these records of an origin is present at `index`, is superseded by a newer one, or
        has expired."""
        table, now_ms = self.table_at(index, origin), self._expired_until_ms.get(origin, 0)
        return all(
            (key in table and times_ms(table[key])[1] >= times_ms(value)[1]) or _is_expired(value, now_ms)
            for key, value in puts.items()
        )

    def unchanged_records(self, index: int, puts: FlowTable) -> FlowTable:
        """Returns the records in `puts` that the local table has at `index` and that have not changed since."""
        later_tables = [version.tables.get(self.datacenter, {}) for version in self._versions if version.index > index]
        tables = [self.table_at(index, self.datacenter), *later_tables]
        return {key: value for key, value in puts.items() if all(table.get(key) == value for table in tables)}

    def was_complete(self, index: int, origin: str, *, for_full_sync: bool) -> bool:
        """Returns whether this cluster had all flows of an origin at `index`.

        Only a full sync excludes an incremental sync of the hub. Other changes without a position may be the key
        deletions of a live stream, which continues during that sync."""
        history = self._past_positions.get(origin, [])
        count = bisect_right(history, index, key=lambda entry: entry[0])
        position = history[count - 1][1] if count else LinkPosition()
        is_incomplete = position.is_syncing if for_full_sync else position.is_full_sync
        return origin == self.datacenter or (position.index > 0 and not is_incomplete)

    # --- checks for each entry

    def on_apply(self, host: Host, index: int, executed: ExecutedCommands, events: AppliedEvents | None) -> None:
        """Checks an entry when the first node applies it."""
        self.index = index
        self.keys.on_apply(executed, events)
        self.registry.record_node_times(self.datacenter, host)
        if not any(kind in _CHECKED_KINDS for _, _, kind, _, _ in executed):
            return
        state = host.node.state
        tables, superseded = dump_flows(state)
        for _, _, kind, body, result in executed:
            if kind == CommandKind.LINK_IMPORT and result == 1:
                self._check_import(host, decode_link_import(memoryview(body)))
            elif kind == CommandKind.LINK_IMPORT:
                self._scheduler.count("stale link commands ignored")
            elif kind == CommandKind.LINK_SWEEP and result:
                self._scheduler.count("sweeps of flows missing from a full sync")
            elif kind == CommandKind.LINK_SET and result == 1:
                self._on_link_set(*decode_link_action(memoryview(body)))
            elif kind == CommandKind.LINK_KEYS and result == 1:
                self._positions.clear()  # a cluster that has the flows may still lack the newly replicated keys
            elif kind == CommandKind.FLOW_EXPIRE:
                expiry = decode_expire(body)
                self._check_expiry(host, expiry.rows.origin, expiry.now_ms)
        self._versions.append(TablesVersion(index, self._scheduler.now, tables))
        for origin, imported in state.imports.items():
            self._past_positions.setdefault(origin, []).append((index, imported.link_position))
        self._record_writes(index, events)
        if state.incarnation != self._incarnation:
            self._incarnation = state.incarnation
            self.registry.histories[state.incarnation] = self
            self._check_own_flows_recovered()
        for origin, imported in state.imports.items():
            if {origin, imported.source} <= self.registry.current.keys() and not imported.paused:
                self._check_replica(host, origin, imported, tables.get(origin, {}), superseded.get(origin, set()))

    def before_send(self, host: Host) -> None:
        """Records the expiry times of a node that is about to send a message to another datacenter."""
        self.registry.record_node_times(self.datacenter, host)

    def _record_writes(self, index: int, events: AppliedEvents | None) -> None:
        for origin, table in self._versions[-1].tables.items():
            for key, value in table.items():
                self.written.setdefault((origin, key, value), index)
        # Flows that were removed again in the same entry are replicated too.
        for change in () if events is None else events.flows:
            if change.kind is FlowChangeKind.PUT:
                for key, value in _iter_records(change.raw_batch):
                    self.written.setdefault((change.origin, key, value), index)
                    self._put_indexes.setdefault((change.origin, key, value), []).append(index)

    def _on_link_set(self, action: LinkSetAction, origin: str) -> None:
        if action in (LinkSetAction.RESYNC, LinkSetAction.DISCARD, LinkSetAction.FORGET):
            self._positions.pop(origin, None)

    def _check_expiry(self, host: Host, origin: str, now_ms: int) -> None:
        imported = host.node.state.imports.get(origin)
        self.registry.record_expiry_time(self.datacenter, origin, now_ms)
        self._expired_until_ms[origin] = max(now_ms, self._expired_until_ms.get(origin, 0))
        if imported is None or imported.source not in self.registry.current:
            return
        since_import_s = self._scheduler.now - self._last_import_at.get(origin, 0.0)
        # Local flows are recovered under the origin a@b.
        source_ms = self.registry.expiry_time_ms(imported.source, origin.partition("@")[0])
        if now_ms > source_ms + CLOCK_SKEW_MS_MAX and since_import_s < host.config.links.hold_seconds / CLOCK_RATE_MAX:
            self._fail(
                f"flows of {origin} were expired at time {now_ms}, but the source's time is {source_ms} and the last "
                f"import was only {since_import_s:g} s ago"
            )

    # --- link positions

    def _check_import(self, host: Host, command: LinkImportCommand) -> None:
        origin, expected, next_position = command.origin, command.expected_position, command.next_position
        position = self._positions.get(origin, LinkPosition())
        if position != expected:
            self._fail(f"the replica of {origin} is at {position}, but a command that expects {expected} was accepted")
        self._positions[origin] = next_position
        # The command of a deposed leader can be delayed for a long time.
        delay_ms = max(0, host.node.now_ms() - command.local_ms)
        self._last_import_at[origin] = self._scheduler.now - delay_ms / 1000
        self._scheduler.record_trace(
            f"{origin} goes from {tuple(expected)} to {tuple(next_position)}, {len(command.changes)} bytes"
        )
        if origin not in self.registry.current:
            return  # the datacenter is recovering its own flows under an origin that no other datacenter sees
        if command.flags & LinkImportFlags.FULL_SYNC_START:
            self._scheduler.count("full syncs started")
            if expected.is_syncing:
                self._scheduler.count("full syncs restarted")
            self._sync_starts[origin] = self._versions[-1]._replace(time_s=self._scheduler.now)
        elif next_position.is_syncing:
            if expected.is_full_sync != next_position.is_full_sync or next_position[:2] != expected[:2]:
                self._fail(f"a chunk of a sync of {origin} moved the position from {expected} to {next_position}")
            if not expected.is_syncing:
                self._scheduler.count("incremental syncs started")
                self._sync_starts[origin] = self._versions[-1]._replace(time_s=self._scheduler.now)
        if not next_position.is_syncing:
            self._check_final_position(command)

    def _check_final_position(self, command: LinkImportCommand) -> None:
        """Checks that a sync ends at a valid position in the source's log."""
        origin, expected, (incarnation, index, _) = command.origin, command.expected_position, command.next_position
        source = self.registry.histories.get(incarnation)
        if source is None or index > source.index:
            self._fail(
                f"the replica of {origin} reached {command.next_position}, which never existed in {command.source}"
            )
        if not command.flags & LinkImportFlags.FULL_SYNC_DONE:
            if expected.incarnation != incarnation or expected.is_full_sync:
                self._fail(
                    f"the replica of {origin} continued from {expected} in a different history: {command.next_position}"
                )
            if not expected.is_syncing:
                self._check_order(command, source)
            else:
                self._scheduler.count("incremental syncs completed")
        else:
            self._scheduler.count("full syncs completed")
        is_full_sync = bool(command.flags & LinkImportFlags.FULL_SYNC_DONE)
        if (is_full_sync or expected.is_syncing) and not source.was_complete(index, origin, for_full_sync=is_full_sync):
            self._fail(
                f"the replica of {origin} is considered complete, but {command.source} did not have all its flows at "
                f"index {index}"
            )
        highest = self._highest_imported.get((origin, incarnation), 0)
        if index < highest:
            self._fail(
                f"the replica of {origin} regressed from index {highest} to {index} in incarnation {incarnation:x}"
            )
        self._highest_imported[origin, incarnation] = index

    def _check_order(self, command: LinkImportCommand, source: LinkInvariants) -> None:
        """Checks that each imported record was written after the previous position and no later than the new one. A
        record relayed by a hub may arrive again after the hub has repeated a full sync."""
        for key, value in _iter_puts(command.changes):
            record = (command.origin, key, value)
            puts = [index for index in source._put_indexes.get(record, ()) if index <= command.next_position.index]
            index = max(puts, default=source.written.get(record, 0))
            is_late = index <= command.expected_position.index and command.source == command.origin
            if not index or is_late or index > command.next_position.index:
                self._fail(
                    f"flow {key.hex()} of {command.origin} arrived with indexes {command.expected_position.index} to "
                    f"{command.next_position.index}, but was written at index {index}"
                )
            self._scheduler.count("flow records replicated")

    # --- table contents

    def _check_replica(
        self, host: Host, origin: str, imported: LinkImportState, local: FlowTable, superseded: set[bytes]
    ) -> None:
        """Compares the replica of an origin with the source's flows at the replica's position. Skips flows that are
        superseded locally: they ended in another datacenter, and the source may not know that yet."""
        now_ms = self._expired_until_ms.get(origin, 0)
        source_ms = self.registry.expiry_time_ms(imported.source, origin)
        if imported.source_ms > source_ms + CLOCK_SKEW_MS_MAX:
            self._fail(
                f"the time of {origin} is {imported.source_ms} locally, but only {source_ms} in {imported.source}"
            )
        position = imported.link_position
        if position == LinkPosition():
            return
        if position.is_syncing:
            self._check_replica_during_sync(origin, imported.source, local, superseded, now_ms)
            return
        source = self.registry.histories[position.incarnation]
        source_flows = source.table_at(position.index, origin)
        for key, value in source_flows.items():
            if (
                key not in superseded
                and local.get(key) != value
                and not (key not in local and _is_expired(value, now_ms))
            ):
                self._fail(
                    f"flow {key.hex()} of {origin} is {format_flow_value(local.get(key))} at {position}, "
                    f"but the source had {format_flow_value(value)}"
                )
        if imported.sweeping:
            return
        for key, value in local.items():
            if key not in source_flows and not _is_expired(value, source_ms):
                self._fail(
                    f"flow {key.hex()} of {origin} is still {format_flow_value(value)} at {position}, "
                    "but the source did not have it"
                )

    def _check_replica_during_sync(
        self, origin: str, source: str, local: FlowTable, superseded: set[bytes], now_ms: int
    ) -> None:
        """Checks a replica during a sync: a flow may disappear only if it has ended or the source did not have it."""
        at_sync_start = self._sync_starts[origin]
        for key, value in at_sync_start.tables.get(origin, {}).items():
            if key in local or key in superseded or _is_expired(value, now_ms):
                continue
            if self.registry.current[origin]._removed_flow_while_recovering(key):
                continue
            if not any(
                history._lacked_flow_since(origin, key, value, at_sync_start.time_s)
                for history in self.registry.histories.values()
                if history.datacenter == source
            ):
                self._fail(f"flow {key.hex()} of {origin} disappeared during a sync; it was {format_flow_value(value)}")

    def _removed_flow_while_recovering(self, key: bytes) -> bool:
        """Returns whether this cluster wrote a flow and then removed it, before it has an incarnation. Such changes are
        replicated, although the cluster is not in `histories` yet. A flow that it merely lacks must survive."""
        presence = (key in version.tables.get(self.datacenter, {}) for version in self._versions)
        return not self._incarnation and (True, False) in pairwise(presence)

    def _lacked_flow_since(self, origin: str, key: bytes, value: bytes, since: float) -> bool:
        """Returns whether this cluster lacked a flow after a time, or after it had that value. A sync starts earlier at
        its source than at the subscriber, and carries the deletions in between."""
        written_index = self.written.get((origin, key, value), self.index)
        for version in reversed(self._versions):
            if key not in version.tables.get(origin, {}):
                return True
            if version.time_s < since and version.index <= written_index:
                break
        return False

    def _check_own_flows_recovered(self) -> None:
        """Checks that a cluster that announces a new incarnation has recovered its own flows from at least one other
        datacenter."""
        newest_ms: dict[bytes, int] = {}
        """Flow → time of its newest record, either local (even if deleted since) or in another datacenter to which the
        flow moved and where it may have ended."""
        for history in self.registry.current.values():
            for origin, key, value in history.written:
                if (origin == self.datacenter) == (history is self):
                    newest_ms[key] = max(times_ms(value)[1], newest_ms.get(key, 0))
        now_ms = self.registry.expiry_time_ms(self.datacenter, self.datacenter)
        hub = self.hosts[0].config.links.via  # the only datacenter that it recovers from
        missing = [
            [
                key
                for key, value in replica.items()
                if not _is_expired(value, now_ms) and newest_ms.get(key, -1) < times_ms(value)[1]
            ]
            for name, other in self.registry.current.items()
            if name != self.datacenter
            and hub in ("", name)
            and (replica := other._versions[-1].tables.get(self.datacenter, {}))
        ]
        if missing and all(missing):
            self._fail(f"started without its own flows that other datacenters have: {missing[0][0].hex()}")
        if missing:
            self._scheduler.count("datacenters that recovered their flows")


def format_flow_value(value: bytes | None) -> str:
    if value is None:
        return "nothing"
    deadline_ms, updated_ms = times_ms(value)
    client, number = value[17], int.from_bytes(value[18:20])  # the mark written by `flow_clients.py`
    return f"{client}-{number} (updated {updated_ms}, deadline {deadline_ms})"


def _is_expired(value: bytes, now_ms: int) -> bool:
    return 0 < times_ms(value)[0] <= now_ms


def _iter_puts(changes: memoryview) -> Iterator[tuple[bytes, bytes]]:
    for kind, content in iter_changes(changes):
        if kind == FlowChangeKind.PUT and content is not None:
            yield from _iter_records(content)


def _iter_records(encoded: bytes | memoryview) -> Iterator[tuple[bytes, bytes]]:
    batch = unpacked(bytes(encoded))
    return iter_pairs(batch, validate_batch(batch, records_max=BATCH_MAX, bytes_max=BATCH_MAX))


def dump_flows(state: StateMachine) -> tuple[dict[str, FlowTable], dict[str, set[bytes]]]:
    """Returns all flows by origin, including those past their deadline, and the superseded keys by origin."""
    tables: dict[str, FlowTable] = {}
    superseded: dict[str, set[bytes]] = {}
    for origin, table in state._state.tables.tables.items():
        for store in table.stores.values():
            for row in store.find_live(0, store.used).tolist():
                tables.setdefault(origin, {})[store.keys[row].tobytes()] = store.get_value(row)
            if store.superseded_count:
                superseded_rows = store.find_superseded(0, store.used).tolist()
                superseded.setdefault(origin, set()).update(store.keys[row].tobytes() for row in superseded_rows)
    return tables, superseded
