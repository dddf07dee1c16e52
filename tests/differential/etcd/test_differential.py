"""Runs 100 generated scenarios against a real etcd and a Rocinante cluster. `make etcd-alike` runs more."""

from collections.abc import Iterator
from functools import partial

import pytest

from tests.differential.etcd.__main__ import run_seed
from tests.differential.etcd.generator import generate_scenario
from tests.differential.etcd.servers import Servers
from tests.differential.etcd.shrinking import shrink
from tests.sim.runner import run_seeds
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("etcd")]
SCENARIO_COUNT = 100


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with Servers(tmp_path_factory.mktemp("alike")) as started:
        yield started


def test_generated_scenarios_match_etcd(servers: Servers) -> None:
    report = run_seeds(partial(run_seed, servers), range(SCENARIO_COUNT), failures_max=1)
    assert not report.failures, "\n\n".join(report.failures.values())


def test_mismatch_is_detected_and_minimized(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Empties the list of known differences, so that a seed with a harmless difference fails and can be minimized."""
    monkeypatch.setattr("tests.differential.etcd.differences.DIFFERENCES", ())
    scenario = generate_scenario(
        next(seed for seed in range(SCENARIO_COUNT) if servers.run_scenario(generate_scenario(seed)) is not None)
    )
    assert 1 <= len(shrink(scenario, lambda shorter: servers.run_scenario(shorter) is not None)) <= 4


def test_leaderless_and_shutdown_errors_match_etcd(servers: Servers) -> None:
    """Must run last, because it stops both servers."""
    assert servers.compare_leaderless_errors(immediate_only=True) == {}
