"""How a director ends the connections of real servers that are disabled or dead."""

from __future__ import annotations

from socket import inet_aton

import pytest

from rocinante.agents.ipvs.constants import ENDED_LIFETIME_MS
from rocinante.agents.ipvs.record_conversion import to_ended_value
from rocinante.agents.ipvs.services import RealServer, ServerLoad, Services
from rocinante.flows import TcpState
from rocinante.flows.value import unpack_record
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

ENDING = frozenset(RealServer((protocol, inet_aton(VIP), 80), inet_aton(SERVER_A), 8080) for protocol in (TCP, UDP))


def build_director(*, local: tuple[KernelEntry, ...] = (), remote: tuple[KernelEntry, ...] = ()) -> Director:
    director = Director()
    for entry in local:
        director.report(entry)
    for entry in remote:
        director.receive(director.record(entry))
    director.run(5)
    director.write()
    return director


def end(director: Director, *, is_active: bool = True) -> Director:
    director.table.set_ending_servers(ENDING, is_active=is_active)
    director.run()
    return director


@pytest.mark.parametrize("is_active", [True, False])
@pytest.mark.parametrize("origin", ["local", "remote"])
def test_connections_of_ending_server_leave_kernel(origin: str, *, is_active: bool) -> None:
    director = end(build_director(**{origin: (connection(), udp_flow())}), is_active=is_active)
    closed = director.kernel.get(connection())
    assert closed is not None
    assert (closed.server, closed.state) == ("0.0.0.0", CLOSE)
    director.run(1)
    assert director.kernel.get(udp_flow()) is None


def configure(director: Director, weights: dict[str, int]) -> Director:
    service = UDP, inet_aton(VIP), 80
    loads = {RealServer(service, inet_aton(host), 8080): ServerLoad(weight, 0, 0) for host, weight in weights.items()}
    director.table.services = Services({service: {server[1:]: NAT for server in loads}}, loads=loads)
    return director


def test_udp_flow_that_kernel_drops_is_not_brought_back() -> None:
    director = configure(build_director(local=(udp_flow(1),)), {SERVER_A: 1, SERVER_B: 1})
    director.kernel.received.clear()
    configure(end(director), {SERVER_B: 1}).report(udp_flow(2))
    director.run()
    assert director.kernel.received == []
    assert len(director.write()) == 2


def test_busy_udp_flow_of_server_that_kernel_lacks_is_moved() -> None:
    drained = {f"10.1.0.{number}": 0 for number in range(30, 40)}
    director = end(configure(Director(), {SERVER_B: 1, **drained}))
    director.report(udp_flow())
    director.run(2)
    assert director.server(udp_flow()) == SERVER_B


def test_other_entries_stay() -> None:
    others = connection(1, server=SERVER_B), connection(2, virtual_port=81), connection(3, server_port=81), template()
    director = end(build_director(local=others))
    assert [director.kernel.get(entry) for entry in others] == list(others)
    assert director.write() == []


def test_active_director_ends_local_and_remote_records_once() -> None:
    director = end(build_director(local=(connection(),), remote=(udp_flow(),)))
    records = [unpack_record(*pair) for pair in director.write()]
    assert {record.tcp_state for record in records} == {TcpState.CLOSE, TcpState.NONE}
    assert {record.deadline_ms - record.updated_ms for record in records} == {ENDED_LIFETIME_MS}
    director.table.set_ending_servers(ENDING, is_active=False)
    assert end(director).write() == []


def test_standby_ends_records_only_when_it_takes_over() -> None:
    director = end(build_director(local=(connection(1),), remote=(connection(2),)), is_active=False)
    assert director.write() == []
    assert len(end(director).write()) == 2


def test_records_of_ending_server_are_not_installed() -> None:
    director = end(Director(), is_active=False)
    key, value = director.record(udp_flow(2))
    director.receive(director.record(udp_flow(1)))
    director.receive((key, to_ended_value(value, director.now_ms, ENDED_LIFETIME_MS)))
    director.run()
    assert director.server(udp_flow(1)) is None
    assert director.server(udp_flow(2)) is None


def test_late_report_of_ending_server_is_ended() -> None:
    director = end(Director())
    director.report(connection())
    director.run()
    assert director.server(connection()) == "0.0.0.0"
    assert [unpack_record(*pair).tcp_state for pair in director.write()] == [TcpState.CLOSE]


def test_flow_that_has_moved_is_left_alone() -> None:
    director = end(Director())
    director.report(udp_flow())
    director.report(udp_flow(server=SERVER_B))
    director.run(2)
    assert director.server(udp_flow()) == SERVER_B
    director.report(connection())
    director.report(connection(server=SERVER_B))
    director.run()
    assert director.server(connection()) == SERVER_B


def test_records_are_installed_again_after_server_is_enabled() -> None:
    director = end(Director())
    director.table.set_ending_servers(frozenset(), is_active=True)
    director.receive(director.record(connection()))
    director.run()
    assert director.server(connection()) == SERVER_A
