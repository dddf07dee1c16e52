"""Invariants for links between datacenters, checked after each entry that changes flows or links.

A link position represents exactly what the source had at that index of its log, so a cluster's replica of an origin
must equal the source's flows at that index, except for expired flows. Every write arrives once and in the source's
order. No live flow is lost during a full sync."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn

from rocinante.flows import iter_pairs, times_ms, unpacked, validate_batch
from rocinante.state.command import Kind
from rocinante.state.events import AppliedEvents
from rocinante.state.links.commands import ImportCommand, ImportFlags, LinkSet, read_changes, read_import, read_link_set
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChange
from rocinante.tables.flow_commands import read_expire
from rocinante.tables.links import Imported, LinkPlace
from tests.sim.cluster.key_invariants import KeyRules, Pasts
from tests.sim.scheduler import SimulationFailure, World

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.state_invariants import Carried

Table = dict[bytes, bytes]
CLOCKS_MS: Final = 2_000
"""Maximum clock skew between the nodes of one cluster."""
FASTEST: Final = 1.1
"""Speed of the fastest clock relative to true time."""
BATCH_MAX: Final = 1 << 20
_LOOKED_AT: Final = frozenset(int(kind) for kind in Kind if kind.name.startswith(("FLOW_", "LINK_")))


class Version(NamedTuple):
    """The flow tables of a cluster from a given index on."""

    index: int  # type: ignore[assignment]  # shadows tuple.index
    at: float
    tables: dict[str, Table]


class Datacenters:
    """All clusters of a run by incarnation, including those that were lost."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.histories: dict[int, LinkRules] = {}
        self.pasts = Pasts(world)
        self.now: dict[str, LinkRules] = {}
        """The current cluster of each datacenter."""
        self.times_ms: dict[tuple[str, str], int] = {}
        """(datacenter, origin) → the latest time that a node of the datacenter has used to expire that origin's
        flows."""

    def time_ms(self, datacenter: str, origin: str) -> int:
        """Returns the latest time that a node of the datacenter uses to expire an origin's flows."""
        for host in self.now[datacenter].hosts:
            if host.up:
                self.world.seen_by(host, lambda host=host: self.speaks(datacenter, host))  # type: ignore[misc]
        return self.times_ms.get((datacenter, origin), 0)

    def speaks(self, datacenter: str, host: Host) -> None:
        """Records a node's current expiry time for each origin. Other datacenters may learn a later time from it than
        its own cluster has after all nodes restart."""
        now_ms = host.node.now_ms()
        for origin in self.now:
            self.ends(datacenter, origin, host.node.state.origin_now_ms(origin, now_ms))

    def ends(self, datacenter: str, origin: str, now_ms: int) -> None:
        self.times_ms[datacenter, origin] = max(now_ms, self.times_ms.get((datacenter, origin), 0))

    def moved(self) -> set[bytes]:
        """Returns the flows that several datacenters have written.

        If one of them ends such a flow, whether another datacenter's record is superseded depends on the order of
        timestamps from different clocks (ARCHITECTURE)."""
        found: dict[bytes, str] = {}
        moved = set()
        for history in [*self.histories.values(), *self.now.values()]:
            for origin, key, _ in history.written:
                if found.setdefault(key, origin) != origin and origin in self.now:
                    moved.add(key)
        return moved


class LinkRules:
    """Tracks one cluster's flows at each index and its link positions, and checks them against the source
    datacenters."""

    def __init__(self, datacenters: Datacenters, datacenter: str, hosts: list[Host]) -> None:
        self.datacenter, self.hosts = datacenter, hosts
        self.keys = KeyRules(datacenter, datacenters.pasts)
        self.index = 0
        """Highest index that any node has applied."""
        self.datacenters, self._world = datacenters, datacenters.world
        self._versions = [Version(0, 0.0, {})]
        self.written: dict[tuple[str, bytes, bytes], int] = {}
        """(origin, key, value) → the first index at which the record was present."""
        self._places: dict[str, LinkPlace] = {}
        self._whole: dict[str, list[tuple[int, bool]]] = {}
        """Origin → (index, whether the replica was complete from that index on), for each change of its position."""
        self._highest: dict[tuple[str, int], int] = {}
        """(origin, incarnation) → the highest source index that was imported."""
        self._syncs: dict[str, Version] = {}
        """Origin → the local tables at the start of its current sync."""
        self._heard: dict[str, float] = {}
        """Origin → time of the last import from it."""
        self._ended_ms: dict[str, int] = {}
        """Origin → the latest time used to expire its flows locally."""
        self._incarnation = 0
        datacenters.now[datacenter] = self

    def restored(self, state: StateMachine) -> None:
        """Initializes the tracked tables and positions from a restored state."""
        self.index = state.position.index
        self.keys.restored(state)
        self._versions = [Version(self.index, self._world.now, dump(state)[0])]
        self._places = {origin: imported.place for origin, imported in state.imports.items()}
        self._syncs = dict.fromkeys(self._places, self._versions[-1])
        ended_ms = self.datacenters.times_ms  # flows missing from the backup may have expired before it was taken
        self._ended_ms = {origin: ended_ms.get((self.datacenter, origin), 0) for origin in self._places}
        self._note_written(self.index, None)

    def _fail(self, what: str) -> NoReturn:
        raise SimulationFailure(f"{self.datacenter}: {what}")

    def at(self, index: int, origin: str) -> Table:
        place = bisect_right(self._versions, index, key=lambda version: version.index)
        return self._versions[place - 1].tables.get(origin, {})

    def has(self, origin: str, index: int, puts: Table) -> bool:
        """Returns whether each of these records of an origin is present at `index`, is superseded by a newer one, or
        has expired."""
        table, now_ms = self.at(index, origin), self._ended_ms.get(origin, 0)
        return all(
            (key in table and times_ms(table[key])[1] >= times_ms(value)[1]) or _is_past(value, now_ms)
            for key, value in puts.items()
        )

    def kept(self, index: int, puts: Table) -> Table:
        """Returns the records in `puts` that the local table has at `index` and that have not changed since."""
        since = [version.tables.get(self.datacenter, {}) for version in self._versions if version.index > index]
        tables = [self.at(index, self.datacenter), *since]
        return {key: value for key, value in puts.items() if all(table.get(key) == value for table in tables)}

    def was_whole(self, index: int, origin: str) -> bool:
        """Returns whether this cluster had all flows of an origin at `index`."""
        known = self._whole.get(origin, [])
        place = bisect_right(known, index, key=lambda each: each[0])
        return origin == self.datacenter or (place > 0 and known[place - 1][1])

    # --- checks for each entry

    def applied(self, host: Host, index: int, carried: Carried, events: AppliedEvents | None) -> None:
        """Checks an entry when the first node applies it."""
        self.index = index
        self.keys.applied(carried, events)
        self.datacenters.speaks(self.datacenter, host)
        if not any(kind in _LOOKED_AT for _, _, kind, _, _ in carried):
            return
        state = host.node.state
        tables, over = dump(state)
        for _, _, kind, body, result in carried:
            if kind == Kind.LINK_IMPORT and result == 1:
                self._moves(host, read_import(memoryview(body)))
            elif kind == Kind.LINK_IMPORT:
                self._world.count("stale link commands ignored")
            elif kind == Kind.LINK_SWEEP and result:
                self._world.count("sweeps of flows missing from a full sync")
            elif kind == Kind.LINK_SET and result == 1:
                self._set(*read_link_set(memoryview(body)))
            elif kind == Kind.LINK_KEYS and result == 1:
                self._places.clear()  # a cluster that has the flows may still lack the newly replicated keys
            elif kind == Kind.FLOW_EXPIRE:
                now_ms, rows = read_expire(body)
                self._ends(host, rows.origin, now_ms)
        self._versions.append(Version(index, self._world.now, tables))
        for origin, imported in state.imports.items():
            self._whole.setdefault(origin, []).append((index, imported.place.index > 0 and not imported.place.part))
        self._note_written(index, events)
        if state.incarnation != self._incarnation:
            self._incarnation = state.incarnation
            self.datacenters.histories[state.incarnation] = self
            self._is_whole()
        for origin, imported in state.imports.items():
            if {origin, imported.source} <= self.datacenters.now.keys() and not imported.paused:
                self._compare(host, origin, imported, tables.get(origin, {}), over.get(origin, set()))

    def speaks(self, host: Host) -> None:
        """Records the expiry times of a node that is about to send a message to another datacenter."""
        self.datacenters.speaks(self.datacenter, host)

    def _note_written(self, index: int, events: AppliedEvents | None) -> None:
        for origin, table in self._versions[-1].tables.items():
            for key, value in table.items():
                self.written.setdefault((origin, key, value), index)
        for change in () if events is None else events.flows:  # flows that were removed again in the same entry are replicated too
            if change.kind is FlowChange.PUT:
                for key, value in _records(change.written):
                    self.written.setdefault((change.origin, key, value), index)

    def _set(self, action: LinkSet, origin: str) -> None:
        if action in (LinkSet.RESYNC, LinkSet.DISCARD, LinkSet.FORGET):
            self._places.pop(origin, None)

    def _ends(self, host: Host, origin: str, now_ms: int) -> None:
        imported = host.node.state.imports.get(origin)
        self.datacenters.ends(self.datacenter, origin, now_ms)
        self._ended_ms[origin] = max(now_ms, self._ended_ms.get(origin, 0))
        if imported is None or imported.source not in self.datacenters.now:
            return
        silent_s = self._world.now - self._heard.get(origin, 0.0)
        there_ms = self.datacenters.time_ms(imported.source, origin.partition("@")[0])  # local flows are recovered under the origin a@b
        if now_ms > there_ms + CLOCKS_MS and silent_s < host.config.links.hold_seconds / FASTEST:
            self._fail(f"flows of {origin} were expired at time {now_ms}, but the source's time is {there_ms} and the last import was only {silent_s:g} s ago")

    # --- link positions

    def _moves(self, host: Host, asked: ImportCommand) -> None:
        origin, expected, following = asked.origin, asked.expected, asked.following
        place = self._places.get(origin, LinkPlace())
        if place != expected:
            self._fail(f"the replica of {origin} is at {place}, but a command that expects {expected} was accepted")
        self._places[origin] = following
        late_ms = max(0, host.node.now_ms() - asked.here_ms)  # the command of a deposed leader can be delayed for a long time
        self._heard[origin] = self._world.now - late_ms / 1000
        self._world.note(f"{origin} goes from {tuple(expected)} to {tuple(following)}, {len(asked.changes)} bytes")
        if origin not in self.datacenters.now:
            return  # the datacenter is recovering its own flows under an origin that no other datacenter sees
        if asked.flags & ImportFlags.BEGIN:
            self._world.count("full syncs started")
            if expected.part:
                self._world.count("full syncs restarted")
            self._syncs[origin] = self._versions[-1]._replace(at=self._world.now)
        elif following.part:
            if expected.is_in_table != following.is_in_table or following[:2] != expected[:2]:
                self._fail(f"a chunk of a sync of {origin} moved the position from {expected} to {following}")
            if not expected.part:
                self._world.count("incremental syncs started")
                self._syncs[origin] = self._versions[-1]._replace(at=self._world.now)
        if not following.part:
            self._arrives(asked)

    def _arrives(self, asked: ImportCommand) -> None:
        """Checks that a sync ends at a valid position in the source's log."""
        origin, expected, (incarnation, index, _) = asked.origin, asked.expected, asked.following
        source = self.datacenters.histories.get(incarnation)
        if source is None or index > source.index:
            self._fail(f"the replica of {origin} reached {asked.following}, which never existed in {asked.source}")
        if not asked.flags & ImportFlags.WHOLE:
            if expected.incarnation != incarnation or expected.is_in_table:
                self._fail(f"the replica of {origin} continued from {expected} in a different history: {asked.following}")
            if not expected.part:
                self._check_order(asked, source)
            else:
                self._world.count("incremental syncs completed")
        else:
            self._world.count("full syncs completed")
        if (asked.flags & ImportFlags.WHOLE or expected.part) and not source.was_whole(index, origin):
            self._fail(f"the replica of {origin} is considered complete, but {asked.source} did not have all its flows at index {index}")
        highest = self._highest.get((origin, incarnation), 0)
        if index < highest:
            self._fail(f"the replica of {origin} regressed from index {highest} to {index} in incarnation {incarnation:x}")
        self._highest[origin, incarnation] = index

    def _check_order(self, asked: ImportCommand, source: LinkRules) -> None:
        """Checks that each imported record was written after the previous position and no later than the new one. A
        record relayed by a hub may arrive again after the hub has repeated a full sync."""
        for key, value in _puts(asked.changes):
            index = source.written.get((asked.origin, key, value), 0)
            is_late = index <= asked.expected.index and asked.source == asked.origin
            if not index or is_late or index > asked.following.index:
                self._fail(
                    f"flow {key.hex()} of {asked.origin} arrived with indexes {asked.expected.index} to {asked.following.index}, but was written at index {index}"
                )
            self._world.count("flow records replicated")

    # --- table contents

    def _compare(self, host: Host, origin: str, imported: Imported, here: Table, over: set[bytes]) -> None:
        """Compares the replica of an origin with the source's flows at the replica's position. Skips flows that are
        superseded locally: they ended in another datacenter, and the source may not know that yet."""
        now_ms = self._ended_ms.get(origin, 0)
        source_ms = self.datacenters.time_ms(imported.source, origin)
        if imported.source_ms > source_ms + CLOCKS_MS:
            self._fail(f"the time of {origin} is {imported.source_ms} locally, but only {source_ms} in {imported.source}")
        place = imported.place
        if place == LinkPlace():
            return
        if place.part:
            self._compare_meanwhile(origin, here, over, now_ms)
            return
        source = self.datacenters.histories[place.incarnation]
        there = source.at(place.index, origin)
        for key, value in there.items():
            if key not in over and here.get(key) != value and not (key not in here and _is_past(value, now_ms)):
                self._fail(
                    f"flow {key.hex()} of {origin} is {shown(here.get(key))} at {place}, but the source had {shown(value)}"
                )
        if imported.sweeping:
            return
        for key, value in here.items():
            if key not in there and not _is_past(value, source_ms):
                self._fail(f"flow {key.hex()} of {origin} is still {shown(value)} at {place}, but the source did not have it")

    def _compare_meanwhile(self, origin: str, here: Table, over: set[bytes], now_ms: int) -> None:
        """Checks a replica during a sync: a flow may disappear only if it has ended or the source did not have it."""
        began = self._syncs[origin]
        for key, value in began.tables.get(origin, {}).items():
            if key in here or key in over or _is_past(value, now_ms):
                continue
            if not any(history._was_without(origin, key, began.at) for history in self.datacenters.histories.values()):
                self._fail(f"flow {key.hex()} of {origin} disappeared during a sync; it was {shown(value)}")

    def _was_without(self, origin: str, key: bytes, since: float) -> bool:
        for version in reversed(self._versions):
            if key not in version.tables.get(origin, {}):
                return True
            if version.at < since:
                break
        return False

    def _is_whole(self) -> None:
        """Checks that a cluster that announces a new incarnation has recovered its own flows from at least one other
        datacenter."""
        newest_ms: dict[bytes, int] = {}
        """Flow → time of its newest record, either local (even if deleted since) or in another datacenter to which the
        flow moved and where it may have ended."""
        for history in self.datacenters.now.values():
            for origin, key, value in history.written:
                if (origin == self.datacenter) == (history is self):
                    newest_ms[key] = max(times_ms(value)[1], newest_ms.get(key, 0))
        now_ms = self.datacenters.time_ms(self.datacenter, self.datacenter)
        hub = self.hosts[0].config.links.via  # the only datacenter that it recovers from
        missing = [
            [
                key
                for key, value in others.items()
                if not _is_past(value, now_ms) and newest_ms.get(key, -1) < times_ms(value)[1]
            ]
            for name, other in self.datacenters.now.items()
            if name != self.datacenter
            and hub in ("", name)
            and (others := other._versions[-1].tables.get(self.datacenter, {}))
        ]
        if missing and all(missing):
            self._fail(f"started without its own flows that other datacenters have: {missing[0][0].hex()}")
        if missing:
            self._world.count("datacenters that recovered their flows")


def shown(value: bytes | None) -> str:
    if value is None:
        return "nothing"
    deadline_ms, updated_ms = times_ms(value)
    client, number = value[17], int.from_bytes(value[18:20])  # the mark written by `flow_clients.py`
    return f"{client}-{number} (updated {updated_ms}, deadline {deadline_ms})"


def _is_past(value: bytes, now_ms: int) -> bool:
    return 0 < times_ms(value)[0] <= now_ms


def _puts(changes: memoryview) -> Iterator[tuple[bytes, bytes]]:
    for kind, content in read_changes(changes):
        if kind == FlowChange.PUT and content is not None:
            yield from _records(content)


def _records(given: bytes | memoryview) -> Iterator[tuple[bytes, bytes]]:
    batch = unpacked(bytes(given))
    return iter_pairs(batch, validate_batch(batch, records_max=BATCH_MAX, bytes_max=BATCH_MAX))


def dump(state: StateMachine) -> tuple[dict[str, Table], dict[str, set[bytes]]]:
    """Returns all flows by origin, including those past their deadline, and the superseded keys by origin."""
    found: dict[str, Table] = {}
    over: dict[str, set[bytes]] = {}
    for origin, table in state._state.tables.tables.items():
        for store in table.stores.values():
            for row in store.held(0, store.used).tolist():
                found.setdefault(origin, {})[store.keys[row].tobytes()] = store.value(row)
            if store.over:
                ended = store.ended_over(0, store.used).tolist()
                over.setdefault(origin, set()).update(store.keys[row].tobytes() for row in ended)
    return found, over
