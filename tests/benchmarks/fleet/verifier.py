"""The real affinities of a fleet, which check that balancers agree under the generated load."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from rocinante.client import Client
from rocinante.flows import Backend, FlowTuple
from tests.benchmarks.fleet.flows import make_backend, make_flow
from tests.benchmarks.fleet.generator import Counters, FleetFailure
from tests.benchmarks.fleet.targets import RocinanteTarget
from tests.benchmarks.fleet.wire import TIMEOUT_S

REAL_AFFINITIES: Final = 2
_CHECK_INTERVAL_S: Final = 0.1
_RACE_SERVICE: Final = "10.99.77.8"
"""Differs from the generator's service, so that its counts exclude these flows."""


class Verifier:
    """Runs affinities on their own clients. Their timeout is long, so they fall back only after an error."""

    def __init__(
        self,
        stack: ExitStack,
        target: RocinanteTarget,
        counters: Counters,
        make_claimed: Callable[[int], FlowTuple],
        **options: Any,
    ) -> None:
        endpoints = target.system.endpoints()
        clients = [stack.enter_context(Client(endpoints, **target.client_options)) for _ in range(REAL_AFFINITIES)]
        self._affinities = [
            stack.enter_context(client.flows.affinity(timeout_s=TIMEOUT_S, **options)) for client in clients
        ]
        self._pool = stack.enter_context(ThreadPoolExecutor(REAL_AFFINITIES + 1))
        self._counters = counters
        self._make_claimed = make_claimed
        self._numbers = itertools.count()

    def has_mirrored(self, number: int) -> bool:
        return all(affinity.get(self._make_claimed(number)) == make_backend(number) for affinity in self._affinities)

    def release_shared_flow(self) -> Callable[[], bool]:
        """Releases a flow that all affinities use, and returns a test of whether all have forgotten it."""
        flow = make_flow(next(self._numbers), _RACE_SERVICE)
        self._race(flow)
        self._affinities[0].release(flow)
        return lambda: all(affinity.get(flow) is None for affinity in self._affinities)

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Checks in the background. Raises SystemExit afterwards if balancers disagreed, or FleetFailure if one had
        to choose a backend without the cluster."""
        stopped = threading.Event()
        result = self._pool.submit(self._check_until, stopped)
        try:
            yield
        finally:
            stopped.set()
        result.result()

    def _check_until(self, stopped: threading.Event) -> None:
        while True:
            contested = make_flow(next(self._numbers), _RACE_SERVICE)
            if len(backends := self._race(contested)) != 1:
                raise SystemExit(f"racing affinities disagree about {contested}: {backends}")
            number = self._counters.last_confirmed
            claimed, backend = self._make_claimed(number), make_backend(number)
            if (backends := self._race(claimed)) != {backend}:
                raise SystemExit(f"{claimed} was confirmed with {backend}, but the affinities returned {backends}")
            if stopped.wait(_CHECK_INTERVAL_S):
                return

    def _race(self, flow: FlowTuple) -> set[Backend]:
        def assign(number: int) -> Backend:
            return self._affinities[number].get_or_assign(flow, lambda: f"10.0.1.{number + 1}:80")

        backends = set(self._pool.map(assign, range(REAL_AFFINITIES)))
        if any(affinity.stats.fallbacks for affinity in self._affinities):
            raise FleetFailure("a real affinity chose a backend without the cluster")
        return backends
