"""Runs scenarios with mirrors that rebalance and clients that refresh their members. The oracles check that no client
loses its backend, and that drains are confirmed in time."""

from functools import partial

import pytest

from rocinante.client import constants
from rocinante.client.placement import StreamPlacement
from tests.sim.affinity import suite
from tests.sim.affinity.backends import scenario
from tests.sim.affinity.fleet import SimConnection
from tests.sim.runner import run_seeds

pytestmark = [pytest.mark.slow, pytest.mark.extended]


@pytest.mark.parametrize(
    ("run", "seeds"),
    [(partial(suite.run, scenario="mixed"), (2, 3, 4)), (scenario.run, (5, 10))],
    ids=["affinities", "agents"],
)
def test_constant_rebalancing_violates_no_invariant(monkeypatch, run, seeds):
    moves = []
    find_move = StreamPlacement.find_move

    def find_move_with_new_ranking(placement, *arguments):
        placement._ranks.clear()
        moves.append(find_move(placement, *arguments))
        return moves[-1]

    monkeypatch.setattr(SimConnection, "follows_cluster", True)
    monkeypatch.setattr(StreamPlacement, "find_move", find_move_with_new_ranking)
    monkeypatch.setattr(constants, "REBALANCE_BACKOFF_S", 0)
    monkeypatch.setattr(constants, "REBALANCE_INTERVAL_RANGE_S", (0.5, 2.0))
    total = run_seeds(run, seeds, failures_max=1)
    assert not total.failures, "\n".join(total.failures.values())
    assert sum(map(bool, moves)) >= 10
