"""The state machines: entries in order, once each, equal states at equal indexes; every command carried out once.

It also keeps the history that clients are measured by: what each revision of the keys changed, and what each flow was
at each index (`flow_model.py`).
"""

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
"""(session, seq, kind, body, result) of the commands of an entry that were carried out, in order."""
KeyEvent = tuple[int, bytes, bytes]
"""(type, key, value)."""


class StateRules:
    """See the module."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self.flows = FlowModel()
        self.sticks = StickModel()
        self.leases: LeaseModel | None = None
        """The model of leases, in lives that have some."""
        self.links: LinkRules | None = None
        """The rules for flows in a cluster with links, in place of the model."""
        self.events: dict[int, tuple[KeyEvent, ...]] = {}
        """Revision → the events of the keys."""
        self.revision = 1
        self.index = 0
        """The highest index that a node has applied."""
        self._data: dict[int, bytes] = {}
        self._digests: dict[int, bytes] = {}
        self._carried: dict[tuple[int, int], int] = {}
        self._digest_every = oracle.world.random.choice((2, 8, 32))

    def applied(self, host: Host, index: int, term: int, data: bytes, applied: Applied, carried: Carried) -> None:
        if not host.up:
            return  # it still makes its first snapshot
        oracle = self._oracle
        if index != host.seen.position + 1:
            oracle.fail(f"{host.name} applies entry {index} after {host.seen.position}")
        host.seen.position = index
        oracle.commits(host)
        known = oracle.committed.get(index)
        if known is None or known.term != term:
            oracle.fail(f"{host.name} applies entry {index} of term {term}; committed is {known}")
        if self._data.setdefault(index, data) != data:
            oracle.fail(f"{host.name} applies other bytes than the others at {index}")
        for session, seq, *_ in carried:
            if session and self._carried.setdefault((session, seq), index) != index:
                oracle.fail(
                    f"{host.name} carries {seq} of session {session:x} out twice: at "
                    f"{self._carried[session, seq]} and at {index}"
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
            self._oracle.fail(f"{host.name} has another state than the others after entry {index}")

    def restored(self, host: Host, position: Position) -> None:
        host.seen.position = position.index
        known = self._oracle.committed.get(position.index)
        if known is not None and known.term != position.term:
            self._oracle.fail(f"{host.name} restores a snapshot of {position}; committed is {known}")
        if host.up and position.index in self._digests:
            self._compare(host, position.index)

    def compare_all(self, hosts: list[Host]) -> None:
        """Compares the states at the end, when all nodes have applied the same entries."""
        for host in hosts:
            self._compare(host, host.node.replica.apply.applied)
