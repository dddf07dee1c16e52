"""Helpers for scripted situations."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rocinante.client.affinity.stored import parse_stored
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.scheduler import Scheduler, activate_scheduler


@contextmanager
def running_fleet(site_count: int) -> Iterator[Fleet]:
    scheduler = Scheduler(1)
    with activate_scheduler(scheduler), (fleet := Fleet(scheduler, site_count)).running():
        yield fleet


def start(fleet: Fleet, site: int = 0, **options: Any) -> Balancer:
    balancer = fleet.add_balancer(site, **options)
    assert balancer.start()
    return balancer


def stored(fleet: Fleet, client: int, site: int = 0) -> str | None:
    key = client_flow(client).key()
    value = fleet.sites[site].get_flows([key]).get(key)
    return value and str(parse_stored("", key, value).backend)


def known(balancer: Balancer, count: int) -> list[object]:
    return [balancer.affinity.get(client_flow(client)) for client in range(count)]
