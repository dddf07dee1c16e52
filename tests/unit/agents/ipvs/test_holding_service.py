"""How a director keeps the TCP connections of a dead real server."""

from socket import inet_aton

import pytest

from rocinante.agents.ipvs.holding_service import compute_holding_mark
from rocinante.agents.ipvs.record_conversion import entries_to_records
from rocinante.agents.ipvs.server_changes import ServerChangeTracker
from rocinante.agents.ipvs.services import RealServer, ServerLoad, Services
from rocinante.agents.ipvs.sync_protocol import decode_datagram
from tests.support.ipvs_kernel import (
    CLOSE,
    FIN_WAIT,
    INACTIVE,
    NAT,
    SERVER_A,
    SERVER_B,
    TCP,
    VIP,
    build_datagram,
    connection,
    template,
)
from tests.unit.agents.ipvs.director import Director

SERVICE = TCP, inet_aton(VIP), 80
SERVER = RealServer(SERVICE, inet_aton(SERVER_A), 8080)
DEAD = frozenset({SERVER})
MARK = 0x4E1FC5CB
"""Directors of different releases must agree on it."""


class HoldingDirector(Director):
    def __init__(self) -> None:
        super().__init__()
        self._tracker = ServerChangeTracker(self.table)
        self.configure(in_frontend=True)

    def configure(self, *, in_frontend: bool, in_holding: bool = True) -> None:
        methods = {SERVICE: {SERVER[1:]: NAT} if in_frontend else {}}
        services = Services(methods, holding_loads={SERVER: ServerLoad(0, 0, 0)} if in_holding else {})
        self._tracker.update(services, self.now_ms, refresh_s=60, is_active=True, drops_entries=True)

    def fail(self) -> None:
        self.run(5)
        self.write()
        self.table.set_dead_servers(DEAD)
        self.run()

    def is_held(self, entry) -> bool:
        found = self.kernel.get(entry)
        return found is not None and found._replace(timeout_s=entry.timeout_s) == entry._replace(mark=MARK)


@pytest.fixture
def director() -> HoldingDirector:
    return HoldingDirector()


def test_mark_is_stable() -> None:
    assert compute_holding_mark(SERVICE) == MARK


@pytest.mark.parametrize("entry", [connection(), connection(state=FIN_WAIT, flags=INACTIVE)])
@pytest.mark.parametrize("is_local", [True, False])
def test_connection_of_dead_server_is_held(director, entry, is_local) -> None:
    director.report(entry) if is_local else director.receive(director.record(entry))
    director.fail()
    assert director.is_held(entry)
    assert director.write() == []


def test_other_entries_are_left_alone(director) -> None:
    others = (
        connection(1, server=SERVER_B),
        connection(2, virtual_port=81),
        connection(3, server_port=81),
        connection(4, state=CLOSE),
        template(),
    )
    for _ in range(2):
        for entry in others:
            director.report(entry)
        director.fail()
    assert director.kernel.received == []


def test_connection_that_is_reported_late_is_held_once(director) -> None:
    director.fail()
    director.report(connection())
    director.run()
    assert director.is_held(connection())
    director.kernel.received.clear()
    director.report(connection(mark=MARK))
    director.run()
    assert director.kernel.received == []


def test_copy_that_arrives_late_is_held(director) -> None:
    director.fail()
    director.receive(director.record(connection()))
    director.run(5)
    assert director.is_held(connection())


@pytest.mark.parametrize("entry", [connection(virtual_port=81), connection(state=CLOSE, flags=INACTIVE)])
def test_copy_that_needs_no_holding_is_installed_unchanged(director, entry) -> None:
    director.fail()
    director.receive(director.record(entry))
    director.run()
    assert [(item.server_port, item.mark) for item in director.kernel.received] == [(8080, 0)]


def test_placeholder_is_not_shared() -> None:
    assert entries_to_records(decode_datagram(build_datagram([connection(server_port=0)])), 7, 0, 60) == []


def test_server_counts_as_held_after_its_last_burst(director) -> None:
    for number in range(15):
        director.report(connection(number, state=FIN_WAIT))
    for _ in range(2):
        director.table.set_dead_servers(DEAD)
        assert not director.table.held_servers
        assert len(director.table.take_entries(30, director.now_ms, is_scanning=True)[1]) == 30
        assert not director.table.held_servers
        director.run()
        assert director.table.held_servers == DEAD
        director.table.set_dead_servers(frozenset())


def test_records_end_only_when_server_leaves_holding_service(director) -> None:
    director.report(connection())
    director.fail()
    for in_holding, ended in ((True, 0), (False, 1)):
        for _ in range(15):
            director.configure(in_frontend=False, in_holding=in_holding)
            director.run(1)
        assert len(director.write()) == ended


def test_held_connection_is_restored_after_keepalived_restarts(director) -> None:
    director.report(connection())
    director.fail()
    director.configure(in_frontend=False, in_holding=False)
    director.kernel.clear()
    director.configure(in_frontend=False)
    director.run()
    assert director.is_held(connection())


def test_template_returns_when_server_recovers(director) -> None:
    director.report(template())
    director.fail()
    director.configure(in_frontend=False)
    director.kernel.clear()
    director.table.set_dead_servers(frozenset())
    director.configure(in_frontend=True)
    director.run()
    assert director.server(template()) == SERVER_A
