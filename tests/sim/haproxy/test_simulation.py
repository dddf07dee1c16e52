"""Runs the load balancer simulation with fixed seeds and with scripted scenarios."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

import pytest

from rocinante.agents.haproxy import constants
from tests.sim.runner import run_seeds
from tests.sim.scheduler import activate_scheduler

from .params import APP_TABLE, HOUR_MS, WEB_TABLE, build_table
from .processes import Restartable
from .scenario import BalancerSimulation, run

SEEDS: Final = (*range(1, 9), 308)
REGRESSION_SEEDS: Final = (
    126, 133, 685, 821, 864, 1185, 1253, 1382, 1412, 1553, 1733, 1987, 2254, 2606, 2621, 2709, 4465, 5467, 7306,
    9978, 30098, 30335, 30419, 30565, 31184, 41628, 810162, 810695, 810722,
)  # fmt: skip
"""Additional seeds that have detected bugs."""


@pytest.mark.slow
def test_balancer_seeds_satisfy_invariants() -> None:
    total = run_seeds(run, SEEDS)
    assert not total.failures, "\n\n".join(total.failures.values())
    assert total.counts["requests"] > 20 * total.seeds, "too few requests for a meaningful test"
    assert total.counts["action: restart all"]


@pytest.mark.extended
@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seed_passes(seed: int) -> None:
    total = run_seeds(run, [seed])
    assert not total.failures, total.failures[seed]


@pytest.mark.extended
def test_same_seed_gives_same_trace_hash() -> None:
    assert run(3).hash == run(3).hash != run(4).hash


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 126])
def test_packed_entries_do_not_change_trace(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated pushes are too small to be held in flat buffers unless the threshold is lowered."""
    expected = run(seed).hash
    monkeypatch.setattr(constants, "PACKED_ENTRIES_MIN", 1)
    assert run(seed).hash == expected


@contextmanager
def start_simulation(
    seed: int, prepare: Callable[[BalancerSimulation], None] | None = None
) -> Iterator[BalancerSimulation]:
    """Yields a simulation in which all processes have started, without random requests or faults."""
    simulation = BalancerSimulation(seed)
    if prepare is not None:
        prepare(simulation)
    with activate_scheduler(simulation.scheduler):
        processes: list[Restartable] = [*simulation.agents, *simulation.balancers]
        for process in processes:
            process.start()
        simulation.advance(8.0)
        yield simulation


@pytest.mark.parametrize("seed", [1, 2, 3, 5])
def test_entries_from_agent_outage_survive_reload(seed: int) -> None:
    """The seeds cover four HAProxy versions."""
    with start_simulation(seed) as simulation:
        balancer, workload, servers = simulation.balancers[0], simulation.workload, {}
        agent = balancer.agents["rocinante"]
        agent.kill()
        for client in workload.clients:
            if client is workload.clients[-1]:
                balancer.reload()
                simulation.advance(5.0)
            request = workload.send_request(client, balancer)
            assert request is not None
            servers[client.key] = request.server
            simulation.advance(2.0)
        agent.start()
        simulation.advance(20.0)
        assert {key: simulation.sites[0].get_value(APP_TABLE, key, "server_key") for key in servers} == servers


@pytest.mark.parametrize("seed", [2, 6, 12, 27])
def test_counters_do_not_decrease_during_local_resync(seed: int) -> None:
    """The seeds cover four HAProxy versions, and all of them enable sums."""
    with start_simulation(seed) as simulation:
        balancer, client = simulation.balancers[0], simulation.workload.clients[0]
        balancer.local_resync_step_s = 0.3

        def get_request_count() -> object:
            return simulation.sites[0].get_value(WEB_TABLE, client.key, "http_req_cnt", balancer.config.name)

        for _ in range(5):
            simulation.workload.send_request(client, balancer)
            simulation.advance(1.0)
        assert get_request_count() == 5
        balancer.reload()
        simulation.advance(0.1)
        simulation.workload.send_request(client, balancer)
        simulation.advance(25.0)
        assert get_request_count() == 5, "only the request during the reload may be lost"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3, 5])
def test_haproxy_with_two_agents_counts_every_request(seed: int) -> None:
    """The table is shared, but no other HAProxy counts this client. Neither agent may send back an older count."""
    counts = build_table("counts", HOUR_MS, "http_req_cnt")

    def add_counts_table(simulation: BalancerSimulation) -> None:
        for each in simulation.balancers:
            section = next(iter(each.config.sections))
            each.config = replace(
                each.config, tables={**each.config.tables, counts: section}, tracked_table=counts.name
            )

    with start_simulation(seed, add_counts_table) as simulation:
        balancer, client = simulation.balancers[0], simulation.workload.clients[0]
        process = balancer.process
        assert process is not None
        assert len(balancer.agents) == 2
        for _ in range(300):
            assert simulation.workload.send_request(client, balancer)
            simulation.advance(0.01)
        simulation.advance(2.0)
        assert process.show_table(counts.name)[client.key].values["http_req_cnt"] == 300


def test_entry_rewritten_after_clear_survives_full_sync() -> None:
    with start_simulation(1) as simulation:
        balancer, client = simulation.balancers[0], simulation.workload.clients[0]
        process = balancer.process
        assert process is not None
        for _ in range(2):
            simulation.workload.send_request(client, balancer)
            simulation.advance(2.0)
            assert simulation.sites[0].clear(
                APP_TABLE, [client.key, *(bytes((10, 0, 0, number)) for number in range(20))]
            )
            simulation.advance(1.0)
        simulation.workload.send_request(client, balancer)
        simulation.advance(2.0)
        balancer.agents["rocinante"].cluster.force_full_sync()
        for _ in range(200):
            simulation.advance(0.000_5)
            assert process.show_table(APP_TABLE)[client.key].values["server_key"]
