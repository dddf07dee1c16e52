"""Tests how a drain counts the flows of conntrack gateways and IPVS directors."""

from dataclasses import replace

import pytest

from rocinante.backends.records import CONNTRACK_AGENT, IPVS_AGENT, PYTHON_BALANCER, parse_backend_address
from rocinante.flows import FlowFlag, FlowRecord, FlowTuple, TcpState
from rocinante.flows.extensions import ExtensionKind, pack_extensions
from rocinante.flows.key import zone_for_group
from rocinante.formats.backends import BackendState, BackendUsage
from tests.unit.server.monitoring.fleet import IDLE, Fleet
from tests.unit.server.monitoring.status_records import START_MS, A, B, StatusNode
from tests.unit.state.link_helpers import import_changes, new_cluster, put, put_changes

V6 = "[2001:db8:1::1]:80"
HELPER = pack_extensions({ExtensionKind.HELPER: b"ftp"})
CUT = pack_extensions({ExtensionKind.CUT: bytes(8)})
DEADLINE_MS = START_MS + 600_000


def gateway_flow(number=1, backend=A, protocol="tcp", **fields):
    client, frontend = ("[2001:db8::7]", "[2001:db8::1]:80") if "[" in backend else ("192.0.2.7", "192.0.2.1:80")
    record = FlowRecord(
        FlowTuple.from_text(protocol, f"{client}:{number}", frontend),
        reply=FlowTuple.from_text(protocol, backend, f"{client}:{number}"),
        backend=parse_backend_address(backend),
        flags=FlowFlag.NAT_DST,
        tcp_state=TcpState.ESTABLISHED if protocol == "tcp" else TcpState.NONE,
        deadline_ms=DEADLINE_MS,
    )
    return replace(record, **fields)


def director_flow(number=1, backend=A, protocol="tcp", **fields):
    record = gateway_flow(number, backend, protocol)
    original = record.original._replace(zone=zone_for_group("ipvs"))
    return replace(record, **{"original": original, "reply": None, "flags": FlowFlag(0)} | fields)


def template(port=80):
    return replace(director_flow(0, tcp_state=TcpState.NONE), backend=parse_backend_address(A)._replace(port=port))


def assignment(number=1):
    return gateway_flow(number, reply=None, flags=FlowFlag(0), tcp_state=TcpState.NONE)


@pytest.fixture
def fleet():
    fleet = Fleet()
    fleet.change(BackendState.DRAINING)
    fleet.confirm(1)
    assert fleet.is_safe()
    return fleet


@pytest.mark.parametrize("state", [BackendState.DRAINING, BackendState.DISABLED])
@pytest.mark.parametrize("make_flow", [gateway_flow, director_flow])
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_flow_blocks_a_drain_without_a_report_of_its_agent(fleet, state, make_flow, protocol):
    fleet.change(state)
    fleet.confirm(1)
    fleet.put([make_flow(1, protocol=protocol), make_flow(2, B, protocol)])
    backend = fleet.get_backend()
    assert not backend.safe_to_stop
    assert (backend.sessions, backend.connections) == (0, 1)
    assert backend.remaining == (BackendUsage("flows of dc1", connections=1),)
    fleet.now_s += 600
    fleet.confirm(1)
    assert fleet.is_safe()


@pytest.mark.parametrize("address", [A, V6])
@pytest.mark.parametrize("data", [b"", HELPER])
@pytest.mark.parametrize("fields", [{}, {"backend": None}], ids=["current", "0.7.0"])
def test_flow_counts_in_every_layout_without_any_balancer(address, data, fields):
    node = StatusNode()
    node.set_state(address, BackendState.DRAINING)
    others = "10.0.0.1:81", "10.0.0.2:80", "[2001:db8:2::1]:80", "[2001:db8:1::2]:80", "[a00:1::]:80", "[::a00:1]:80"
    for number, backend in enumerate([address, address, *others], 1):
        node.put([replace(gateway_flow(number, backend, application_data=data), **fields)])
    assert node.get_backend(address).connections == 2


def test_flow_to_a_backend_of_the_other_family_counts(fleet):
    fleet.put([replace(director_flow(1, V6), backend=parse_backend_address(A))])
    assert fleet.get_backend().connections == 1


@pytest.mark.parametrize(
    ("flow", "is_open"),
    [
        (gateway_flow(tcp_state=TcpState.SYN_SENT), True),
        (gateway_flow(tcp_state=TcpState.FIN_WAIT), True),
        (gateway_flow(tcp_state=TcpState.CLOSE_WAIT), True),
        (gateway_flow(tcp_state=TcpState.TIME_WAIT), False),
        (gateway_flow(tcp_state=TcpState.CLOSE, application_data=HELPER), False),
        (director_flow(tcp_state=TcpState.FIN_WAIT, flags=FlowFlag.NAT_DST), True),
        (director_flow(tcp_state=TcpState.FIN_WAIT), False),
        (director_flow(protocol="udp", application_data=CUT), False),
        (replace(gateway_flow(flags=FlowFlag.NAT_SRC), backend=None), False),
    ],
)
def test_only_an_open_connection_blocks_a_drain(fleet, flow, is_open):
    fleet.put([flow])
    assert fleet.is_safe() is not is_open


def test_flow_of_two_datacenters_counts_by_its_newest_record():
    cluster = new_cluster()
    import_changes(cluster, put_changes(*(gateway_flow(number, updated_ms=1) for number in (1, 2, 3))))
    put(cluster, "dc2", gateway_flow(1, updated_ms=2), gateway_flow(2, updated_ms=2, tcp_state=TcpState.CLOSE))
    groups = cluster.machine.count_backend_flows([parse_backend_address(A)], START_MS)
    assert sorted((group.origin, group.flows) for group in groups) == [("dc1", 1), ("dc2", 1)]


def test_excluded_datacenter_keeps_its_flows(fleet):
    """A gateway that takes over an idle connection does not rewrite its record."""
    fleet.put([gateway_flow()], "dc2")
    fleet.confirm(2, origin="dc2")
    assert not fleet.is_safe("dc2")


@pytest.mark.parametrize("kind", [CONNTRACK_AGENT, IPVS_AGENT])
@pytest.mark.parametrize(("reported", "expected"), [((3, 3), 3), ((0, 5), 5), ((1, 2), 3), ((0, 0), 3)])
def test_reports_and_flows_count_a_connection_once(fleet, kind, reported, expected):
    fleet.put([gateway_flow(number) for number in (1, 2, 3)])
    for instance, count in enumerate(reported, 2):
        fleet.confirm(instance, IDLE._replace(connections=count), kind=kind)
    fleet.confirm(1, IDLE._replace(connections=10), host="lb2")
    assert fleet.get_backend().connections == 10 + expected


@pytest.mark.parametrize(("flows", "expected_ms"), [(3, 750_000), (4, None)])
def test_flows_that_no_report_describes_are_never_idle(fleet, flows, expected_ms):
    fleet.confirm(2, IDLE._replace(connections=3, idle_s=750), kind=CONNTRACK_AGENT)
    fleet.put([gateway_flow(number + 1) for number in range(flows)])
    assert fleet.get_backend().idle_ms == expected_ms


def test_report_blocks_a_drain_without_flows(fleet):
    fleet.confirm(2, IDLE._replace(connections=1), kind=CONNTRACK_AGENT)
    assert fleet.get_backend().remaining == (BackendUsage("conntrack agent on lb2 in dc1, pid 2", connections=1),)
    assert not fleet.is_safe()


@pytest.mark.parametrize("port", [80, 0])
def test_template_is_a_session(fleet, port):
    fleet.put([template(port)])
    backend = fleet.get_backend()
    assert not backend.safe_to_stop
    assert (backend.sessions, backend.connections) == (1, 0)
    assert backend.earliest_end_ms == DEADLINE_MS
    fleet.change(BackendState.DISABLED)
    fleet.confirm(1)
    assert fleet.is_safe()


def test_assignment_is_a_session_only_with_a_python_balancer(fleet):
    fleet.put([assignment(1), gateway_flow(2)])
    backend = fleet.get_backend()
    assert (backend.sessions, backend.connections) == (0, 1)
    fleet.confirm(2, kind=PYTHON_BALANCER)
    backend = fleet.get_backend()
    assert (backend.sessions, backend.connections) == (1, 1)


# --- the cost


@pytest.fixture
def scans(fleet, monkeypatch):
    """The backends of each scan, on a node whose table is large enough for a pause of 12 s."""
    scans = []
    count = fleet.state.count_backend_flows
    monkeypatch.setattr(fleet.state, "count_flow_rows", lambda: 6_100_000)
    monkeypatch.setattr(
        fleet.state, "count_backend_flows", lambda items, now_ms: scans.append(list(items)) or count(items, now_ms)
    )
    return scans


def test_backends_in_service_cause_no_scan(fleet, scans):
    fleet.directory.list_services(counts_sessions=True)
    assert scans == [[A]]
    fleet.change(BackendState.ENABLED)
    fleet.directory.list_services(counts_sessions=True)
    assert scans == [[A]]


def test_count_is_reused_while_connections_remain(fleet, scans):
    fleet.put([gateway_flow()])
    assert not fleet.is_safe()
    fleet.put([gateway_flow(tcp_state=TcpState.CLOSE)])
    fleet.now_s += 11
    assert not fleet.is_safe()
    assert len(scans) == 1
    fleet.now_s += 1
    assert fleet.is_safe()


@pytest.mark.usefixtures("scans")
def test_empty_count_is_never_reused(fleet):
    assert fleet.is_safe()
    fleet.put([gateway_flow()])
    assert not fleet.is_safe()
