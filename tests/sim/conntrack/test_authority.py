"""Tests who can end a flow at other gateways. Three real agents run on simulated kernels, and each test chooses the
gateway through which a packet passes."""

from dataclasses import replace

import pytest

from rocinante.agents.conntrack.constants import ENDED_FLOW_TIMEOUT_S, WATCH_LAG_S_MAX
from rocinante.agents.conntrack.local_balancer import LocalBalancer
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.client import EventKind
from rocinante.flows.extensions import build_cut_batch, read_cut_time_ms
from tests.sim.scheduler import Scheduler

from . import gateway as gateway_module
from .fake_cluster import FakeFlowCluster, read_deadline_ms, read_updated_ms
from .gateway import GatewayHost
from .gateway_pair import FAST_OPTIONS
from .kernel.packet import ACK, RST, SYN, TCP, UDP
from .kernel.table import KernelSettings
from .kernel.tcp_endpoints import EndpointPair
from .scenario import SNAT_ADDRESS
from .sessions import get_flow_key
from .traffic import SERVER

CLIENT = bytes((10, 1, 0, 2))
SCAN_S = 12
FOREIGN_PORT = 999
SETTLE_S = 90
"""Longer than the wait for an orphan and the timeout of an ended entry together."""


class RecordingBalancer(LocalBalancer):
    deleter_port = 998

    def __init__(self):
        self.resets = 0

    def reset_connections(self, deleted):
        self.resets += len(deleted)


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
        self.written = []
        home.on_write = other.on_write = lambda _site, _key, _old, value, _: self.written.append(value)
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

    def has_record(self):
        values = [site.get(self.key) for site in self.sites]
        return any(value is not None and read_cut_time_ms(value) is None for value in values)

    def has_had_end(self):
        return any(read_deadline_ms(value) <= read_updated_ms(value) for value in self.written)

    def assert_unharmed(self):
        self.wait(SETTLE_S)
        assert self.list_holders() == self.hosts
        assert self.has_record()
        assert not any(balancer.resets for balancer in self.balancers.values())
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


def test_copy_has_no_authority_after_a_restart(gateways):
    gateways.remote.agent.stop()
    gateways.start_agent(gateways.remote)
    gateways.wait(15)
    gateways.delete(gateways.remote)
    gateways.assert_unharmed()


def test_late_event_does_not_make_a_copy_look_used(gateways):
    gateways.remote.agent.pause()
    gateways.delete(gateways.remote)
    gateways.wait(20)
    gateways.remote.agent.resume()
    gateways.assert_unharmed()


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


@pytest.mark.parametrize(("has_vrrp", "has_services"), [(False, False), (False, True), (True, True)])
def test_deletion_at_the_carrier_ends_nothing_with_services_or_routes(monkeypatch, has_vrrp, has_services):
    gateways = Gateways(monkeypatch, has_vrrp=has_vrrp, has_services=has_services)
    assert gateways.exchange(gateways.first)
    gateways.wait(SCAN_S)
    gateways.delete(gateways.first)
    gateways.assert_unharmed()
    assert not gateways.has_had_end()


def test_flow_cut_overrules_the_carrier(gateways):
    site = gateways.remote.site
    site.put(site.name, build_cut_batch([(gateways.key, site.get(gateways.key))], site.now_ms())[0])
    assert gateways.exchange(gateways.first)
    gateways.assert_ended()
    assert gateways.balancers[gateways.first].resets == 1


# --- one VRRP master in each site


@pytest.mark.parametrize("has_failed_over", [False, True])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_flush_of_the_idle_master_harms_no_connection(monkeypatch, is_stopped, has_failed_over):
    gateways = Gateways(monkeypatch, has_vrrp=True, has_services=False)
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


def test_master_that_has_the_packets_overrules_the_idle_one(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True, has_services=False)
    gateways.delete(gateways.first)
    gateways.wait(ENDED_FLOW_TIMEOUT_S + 1)
    assert not gateways.list_holders()
    gateways.assert_ended()


def test_new_master_ends_a_flow_that_has_been_idle_since_the_takeover(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True, has_services=False)
    for host in gateways.hosts:
        host.set_active(host is gateways.second)
    gateways.wait(1)
    gateways.delete(gateways.second)
    gateways.assert_ended()


# --- the balancer's own cuts


def test_balancers_cut_ends_a_connection_everywhere_although_it_has_only_a_copy(gateways):
    gateways.delete(gateways.remote, RecordingBalancer.deleter_port)
    gateways.wait(1)
    assert not gateways.list_holders()
    assert not gateways.has_record()
    assert gateways.balancers[gateways.first].resets == 1


def test_standby_ends_no_record_even_for_its_balancer(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True)
    gateways.delete(gateways.second, RecordingBalancer.deleter_port)
    gateways.assert_unharmed()


def test_standby_ends_no_record_of_a_flow_that_it_has_carried(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True)
    assert gateways.exchange(gateways.second)
    gateways.delete(gateways.second)
    gateways.assert_unharmed()
    assert not gateways.has_had_end()


# --- ends that arrive from elsewhere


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
    else:
        gateways.wait(SETTLE_S)
        assert gateways.list_holders() == [gateways.first]


def test_restarted_agent_does_not_revive_a_copy_whose_flow_has_ended(gateways):
    gateways.remote.agent.stop()
    gateways.exchange(gateways.first, RST | ACK, 0)
    gateways.wait(SETTLE_S)
    gateways.start_agent(gateways.remote)
    gateways.assert_ended()


def test_close_that_precedes_the_first_sync_ends_the_record(gateways):
    gateways.first.agent.stop()
    gateways.start_agent(gateways.first)
    gateways.first.agent.client.set_reachable(False)
    gateways.exchange(gateways.first, RST | ACK, 0)
    gateways.wait(40)
    gateways.first.agent.client.set_reachable(True)
    gateways.assert_ended()


# --- what an agent leaves for the next one on its host


def get_lag_s(host):
    state = host.state_store.load()
    return (state.alive_ms - state.known_ms) / 1000


def test_only_a_long_standing_master_is_sure_to_have_received_every_write(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True, idle_s=20)
    assert [get_lag_s(host) for host in (gateways.first, gateways.second)] == [0, WATCH_LAG_S_MAX]
    assert [host.state_store.load().has_all for host in (gateways.first, gateways.second)] == [True, False]
    gateways.second.set_active(True)
    gateways.wait(2)
    assert get_lag_s(gateways.second) == WATCH_LAG_S_MAX


@pytest.mark.parametrize("has_begun_here", [False, True], ids=["copy", "original"])
@pytest.mark.parametrize(("ending", "held_s"), [("stop", 0.5), ("stop", 3), ("end", 3)])
def test_connection_that_closes_after_a_new_master_has_lost_its_agent_ends(monkeypatch, ending, held_s, has_begun_here):
    gateways = Gateways(monkeypatch, has_vrrp=True, has_services=False, idle_s=0.5)
    master = gateways.second
    for host in gateways.hosts:
        host.set_active(host is master)
    if has_begun_here:
        gateways.ends = EndpointPair(TCP, (CLIENT, 20_001), (SERVER, 80))
        gateways.key = get_flow_key(gateways.ends)
        assert gateways.exchange(master, SYN, 0)
    gateways.wait(held_s)
    getattr(master.agent, ending)()
    gateways.exchange(master, RST | ACK, 0)
    gateways.wait(20)
    gateways.start_agent(master)
    gateways.wait(5)
    assert master not in gateways.list_holders()
    gateways.assert_ended()


def test_record_that_arrives_after_a_new_master_has_lost_its_agent_is_installed(monkeypatch):
    gateways = Gateways(monkeypatch, has_vrrp=True, has_services=False, idle_s=0.5)
    former, master = gateways.first, gateways.second
    former.agent.client.set_reachable(False)
    gateways.ends = EndpointPair(TCP, (CLIENT, 20_001), (SERVER, 80))
    assert gateways.exchange(former, SYN, 0)
    gateways.wait(0.1)
    for host in gateways.hosts:
        host.set_active(host is master)
    gateways.wait(2)
    master.agent.stop()
    former.agent.client.set_reachable(True)
    gateways.wait(20)
    gateways.start_agent(master)
    gateways.wait(5)
    assert gateways.exchange(master)


def test_gateway_without_virtual_addresses_may_lack_recent_writes_and_all_of_an_outage(monkeypatch):
    gateways = Gateways(monkeypatch, idle_s=20)
    assert get_lag_s(gateways.first) == WATCH_LAG_S_MAX
    gateways.sites[0].set_up(False)
    gateways.wait(60)
    assert get_lag_s(gateways.first) > 50


def test_agent_that_has_not_scanned_keeps_the_state_of_its_predecessor(monkeypatch):
    gateways = Gateways(monkeypatch, idle_s=1)
    host = gateways.first
    assert host.state_store.load().cuts is None
    host.agent.stop()
    state = host.state_store.load()
    assert state.cuts == frozenset()
    gateways.sites[0].set_up(False)
    gateways.start_agent(host)
    gateways.wait(5)
    assert host.state_store.load() == state


@pytest.mark.parametrize("direction", ["client", "server", "neither"])
def test_close_without_an_agent_ends_only_the_tcp_connection_with_that_tuple(monkeypatch, direction):
    gateways = Gateways(monkeypatch, idle_s=5)
    host, datagrams = gateways.second, EndpointPair(UDP, (CLIENT, 20_000), (SERVER, 80))
    host.agent.stop()
    entry = record_to_entry(gateways.key, gateways.sites[0].get(gateways.key), 0)
    gateways.delete(host)
    assert gateways.first.netlink.kernel.forward(datagrams.user.send(100, 0))
    gateways.wait(5)
    closed = {"client": entry[:4], "server": entry[4:8], "neither": ()}[direction]
    gateways.balancers[host].take_unattended_closes = lambda: {closed: host.agent._monotonic()}
    gateways.start_agent(host)
    gateways.wait(5)
    assert gateways.has_had_end() is (direction != "neither")
    assert gateways.sites[0].get(get_flow_key(datagrams))
