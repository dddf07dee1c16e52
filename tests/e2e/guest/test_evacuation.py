"""Evacuates two directors that have the manual's configuration, with the real kernel, keepalived and busy clients.

The guest needs a whole core. During a move its two directors keep it busy, and a move's lease runs in real time."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from rocinante.formats.evacuation import MoveOutcome
from tests.e2e.guest.directors import Directors, wait
from tests.e2e.guest.lab import OTHER_CLIENTS, VIP
from tests.e2e.guest.machine import TEST_TIMEOUT_S, GuestLab
from tests.integration.cli.runner import RunCli, cli
from tests.support.datacenters import Datacenters
from tests.support.doc_examples import read_example

__all__ = ["cli"]
pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(TEST_TIMEOUT_S)]

FIRST, SECOND = "lvs1", "lvs2"
"""A move covers all services that a host has reported, so no other test uses these names."""
SERVICES: Final = (
    read_example("director/services.yaml").replace(f"{VIP}:1883", f"{VIP}:80").replace(":1883", ":8080")
    + "    check: {interval: 5s, timeout: 30s}\n"
)
FIREWALL: Final = "table inet fault { chain forward { type filter hook forward priority 0; drop; }; }"
"""Drops the backends' responses to the clients, and lets the agent's checks pass."""


class Pair(Directors):
    def __init__(self, lab: GuestLab, datacenters: Datacenters, cli: RunCli, directory: Path) -> None:
        super().__init__(lab, datacenters, "evacuation")
        self._cli, self._services = cli, directory / "services.yaml"
        self._services.write_text(SERVICES)
        self._busy: list[str] = []

    def power_on(self, name: str) -> None:
        lab = self.lab
        lab.boot_director(name, self._datacenters["dc1"].nodes[1].grpc)
        services = lab.write_file(name, "services.yaml", SERVICES)
        state = str(Path(services).with_name("state"))
        self.set_up(name, "--services", services)
        self.start_agent(name, "--services", services, "--state-dir", state)
        config = self._cli("agent", "ipvs", "config", "--services", str(self._services), "--state-dir", state).text
        wait(lambda: lab.status(name), "the agent has created the directory of the track files")
        lab.start_keepalived(name, include=lab.write_file(name, "rocinante.conf", config), vrrp=True)

    def wait_states(self, *states: str) -> None:
        def describe() -> list[tuple[str, str]]:
            services = self.client.backends.check_failover().services
            return [(item.state, item.reason) for each in services if each.name == "broker" for item in each.balancers]

        wait(lambda: tuple(state for state, _ in describe()) == states, lambda: f"{states} in {describe()}")

    def move(self, action: str, place: str, outcome: MoveOutcome, *, force: bool = False) -> str:
        """Repeats a move that ends because the guest was too slow to report within the move's lease."""
        holder = FIRST if self.lab.has_address(FIRST, VIP) else SECOND
        for _ in range(5):
            move = self.client.backends.move_traffic(action, place, force=force)
            if not re.search("did not take part|stopped reporting", move.message):
                break
            wait(lambda: self.lab.has_address(holder, VIP), f"{holder} has the address again")
            assert set(self.lab.finish_busy().values()) == {"alive"}
            self.lab.keep_busy(*self._busy)
        assert move.outcome is outcome, move.message
        return move.message

    def open_connections(self, label: str, sources: list[str]) -> list[str]:
        """Returns when the cluster has them, because a director reports a connection up to 3 s late."""
        before = {record.original for record in self.records()}
        names = [*self.lab.connect_clients("nat", sources, label)]

        def count_shared() -> int:
            return sum(item.original not in before for item in self.records() if item.original.source_port)

        wait(lambda: count_shared() == len(names), "the cluster has the connections")
        return names

    @contextmanager
    def keep_busy(self, names: list[str]) -> Iterator[None]:
        """Asserts that these connections and all idle ones survive."""
        self._busy = names
        self.lab.keep_busy(*names)
        try:
            yield
        finally:
            results = self.lab.finish_busy()
        assert set(results.values()) == {"alive"}
        assert set(self.lab.check_connections().values()) == {"alive"}


def check_last_director(pair: Pair) -> None:
    assert "no other director" in pair.move("evacuate", FIRST, MoveOutcome.REFUSED)
    assert "packets still reach lvs1" in pair.move("evacuate", FIRST, MoveOutcome.NOT_VERIFIED, force=True)
    assert pair.lab.status(FIRST)["balancer"]["evacuated"]
    assert "no other balancer had traffic" in pair.move("return", FIRST, MoveOutcome.NOT_VERIFIED)


def check_bad_evacuation(pair: Pair) -> None:
    pair.lab.run(SECOND, "nft", FIREWALL)
    message = pair.move("evacuate", FIRST, MoveOutcome.UNDONE)
    assert "reached lvs2 in dc1, but no response came back" in message
    assert message.endswith("lvs1 is not evacuated")
    pair.lab.run(SECOND, "nft", "delete table inet fault")


def check_evacuation_and_return(pair: Pair) -> None:
    assert "lvs1 carries nothing, and can be stopped" in pair.move("evacuate", FIRST, MoveOutcome.MOVED)
    assert not pair.lab.has_address(FIRST, VIP)
    pair.lab.power_off(FIRST)
    pair.open_connections("later", OTHER_CLIENTS[12:])
    pair.power_on(FIRST)
    pair.wait_same_table(FIRST, SECOND)
    pair.wait_states("evacuated", "active")
    assert "returned to lvs1" in pair.move("return", FIRST, MoveOutcome.MOVED)
    assert not pair.lab.has_address(SECOND, VIP)


def test_no_move_of_directors_costs_a_connection(
    lab: GuestLab, datacenters: Datacenters, cli: RunCli, tmp_path: Path
) -> None:
    """The scenarios share one test, because a director takes about a minute to start in the guest."""
    pair = Pair(lab, datacenters, cli, tmp_path)
    pair.power_on(FIRST)
    pair.wait_states("active")
    pair.open_connections("idle", OTHER_CLIENTS[:4])
    busy = pair.open_connections("busy", OTHER_CLIENTS[4:12])
    with pair.keep_busy(busy):
        check_last_director(pair)
    pair.power_on(SECOND)
    for check in (check_bad_evacuation, check_evacuation_and_return):
        pair.wait_states("active", "standby")
        pair.wait_priority(SECOND, 200)
        with pair.keep_busy(busy):
            check(pair)
