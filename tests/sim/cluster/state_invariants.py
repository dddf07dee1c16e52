"""State machine invariants: entries are applied once and in order, states are equal at equal indexes, and each command
is executed once.

This module also keeps the history against which clients are checked: the key changes of each revision, and the value of
each flow at each index (`flow_model.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rocinante.errors import ResourceExhausted
from rocinante.state.command import Applied, Kind
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChange
from rocinante.tables.flow_reads import Position
from tests.sim.cluster.flow_model import FlowModel
from tests.sim.cluster.lease_model import LeaseModel
from tests.sim.cluster.stick_model import StickModel

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.link_invariants import LinkRules
    from tests.sim.cluster.oracle import Oracle

Carried = list[tuple[int, int, int, bytes, Any]]
"""(session, seq, kind, body, result) of each executed command of an entry, in order."""
KeyEvent = tuple[int, bytes, bytes]
"""(type, key, value)."""


class StateRules:
    """Checks every entry that a node applies, and feeds its first application to the reference models."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self.flows = FlowModel()
        self.sticks = StickModel()
        self.leases: LeaseModel | None = None
        """The lease model, in runs that have leases."""
        self.links: LinkRules | None = None
        """The link invariants, which replace the flow model in a cluster with links."""
        self.events: dict[int, tuple[KeyEvent, ...]] = {}
        """Revision → its key events."""
        self.revision = 1
        self.index = 0
        """Highest index that any node has applied."""
        self._data: dict[int, bytes] = {}
        self._digests: dict[int, bytes] = {}
        self._carried: dict[tuple[int, int], int] = {}
        self._digest_every = oracle.world.random.choice((2, 8, 32))

    def applied(self, host: Host, index: int, term: int, data: bytes, applied: Applied, carried: Carried) -> None:
        if not host.up:
            return  # the node is still creating its initial snapshot
        oracle = self._oracle
        if index != host.seen.position + 1:
            oracle.fail(f"{host.name} applied entry {index} out of order, after entry {host.seen.position}")
        host.seen.position = index
        oracle.commits(host)
        known = oracle.committed.get(index)
        if known is None or known.term != term:
            oracle.fail(f"{host.name} applied entry {index} of term {term}, but the committed entry is {known}")
        if self._data.setdefault(index, data) != data:
            oracle.fail(f"{host.name} applied different data than other nodes at index {index}")
        for session, seq, *_ in carried:
            if session and self._carried.setdefault((session, seq), index) != index:
                oracle.fail(
                    f"{host.name} executed request {seq} of session {session:x} twice: at indexes {self._carried[session, seq]} and {index}"
                )
        if index > self.index:
            self._first(host, index, applied, carried)
        if index % self._digest_every == 0:
            self._compare(host, index)

    def _follow_flows(self, index: int, events: AppliedEvents | None, carried: Carried) -> None:
        expired = iter(
            [(change.origin, tuple(change.keys)) for change in events.flows if change.kind is FlowChange.EXPIRE]
            if events is not None
            else []
        )
        changed = [(kind, body, result) for _, _, kind, body, result in carried if result or kind != Kind.FLOW_EXPIRE]
        if wrong := self.flows.apply(index, changed, expired):
            self._oracle.fail(wrong)

    def _first(self, host: Host, index: int, applied: Applied, carried: Carried) -> None:
        self.index = index
        events = applied.events
        if self.links is None:
            self._follow_flows(index, events, carried)
            self.sticks.apply(index, [(kind, body) for _, _, kind, body, _ in carried])
        else:
            self.links.applied(host, index, carried, events)
        if self.leases is not None and (wrong := self.leases.apply(host.node.state, self._oracle.world.now, carried)):
            self._oracle.fail(wrong)
        for change in events.kv if events is not None else ():
            if change.revision != self.revision + 1:
                self._oracle.fail(f"revision {change.revision} follows {self.revision} at entry {index}")
            self.revision = change.revision
            self.events[change.revision] = tuple(
                (event.type, bytes(event.kv.key), bytes(event.kv.value)) for event in change.events
            )

    def _compare(self, host: Host, index: int) -> None:
        try:
            with host.node.state.freeze() as frozen:
                digest = frozen.digest()
        except ResourceExhausted:
            return
        if self._digests.setdefault(index, digest) != digest:
            self._oracle.fail(f"the state of {host.name} differs from that of other nodes after entry {index}")

    def restored(self, host: Host, position: Position) -> None:
        host.seen.position = position.index
        known = self._oracle.committed.get(position.index)
        if known is not None and known.term != position.term:
            self._oracle.fail(f"{host.name} restored a snapshot at {position}, but the committed entry is {known}")
        if host.up and position.index in self._digests:
            self._compare(host, position.index)

    def compare_all(self, hosts: list[Host]) -> None:
        """Compares the state digests of the hosts at the end of a run, when all have applied the same entries."""
        for host in hosts:
            self._compare(host, host.node.replica.apply.applied)
