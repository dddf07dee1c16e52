"""Tests of `ReplicationScope`, which excludes connections that no other gateway could continue, and of static address
detection, the cluster probe and incomplete events."""

from concurrent.futures import Future
from typing import cast

import pytest

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.replication_scope import ReplicationScope, VirtualAddressTracker
from rocinante.agents.constants import PROBE_INTERVAL_S, PROBE_TIMEOUT_S
from rocinante.agents.probe import ClusterProbe
from rocinante.client import FlowLookupResult
from rocinante.errors import Unavailable
from rocinante.flows import parse_address
from rocinante.pb.v1 import flow_pb2
from tests.support.conntrack_entries import entry
from tests.unit.agents.conntrack.fakes import FakeGateway, FakeKernel

LOCAL_ADDRESS, VIRTUAL_ADDRESS = (parse_address(f"198.51.100.{item}", "") for item in (11, 1))


def make_scope(*, is_static: bool = True) -> ReplicationScope:
    """Returns the scope of a standby gateway that has an address of its own."""
    result = ReplicationScope(frozenset({VIRTUAL_ADDRESS}))
    result.set_addresses(frozenset({LOCAL_ADDRESS}), frozenset({LOCAL_ADDRESS}) if is_static else frozenset())
    return result


FORWARDED = entry()
LOCAL_CONNECTIONS = {
    "outgoing": FORWARDED._replace(source=LOCAL_ADDRESS),
    "incoming": FORWARDED._replace(destination=LOCAL_ADDRESS, reply_source=LOCAL_ADDRESS),
    "container": FORWARDED._replace(reply_destination=LOCAL_ADDRESS),
}


@pytest.mark.parametrize(
    ("connection", "is_installed"), [*((item, False) for item in LOCAL_CONNECTIONS.values()), (FORWARDED, True)]
)
def test_gateway_never_installs_its_own_connections(connection: ConntrackEntry, is_installed: bool) -> None:
    """Another gateway forwards the connection and has written it."""
    first, second, kernel = FakeGateway(), FakeGateway(make_scope()), FakeKernel()
    first.replicate_to(second, connection)
    flow_installer = FlowInstaller(
        second.local_flows,
        cast(CtnetlinkClient, kernel),
        cast(CtnetlinkClient, kernel),
    )
    flow_installer.start_bulk_install()
    while flow_installer.is_busy:
        flow_installer.run_step()
    assert [method for method, _ in kernel.calls] == ["create"] * is_installed


@pytest.mark.parametrize("connection", LOCAL_CONNECTIONS.values(), ids=LOCAL_CONNECTIONS)
def test_install_never_replaces_local_connection(connection: ConntrackEntry) -> None:
    """Both connections use the same translated port."""
    first, second, kernel = FakeGateway(), FakeGateway(make_scope()), FakeKernel(connection)
    first.replicate_to(second, FORWARDED)
    flow_installer = FlowInstaller(
        second.local_flows,
        cast(CtnetlinkClient, kernel),
        cast(CtnetlinkClient, kernel),
    )
    flow_installer.start_bulk_install()
    while flow_installer.is_busy:
        flow_installer.run_step()
    assert [method for method, _ in kernel.calls] == ["create"]


@pytest.mark.parametrize("connection", LOCAL_CONNECTIONS.values(), ids=LOCAL_CONNECTIONS)
def test_deleting_host_local_connection_is_not_replicated(connection: ConntrackEntry) -> None:
    first, second = FakeGateway(), FakeGateway(make_scope())
    first.replicate_to(second, connection)
    second.local_flows.on_destroy(connection, deleter_port=77)
    second.scan()
    assert not second.flush()


class FakeAddressMonitor:
    """A fake `AddressMonitor`. `ages` maps each address to the seconds since it was added."""

    removed: frozenset[bytes] = frozenset()

    def __init__(self, ages: dict[bytes, float]) -> None:
        self.ages, self.current = ages, frozenset(ages)

    def fileno(self) -> int:
        return -1

    def read(self) -> None:
        self.current = frozenset(self.ages)

    def get_age_s(self, addresses: frozenset[bytes]) -> float:
        return min(self.ages[item] for item in addresses & self.current)

    def close(self) -> None: ...


@pytest.mark.parametrize(
    ("ages", "at_start", "is_static"),
    [
        ({LOCAL_ADDRESS: 0.5}, True, True),
        ({LOCAL_ADDRESS: 0.5}, False, False),
        ({LOCAL_ADDRESS: 60.0}, False, True),
        ({LOCAL_ADDRESS: 60.0, VIRTUAL_ADDRESS: 5.0}, True, True),
        ({LOCAL_ADDRESS: 60.5, VIRTUAL_ADDRESS: 60.0}, True, False),
        ({LOCAL_ADDRESS: 5.0, VIRTUAL_ADDRESS: 60.0}, False, False),
    ],
)
def test_address_is_static_unless_added_together_with_virtual_ip(
    ages: dict[bytes, float], at_start: bool, is_static: bool
) -> None:
    scope_under_test = ReplicationScope(frozenset({VIRTUAL_ADDRESS}))
    tracker = VirtualAddressTracker(scope_under_test, FakeAddressMonitor(ages))
    tracker.refresh(1_000.0)
    assert tracker.detect_static_addresses(1_000.0, at_start=at_start) == is_static
    assert scope_under_test.static_addresses == frozenset({LOCAL_ADDRESS} if is_static else ())


def test_address_is_static_only_after_delay_following_virtual_ip_removal() -> None:
    """The operator has configured only one of two addresses that move together."""
    scope_under_test, ages = (
        ReplicationScope(frozenset({VIRTUAL_ADDRESS})),
        {LOCAL_ADDRESS: 60.0, VIRTUAL_ADDRESS: 60.0},
    )
    tracker = VirtualAddressTracker(scope_under_test, FakeAddressMonitor(ages))
    tracker.refresh(1_000.0)
    del ages[VIRTUAL_ADDRESS]
    tracker.refresh(1_010.0)
    assert not tracker.detect_static_addresses(1_010.1)
    assert tracker.detect_static_addresses(1_030.0)


def test_probe_detects_unresponsive_cluster() -> None:
    lookups: list[Future[FlowLookupResult]] = []

    def look_up(_keys: object) -> Future[FlowLookupResult]:
        lookups.append(Future())
        return lookups[-1]

    probe = ClusterProbe(look_up, HostClock(), 0.0)
    probe.poll(PROBE_INTERVAL_S)
    lookups[0].set_result(FlowLookupResult(flow_pb2.PackedFlows(), 0, 0, 0))
    probe.poll(2 * PROBE_INTERVAL_S)
    assert not probe.is_unresponsive(2 * PROBE_INTERVAL_S + PROBE_TIMEOUT_S)
    lookups[1].set_exception(Unavailable("away"))
    probe.poll(3 * PROBE_INTERVAL_S)
    assert probe.is_unresponsive(2 * PROBE_INTERVAL_S + PROBE_TIMEOUT_S + 0.1)


@pytest.mark.parametrize("default_timeout_s", [0xFFFF_FFFF, 432_000])
def test_connmark_event_with_short_timeout_does_not_shorten_flow_expiry(default_timeout_s: int) -> None:
    gateway = FakeGateway()
    gateway.local_flows._default_timeouts_s = [default_timeout_s] * 512
    gateway.local_flows.on_entry(entry(timeout_s=432_000))
    (before,) = gateway.flush()
    gateway.local_flows.table.now_ms += 1_000
    gateway.local_flows.on_entry(entry(timeout_s=300, mark=7, tcp_state=NO_STATE))
    (marked,) = gateway.flush()
    assert (marked.mark, marked.deadline_ms >= before.deadline_ms) == (7, True)
