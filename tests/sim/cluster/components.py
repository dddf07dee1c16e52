"""The components of a simulated node: the product's own classes, with every thread replaced by events of its host."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from queue import Empty
from typing import TYPE_CHECKING, Any, NoReturn

from rocinante.config import ClusterConfig
from rocinante.errors import RocinanteError
from rocinante.raft.options import RaftOptions
from rocinante.runtime_env import Surroundings
from rocinante.server.node.bootstrap import Parts
from rocinante.server.node.consensus.ticker import core_options
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.server.node.persistence.apply import Act, Apply, Committed, Restore
from rocinante.server.node.persistence.key_writer import DiskSource, KeyWriter
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.state.command import Applied, Command, CommandError, decoded, unpack
from rocinante.state.kv.backend import KeySource
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.machine import StateMachine
from rocinante.storage.types import Identity
from rocinante.tables.flow_reads import Position
from tests.sim.cluster.disk import SimDisk, SimMarker, Storage
from tests.sim.cluster.network import SimTransport
from tests.sim.cluster.state_invariants import Carried
from tests.sim.cluster.wan import dial
from tests.sim.scheduler import SimulationFailure, World, current_host

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


class CheckedStateMachine(StateMachine):
    """A state machine that reports every applied entry to the oracle, with the commands that were executed rather than
    served from the session cache."""

    def __init__(self, keys: KeySource | None = None) -> None:
        super().__init__(keys)
        self._carried: Carried = []
        self._name = (0, 0)
        self._bodies: dict[tuple[int, int], tuple[int, bytes]] = {}
        """The commands of the current entry, by session and sequence number."""
        self._listen()

    def _listen(self) -> None:
        applier: Any = self._applier
        carry_out, result_of, keep_all = applier._execute_in_session, applier._execute_command, applier._state.sessions.cache_outcomes

        def command(command: Command) -> object:
            self._name = (command.session, command.seq)
            return carry_out(command)

        def result(kind: int, body: memoryview) -> Any:
            made = result_of(kind, body)
            if not isinstance(found := decoded(made), RocinanteError):
                self._carried.append((*self._name, kind, bytes(body), found))
            return made

        def keep(session: int, seq: int, ack: int, now_ms: int, outcomes: Sequence[bytes]) -> None:
            """Records the single-key writes at the start of an entry, which are executed as one batch."""
            for number, outcome in enumerate(outcomes, seq):
                kind, body = self._bodies[session, number]
                if not isinstance(found := decoded(outcome), RocinanteError):
                    self._carried.append((session, number, kind, body, found))
            keep_all(session, seq, ack, now_ms, outcomes)

        applier._execute_in_session, applier._execute_command, applier._state.sessions.cache_outcomes = command, result, keep

    def apply(self, index: int, term: int, data: bytes) -> Applied:
        try:
            self._bodies = {(each.session, each.seq): (each.kind, bytes(each.body)) for each in unpack(data)}
        except CommandError:
            self._bodies = {}
        applied = super().apply(index, term, data)
        carried, self._carried = self._carried, []
        host: Host = current_host()
        host.oracle.states.applied(host, index, term, data, applied, carried)
        return applied

    def move_on(self, index: int, term: int, data: bytes) -> None:
        super().move_on(index, term, data)
        host: Host = current_host()
        host.oracle.states.applied(host, index, term, data, Applied(index, [], None), [])

    def restore(self, chunks: Iterable[bytes]) -> Position:
        position = super().restore(chunks)
        self._listen()
        host: Host = current_host()
        host.oracle.states.restored(host, position)
        return position


class SimApply(Apply):
    """Simulates the `apply` thread. Each queued item is processed by one event after a random delay."""

    def start(self) -> None:
        return

    def put(self, item: Committed | Restore | Act) -> None:
        super().put(item)
        host: Host = current_host()
        host.world.at(host.apply_delay(), host, "apply", self._next)

    def submit(self, item: Committed) -> None:
        host: Host = current_host()
        if host.world.chance() < host.weather.apply_aside:
            self.put(item)
        else:
            super().submit(item)

    def _next(self) -> None:
        item = self._queue.get_nowait()
        assert item is not None
        with self._busy:
            self._handle(item)
        with self._lock:
            self._waiting -= 1


class SimKeyWriter(KeyWriter):
    """Simulates the `keys` thread. Each iteration is an event that runs after a random delay, so a crash may come
    first."""

    def __init__(self, state: StateMachine, source: DiskSource | None) -> None:
        super().__init__(state, source)
        self._due = False
        self._host: Host = current_host()
        state.on_deferred = self._soon
        if source is not None:
            source.wake = self._soon

    def start(self) -> None:
        return

    def _aside(self, keys: DiskKeys) -> None:
        self._reclaim(keys)

    def _rest(self, began: float, times: int = 1) -> float:
        return began

    def _soon(self) -> None:
        if not self._due:
            self._due = True
            self._host.world.at(self._host.apply_delay() * 3, self._host, "keys", self._next)

    def _next(self) -> None:
        self._due = False
        if self.turn():
            self._soon()


class SimSnapshotter(Snapshotter):
    """Simulates the `snapshot` thread. A frozen state is written after a random delay."""

    def start(self) -> None:
        return

    def _freeze(self) -> None:
        super()._freeze()
        host: Host = current_host()
        host.world.at(host.apply_delay() * 10, host, "snapshot", self._job)

    def _aside(self, act: Callable[[], None]) -> None:
        act()

    def _job(self) -> None:
        try:
            job = self._jobs.get_nowait()
        except Empty:
            return  # the state could not be frozen
        assert job is not None
        with job.frozen:
            self._write(job)
        host: Host = current_host()
        host.world.count("snapshots taken")


class SimHousekeeping(Housekeeping):
    """Simulates the `housekeeping` thread. Each iteration is one event and takes no virtual time."""

    def _pause(self, wait_s: float) -> bool:
        return False

    def start(self) -> None:
        host: Host = current_host()
        host.world.at(self.wait_s() / host.rate, host, "housekeeping", self._again)

    def _again(self) -> None:
        try:
            self.turn()
        except RocinanteError:
            pass  # the real thread ignores it too
        self.start()


def parts_of(world: World) -> Parts:
    """Returns the dependencies that make a node run on this scheduler."""

    def options(config: ClusterConfig) -> RaftOptions:
        return replace(core_options(config), **world.raft)

    return Parts(
        around=Surroundings(world.monotonic, world.wall_ms, world.random),
        options=options,
        open_storage=_open_storage,
        marker=lambda _path: SimMarker(current_host().storage),  # type: ignore[arg-type, return-value]
        state=CheckedStateMachine,
        transport=SimTransport,
        disk=SimDisk,
        apply=SimApply,
        snapshotter=SimSnapshotter,
        key_writer=SimKeyWriter,
        housekeeping=SimHousekeeping,
        dial=dial,  # type: ignore[arg-type]  # implements the part of a channel that links use
        die=_die,
    )


def _open_storage(directory: Path, identity: Identity, *, cleanup_on_failure: bool) -> Storage:
    storage: Storage = current_host().storage
    return storage.open(identity)


def _die(error: BaseException) -> NoReturn:
    """Fails the run where the product would exit the process."""
    if isinstance(error, SimulationFailure):
        raise error
    raise SimulationFailure(f"{current_host().name} exited with a fatal error: {error!r}") from error
