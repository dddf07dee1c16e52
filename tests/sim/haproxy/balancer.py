"""A simulated load balancer host, which starts, kills and reloads HAProxy processes whose peers are agents."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.sim.scheduler import EventHandle, Scheduler

from .agents import SimulatedAgent
from .connections import OutgoingConnection, SimulatedConnection
from .model.messages import MalformedMessage
from .model.peer import CONNECTED, SUCCESS, Peer, PeerConnection, PeerObserver
from .model.peers import ResyncState
from .model.process import HaproxyConfig, HaproxyProcess
from .model.versions import HaproxyVersion
from .processes import ProcessHost

FIRST_PID = 101
"""PID of a load balancer's first process."""
HARD_STOP_AFTER_S = 30.0
"""Time after which an old process exits even if it has not finished the local resync (`hard-stop-after`)."""


@dataclass(slots=True, eq=False)
class LocalPeerConnection:
    """One end of the local peer connection over which an old HAProxy process teaches the new one."""

    scheduler: Scheduler
    host: ProcessHost
    other: Peer
    delay_s: float

    def send(self, data: bytes) -> None:
        self._schedule(lambda: self.other.on_data(data))

    def close(self) -> None:
        self._schedule(self.other.on_close)

    def _schedule(self, callback: Callable[[], None]) -> None:
        self.scheduler.schedule(
            self.delay_s, self.host, "between", lambda: callback() if self.other.connection is not None else None
        )


class _ProcessInstance:
    """One HAProxy process, together with the `ProcessEnv` that its model runs in."""

    def __init__(self, balancer: SimulatedBalancer, pid: int, *, has_old_process: bool) -> None:
        self._balancer, self._scheduler, self.pid = balancer, balancer.scheduler, pid
        self.host = ProcessHost(balancer.name, clock_offset=balancer.scheduler.random.uniform(0, 1_000))
        self.process = HaproxyProcess(balancer.config, balancer.version, self, has_old_process)
        self.connections: list[SimulatedConnection] = []
        for section in self.process.sections.values():
            for peer in (section.local, *section.remotes):
                peer.observer = balancer.observer

    def now_ms(self) -> int:
        return int((self.host.clock_offset + self._scheduler.now) * 1_000)

    def random_float(self) -> float:
        return self._scheduler.random_float()

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> EventHandle:
        self._scheduler.schedule(delay_ms / 1_000, self.host, "haproxy", callback)
        return self._scheduler.last_event_handle()

    def connect(self, peer: Peer) -> PeerConnection:
        if peer.is_local:
            return self._balancer.connect_to_new_process(peer, self)
        agent = self._balancer.agents[peer.name]
        address = self._balancer.addresses.get(peer.name, "127.0.0.1")
        connection = SimulatedConnection(self._scheduler, (self.host, agent.host), self._balancer.delay_s, address)
        connection.is_partitioned = self._balancer.is_partitioned
        self.connections = [each for each in self.connections if any(each.endpoints)]
        self.connections.append(connection)
        connection.endpoints[0] = _HaproxyEndpoint(self, peer)
        self._scheduler.schedule(
            self._balancer.delay_s, None, "dial", lambda: self._finish_connect(connection, agent, peer)
        )
        return OutgoingConnection(connection)

    def _finish_connect(self, connection: SimulatedConnection, agent: SimulatedAgent, peer: Peer) -> None:
        if connection.endpoints[0] is None or connection.is_partitioned:
            return
        if agent.accept_connection(connection):
            self._scheduler.schedule(
                self._balancer.delay_s, self.host, "opened", lambda: self._send_hello(connection, peer)
            )
        else:
            connection.send(0, None)

    def _send_hello(self, connection: SimulatedConnection, peer: Peer) -> None:
        if connection.endpoints[0] is not None:
            peer.on_connected(f"HAProxyS 2.1\n{peer.name}\n{self._balancer.config.name} {self.pid} 1\n".encode())

    def end(self) -> None:
        self.host.end()
        for connection in self.connections:
            connection.close_end(0)


class _HaproxyEndpoint:
    """HAProxy's end of a connection to an agent. Fails the run if the agent violates the peers protocol."""

    def __init__(self, instance: _ProcessInstance, peer: Peer) -> None:
        self._instance, self._peer = instance, peer

    def on_data(self, data: bytes) -> None:
        try:
            self._peer.on_data(data)
        except MalformedMessage as error:
            raise AssertionError(f"the agent sent a malformed message to HAProxy: {error}") from error
        assert self._peer.status in (CONNECTED, SUCCESS), (
            f"the agent rejected the handshake with status {self._peer.status}"
        )

    def on_close(self) -> None:
        self._peer.on_close()


class SimulatedBalancer:
    """A host that runs HAProxy. `agents` is keyed by the names in HAProxy's `peers` sections."""

    def __init__(
        self,
        scheduler: Scheduler,
        name: str,
        config: HaproxyConfig,
        version: HaproxyVersion,
        agents: dict[str, SimulatedAgent],
        delay_s: float,
    ) -> None:
        self.scheduler, self.name, self.config, self.version = scheduler, name, config, version
        self.agents, self.delay_s = agents, delay_s
        self.observer: PeerObserver | None = None
        """Observes the updates that HAProxy pushes to its agents."""
        self.addresses: dict[str, str] = {}
        """Peer name → this host's address as seen by that agent, for agents on other hosts."""
        self.is_partitioned = False
        self.in_container = False
        """Whether HAProxy has the same PID after each start. A reload still changes the PID, because the old process
        has it."""
        self.waits_for_agents = self._is_waiting = False
        """Whether HAProxy starts only after its agents are ready, and whether it is currently waiting for them."""
        self.local_resync_step_s = 0.0001
        """Latency of each step of the local resync after a reload. Large tables take seconds."""
        self.started_s = 0.0
        """Time at which the current process started."""
        self.restarted_counts: set[bytes] = set()
        """The clients whose counts a reload has inherited from a process that no agent had reached since its start.
        They overwrite the cluster's, and look like counters that an operator has reset."""
        self._had_all_agents = False
        """Whether all agents were connected to the old process at the last reload."""
        self._last_pid = FIRST_PID - 1
        self._current: _ProcessInstance | None = None
        self._old_instances: list[_ProcessInstance] = []

    @property
    def process(self) -> HaproxyProcess | None:
        """The current process, or None if it is down or paused."""
        return self._current.process if self._current is not None and not self._current.host.paused else None

    @property
    def old_process(self) -> HaproxyProcess | None:
        """The process from before the last reload, or None once it has exited."""
        return self._old_instances[-1].process if self._old_instances else None

    @property
    def is_up(self) -> bool:
        return self._current is not None

    def is_reload_unnoticed(self, table: str) -> bool:
        """Returns whether the old process has yet to hand over `table` after a reload that no agent knows about."""
        process = self.process
        if process is None or not process.has_old_process:
            return False
        section = next(each for each in process.sections.values() if process.tables[table] in each.tables)
        if section.resync_state is ResyncState.FINISHED or any(each.is_connected for each in section.remotes):
            return False
        return not self._had_all_agents or any(
            not each.is_ready or each.started_s > self.started_s for each in self.agents.values()
        )

    def call_later(self, process: HaproxyProcess, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedules `callback` in `process`. It does not run if the process has exited by then."""
        for instance in (self._current, *self._old_instances):
            if instance is not None and instance.process is process:
                self.scheduler.schedule(delay_s, instance.host, "answer", callback)

    def start(self) -> None:
        if self._current is not None:
            return
        if self.waits_for_agents and (self.is_partitioned or not all(each.is_ready for each in self.agents.values())):
            if not self._is_waiting:
                self._is_waiting = True
                self.scheduler.schedule(0.2, None, "start", self._retry_start)
        else:
            self._current = self._spawn(has_old_process=False)

    def _retry_start(self) -> None:
        self._is_waiting = False
        self.start()

    def _spawn(self, *, has_old_process: bool) -> _ProcessInstance:
        self._last_pid = FIRST_PID if self.in_container and not has_old_process else self._last_pid + 1
        self.started_s = self.scheduler.now
        instance = _ProcessInstance(self, self._last_pid, has_old_process=has_old_process)
        self.scheduler.run_now(instance.host, "start", instance.process.start)
        return instance

    def kill(self) -> None:
        """Kills all HAProxy processes on this host."""
        for instance in (*self._old_instances, *([self._current] if self._current else [])):
            instance.end()
        self._old_instances, self._current = [], None

    def reload(self) -> None:
        """Starts a new process and stops the old one, which exits after the local resync and its pending requests."""
        if (old := self._current) is None:
            return
        sections = old.process.sections.values()
        self._had_all_agents = not self.is_partitioned and all(
            each.is_connected for section in sections for each in section.remotes
        )
        self._current = self._spawn(has_old_process=True)
        self._old_instances.append(old)
        self.scheduler.schedule(0.01, old.host, "stop", lambda: old.process.stop(lambda: self._on_exit(old)))
        self.scheduler.schedule(HARD_STOP_AFTER_S, old.host, "hard stop", lambda: self._on_exit(old))

    def _on_exit(self, old: _ProcessInstance) -> None:
        if old in self._old_instances:
            self._old_instances.remove(old)
            old.end()

    def pause(self) -> None:
        if self._current is not None:
            self._current.host.paused = True

    def resume(self) -> None:
        if self._current is not None and self._current.host.paused:
            self.scheduler.resume(self._current.host)

    def partition(self) -> None:
        """Holds back all traffic between HAProxy and its agents. The connections stay open."""
        self.is_partitioned = True
        for connection in self._current.connections if self._current is not None else []:
            connection.is_partitioned = True

    def heal(self) -> None:
        self.is_partitioned = False
        for connection in self._current.connections if self._current is not None else []:
            connection.heal()

    def connect_to_new_process(self, peer: Peer, old: _ProcessInstance) -> PeerConnection:
        """Connects an old process to the process that replaced it."""
        assert self._current is not None
        new = self._current
        section = next(each for each in new.process.sections.values() if each.name == peer.section.name)
        to_new = LocalPeerConnection(self.scheduler, new.host, section.local, self.local_resync_step_s)
        to_old = LocalPeerConnection(self.scheduler, old.host, peer, self.local_resync_step_s)

        def accept() -> None:
            peer.status = CONNECTED
            if section.local.connection is not None:
                section.local.on_close()
            section.local.accept(to_old)

        self.scheduler.schedule(0.0001, new.host, "accept", accept)
        return to_new
