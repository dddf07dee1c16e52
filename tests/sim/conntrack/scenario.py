"""Generates and runs one gateway scenario from a seed. On failure, `run` raises `SimulationFailure` with the end of the
trace."""

from __future__ import annotations

import random
import re
from typing import Final

from rocinante.agents.conntrack.roles import Install
from tests.sim import runner
from tests.sim.scheduler import SimulationFailure

from .actions import Operators
from .fake_cluster import Site
from .gateway import Box, Options
from .invariants import Rules
from .kernel.table import Settings
from .local_traffic import CONTAINER, SECOND, SECOND_USER, Errands
from .traffic import Traffic

OUTSIDE: Final = bytes((198, 51, 100, 1))
CALM_S: Final = 4.0
STORMS_S: Final = (10.0, 30.0, 60.0, 150.0)
RESTS_S: Final = (0.05, 0.5, 2.0, 5.0, 15.0)
SETTLES_S: Final = 25.0
"""Time to wait after all faults have ended, long enough for two table scans by each agent."""
ANSWERED_S: Final = 12.0
"""Time within which each connection must then get a response. It allows for two attempts."""
SESSIONS: Final = (2, 4, 8)
CLOCKS_S: Final = ((0,), (0,), (0,), (0, 30, -30, 3600))
"""Choices of clock errors for the gateways and the clusters."""
LINKS_S: Final = (0.05, 0.5)
"""Choices of replication latency between datacenters."""
POLICIES: Final = 0.15
"""Fraction of runs with a `ct timeout` policy that gives UDP a longer timeout."""
SHORT_S, LONG_S = 10, 200
"""The kernel's default UDP timeout and the policy's timeout in runs with a policy."""
EARLY: Final = 0.7
"""Fraction of runs in which agents receive flows before they are committed."""
SLOW: Final = 0.2
"""Fraction of runs in which dumps of the conntrack table are slow."""
MARKS, FLOWTABLES, OLD, SECONDS, ERRANDS = 0.4, 0.3, 0.2, 0.3, 0.6
"""Fractions of runs with connection marks, a flowtable, a kernel older than Linux 5.11, a second virtual address, and
connections of the gateways themselves and of containers behind them."""
ROOM: Final = (*(262_144,) * 7, 8)
"""Choices of `nf_conntrack_max`."""


class Life(runner.Life):
    about = re.compile(r"\b(?:tcp|udp) connection \d+")

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        world, choice = self.world, self.world.random.choice
        rare = random.Random(-seed)  # a separate generator, so that runs without rare events are unaffected
        self.rules = Rules(world)
        clocks_s = choice(CLOCKS_S)
        clock_ms = 1000 * choice(clocks_s)  # all datacenters have the same clock
        self.sites = [Site(world, name, clock_ms) for name in choice((("dc1",), ("dc1",), ("dc1", "dc2")))]
        for site in self.sites:
            site.linked = [(other, choice(LINKS_S)) for other in self.sites if other is not site]
        options = Options(choice(tuple(Install)), choice((0.0, 0.005, 0.2)), choice((0.002, 0.02, 0.3)), clocks_s)
        settings = Settings(
            liberal=choice((False, True)), acct=choice((True, True, False)), events=choice((1, 2, 2)), max=choice(ROOM)
        )
        settings.zones = rare.random() < 0.8
        if rare.random() < POLICIES:
            settings.udp_s, settings.udp_stream_s, settings.policy_s = SHORT_S, SHORT_S, LONG_S
        self.boxes = [
            Box(world, f"gateway{number}", choice(self.sites), OUTSIDE, settings, options)
            for number in range(1, choice((2, 2, 3, 5)) + 1)
        ]
        self.traffic = Traffic(world, self.rules)
        for box in self.boxes:
            box.name_of = self.traffic.name_of
        settings.slow = rare.random() < SLOW
        more = random.Random(f"more {seed}")
        settings.marks, settings.flowtable, settings.old = (more.random() < share for share in (MARKS, FLOWTABLES, OLD))
        settings.flowtable = settings.flowtable and not settings.policy_s  # flowtables ignore timeout policies
        self._has_second = more.random() < SECONDS
        options.virtual = frozenset(SECOND) if self._has_second else frozenset()
        for number, box in enumerate(self.boxes, 11):
            box.stays = frozenset((bytes((10, 1, 0, number)),))
            box.sources = {CONTAINER: bytes((10, 1, 0, number)), SECOND_USER: SECOND[1]}
        self._errands = Errands(world, self.rules, self.boxes, more, lambda: self.operators.holder)
        self._has_errands = more.random() < ERRANDS
        options.early = random.Random(f"early {seed}").random() < EARLY
        self.operators = Operators(world, self.boxes, self.sites, self.traffic, self.rules, rare)
        self.rules.boxes, self.rules.sessions = self.boxes, lambda: self.traffic.sessions
        self.rules.session_of = self.traffic.by_key.get
        for site in self.sites:
            site.written = self.rules.written

    def live(self) -> None:
        world, choice = self.world, self.world.random.choice
        for box in self.boxes:
            box.boot()
            box.agent.start()
        self.operators.give(self.boxes[0])
        if self._has_errands or self._has_second:
            self._errands.begin(with_second=self._has_second)
        for _ in range(choice(SESSIONS)):
            self.traffic.begin()
        world.run_until(CALM_S)
        until = world.now + choice(STORMS_S)
        while world.now < until:
            self.operators.act()
            world.run_until(world.now + choice(RESTS_S))
        world.note("all faults have ended")
        self.operators.heal()
        world.run_until(world.now + SETTLES_S)
        self._end()

    def _end(self) -> None:
        """Checks that every connection that must have survived gets a response, then checks the final counters."""
        world = self.world
        world.note("checking that every connection gets a response")
        began = world.now
        for session in self.traffic.sessions:
            if session.lives:
                session.ask()
        world.run_until(world.now + ANSWERED_S)
        holder = self.operators.holder
        assert holder is not None
        for session in self.traffic.sessions:
            if not session.lives or session.progress_at >= began:
                continue
            if self.rules.could_live(session, holder):
                raise SimulationFailure(f"{session} got no response after all faults had ended")
            world.count("connections lost unavoidably")
        self.rules.end()


def run(seed: int, *, verbose: bool = False) -> runner.Lived:
    """Runs the gateway scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return Life(seed, verbose=verbose).run()
