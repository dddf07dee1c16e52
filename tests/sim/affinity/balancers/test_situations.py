"""One table of situations, whose results must be the same for every kind of balancer. The servers are A, B and C."""

import asyncio
from typing import NamedTuple

import pytest

from tests.sim.affinity.backends.servers import Condition
from tests.sim.affinity.balancers.cases import pair_with_kinds
from tests.sim.affinity.balancers.lab import Lab

pytestmark = [pytest.mark.slow, pytest.mark.extended]

NAMES = "ABC"


class Row(NamedTuple):
    steps: str
    """Each is SERVERS EVENT SECONDS."""
    targets: str
    """The servers that then get new users."""
    moved: str = ""
    """The servers that have lost their users. No other user ever moves."""
    settings: dict = {}  # noqa: RUF012
    observers: int = 0
    """The number of other hosts that check."""


SITUATIONS = {
    "drained": Row("A draining 3", "BC"),
    "disabled": Row("A disabled 3", "BC", "A"),
    "enabled-again": Row("A draining 3, A enabled 3", "ABC"),
    "all-drained": Row("ABC draining 3", ""),
    "drains-itself": Row("A self-drain 4", "BC"),
    "all-drain-themselves": Row("ABC self-drain 4", "ABC"),
    "refuses": Row("A refusing 8", "BC", "A"),
    "fails-its-check": Row("A unhealthy 58", "BC"),
    "fails-once": Row("A unhealthy 1, A healthy 5", "ABC"),
    "one-of-two-observers-fails": Row("A hidden 8", "ABC", observers=2),
    "silent-observer": Row("A observer-crash 0, A unhealthy 70", "BC", "A", observers=2),
    "flaps": Row("A unhealthy 1, A healthy 3, " * 3 + "A healthy 3", "BC"),
    "stable-again": Row("A unhealthy 1, A healthy 3, " * 3 + "A healthy 62", "ABC"),
    "held": Row("A unhealthy 70", "BC", settings={"moveAfter": "75s"}),
    "hold-ends": Row("A unhealthy 80", "BC", "A", {"moveAfter": "75s"}),
    "hold-of-a-crashed-observer": Row("A unhealthy 58, A observer-crash 12", "BC", "A", observers=1),
    "most-fail-for-long": Row("AB unhealthy 66", "C", "AB"),
    "all-fail": Row("ABC unhealthy 10", "ABC"),
    "all-fail-for-long": Row("ABC unhealthy 70", "ABC"),
    "one-recovers-first": Row("ABC unhealthy 70, A healthy 10", "A"),
    "one-recovers-first-during-a-drain": Row("C draining 2, AB unhealthy 70, A healthy 10", "A"),
    "last-enabled-fails": Row("AB draining 2, C unhealthy 8", "C"),
    "cluster-is-down": Row("A draining 3, A outage 8", "BC"),
}


async def apply_event(lab, server, event):
    other = lab.world.hosts[-1]
    if event in list(Condition):
        server.condition = Condition(event)
    elif event == "self-drain":
        server.drains_itself.record(True, lab.scheduler.now)
    elif event == "hidden":
        other.blocked.add(server)
    elif event == "observer-crash":
        await lab.stop(other, crashes=True)
    elif event == "outage":
        for host in lab.world.hosts:
            await lab.world.apply(lambda host=host: host.set_cut(True))
    else:
        await lab.set_state(server, event, force=True)


async def add_hosts(lab, kind, observers=0, **settings):
    host = await lab.add_host(kind, **settings)
    for _ in range(observers + (not host.runs_checks)):
        await lab.add_host("affinity", **settings)
    return host


CHECKS_OF_PYTHON = [
    pytest.param(name, "checking-python", marks=() if name in ("refuses", "flaps") else pytest.mark.extended)
    for name, row in SITUATIONS.items()
    if "self-drain" not in row.steps and not row.settings
]


@pytest.mark.parametrize(("name", "kind"), pair_with_kinds(SITUATIONS) + CHECKS_OF_PYTHON)
def test_users_get_the_expected_servers(name, kind):
    row = SITUATIONS[name]

    async def script(lab):
        def get_names(servers):
            return "".join(sorted(NAMES[lab.servers.index(server)] for server in set(servers) - {None}))

        host = await add_hosts(lab, kind, row.observers, **row.settings)
        users = {server: user for user, server in (await lab.add_users(host)).items()}
        assert get_names(users) == NAMES
        moved = set()
        for names, event, seconds in map(str.split, row.steps.split(",")):
            for letter in names:
                await apply_event(lab, lab.servers[NAMES.index(letter)], event)
            for _ in range(int(seconds)):
                await asyncio.sleep(1)
                results = await lab.visit(host, users.values())
                assert None not in results.values()
                moved |= {server for server, user in users.items() if results[user] is not server}
        assert get_names(moved) == row.moved
        assert get_names((await lab.add_users(host)).values()) == row.targets

    Lab(1, script).run()


DRAIN_WAITS_S = {Condition.UNHEALTHY: 70, Condition.REFUSING: 35, Condition.UNREACHABLE: 25}


@pytest.mark.parametrize(("condition", "kind"), pair_with_kinds(DRAIN_WAITS_S))
def test_connection_to_a_failed_server_blocks_its_drain_until_it_is_unreachable(condition, kind):
    wait_s = DRAIN_WAITS_S[condition]

    async def script(lab):
        host = await add_hosts(lab, kind)
        server = lab.servers[0]
        with host.connect("web", server):
            await lab.set_state(server, "draining")
            server.condition = condition
            await lab.expect_wait(server, wait_s)
            if condition is Condition.UNREACHABLE:
                await lab.expect_end(server, within_s=10)
        await lab.expect_end(server, within_s=5)

    Lab(1, script).run()
