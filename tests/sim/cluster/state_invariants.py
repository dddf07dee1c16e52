"""State machine invariants: entries are applied once and in order, states are equal at equal indexes, and each command
is executed once.

This module also keeps the history against which clients are checked: the key changes of each revision, and the value of
each flow at each index (`flow_model.py`)."""

from typing import TYPE_CHECKING, Any, Final

from rocinante.errors import ResourceExhausted
from rocinante.state.command import AppliedEntry, CommandKind
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine
from rocinante.state.stick_tables.commands import decode_stick_expire
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_commands import decode_expire
from rocinante.tables.flow_reads import AppliedPosition
from tests.sim.cluster.flow_model import FlowModel
from tests.sim.cluster.lease_model import CLOCK_RATE_MAX, LeaseModel
from tests.sim.cluster.stick_model import StickModel
from tests.sim.scheduler import EPOCH_NS

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.link_invariants import LinkInvariants
    from tests.sim.cluster.oracle import Oracle

CLOCK_TOLERANCE_MS: Final = 100
"""Time by which the cluster time may be ahead of the fastest clock."""
ExecutedCommands = list[tuple[int, int, int, bytes, Any]]
"""(session, seq, kind, body, result) of each executed command of an entry, in order."""
KeyEvent = tuple[int, bytes, bytes]
"""(type, key, value)."""


class StateInvariants:
    """Checks every entry that a node applies, and feeds its first application to the reference models."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self.flows = FlowModel()
        self.sticks = StickModel()
        self.leases: LeaseModel | None = None
        """The lease model, in runs that have leases."""
        self.links: LinkInvariants | None = None
        """The link invariants, which replace the flow model in a cluster with links."""
        self.events: dict[int, tuple[KeyEvent, ...]] = {}
        """Revision → its key events."""
        self.revision = 1
        self.index = 0
        """Highest index that any node has applied."""
        self._data: dict[int, bytes] = {}
        self._digests: dict[int, bytes] = {}
        self._executed_at: dict[tuple[int, int], int] = {}
        self._digest_every = oracle.scheduler.random.choice((2, 8, 32))

    def on_apply(
        self, host: Host, index: int, term: int, data: bytes, applied: AppliedEntry, executed: ExecutedCommands
    ) -> None:
        if not host.up:
            return  # the node is still creating its initial snapshot
        oracle = self._oracle
        if index != host.observed.position + 1:
            oracle.fail(f"{host.name} applied entry {index} out of order, after entry {host.observed.position}")
        host.observed.position = index
        oracle.check_new_commits(host)
        committed = oracle.committed.get(index)
        if committed is None or committed.term != term:
            oracle.fail(f"{host.name} applied entry {index} of term {term}, but the committed entry is {committed}")
        if self._data.setdefault(index, data) != data:
            oracle.fail(f"{host.name} applied different data than other nodes at index {index}")
        for session, seq, *_ in executed:
            if session and self._executed_at.setdefault((session, seq), index) != index:
                oracle.fail(
                    f"{host.name} executed request {seq} of session {session:x} twice: "
                    f"at indexes {self._executed_at[session, seq]} and {index}"
                )
        if index > self.index:
            self._on_first_apply(host, index, applied, executed)
        if index % self._digest_every == 0:
            self._check_digest(host, index)

    def _update_flow_model(self, index: int, events: AppliedEvents | None, executed: ExecutedCommands) -> None:
        expired = iter(
            [(change.origin, tuple(change.keys)) for change in events.flows if change.kind is FlowChangeKind.EXPIRE]
            if events is not None
            else []
        )
        changed = [
            (kind, body, result) for _, _, kind, body, result in executed if result or kind != CommandKind.FLOW_EXPIRE
        ]
        if violation := self.flows.apply(index, changed, expired):
            self._oracle.fail(violation)

    def _check_expiry_times(self, index: int, executed: ExecutedCommands) -> None:
        """Checks that no command expires flows or stick entries at a time that no clock can have reached. The models
        take that time from the command, so they would follow a leader that expires everything early."""
        elapsed_ns = self._oracle.scheduler.now * CLOCK_RATE_MAX * 1e9
        latest_ms = int(EPOCH_NS + self._oracle.wall_offset_ns_max + elapsed_ns) // 1_000_000 + CLOCK_TOLERANCE_MS
        for _, _, kind, body, _ in executed:
            if kind == CommandKind.FLOW_EXPIRE:
                subject, now_ms = "flows", decode_expire(body).now_ms
            elif kind == CommandKind.STICK_EXPIRE:
                subject, now_ms = "stick entries", decode_stick_expire(memoryview(body)).now_ms
            else:
                continue
            if now_ms > latest_ms:
                self._oracle.fail(f"entry {index} expired {subject} at {now_ms}, but no clock is past {latest_ms}")

    def _on_first_apply(self, host: Host, index: int, applied: AppliedEntry, executed: ExecutedCommands) -> None:
        self.index = index
        events = applied.events
        if self.links is None:
            self._check_expiry_times(index, executed)
            self._update_flow_model(index, events, executed)
            self.sticks.apply(index, [(kind, body) for _, _, kind, body, _ in executed])
        else:
            self.links.on_apply(host, index, executed, events)
        if self.leases is not None and (
            violation := self.leases.apply(host.node.state, self._oracle.scheduler.now, executed)
        ):
            self._oracle.fail(violation)
        for change in events.kv if events is not None else ():
            if change.revision != self.revision + 1:
                self._oracle.fail(f"revision {change.revision} follows {self.revision} at entry {index}")
            self.revision = change.revision
            self.events[change.revision] = tuple(
                (event.type, bytes(event.kv.key), bytes(event.kv.value)) for event in change.events
            )

    def _check_digest(self, host: Host, index: int) -> None:
        self.check_state(host.node.state, host.name, index)

    def check_state(self, state: StateMachine, owner: str, index: int) -> None:
        """Compares a state with the others that were checked at the same index."""
        try:
            with state.freeze() as frozen:
                digest = frozen.digest()
        except ResourceExhausted:
            return
        if self._digests.setdefault(index, digest) != digest:
            self._oracle.fail(f"the state of {owner} differs from that of other nodes after entry {index}")

    def on_restore(self, host: Host, position: AppliedPosition) -> None:
        host.observed.position = position.index
        committed = self._oracle.committed.get(position.index)
        if committed is not None and committed.term != position.term:
            self._oracle.fail(f"{host.name} restored a snapshot at {position}, but the committed entry is {committed}")
        if host.up and position.index in self._digests:
            self._check_digest(host, position.index)

    def check_all_digests(self, hosts: list[Host]) -> None:
        """Compares the state digests of the hosts at the end of a run, when all have applied the same entries."""
        for host in hosts:
            self._check_digest(host, host.node.replica.apply_worker.applied)
