"""The IPVS agent's decisions that depend on the services: persistence timeouts, and real servers that come and go."""

from socket import inet_aton

import pytest

from rocinante.agents.ipvs.server_changes import ServerChangeTracker
from rocinante.agents.ipvs.services import Services
from tests.support.ipvs_kernel import (
    CLOSE,
    NAT,
    SERVER_A,
    SERVER_B,
    TCP,
    UDP,
    VIP,
    KernelEntry,
    connection,
    template,
    udp_flow,
)
from tests.unit.agents.ipvs.director import Director

PERSISTENCE_S = 180
SERVICES = ((TCP, inet_aton(VIP), 80), (UDP, inet_aton(VIP), 80), (0, (7).to_bytes(4), 0))
FWMARK_TEMPLATE = template(protocol=0, virtual="0.0.0.7", virtual_port=0, server_port=0, mark=7)
ENTRIES = (connection(), connection(client="203.0.113.9"), udp_flow(), template(), FWMARK_TEMPLATE)


class ConfiguredDirector(Director):
    def __init__(self, *, is_active: bool = True, drops_entries: bool = True) -> None:
        super().__init__()
        self._tracker = ServerChangeTracker(self.table)
        self._options = {"is_active": is_active, "drops_entries": drops_entries}
        self.configure(SERVER_A, SERVER_B)

    def configure(self, *servers: str, connection_count: int = 0) -> None:
        """Applies a reading of the services. Without servers, there are no services either."""
        methods = {service: {(inet_aton(server), 8080): NAT for server in servers} for service in SERVICES if servers}
        services = Services(methods, dict.fromkeys(methods, PERSISTENCE_S), connection_count)
        self._tracker.update(services, self.now_ms, refresh_s=60, **self._options)

    def open(self, *entries: KernelEntry) -> ConfiguredDirector:
        for entry in entries:
            self.report(entry)
        self.write()
        return self


@pytest.mark.parametrize(("remaining", "absence_s"), [((), 60), ((SERVER_B,), 5)], ids=["restart", "health check"])
def test_returning_server_gets_dropped_local_entries(remaining: tuple[str, ...], absence_s: int) -> None:
    director = ConfiguredDirector().open(*ENTRIES)
    director.kernel.clear()
    for _ in range(absence_s):
        director.configure(*remaining)
        director.run(1)
    director.configure(SERVER_A, SERVER_B)
    assert director.table.has_backlog
    director.run(5)
    assert [director.server(entry) for entry in ENTRIES] == [SERVER_A] * len(ENTRIES)
    assert (director.kernel.get(connection()).flags, director.write()) == (0, [])


def test_restore_leaves_live_entries_alone() -> None:
    director = ConfiguredDirector().open(connection(1), connection(2, server=SERVER_B), connection(3, server_port=81))
    director.configure(SERVER_B)
    director.kernel.add(unreported := connection(1, server=SERVER_B))
    director.configure(SERVER_A, SERVER_B)
    director.run(3)
    director.table.apply_reports([director.record(unreported)])
    director.run(5)
    assert director.kernel.get(unreported) == unreported
    assert [entry.key for entry in director.kernel.received] == [unreported.key]


@pytest.mark.parametrize(("idle_s", "server"), [(10, SERVER_A), (901, None)], ids=["dropped", "expired"])
def test_restart_between_two_readings_is_detected(idle_s: int, server: str | None) -> None:
    director = ConfiguredDirector().open(*map(connection, range(10)))
    director.configure(SERVER_A, SERVER_B, connection_count=10)
    director.now_ms += 1000 * idle_s
    director.kernel.clear()
    director.configure(SERVER_A, SERVER_B, connection_count=1)
    director.run()
    assert {director.server(connection(number)) for number in range(10)} == {server}


def test_connections_of_failed_server_end_on_all_directors() -> None:
    active = ConfiguredDirector()
    standby = ConfiguredDirector(is_active=False)
    entries = connection(1), udp_flow(), connection(2, server=SERVER_B)
    for entry in entries:
        standby.receive(active.report(entry))
    active.write()
    active.kernel.clear()
    for director in (active, standby):
        director.configure(SERVER_B)
        director.run(10)
        director.configure(SERVER_B)
    for pair in active.write():
        standby.receive(pair)
    standby.run()
    assert standby.kernel.get(connection(1)).state == CLOSE
    for director in (active, standby):
        director.run(11)
        director.configure(SERVER_A, SERVER_B)
        director.run()
    assert [standby.server(entry) for entry in entries] == [None, None, SERVER_B]
    assert active.kernel.received == []


@pytest.mark.parametrize("option", ["is_active", "drops_entries"])
def test_missing_server_ends_nothing_on_standby_or_if_kernel_keeps_entries(option: str) -> None:
    director = ConfiguredDirector(**{option: False}).open(*ENTRIES)
    director.configure(SERVER_B)
    director.run(60)
    director.configure(SERVER_B)
    assert director.write() == []


@pytest.mark.parametrize("entry", [template(), FWMARK_TEMPLATE], ids=["port", "fwmark"])
@pytest.mark.parametrize(("age_s", "lifetime_s"), [(0, PERSISTENCE_S + 60), (170, PERSISTENCE_S)])
def test_template_has_timeout_of_its_service_and_outlives_original(
    entry: KernelEntry, age_s: int, lifetime_s: int
) -> None:
    director = ConfiguredDirector()
    director.receive(director.record(entry._replace(timeout_s=PERSISTENCE_S), age_s))
    director.run()
    for _ in range(lifetime_s):
        assert director.kernel.get(entry).timeout_s == PERSISTENCE_S
        director.run(1)
    assert director.kernel.get(entry) is None


def test_template_that_cannot_be_replaced_keeps_its_timeout() -> None:
    director = ConfiguredDirector().open(template())
    director.run(1)
    director.receive(director.record(template(server=SERVER_B)))
    director.run(1)
    director.report(template(timeout_s=60))  # as the kernel does if a template with connections expires
    director.run(2)
    assert director.kernel.get(template()) == template(timeout_s=PERSISTENCE_S)
