"""Tests the lookups that find the sequence number adjustments of NAT helpers."""

from math import inf

import pytest

from rocinante.agents.conntrack.constants import HELPER_CHECK_BATCH_SIZE, HELPER_CHECK_INTERVAL_S
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.helper_monitor import HelperMonitor
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.record_conversion import has_newer_seqadj
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import TcpState
from rocinante.flows.extensions import ExtensionKind, pack_extensions
from tests.support.conntrack_entries import IPV6_ADDRESSES, NOW, STATUS_ASSURED, entry
from tests.unit.agents.conntrack.fakes import FakeGateway

CONTROL = entry(extras=pack_extensions({ExtensionKind.HELPER: b"ftp"}))


def adjust(connection, original=(100, 0, 9), reply=(0, 0, 0)):
    adjustment = b"".join(number.to_bytes(4) for number in (*original, *reply))
    extras = pack_extensions({ExtensionKind.HELPER: b"ftp", ExtensionKind.SEQ_ADJUST: adjustment})
    return connection._replace(extras=extras)


class MonitoredGateway(FakeGateway):
    """A gateway whose kernel changes its entries without an event."""

    def __init__(self, *connections):
        super().__init__()
        self.kernel = {}
        self.lookups = 0
        self.monitor = HelperMonitor(self, self.local_flows)
        for connection in connections:
            self.store(connection)
            self.local_flows.on_entry(connection)
        while self.flush():
            pass

    def store(self, connection):
        self.kernel[connection[:4]] = connection

    def look_up(self, entries):
        self.lookups += len(entries)
        return {index: self.kernel[item[:4]] for index, item in enumerate(entries) if item[:4] in self.kernel}

    def check(self, rounds):
        """Returns the extensions that the gateway writes at this time, which is in intervals."""
        self.monitor.check_due_entries(rounds * HELPER_CHECK_INTERVAL_S * 1.01)
        return [record.application_data for record in self.flush()]


def make_connections(count, **fields):
    return [CONTROL._replace(source_port=port, **fields) for port in range(1, count + 1)]


@pytest.mark.parametrize("connection", [CONTROL, CONTROL._replace(**IPV6_ADDRESSES)])
def test_each_adjustment_is_written_in_the_next_round(connection):
    gateway = MonitoredGateway(connection)
    assert gateway.check(0) == []
    for rounds, original in enumerate([(100, 0, 9), (200, 9, 0)], 1):
        gateway.store(adjusted := adjust(connection, original))
        assert gateway.check(rounds - 0.5) == []
        assert gateway.check(rounds) == [adjusted.extras]
    assert gateway.check(3) == []


def test_rounds_are_limited_and_reach_every_connection():
    connections = make_connections(2 * HELPER_CHECK_BATCH_SIZE)
    gateway = MonitoredGateway(*connections)
    gateway.store(adjusted := adjust(connections[-1]))
    assert gateway.check(0) == []
    assert gateway.lookups == HELPER_CHECK_BATCH_SIZE
    assert gateway.check(1) == [adjusted.extras]


@pytest.mark.parametrize("zone", [0, 7])
def test_expectation_causes_a_lookup_at_once_and_in_the_next_round(zone):
    *_, last = connections = make_connections(4 * HELPER_CHECK_BATCH_SIZE, zone=zone)
    gateway = MonitoredGateway(*connections)
    gateway.check(0)
    gateway.store(adjusted := adjust(last))
    gateway.monitor.on_expectation(ConntrackEntry(*last[:4], protocol=6))
    assert gateway.check(0) == [adjusted.extras]
    gateway.store(adjusted := adjust(last, (200, 9, 18)))
    assert gateway.check(1) == [adjusted.extras]


def test_installed_connection_is_checked_after_a_takeover():
    gateway = MonitoredGateway()
    gateway.set_role(GatewayRole.ACTIVE)
    FakeGateway().replicate_to(gateway, CONTROL)
    gateway.install_remote_flow()
    gateway.store(adjusted := adjust(CONTROL))
    assert gateway.check(0) == [adjusted.extras]


def test_adjustment_is_written_after_the_address_has_moved_away():
    gateway = MonitoredGateway(CONTROL)
    gateway.store(adjusted := adjust(CONTROL))
    gateway.set_role(GatewayRole.STANDBY)
    assert gateway.check(0) == [adjusted.extras]


def test_lookup_writes_nothing_but_adjustments():
    gateway = MonitoredGateway(CONTROL)
    gateway.store(CONTROL._replace(timeout_s=432_000))
    assert gateway.check(0) == []


def test_lookups_wait_after_a_pause():
    gateway = MonitoredGateway(CONTROL)
    gateway.store(adjusted := adjust(CONTROL))
    gateway.monitor.postpone(10 * HELPER_CHECK_INTERVAL_S)
    assert gateway.check(0) == []
    assert gateway.monitor.get_timeout_s(0) == 10 * HELPER_CHECK_INTERVAL_S
    assert gateway.check(10) == [adjusted.extras]


@pytest.mark.parametrize("fields", [{"extras": b""}, {"protocol": 17}, {"status": STATUS_ASSURED}])
def test_connection_that_cannot_be_adjusted_is_not_checked(fields):
    assert MonitoredGateway(CONTROL._replace(**fields)).monitor.get_timeout_s(0) == inf


def test_closed_and_removed_connections_are_not_checked():
    closed, removed = make_connections(2)
    gateway = MonitoredGateway(closed, removed)
    assert gateway.monitor.get_timeout_s(0) == 0
    gateway.local_flows.on_entry(closed._replace(tcp_state=TcpState.TIME_WAIT))
    gateway.local_flows.on_destroy(removed)
    assert gateway.monitor.get_timeout_s(0) == inf


@pytest.mark.parametrize("position", [0, 100, 0x9000_0000])
@pytest.mark.parametrize("offset", [0, 5], ids=["plain", "synproxy"])
def test_first_adjustment_of_a_direction_is_newer_at_any_position(position, offset):
    earlier, later = (
        entry_to_record(adjust(CONTROL, reply=reply), NOW, 0)[1]
        for reply in ((0, offset, offset), (position, offset, offset + 3))
    )
    assert has_newer_seqadj(later, earlier)
    assert not has_newer_seqadj(earlier, later)
