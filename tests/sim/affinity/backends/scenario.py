"""The random scenario: a few overlapping faults while users come and go."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

from tests.sim.affinity.backends.faults import FAULTS, ConflictError, Faults
from tests.sim.affinity.backends.oracle import AMBIGUOUS_REQUESTS, SESSION_REQUESTS, UNCHECKED_REQUESTS
from tests.sim.affinity.backends.plan import Plan, SessionKind
from tests.sim.affinity.backends.situation import Situation
from tests.sim.runner import RunResult

SHARES_MAX: Final = {UNCHECKED_REQUESTS: 0.08, AMBIGUOUS_REQUESTS: 0.06}
_SEEDS_MIN: Final = 100
"""With fewer seeds, the shares depend too much on their selection."""
_FIRST_SEED_WITH_LEASES: Final = 101
_USERS: Final = (*[((60.0, 300.0), 0.0)] * 6, *[((60.0, 300.0), 0.4)] * 4, ((0.0, 12.0), 0.0), ((0.0, 12.0), 0.1))
"""For each user who is present at a time: the range of the length of a visit, and the share of long connections."""
_FAULT_STARTS_S: Final = 3.0, 20.0
_COOL_DOWN_S: Final = 10.0


class BackendScenario(Situation):
    def __init__(self, seed: int, *, verbose: bool = False, faults: Sequence[str] = ()) -> None:
        plan = Plan.draw(Random(f"plan {seed}"))
        uses_leases = seed >= _FIRST_SEED_WITH_LEASES and plan.kind is SessionKind.ISSUED
        super().__init__(seed, replace(plan, uses_leases=uses_leases), verbose=verbose)
        kinds = {name: kind.weight for name, kind in FAULTS.items() if kind.applies(self.plan)}
        drawn = self.rng.choices(list(kinds), list(kinds.values()), k=self.rng.randint(2, 5))
        self._faults = [name for name in faults or drawn if name in kinds]
        self._busy: set[object] = set()

    def describe(self) -> list[str]:
        return [*super().describe(), f"faults: {', '.join(self._faults)}"]

    async def play(self) -> None:
        plan = self.plan
        for feature in (plan.kind, f"{'with' if plan.has_mirror else 'without'} mirror", f"{sum(plan.agents)} agents"):
            self.scheduler.count(f"runs: {feature}")
        for stays_s, connection_share in _USERS:
            self.world.spawn(self.keep_users(Random(self.rng.random()), stays_s, connection_share))
        self.world.spawn(self.send_crawlers(Random(self.rng.random())))
        await asyncio.gather(*(self._inject(name, Random(self.rng.random())) for name in self._faults))
        await asyncio.sleep(_COOL_DOWN_S)

    async def _inject(self, name: str, rng: Random) -> None:
        await asyncio.sleep(rng.uniform(*_FAULT_STARTS_S))
        with suppress(ConflictError):
            await FAULTS[name].perform(Faults(self, rng, self._busy))


def run(seed: int, *, verbose: bool = False, faults: Sequence[str] = ()) -> RunResult:
    """Runs the scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return BackendScenario(seed, verbose=verbose, faults=faults).run()


def get_share(total: RunResult, label: str) -> float:
    return total.counts[label] / max(1, total.counts[SESSION_REQUESTS])


def report_shares(total: RunResult) -> bool:
    """Prints the shares of the requests that the oracle cannot fully check, and returns whether they are acceptable."""
    for label, share_max in SHARES_MAX.items():
        print(f"{label}: {get_share(total, label):.2%} (limit: {share_max:.0%})")
    return total.seeds < _SEEDS_MIN or all(get_share(total, label) < limit for label, limit in SHARES_MAX.items())
