"""A world with running agents, its users and its oracle. Random scenarios and scripted tests both build on it."""

import asyncio
import math
import re
from abc import abstractmethod
from itertools import count
from random import Random
from typing import Final

from tests.sim.affinity.backends.connectivity import SAMPLE_INTERVAL_S
from tests.sim.affinity.backends.oracle import Oracle
from tests.sim.affinity.backends.plan import Plan
from tests.sim.affinity.backends.users import User
from tests.sim.affinity.backends.world import World
from tests.sim.runner import Simulation

_WARM_UP_S: Final = 5.0
_RUN_S_MAX: Final = 1200.0
_DOWNLOAD_SHARE: Final = 0.03


class Situation(Simulation):
    subject_pattern = re.compile(r"\b(?:user|crawler)\d+")

    def __init__(self, seed: int, plan: Plan, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        self.rng = Random(f"situation {seed}")
        """Separate from the scheduler's, so that a change to the product leaves the faults of a seed as they are."""
        self.plan = plan
        self.world = World(self.scheduler, plan)
        self.oracle: Oracle
        self.users: list[User] = []

    @abstractmethod
    async def play(self) -> None:
        """Adds users and faults, once all agents serve."""

    def describe(self) -> list[str]:
        return [str(self.plan)]

    def simulate(self) -> None:
        world = self.world
        with world.running():
            self.scheduler.record_trace(str(self.plan))
            self.oracle = Oracle(world)
            self._sample()
            for host in world.hosts:
                host.start()
                world.fleet.run(self.rng.uniform(0.0, 0.3))
            world.fleet.run(_WARM_UP_S)
            task = world.spawn(self.play())
            self.scheduler.run_until(_RUN_S_MAX, task.done)
            assert task.done(), "the scenario did not end"
            task.result()

    def _sample(self) -> None:
        self.oracle.sample()
        self.scheduler.schedule(SAMPLE_INTERVAL_S, None, "sample", self._sample)

    def add_user(self, rng: Random, stay_s: float = math.inf) -> User:
        """Returns a user who has not sent a request yet."""
        user = User(self.world, self.oracle, f"user{len(self.users) + 1}", Random(rng.random()))
        user.leave_s = self.scheduler.now + stay_s
        self.users.append(user)
        return user

    async def keep_users(self, rng: Random, stays_s: tuple[float, float], connection_share: float) -> None:
        """Replaces each user who leaves with a new one. A few come back after their session has expired."""
        while True:
            await asyncio.sleep(rng.uniform(0.0, 2.0))
            user = self.add_user(rng, rng.uniform(*stays_s))
            user.connection_share = connection_share
            await user.browse()
            if not user.session.is_lost and rng.random() < 0.1:
                self.world.spawn(self._return_later(user, rng.uniform(0.5, 3.0) * self.plan.ttl_s))

    async def send_crawlers(self, rng: Random) -> None:
        """Tests the choice of a backend far more often than users could, because it costs no write."""
        for number in count(1):
            await asyncio.sleep(rng.uniform(0.0, 1.0))
            crawler = User(self.world, self.oracle, f"crawler{number}", rng)
            crawler.connection_share = _DOWNLOAD_SHARE
            if crawler.host.running.end_s > self.scheduler.now - 1.0:
                self.world.spawn(crawler.crawl())

    async def _return_later(self, user: User, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        await user.send_request()
