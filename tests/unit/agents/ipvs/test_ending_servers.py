"""How a director ends the connections of real servers that are disabled or dead."""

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


def end(director: Director, *, is_active: bool = True, is_disabled: bool = False) -> Director:
    director.table.set_ending_servers(ENDING, is_active=is_active, commanded=ENDING if is_disabled else frozenset())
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


def test_active_director_ends_local_and_remote_records_of_disabled_server_once() -> None:
    director = end(build_director(local=(connection(),), remote=(udp_flow(),)), is_disabled=True)
    records = [unpack_record(*pair) for pair in director.write()]
    assert {record.tcp_state for record in records} == {TcpState.CLOSE, TcpState.NONE}
    assert {record.deadline_ms - record.updated_ms for record in records} == {ENDED_LIFETIME_MS}
    director.table.set_ending_servers(ENDING, is_active=False)
    assert end(director, is_disabled=True).write() == []


@pytest.mark.parametrize("is_disabled", [True, False])
def test_standby_ends_records_only_when_it_takes_over(*, is_disabled: bool) -> None:
    director = build_director(local=(connection(1),), remote=(connection(2),))
    assert end(director, is_active=False, is_disabled=is_disabled).write() == []
    assert len(end(director, is_disabled=is_disabled).write()) == 1 + is_disabled


def test_director_with_only_a_copy_ends_no_record() -> None:
    """With ECMP or anycast, it holds the address too."""
    director = end(build_director(remote=(connection(1), udp_flow(2))))
    director.receive(director.record(connection(3)))
    director.run(5)
    assert director.write() == []


def test_restarted_agent_does_not_take_a_copy_for_its_own_connection() -> None:
    director = Director()
    director.receive(director.record(connection(timeout_s=900), refresh_s=0))
    director.scan(connection(timeout_s=901), began_here=False)
    assert end(director).write() == []


def test_copies_are_ended_when_their_dead_server_is_disabled() -> None:
    director = end(build_director(remote=(connection(),)))
    assert len(end(director, is_disabled=True).write()) == 1


def test_copies_of_a_lost_director_expire_on_time() -> None:
    director = end(build_director(remote=(connection(timeout_s=900),)))
    director.table.start_sweep()
    director.table.sweep(100, director.now_ms + 960_000)
    assert not director.table.remote


@pytest.mark.parametrize("origin", ["local", "remote"])
def test_copies_return_to_kernel_when_server_recovers(origin: str) -> None:
    director = configure(build_director(**{origin: (udp_flow(),)}), {})
    end(director, is_active=origin == "remote").run(5)
    assert director.server(udp_flow()) is None
    director.table.set_ending_servers(frozenset(), is_active=origin == "remote")
    director.run(5)
    assert director.server(udp_flow()) == SERVER_A


def receive_end(director: Director, entry: KernelEntry) -> None:
    key, value = director.record(entry)
    director.receive((key, to_ended_value(value, director.now_ms, ENDED_LIFETIME_MS)))


def build_carrier(entry: KernelEntry, *, is_active: bool = True) -> Director:
    director = build_director(local=(entry,))
    director.table.set_ending_servers(frozenset(), is_active=is_active)
    return director


@pytest.mark.parametrize("entry", [connection(), udp_flow()])
def test_carrier_keeps_and_rewrites_connection_that_another_director_has_ended(entry: KernelEntry) -> None:
    carrier, other = build_carrier(entry), Director()
    other.now_ms = carrier.now_ms
    receive_end(carrier, entry)
    receive_end(other, entry)
    carrier.run(15)
    assert carrier.kernel.get(entry) == entry
    assert carrier.write() == []
    carrier.table.start_sweep()
    (pair,) = carrier.write()
    other.receive(pair)
    other.run(15)
    assert other.server(entry) == SERVER_A


def test_former_carrier_accepts_the_end_of_its_connection() -> None:
    director = build_carrier(connection(), is_active=False)
    receive_end(director, connection())
    director.run(15)
    assert director.server(connection()) is None


def test_carrier_accepts_a_close_that_another_kernel_has_seen() -> None:
    director = build_carrier(connection())
    director.receive(director.record(connection(state=CLOSE, timeout_s=10)))
    director.run(25)
    assert director.server(connection()) is None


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
