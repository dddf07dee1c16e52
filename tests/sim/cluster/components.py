"""The components of a simulated node: the product's own classes, with every thread replaced by events of its host."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from queue import Empty
from typing import TYPE_CHECKING, Any, NoReturn

from rocinante.config import ClusterConfig
from rocinante.errors import RocinanteError
from rocinante.raft.options import RaftOptions
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.node.bootstrap import NodeDependencies
from rocinante.server.node.consensus.ticker import build_raft_options
from rocinante.server.node.maintenance.housekeeping import Housekeeping
from rocinante.server.node.maintenance.worker import BackgroundWorker
from rocinante.server.node.persistence.apply import ApplyCallback, ApplyWorker, CommittedEntries, RestoreRequest
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory, KeyStoreWriter
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from rocinante.state.command import AppliedEntry, CommandError, LogCommand, decode_outcome_if_encoded, unpack_commands
from rocinante.state.kv.backend import BackendFactory
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.machine import StateMachine
from rocinante.storage.types import NodeIdentity
from rocinante.tables.flow_reads import AppliedPosition
from tests.sim.cluster.disk import SimHistoryFile, SimRecoveryMarker, SimStorage, SimWalWriter
from tests.sim.cluster.network import SimTransport
from tests.sim.cluster.state_invariants import ExecutedCommands
from tests.sim.cluster.wan import dial
from tests.sim.scheduler import Scheduler, SimulationFailure, current_host

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


class CheckedStateMachine(StateMachine):
    """A state machine that reports every applied entry to the oracle, with the commands that were executed rather than
    served from the session cache."""

    def __init__(self, keys: BackendFactory | None = None) -> None:
        super().__init__(keys)
        self._executed: ExecutedCommands = []
        self._request_id = (0, 0)
        self._bodies: dict[tuple[int, int], tuple[int, bytes]] = {}
        """The commands of the current entry, by session and sequence number."""
        self._install_hooks()

    def _install_hooks(self) -> None:
        applier: Any = self._applier
        execute_in_session, execute_command, cache_outcomes = (
            applier._execute_in_session,
            applier._execute_command,
            applier._state.sessions.cache_outcomes,
        )

        def track_request_id(command: LogCommand) -> object:
            self._request_id = (command.session, command.seq)
            return execute_in_session(command)

        def execute_and_record(kind: int, body: memoryview) -> Any:
            raw_result = execute_command(kind, body)
            if not isinstance(decoded_result := decode_outcome_if_encoded(raw_result), RocinanteError):
                self._executed.append((*self._request_id, kind, bytes(body), decoded_result))
            return raw_result

        def record_and_cache(session: int, seq: int, ack: int, now_ms: int, outcomes: Sequence[bytes]) -> None:
            """Records the single-key writes at the start of an entry, which are executed as one batch."""
            for number, outcome in enumerate(outcomes, seq):
                kind, body = self._bodies[session, number]
                if not isinstance(decoded_result := decode_outcome_if_encoded(outcome), RocinanteError):
                    self._executed.append((session, number, kind, body, decoded_result))
            cache_outcomes(session, seq, ack, now_ms, outcomes)

        cache_while_new = applier._state.sessions.cache_while_new

        def record_flow_write_run(commands: Sequence[LogCommand], outcomes: Sequence[bytes], now_ms: int) -> Any:
            cached = cache_while_new(commands, outcomes, now_ms)
            for command, outcome in zip(commands, cached, strict=False):
                if not isinstance(result := outcome.result, RocinanteError):
                    self._executed.append((command.session, command.seq, command.kind, bytes(command.body), result))
            return cached

        applier._state.sessions.cache_while_new = record_flow_write_run
        applier._execute_in_session, applier._execute_command, applier._state.sessions.cache_outcomes = (
            track_request_id,
            execute_and_record,
            record_and_cache,
        )

    def apply(self, index: int, term: int, data: bytes) -> AppliedEntry:
        try:
            self._bodies = {
                (command.session, command.seq): (command.kind, bytes(command.body)) for command in unpack_commands(data)
            }
        except CommandError:
            self._bodies = {}
        if self._bodies and self.cluster_version.number < OLDEST_SERVED_VERSION.number:
            raise SimulationFailure(f"entry {index} has commands at cluster version {self.cluster_version.number}")
        applied = super().apply(index, term, data)
        executed, self._executed = self._executed, []
        host: Host = current_host()
        host.oracle.states.on_apply(host, index, term, data, applied, executed)
        return applied

    def upgrade_cluster_version(self, index: int, term: int, data: bytes) -> None:
        super().upgrade_cluster_version(index, term, data)
        host: Host = current_host()
        host.oracle.states.on_apply(host, index, term, data, AppliedEntry(index, [], None), [])

    def restore(self, chunks: Iterable[bytes]) -> AppliedPosition:
        position = super().restore(chunks)
        self._install_hooks()
        host: Host = current_host()
        host.oracle.states.on_restore(host, position)
        return position


class SimApply(ApplyWorker):
    """Simulates the `apply` thread. Each queued item is processed by one event after a random delay."""

    def start(self) -> None:
        return

    def enqueue(self, item: CommittedEntries | RestoreRequest | ApplyCallback) -> None:
        super().enqueue(item)
        host: Host = current_host()
        host.scheduler.schedule(host.apply_delay(), host, "apply", self._process_next_item)

    def submit(self, item: CommittedEntries) -> None:
        host: Host = current_host()
        if host.scheduler.random_float() < host.latencies.apply_queue_probability:
            self.enqueue(item)
        else:
            super().submit(item)

    def _process_next_item(self) -> None:
        item = self._queue.get_nowait()
        assert item is not None
        with self._apply_lock:
            self._process_queue_item(item)
        with self._lock:
            self._queue_length -= 1


class SimKeyWriter(KeyStoreWriter):
    """Simulates the `keys` thread. Each iteration is an event that runs after a random delay, so a crash may come
    first."""

    def __init__(self, state: StateMachine, source: DiskKeyStoreFactory | None) -> None:
        super().__init__(state, source)
        self._is_scheduled = False
        self._host: Host = current_host()
        state.on_deferred_deletion = self._schedule_iteration
        if source is not None:
            source.wake = self._schedule_iteration

    def start(self) -> None:
        return

    def _start_reclaim_thread(self, keys: DiskBackend) -> None:
        self._reclaim_disk_space(keys)

    def _pause_after_work(self, started_at: float, factor: int = 1) -> float:
        return started_at

    def _schedule_iteration(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._host.scheduler.schedule(self._host.apply_delay() * 3, self._host, "keys", self._run_iteration)

    def _run_iteration(self) -> None:
        self._is_scheduled = False
        if self.run_once():
            self._schedule_iteration()


class SimSnapshotter(Snapshotter):
    """Simulates the `snapshot` thread. A frozen state is written after a random delay."""

    def start(self) -> None:
        return

    def _freeze_state(self) -> None:
        super()._freeze_state()
        host: Host = current_host()
        host.scheduler.schedule(host.apply_delay() * 10, host, "snapshot", self._write_next_snapshot)

    def _write_next_snapshot(self) -> None:
        try:
            job = self._jobs.get_nowait()
        except Empty:
            return  # the state could not be frozen
        assert job is not None
        with job.frozen:
            self._write_snapshot(job)
        host: Host = current_host()
        host.scheduler.count("snapshots taken")


class SimHousekeeping(Housekeeping):
    """Simulates the `housekeeping` thread. Each iteration is one event and takes no virtual time."""

    def _pause(self, wait_s: float) -> bool:
        return False

    def start(self) -> None:
        host: Host = current_host()
        host.scheduler.schedule(self.next_delay_s() / host.clock_rate, host, "housekeeping", self._run_iteration)

    def _run_iteration(self) -> None:
        self.run_once()
        self.start()

    def _report_failure(self, error: Exception) -> None:
        raise error


class SimWorker(BackgroundWorker):
    """Runs each task at once, in no virtual time."""

    def start(self) -> None:
        pass

    def submit(self, task: Callable[[], None]) -> None:
        task()


def build_node_dependencies(scheduler: Scheduler) -> NodeDependencies:
    """Returns the dependencies that make a node run on this scheduler."""

    def raft_options(config: ClusterConfig) -> RaftOptions:
        return replace(build_raft_options(config), **scheduler.raft_options)

    return NodeDependencies(
        env=RuntimeEnv(scheduler.monotonic, scheduler.wall_ms, scheduler.random),
        raft_options=raft_options,
        open_storage=_open_storage,
        create_history_file=lambda _path: SimHistoryFile(current_host().storage),  # type: ignore[arg-type, return-value]
        create_marker=lambda _path: SimRecoveryMarker(current_host().storage),  # type: ignore[arg-type, return-value]
        create_state=CheckedStateMachine,
        transport=SimTransport,
        wal_writer=SimWalWriter,
        apply_worker=SimApply,
        snapshotter=SimSnapshotter,
        key_writer=SimKeyWriter,
        housekeeping=SimHousekeeping,
        worker=SimWorker,
        dial=dial,  # type: ignore[arg-type]  # implements the part of a channel that links use
        on_fatal_error=_fail_on_fatal_error,
    )


def _open_storage(directory: Path, identity: NodeIdentity, *, cleanup_on_failure: bool) -> SimStorage:
    storage: SimStorage = current_host().storage
    return storage.open(identity)


def _fail_on_fatal_error(error: BaseException) -> NoReturn:
    """Fails the run where the product would exit the process."""
    if isinstance(error, SimulationFailure):
        raise error
    raise SimulationFailure(f"{current_host().name} exited with a fatal error: {error!r}") from error
