"""Runs the load balancer simulation with fixed seeds and with scripted scenarios."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

import pytest

from tests.sim.runner import campaign
from tests.sim.scheduler import entered

from .params import APP, HOUR_MS, WEB, table
from .processes import Machine
from .scenario import Life, run

SEEDS: Final = range(1, 9)
FOUND: Final = (
    126, 133, 308, 685, 821, 864, 1185, 1253, 1382, 1412, 1553, 1733, 1987, 2254, 2606, 2621, 2709, 4465, 5467, 7306,
    9978, 30098, 30335, 30419, 30565, 31184, 41628,
)  # fmt: skip
"""Additional seeds that have detected bugs."""


def test_lives() -> None:
    total = campaign(run, (*FOUND, *SEEDS))
    assert not total.failures, "\n\n".join(total.failures.values())
    assert total.counts["requests"] > 20 * total.seeds, "too few requests for a meaningful test"
    assert total.counts["action: restart all"]


def test_a_seed_is_a_run() -> None:
    assert run(3).hash == run(3).hash != run(4).hash


@contextmanager
def living(seed: int, prepare: Callable[[Life], None] | None = None) -> Iterator[Life]:
    """Yields a simulation in which all processes have started, without random requests or faults."""
    life = Life(seed)
    if prepare is not None:
        prepare(life)
    with entered(life.world):
        machines: list[Machine] = [*life.agents, *life.balancers]
        for machine in machines:
            machine.start()
        life.pass_by(8.0)
        yield life


@pytest.mark.parametrize("seed", [1, 2, 3, 5])
def test_clients_that_came_while_the_agent_was_away_are_known_after_a_reload(seed: int) -> None:
    """The seeds cover four HAProxy versions."""
    with living(seed) as life:
        balancer, service, servers = life.balancers[0], life.service, {}
        agent = balancer.agents["rocinante"]
        agent.kill()
        for client in service.clients:
            if client is service.clients[-1]:
                balancer.reload()
                life.pass_by(5.0)
            request = service.ask(client, balancer)
            assert request is not None
            servers[client.key] = request.server
            life.pass_by(2.0)
        agent.start()
        life.pass_by(20.0)
        assert {key: life.sites[0].value(APP, key, "server_key") for key in servers} == servers


@pytest.mark.parametrize("seed", [2, 6, 12, 27])
def test_counters_do_not_fall_while_the_process_before_a_reload_hands_them_over(seed: int) -> None:
    """The seeds cover four HAProxy versions, and all of them enable sums."""
    with living(seed) as life:
        balancer, client = life.balancers[0], life.service.clients[0]
        balancer.hands_over_s = 0.3

        def counted() -> object:
            return life.sites[0].value(WEB, client.key, "http_req_cnt", balancer.config.name)

        for _ in range(5):
            life.service.ask(client, balancer)
            life.pass_by(1.0)
        assert counted() == 5
        balancer.reload()
        life.pass_by(0.1)
        life.service.ask(client, balancer)
        life.pass_by(25.0)
        assert counted() == 5, "only the request during the reload may be lost"


@pytest.mark.parametrize("seed", [2, 3, 5])
def test_a_haproxy_with_two_agents_counts_every_request(seed: int) -> None:
    """The table is shared, but no other HAProxy counts this client. Neither agent may send back an older count."""
    counts = table("counts", HOUR_MS, "http_req_cnt")

    def count(life: Life) -> None:
        for each in life.balancers:
            section = next(iter(each.config.sections))
            each.config = replace(each.config, tables={**each.config.tables, counts: section}, counted=counts.name)

    with living(seed, count) as life:
        balancer, client = life.balancers[0], life.service.clients[0]
        process = balancer.process
        assert process is not None
        assert len(balancer.agents) == 2
        for _ in range(300):
            assert life.service.ask(client, balancer)
            life.pass_by(0.01)
        life.pass_by(2.0)
        assert process.shown(counts.name)[client.key].values["http_req_cnt"] == 300


def test_an_entry_that_was_cleared_and_written_again_stays_while_the_agent_reads_the_tables_anew() -> None:
    with living(1) as life:
        balancer, client = life.balancers[0], life.service.clients[0]
        process = balancer.process
        assert process is not None
        for _ in range(2):
            life.service.ask(client, balancer)
            life.pass_by(2.0)
            assert life.sites[0].clear(APP, [client.key, *(bytes((10, 0, 0, number)) for number in range(20))])
            life.pass_by(1.0)
        life.service.ask(client, balancer)
        life.pass_by(2.0)
        balancer.agents["rocinante"].cluster.lose_place()
        for _ in range(200):
            life.pass_by(0.000_5)
            assert process.shown(APP)[client.key].values["server_key"]
