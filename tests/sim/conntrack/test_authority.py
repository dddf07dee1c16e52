"""Tests who can end a flow at other gateways. Three real agents run on simulated kernels, and each test chooses the
gateway through which a packet passes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rocinante.agents.conntrack.constants import CUT_HOLD_MS, ENDED_FLOW_TIMEOUT_S, WITHHELD_RECORD_RETENTION_MS
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.local_balancer import EndingRoutes, NoBalancer
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.client import EventKind
from rocinante.flows.extensions import build_cut_batch, read_cut_time_ms
from tests.sim.scheduler import Scheduler

from . import gateway as gateway_module
from .fake_cluster import FakeFlowCluster
from .gateway import GatewayHost
from .gateway_pair import FAST_OPTIONS
from .kernel.packet import ACK, RST, SYN, TCP
from .kernel.table import KernelSettings
from .kernel.tcp_endpoints import EndpointPair
from .scenario import SNAT_ADDRESS
from .sessions import get_flow_key
from .traffic import SERVER

CLIENT = bytes((10, 1, 0, 2))
ROUTE = TCP, SERVER, 80, SERVER, 80
FOREIGN_PORT = 999
SETTLE_S = 90
"""Longer than any hold, any wait for an orphan and the timeout of an ended entry together."""


class RecordingBalancer(NoBalancer):
    deleter_port = 998

    def __init__(self):
        self.ending_routes = EndingRoutes()
        self.resets = []
        """Whether each was contestable."""
        self.verified = 0
        self.confirmations = []

    def reset_connections(self, deleted, *, is_contestable=False):
        self.resets += [is_contestable] * len(deleted)

    def verify_connections(self, entries, attempt):
        self.verified += len(entries)

    def take_reset_connections(self):
        confirmations, self.confirmations = self.confirmations, []
        return confirmations


class Gateways:
    """One connection that has begun at `first`, and is idle. `first` and `second` share a datacenter."""

    def __init__(
        self, monkeypatch, *, has_vrrp=False, has_services=True, return_addresses=frozenset(), idle_s=SETTLE_S
    ):
        if not has_vrrp:
            scope = ReplicationScope(return_addresses=return_addresses)
            monkeypatch.setattr(gateway_module, "ReplicationScope", lambda _virtual: replace(scope))
        self.scheduler = Scheduler(1)
        self.sites = home, other = [FakeFlowCluster(self.scheduler, name, 0) for name in ("dc1", "dc2")]
        home.links, other.links = [(other, 0.05)], [(home, 0.05)]
        options = replace(FAST_OPTIONS, install=InstallMode.ALWAYS)
        self.hosts = self.first, self.second, self.remote = [
            GatewayHost(self.scheduler, name, site, SNAT_ADDRESS, KernelSettings(liberal=True, events=1), options)
            for name, site in (("first", home), ("second", home), ("remote", other))
        ]
        self.balancers = {host: RecordingBalancer() for host in self.hosts if has_services}
        for host in self.hosts:
            host.boot()
            self.start_agent(host)
        if has_vrrp:  # each site has a master
            self.first.set_active(True)
            self.remote.set_active(True)
        self.wait(2)
        self.ends = EndpointPair(TCP, (CLIENT, 20_000), (SERVER, 80))
        self.key = get_flow_key(self.ends)
        assert self.exchange(self.first, SYN, 0)
        self.wait(idle_s)
        assert self.list_holders() == self.hosts

    def start_agent(self, host):
        host.agent.start()
        if host in self.balancers:
            host.agent.gateway.attach_balancer(self.balancers[host])

    def wait(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def exchange(self, host, flags=ACK, length=100):
        """Returns whether a packet of the client and all responses to it pass through a gateway."""
        packet, receivers = self.ends.user.send(length, flags), [self.ends.server, self.ends.user]
        while packet is not None:
            if (packet := host.netlink.kernel.forward(packet)) is None:
                return False
            packet = receivers[0].receive(packet)
            receivers.reverse()
        return True

    def list_holders(self):
        return [host for host in self.hosts if host.netlink.kernel.find(self.ends.ct_tuple)]

    def delete(self, host, port=FOREIGN_PORT):
        host.netlink.kernel.remove(host.netlink.kernel.find(self.ends.ct_tuple)[0], port)

    def change_mark(self, host):
        """Makes a gateway write the connection again, so that the others update their copies."""
        host.netlink.kernel.settings = replace(host.netlink.kernel.settings, marks=True)
        assert self.exchange(host)

    def end_backend(self, host, *, is_commanded=False):
        """Does what the host's balancer does when the connection's backend is dead or disabled."""
        self.balancers[host].ending_routes = EndingRoutes({ROUTE}, {ROUTE} if is_commanded else set())
        self.delete(host, RecordingBalancer.deleter_port)

    def has_record(self):
        values = [site.get(self.key) for site in self.sites]
        return any(value is not None and read_cut_time_ms(value) is None for value in values)

    def assert_unharmed(self):
        self.wait(SETTLE_S)
        assert self.list_holders() == self.hosts
        assert self.has_record()
        assert all(self.exchange(host) for host in self.hosts)

    def assert_ended(self):
        self.wait(SETTLE_S)
        assert not self.list_holders()
        assert not self.has_record()


@pytest.fixture
def gateways(monkeypatch):
    return Gateways(monkeypatch)


# --- deletions by other programs


def test_deleted_copy_is_installed_again_at_once(gateways):
    history = list(gateways.remote.site.history)
    gateways.delete(gateways.remote)
    gateways.wait(0.1)
    assert gateways.list_holders() == gateways.hosts
    gateways.wait(SETTLE_S)
    assert gateways.remote.site.history == history
    assert not gateways.balancers[gateways.remote].resets


@pytest.mark.parametrize("age_s", [0.3, 1, 1.9, 2.5, 3.1, 5])
@pytest.mark.parametrize("has_packet", [True, False])
@pytest.mark.parametrize("is_updated", [False, True])
def test_first_packet_gives_authority_however_new_the_copy_is(monkeypatch, age_s, has_packet, is_updated):
    gateways = Gateways(monkeypatch, idle_s=SETTLE_S if is_updated else age_s)
    if is_updated:
        gateways.change_mark(gateways.first)
        gateways.wait(age_s)
    if has_packet:
        assert gateways.exchange(gateways.second)
    gateways.wait(0.3)
    gateways.delete(gateways.second)
    if has_packet:
        gateways.assert_ended()
    else:
        gateways.assert_unharmed()
    assert bool(gateways.balancers[gateways.second].resets) == has_packet


def test_packet_is_noticed_right_after_the_agent_has_extended_the_timeout(monkeypatch):
    gateways = Gateways(monkeypatch, return_addresses=frozenset({SNAT_ADDRESS}))
    kernel = gateways.second.netlink.kernel
    entry, _ = kernel.find(gateways.ends.ct_tuple)
    for _ in range(2):  # the responses take another path, so the data stays unacknowledged
        gateways.ends.server.receive(kernel.forward(gateways.ends.user.send(100, ACK)))
    short_deadline_s = entry.deadline_s
    while entry.deadline_s == short_deadline_s and gateways.scheduler.now < short_deadline_s:
        gateways.wait(0.5)
    assert entry.deadline_s > short_deadline_s
    assert gateways.exchange(gateways.second)
    gateways.wait(0.3)
    gateways.delete(gateways.second)
    gateways.assert_ended()


def test_copy_has_no_authority_after_a_restart(gateways):
    gateways.remote.agent.stop()
    gateways.start_agent(gateways.remote)
    gateways.wait(15)
    gateways.delete(gateways.remote)
    gateways.assert_unharmed()
    assert not gateways.balancers[gateways.remote].resets


def test_late_event_does_not_make_a_copy_look_used(gateways):
    gateways.remote.agent.pause()
    gateways.delete(gateways.remote)
    gateways.wait(20)
    gateways.remote.agent.resume()
    gateways.assert_unharmed()
    assert not gateways.balancers[gateways.remote].resets


def test_copy_that_vanishes_without_an_event_ends_nothing(gateways):
    gateways.first.power_off()
    gateways.remote.netlink.kernel.find(gateways.ends.ct_tuple)[0].has_events = False
    gateways.delete(gateways.remote)
    gateways.wait(SETTLE_S)
    assert gateways.list_holders() == gateways.hosts


def test_copy_that_is_deleted_while_the_agent_is_stopped_is_restored(gateways):
    history = list(gateways.second.site.history)
    gateways.second.agent.stop()
    gateways.delete(gateways.second)
    gateways.start_agent(gateways.second)
    gateways.wait(SETTLE_S)
    assert gateways.second.site.history == history
    gateways.assert_unharmed()


@pytest.mark.parametrize("has_services", [True, False])
@pytest.mark.parametrize("carrier", ["first", "remote"])
def test_deletion_at_the_carrier_cuts_the_flow_everywhere(monkeypatch, carrier, has_services):
    gateways = Gateways(monkeypatch, has_services=has_services)
    assert gateways.exchange(getattr(gateways, carrier))
    gateways.wait(1)
    gateways.delete(getattr(gateways, carrier))
    gateways.wait(CUT_HOLD_MS / 1000 + 2 if has_services else 0.2)
    assert not gateways.list_holders()
    assert all(balancer.resets == [True] for balancer in gateways.balancers.values())
    gateways.assert_ended()


def test_own_return_address_gives_authority_after_a_restart(monkeypatch):
    gateways = Gateways(monkeypatch, return_addresses=frozenset({SNAT_ADDRESS}))
    gateways.first.agent.stop()
    gateways.start_agent(gateways.first)
    gateways.wait(1)
    gateways.delete(gateways.first)
    gateways.assert_ended()


@pytest.mark.parametrize("scan_phase_s", [0, 3, 6, 9])
def test_held_cut_is_not_undone_by_a_scan_nor_lost_at_a_stop(gateways, scan_phase_s):
    gateways.wait(scan_phase_s)
    assert gateways.exchange(gateways.remote)
    gateways.delete(gateways.remote)
    gateways.wait(CUT_HOLD_MS / 1000 - 0.5)
    assert gateways.list_holders() == [gateways.first, gateways.second]
    gateways.remote.agent.stop()
    gateways.assert_ended()


@pytest.mark.parametrize("is_stopped", [False, True])
def test_gateway_with_a_later_packet_contests_a_deletion(gateways, is_stopped):
    assert gateways.exchange(gateways.remote)
    if is_stopped:
        gateways.remote.agent.stop()
    gateways.delete(gateways.first)
    if is_stopped:
        gateways.wait(SETTLE_S)
        gateways.start_agent(gateways.remote)
    gateways.assert_unharmed()


@pytest.mark.parametrize("scan_phase_s", [0, 5])
def test_packet_during_the_hold_contests_a_deletion(gateways, scan_phase_s):
    gateways.wait(scan_phase_s)
    assert gateways.exchange(gateways.first)
    gateways.delete(gateways.first)
    gateways.wait(3)
    assert gateways.exchange(gateways.remote)
    gateways.assert_unharmed()


@pytest.mark.parametrize("delay_s", [0, 1])
def test_withdrawn_gateway_cuts_nothing(gateways, delay_s):
    gateways.delete(gateways.first)
    gateways.wait(delay_s)
    gateways.first.agent.gateway.is_withdrawn = True
    gateways.assert_unharmed()
    assert gateways.balancers[gateways.first].verified, "its client may have had the reset"


def test_flow_cut_cannot_be_contested(gateways):
    site = gateways.remote.site
    site.put(site.name, build_cut_batch([(gateways.key, site.get(gateways.key))], site.now_ms())[0])
    assert gateways.exchange(gateways.first)
    gateways.assert_ended()
    assert gateways.balancers[gateways.first].resets == [False]


# --- one VRRP master in each site


@pytest.mark.parametrize("has_failed_over", [False, True])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_flush_of_the_idle_master_harms_no_connection(monkeypatch, is_stopped, has_failed_over):
    gateways = Gateways(monkeypatch, has_vrrp=True)
    if has_failed_over:  # the new master has had no packet
        gateways.first.set_active(False)
        gateways.second.set_active(True)
        gateways.wait(20)
    if is_stopped:
        gateways.remote.agent.stop()
    gateways.delete(gateways.remote)
    if is_stopped:
        gateways.start_agent(gateways.remote)
    gateways.assert_unharmed()


def test_master_that_has_the_packets_cuts_at_once(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True)
    assert gateways.exchange(gateways.first)
    gateways.delete(gateways.first)
    gateways.wait(0.2)
    assert not gateways.list_holders()
    assert gateways.balancers[gateways.first].resets == [False]


def test_takeover_after_a_cut_does_not_undo_it(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True)
    gateways.remote.set_active(False)
    gateways.second.agent.client.set_reachable(False)
    gateways.wait(1)
    gateways.delete(gateways.first)
    gateways.wait(5)
    gateways.first.set_active(False)
    gateways.second.set_active(True)
    gateways.wait(5)
    gateways.second.agent.client.set_reachable(True)
    gateways.assert_ended()


# --- the balancer's own cuts


@pytest.mark.parametrize("has_carried", [False, True])
def test_dead_backend_stays_a_local_matter_until_it_returns(gateways, has_carried):
    if has_carried:
        assert gateways.exchange(gateways.remote)
        gateways.wait(SETTLE_S)
    history = list(gateways.remote.site.history)
    gateways.end_backend(gateways.remote)
    gateways.wait(SETTLE_S)
    assert gateways.list_holders() == [gateways.first, gateways.second]
    assert gateways.remote.site.history == history
    gateways.balancers[gateways.remote].ending_routes = EndingRoutes()
    gateways.wait(1.1)
    assert gateways.list_holders() == gateways.hosts


@pytest.mark.parametrize("evidence", ["packet", "confirmation", "time"])
def test_record_of_a_lost_site_ends(gateways, evidence):
    gateways.first.power_off()
    gateways.second.power_off()
    if evidence == "packet":
        gateways.remote.netlink.kernel.forward(gateways.ends.user.send(100))
        gateways.wait(5)
    gateways.end_backend(gateways.remote)
    gateways.wait(5)
    assert gateways.has_record() == (evidence != "packet")
    if evidence == "confirmation":
        gateways.balancers[gateways.remote].confirmations = [ConntrackEntry(CLIENT, SERVER, 20_000, 80, protocol=TCP)]
    gateways.wait(WITHHELD_RECORD_RETENTION_MS / 1000 if evidence == "time" else 2)
    assert not gateways.has_record()


def test_takeover_installs_a_withheld_flow_so_that_its_client_is_reset(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True)
    gateways.end_backend(gateways.second)
    gateways.wait(SETTLE_S)
    assert gateways.second not in gateways.list_holders()
    gateways.second.set_active(True)
    gateways.wait(0.1)
    assert gateways.second in gateways.list_holders()


def test_disabled_backend_cuts_flows_that_no_running_gateway_has_carried(gateways):
    gateways.first.power_off()
    gateways.end_backend(gateways.remote, is_commanded=True)
    gateways.wait(1)
    assert gateways.list_holders() == [gateways.first]
    assert not gateways.has_record()


# --- ends that arrive from elsewhere


def test_carrier_keeps_a_flow_that_another_gateway_has_given_up(gateways):
    assert gateways.exchange(gateways.remote)
    gateways.wait(15)
    assert gateways.exchange(gateways.second)
    gateways.first.power_off()
    gateways.end_backend(gateways.remote)
    gateways.wait(SETTLE_S)
    assert gateways.second in gateways.list_holders()
    assert gateways.has_record()


def test_close_at_one_gateway_ends_the_flow_at_its_former_carrier(gateways):
    gateways.remote.agent.client.set_reachable(False)
    gateways.exchange(gateways.remote, RST | ACK, 0)
    gateways.wait(40)
    gateways.remote.agent.client.set_reachable(True)
    gateways.wait(5)
    assert not gateways.has_record()
    gateways.wait(ENDED_FLOW_TIMEOUT_S)
    assert not gateways.list_holders()
    gateways.assert_ended()


@pytest.mark.parametrize("has_carrier", [True, False])
def test_tombstone_ends_only_the_flows_that_no_gateway_carries(gateways, has_carrier):
    if not has_carrier:
        gateways.first.power_off()
    gateways.first.site._remove_flows(EventKind.EXPIRE, "dc1", (gateways.key,))
    if has_carrier:
        gateways.assert_unharmed()
        assert gateways.balancers[gateways.first].verified
    else:
        gateways.wait(9)
        assert gateways.balancers[gateways.second].verified, "an idle client gets a chance to show itself"
        gateways.wait(SETTLE_S)
        assert gateways.list_holders() == [gateways.first]
