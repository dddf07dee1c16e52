"""Tests of the decisions of a gateway that balances services."""

import socket
import zlib
from collections import Counter
from dataclasses import replace

import pytest

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.balancer.forwarding import check_forwarding
from rocinante.agents.balancer.serving import PASSED
from rocinante.agents.conntrack.local_balancer import get_route
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.gateway.buckets import BUCKETS, assign_buckets
from rocinante.agents.gateway.constants import RETURN_PORTS_USED_MAX
from rocinante.agents.gateway.data_plane import list_filters
from rocinante.agents.gateway.entry_filter import EntryFilter, merge_filters
from rocinante.agents.gateway.prerequisites import list_missing_prerequisites
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.gateway.ruleset import build_ruleset, render_changes
from rocinante.flows import TcpState
from tests.support.gateway_plans import plan_service
from tests.unit.agents.gateway.fakes import DEAD_PLAN, FIRST, FRONTEND, PLAN, SECOND, THIRD, FakeKernel, flow


def test_buckets_follow_the_weights() -> None:
    shares = Counter(assign_buckets({FIRST: 1, SECOND: 2, THIRD: 5}))
    assert [8 * shares[backend] / BUCKETS for backend in (FIRST, SECOND, THIRD)] == pytest.approx([1, 2, 5], abs=0.2)


def test_buckets_move_only_to_a_new_backend() -> None:
    before = assign_buckets({FIRST: 1, SECOND: 2})
    after = assign_buckets({THIRD: 1, SECOND: 2, FIRST: 1})
    assert {new for old, new in zip(before, after, strict=True) if old != new} == {THIRD}


def test_gateways_of_all_releases_choose_the_same_backends() -> None:
    plan = {"db": plan_service("tcp", [FRONTEND], {str(FIRST): 1, str(SECOND): 2})}
    chains, maps = build_ruleset(plan)
    assert "jhash ip saddr mod 4096 seed 0x526f6369 map @tcp_ipv4_db" in chains["ipv4_db"][0]
    owners = [
        f"{socket.inet_ntoa(value[:4])} . {int.from_bytes(value[4:6])}" for value in maps["tcp_ipv4_db"].encode_values()
    ]
    elements = ", ".join(f"{bucket} : {owner}" for bucket, owner in enumerate(owners))
    assert zlib.crc32(f"{{ {elements} }}".encode()) == 2290838590


def test_update_contains_only_the_service_that_changed() -> None:
    web = {"web": plan_service("tcp", ["192.0.2.1:443"], {str(FIRST): 1})}
    before = build_ruleset({**PLAN, **web})
    swapped = plan_service("tcp", [FRONTEND], {str(FIRST): 1}, ending=[str(SECOND)])
    assert render_changes(build_ruleset({"db": swapped, **web}), before) == ""
    after = build_ruleset({"db": plan_service("tcp", [FRONTEND], {}, kept=[str(FIRST), str(SECOND)]), **web})
    assert {line.split()[4] for line in render_changes(after, before).splitlines()} == {"ipv4_db", "tcp_ipv4_db"}
    assert render_changes(after, after) == ""


def test_count_includes_only_open_balanced_connections() -> None:
    opened = [flow(FIRST, tcp_state=state) for state in (TcpState.SYN_SENT, TcpState.ESTABLISHED, TcpState.FIN_WAIT)]
    closed = [flow(FIRST, tcp_state=state) for state in (TcpState.TIME_WAIT, TcpState.CLOSE)]
    foreign = [flow(FRONTEND), flow(FIRST, "192.0.2.1:81"), flow(FIRST, protocol=17)]
    kernel = FakeKernel(*opened, *closed, *foreign, flow(THIRD))
    assert kernel.plane.count_connections(PLAN) == {"db": {FIRST: 3, THIRD: 1}}


def test_copies_count_only_after_the_takeover() -> None:
    kernel = FakeKernel(flow(FIRST))
    kernel.gateway.is_active = False
    assert kernel.plane.count_connections(PLAN) == {"db": {}}
    kernel.gateway.is_active = kernel.gateway.is_taking_over = True
    with pytest.raises(DataPlaneError, match="not installed yet"):
        kernel.plane.count_connections(PLAN)
    kernel.gateway.is_taking_over = False
    assert kernel.plane.count_connections(PLAN) == {"db": {FIRST: 1}}


def test_cut_resets_only_the_clients_of_open_connections() -> None:
    others = [flow(FIRST, tcp_state=state) for state in (TcpState.SYN_SENT, TcpState.TIME_WAIT)]
    kernel = FakeKernel(flow(FIRST), flow(SECOND), *others)
    assert kernel.plane.cut(PLAN) == 2
    assert kernel.entries == [flow(SECOND)]
    assert kernel.resets == [flow(FIRST)]


def test_connection_that_is_cut_before_the_first_plan_is_reset_after_it() -> None:
    kernel = FakeKernel()
    kernel.plane.reset_connections([flow(FIRST), flow(FIRST, "192.0.2.1:81")])
    assert not kernel.resets
    for _ in range(2):
        kernel.plane.apply(PLAN)
    assert kernel.resets == [flow(FIRST)]


def test_standby_cuts_its_copies_without_resets() -> None:
    kernel = FakeKernel(flow(FIRST))
    kernel.gateway.is_active = False
    kernel.plane.cut(PLAN)
    assert not kernel.entries
    assert not kernel.resets


def test_cut_from_the_cluster_resets_only_the_clients_of_a_frontend() -> None:
    kernel = FakeKernel()
    kernel.plane.apply(PLAN)
    kernel.plane.reset_connections([flow(SECOND), flow(SECOND, "192.0.2.1:81")])
    assert kernel.resets == [flow(SECOND)]


def test_extra_port_is_not_cut_while_its_host_has_a_usable_backend() -> None:
    service = plan_service("udp", [FRONTEND], {"10.0.0.1:8001": 1}, ending=[str(FIRST), str(SECOND)], extra_ports=(9,))
    targets = {(item.target_address, item.target_port) for item in list_filters({"vpn": service})}
    assert targets == {tuple(FIRST), tuple(SECOND), (SECOND.address, 9)}


def test_unbalanced_entries_are_deleted_whenever_rules_were_missing() -> None:
    unanswered = flow(FRONTEND, status=8, tcp_state=TcpState.SYN_SENT)
    staying = [flow(FRONTEND), flow(SECOND, status=8)]
    kernel = FakeKernel(unanswered, *staying)
    kernel.plane.apply(PLAN)
    assert kernel.entries == staying
    kernel.entries.append(unanswered)
    kernel.was_lost = True
    kernel.plane.apply(PLAN)
    assert kernel.entries == staying


def test_kernel_filter_has_common_fields_and_no_ipv6_address() -> None:
    ipv4 = EntryFilter(6, bytes(4), 80, FIRST.address, 8000)
    ipv6 = EntryFilter(6, bytes(16), 80, bytes(16), 8000)
    assert list(merge_filters([ipv4, ipv4._replace(port=81, target_address=SECOND.address), ipv6])) == [
        (socket.AF_INET, EntryFilter(6, bytes(4), 0, b"", 8000)),
        (socket.AF_INET6, EntryFilter(6, b"", 80, b"", 8000)),
    ]


def test_backend_must_differ_from_the_listen_address() -> None:
    plane = FakeKernel().plane
    assert "cannot be both" in plane.explain_unsupported(plan_service("tcp", [FRONTEND], {FRONTEND: 1}).config)
    assert plane.explain_unsupported(PLAN["db"].config) == ""


def test_prerequisites_name_their_remedy() -> None:
    ipv4, ipv6 = bytes(4), bytes(16)
    scope = ReplicationScope(local_addresses=frozenset({ipv6}))
    assert not list(list_missing_prerequisites([ipv6], scope, lacks_resets=False))
    address, resets = list_missing_prerequisites([ipv4, ipv6], scope, lacks_resets=True)
    assert "0.0.0.0 is neither" in address
    assert "CAP_NET_RAW" in resets
    assert check_forwarding([ipv6], (6).__eq__) == PASSED
    assert "net.ipv6.conf.all.forwarding=1" in check_forwarding([ipv4, ipv6], (4).__eq__).reason


def test_exhausted_ports_are_named_and_closed_connections_count(monkeypatch: pytest.MonkeyPatch) -> None:
    own, other = bytes((10, 255, 0, 1)), bytes((10, 255, 0, 2))
    entries = [flow(SECOND, reply_destination=own, tcp_state=TcpState.TIME_WAIT), flow(THIRD, reply_destination=other)]
    kernel = FakeKernel(*entries * RETURN_PORTS_USED_MAX)
    kernel.plane.set_return_paths(ReturnPaths(frozenset({own}), frozenset({other})))
    kernel.plane.apply(PLAN)
    kernel.plane.count_connections(PLAN)
    assert kernel.plane.used_return_addresses == {own, other}
    assert f"exhausted for the backend {SECOND}" in kernel.plane.return_ports.problem
    monkeypatch.setattr(kernel.plane.return_ports, "needs_count", lambda *_: True)
    kernel.entries = entries
    kernel.plane.count_connections(PLAN)
    assert not kernel.plane.return_ports.problem


@pytest.mark.parametrize(("address", "cause"), [(FIRST.address, "is also the"), (bytes(16), "of its address family")])
def test_service_must_fit_the_return_address(address: bytes, cause: str) -> None:
    plane = FakeKernel().plane
    plane.set_return_paths(ReturnPaths(frozenset({address})))
    assert cause in plane.explain_unsupported(PLAN["db"].config)


def scan(kernel: FakeKernel, during_scan=lambda: None) -> None:
    tally = kernel.plane.observe_scan()
    tally.add(kernel.entries)
    during_scan()
    kernel.plane.finish_scan(tally)


def test_scan_of_the_replication_serves_as_one_count() -> None:
    kernel = FakeKernel(flow(SECOND), flow(SECOND, tcp_state=TcpState.CLOSE), flow(SECOND, "192.0.2.1:81"))
    kernel.plane.apply(PLAN)
    scan(kernel, lambda: kernel.plane.take_scanned_counts(PLAN) and pytest.fail("the scan is incomplete"))
    assert kernel.plane.take_scanned_counts(PLAN) == {"db": {SECOND: 1}}
    assert kernel.plane.take_scanned_counts(PLAN) is None


@pytest.mark.parametrize("operation", ["apply", "cut", "count_connections"])
def test_scan_that_began_before_an_operation_is_not_counted(operation) -> None:
    kernel = FakeKernel(flow(FIRST))
    kernel.plane.apply(PLAN)
    scan(kernel, lambda: getattr(kernel.plane, operation)(PLAN))
    assert kernel.plane.take_scanned_counts(PLAN) is None
    scan(kernel)
    getattr(kernel.plane, operation)(PLAN)
    assert kernel.plane.take_scanned_counts(PLAN) is None


def test_scan_is_not_counted_during_a_takeover() -> None:
    kernel = FakeKernel(flow(SECOND))
    kernel.plane.apply(PLAN)
    scan(kernel)
    kernel.gateway.is_taking_over = True
    assert kernel.plane.take_scanned_counts(PLAN) is None
    assert kernel.plane.observe_scan() is None


@pytest.mark.parametrize(("protocol", "number", "target"), [("tcp", 6, SECOND), ("udp", 17, FRONTEND)])
def test_ending_routes_have_the_commands_for_tcp_and_the_unbalanced_udp_flows(protocol, number, target) -> None:
    service = plan_service(protocol, [FRONTEND], {str(THIRD): 1}, kept=[str(FIRST)], ending=[str(SECOND)])
    plane = FakeKernel().plane
    plane.apply({"dns": replace(service, dead=frozenset({FIRST}))})
    assert plane.ending_routes == {get_route(flow(target, protocol=number))}


@pytest.mark.parametrize("is_active", [True, False])
def test_stalled_connection_is_cut_only_if_its_backend_is_dead(is_active: bool) -> None:
    kernel = FakeKernel(flow(FIRST), flow(SECOND))
    kernel.gateway.is_active = is_active
    kernel.plane.apply(DEAD_PLAN)
    kernel.plane.cut_stalled(kernel.entries)
    assert kernel.resets == [flow(FIRST)] * is_active
    assert kernel.entries == [flow(FIRST)] * (not is_active) + [flow(SECOND)]


def test_idle_time_is_the_shortest_of_a_backends_open_connections() -> None:
    """`FakeGateway` takes the source port for the idle time."""
    others = flow(FIRST, source_port=1, tcp_state=TcpState.TIME_WAIT), flow(SECOND, source_port=2)
    kernel = FakeKernel(*(flow(FIRST, source_port=idle_s) for idle_s in (700, 90, 300)), *others)
    kernel.plane.apply(DEAD_PLAN)
    kernel.plane.count_connections(DEAD_PLAN)
    assert kernel.plane.idle_times == {"db": {FIRST: 90}}
