"""A simulated load balancer host, which starts, kills and reloads HAProxy processes whose peers are agents."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tests.sim.scheduler import Handle, World

from .agents import Agent
from .connections import Line, Near
from .model.messages import Malformed
from .model.peer import CONNECTED, SUCCESS, Observer, Peer, Wire
from .model.peers import Lesson
from .model.process import Config, Process
from .model.versions import Version
from .processes import Place

FIRST_PROCESS = 101
"""PID of a load balancer's first process."""
HANDED_OVER_S = 30.0
"""Time after which an old process exits even if it has not finished the local resync (`hard-stop-after`)."""


@dataclass(slots=True, eq=False)
class Between:
    """One end of the local peer connection over which an old HAProxy process teaches the new one."""

    world: World
    place: Place
    other: Peer
    delay_s: float

    def send(self, data: bytes) -> None:
        self._later(lambda: self.other.received(data))

    def close(self) -> None:
        self._later(self.other.closed)

    def _later(self, act: Callable[[], None]) -> None:
        self.world.at(self.delay_s, self.place, "between", lambda: act() if self.other.wire is not None else None)


class _Life:
    """One HAProxy process, together with the `ProcessEnv` that its model runs in."""

    def __init__(self, balancer: Balancer, number: int, *, follows: bool) -> None:
        self._balancer, self._world, self.number = balancer, balancer.world, number
        self.place = Place(balancer.name, offset=balancer.world.random.uniform(0, 1_000))
        self.process = Process(balancer.config, balancer.version, self, follows)
        self.lines: list[Line] = []
        for section in self.process.sections.values():
            for peer in (section.local, *section.remotes):
                peer.observer = balancer.observer

    def now_ms(self) -> int:
        return int((self.place.offset + self._world.now) * 1_000)

    def chance(self) -> float:
        return self._world.chance()

    def later(self, delay_ms: int, act: Callable[[], None]) -> Handle:
        self._world.at(delay_ms / 1_000, self.place, "haproxy", act)
        return self._world.handle()

    def dial(self, peer: Peer) -> Wire:
        if peer.is_local:
            return self._balancer.dial_new(peer, self)
        agent = self._balancer.agents[peer.name]
        address = self._balancer.addresses.get(peer.name, "127.0.0.1")
        line = Line(self._world, (self.place, agent.place), self._balancer.delay_s, address)
        line.is_cut = self._balancer.is_cut
        self.lines = [each for each in self.lines if any(each.ends)]
        self.lines.append(line)
        line.ends[0] = _Dialled(self, peer)
        self._world.at(self._balancer.delay_s, None, "dial", lambda: self._arrive(line, agent, peer))
        return Near(line)

    def _arrive(self, line: Line, agent: Agent, peer: Peer) -> None:
        if line.ends[0] is None or line.is_cut:
            return
        if agent.take(line):
            self._world.at(self._balancer.delay_s, self.place, "opened", lambda: self._opened(line, peer))
        else:
            line.send(0, None)

    def _opened(self, line: Line, peer: Peer) -> None:
        if line.ends[0] is not None:
            peer.opened(f"HAProxyS 2.1\n{peer.name}\n{self._balancer.config.name} {self.number} 1\n".encode())

    def end(self) -> None:
        self.place.end()
        for line in self.lines:
            line.leave(0)


class _Dialled:
    """HAProxy's end of a connection to an agent. Fails the run if the agent violates the peers protocol."""

    def __init__(self, life: _Life, peer: Peer) -> None:
        self._life, self._peer = life, peer

    def received(self, data: bytes) -> None:
        try:
            self._peer.received(data)
        except Malformed as error:
            raise AssertionError(f"the agent sent a malformed message to HAProxy: {error}") from error
        assert self._peer.status in (CONNECTED, SUCCESS), f"the agent rejected the handshake with status {self._peer.status}"

    def closed(self) -> None:
        self._peer.closed()


class Balancer:
    """A host that runs HAProxy. `agents` is keyed by the names in HAProxy's `peers` sections."""

    def __init__(
        self,
        world: World,
        name: str,
        config: Config,
        version: Version,
        agents: dict[str, Agent],
        delay_s: float,
    ) -> None:
        self.world, self.name, self.config, self.version = world, name, config, version
        self.agents, self.delay_s = agents, delay_s
        self.observer: Observer | None = None
        """Observes the updates that HAProxy pushes to its agents."""
        self.addresses: dict[str, str] = {}
        """Peer name → this host's address as seen by that agent, for agents on other hosts."""
        self.is_cut = False
        self.in_container = False
        """Whether HAProxy has the same PID after each start. A reload still changes the PID, because the old process
        has it."""
        self.waits_for_agents = self._is_waiting = False
        """Whether HAProxy starts only after its agents are ready, and whether it is currently waiting for them."""
        self.hands_over_s = 0.0001
        """Latency of each step of the local resync after a reload. Large tables take seconds."""
        self.began_s = 0.0
        """Time at which the current process started."""
        self._was_served = False
        """Whether all agents were connected to the old process at the last reload."""
        self._number = FIRST_PROCESS - 1
        self._now: _Life | None = None
        self._old: list[_Life] = []

    @property
    def process(self) -> Process | None:
        """The current process, or None if it is down or paused."""
        return self._now.process if self._now is not None and not self._now.place.paused else None

    @property
    def former(self) -> Process | None:
        """The process from before the last reload, or None once it has exited."""
        return self._old[-1].process if self._old else None

    @property
    def is_up(self) -> bool:
        return self._now is not None

    def begins_alone(self, table: str) -> bool:
        """Returns whether the old process has yet to hand over `table` after a reload that no agent knows about."""
        process = self.process
        if process is None or not process.follows:
            return False
        section = next(each for each in process.sections.values() if process.tables[table] in each.tables)
        if section.lesson is Lesson.OVER or any(each.is_connected for each in section.remotes):
            return False
        return not self._was_served or any(
            not each.is_ready or each.began_s > self.began_s for each in self.agents.values()
        )

    def later(self, process: Process, delay_s: float, act: Callable[[], None]) -> None:
        """Schedules `callback` in `process`. It does not run if the process has exited by then."""
        for life in (self._now, *self._old):
            if life is not None and life.process is process:
                self.world.at(delay_s, life.place, "answer", act)

    def start(self) -> None:
        if self._now is not None:
            return
        if self.waits_for_agents and (self.is_cut or not all(each.is_ready for each in self.agents.values())):
            if not self._is_waiting:
                self._is_waiting = True
                self.world.at(0.2, None, "start", self._start_now)
        else:
            self._now = self._begin(follows=False)

    def _start_now(self) -> None:
        self._is_waiting = False
        self.start()

    def _begin(self, *, follows: bool) -> _Life:
        self._number = FIRST_PROCESS if self.in_container and not follows else self._number + 1
        self.began_s = self.world.now
        life = _Life(self, self._number, follows=follows)
        self.world.run_now(life.place, "start", life.process.start)
        return life

    def kill(self) -> None:
        """Kills all HAProxy processes on this host."""
        for life in (*self._old, *([self._now] if self._now else [])):
            life.end()
        self._old, self._now = [], None

    def reload(self) -> None:
        """Starts a new process and stops the old one, which exits after the local resync and its pending requests."""
        if (old := self._now) is None:
            return
        sections = old.process.sections.values()
        self._was_served = not self.is_cut and all(each.is_connected for some in sections for each in some.remotes)
        self._now = self._begin(follows=True)
        self._old.append(old)
        self.world.at(0.01, old.place, "stop", lambda: old.process.stop(lambda: self._ended(old)))
        self.world.at(HANDED_OVER_S, old.place, "hard stop", lambda: self._ended(old))

    def _ended(self, old: _Life) -> None:
        if old in self._old:
            self._old.remove(old)
            old.end()

    def pause(self) -> None:
        if self._now is not None:
            self._now.place.paused = True

    def resume(self) -> None:
        if self._now is not None and self._now.place.paused:
            self.world.resume(self._now.place)

    def cut(self) -> None:
        """Holds back all traffic between HAProxy and its agents. The connections stay open."""
        self.is_cut = True
        for line in self._now.lines if self._now is not None else []:
            line.is_cut = True

    def heal(self) -> None:
        self.is_cut = False
        for line in self._now.lines if self._now is not None else []:
            line.heal()

    def dial_new(self, peer: Peer, old: _Life) -> Wire:
        """Connects an old process to the process that replaced it."""
        assert self._now is not None
        new = self._now
        section = next(each for each in new.process.sections.values() if each.name == peer.section.name)
        near = Between(self.world, new.place, section.local, self.hands_over_s)
        far = Between(self.world, old.place, peer, self.hands_over_s)

        def accept() -> None:
            peer.status = CONNECTED
            if section.local.wire is not None:
                section.local.closed()
            section.local.accept(far)

        self.world.at(0.0001, new.place, "accept", accept)
        return near
