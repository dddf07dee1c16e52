"""Tests failovers of the virtual addresses that race with other events."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from random import Random

import pytest

from rocinante.agents.conntrack.roles import InstallMode
from rocinante.flows import TcpState
from rocinante.flows.layout import STATE_OFFSET
from tests.sim.conntrack import client as client_module
from tests.sim.scheduler import Scheduler

from .actions import FaultInjector
from .gateway import AgentOptions, GatewayHost
from .gateway_pair import FAST_OPTIONS, start_gateway_pair
from .kernel import messages
from .kernel.packet import TCP, UDP
from .kernel.table import KernelEntry, KernelSettings
from .sessions import UserSession
from .traffic import UserTraffic

SESSION_COUNT = 4


def open_session(traffic: UserTraffic, protocol: int) -> UserSession:
    """Opens connections until one uses `protocol`, and returns that one."""
    while (session := traffic.open_connection()).endpoints.protocol != protocol:
        pass
    return session


def test_agent_start_just_before_takeover_keeps_connections() -> None:
    """The agent's previous run owned all connections. Another gateway has taken them over since, and this kernel was
    flushed."""
    scheduler, injector, traffic = start_gateway_pair(KernelSettings())
    first, second = injector.hosts
    sessions = [traffic.open_connection() for _ in range(SESSION_COUNT)]
    scheduler.run_until(15.0)
    first.agent.stop()
    injector.move_addresses(second)
    scheduler.run_until(20.0)
    first.netlink.open().send(
        messages.encode_message(messages.NetlinkHeader(messages.DELETE, messages.REQUEST, 1, 0), bytes(4))
    )
    first.agent.start()
    injector.move_addresses(first)
    scheduler.run_until(25.0)
    tcp_sessions = [session for session in sessions if session.endpoints.protocol == TCP]
    assert tcp_sessions
    assert all(first.site.get(session.key) for session in tcp_sessions)


def start_pair_with_udp_call(
    settings: KernelSettings, *, asymmetric: bool = False
) -> tuple[Scheduler, FaultInjector, Sequence[GatewayHost], UserSession]:
    """Starts two active-active gateways and a UDP call. With `asymmetric`, requests and replies use different
    gateways."""
    scheduler, injector, traffic = start_gateway_pair(settings, replace(FAST_OPTIONS, install=InstallMode.ALWAYS))
    if asymmetric:
        injector.hosts[1].set_active(True)
        traffic.outside_host = injector.hosts[1]
    scheduler.run_until(3.0)
    call = open_session(traffic, UDP)
    scheduler.run_until(20.0)
    return scheduler, injector, injector.hosts, call


def test_active_active_udp_flow_expires_after_policy_timeout() -> None:
    scheduler, injector, hosts, call = start_pair_with_udp_call(KernelSettings(policy_timeout_s=200))
    injector.move_addresses(hosts[1])
    call.send_request()
    scheduler.run_until(22.0)
    call.closed_at = scheduler.now
    site = hosts[0].site
    scheduler.run_until(180.0)
    assert site.get(call.key)
    scheduler.run_until(270.0)
    assert not site.get(call.key)
    assert not any(host.netlink.kernel.find(call.endpoints.ct_tuple) for host in hosts)


def test_asymmetric_udp_flow_expires() -> None:
    scheduler, _, hosts, call = start_pair_with_udp_call(KernelSettings(), asymmetric=True)
    call.send_request()
    scheduler.run_until(22.0)
    call.closed_at = scheduler.now
    scheduler.run_until(120.0)
    assert hosts[0].site.get(call.key)
    scheduler.run_until(170.0)
    assert not hosts[0].site.get(call.key)
    assert not any(host.netlink.kernel.find(call.endpoints.ct_tuple) for host in hosts)


@pytest.mark.parametrize(("timeout_s", "move_interval_s"), [(6, 1000), *product([10, 15, 20, 30, 120], [13, 47, 1000])])
def test_both_gateways_have_a_udp_flow_for_as_long_as_it_is_used(timeout_s: int, move_interval_s: int) -> None:
    """A datagram that arrives while a copy is missing gets another translation."""
    settings = KernelSettings(udp_timeout_s=timeout_s, udp_stream_timeout_s=timeout_s)
    scheduler, injector, traffic = start_gateway_pair(settings, replace(FAST_OPTIONS, install=InstallMode.ALWAYS))
    for host in injector.hosts:
        host.set_active(True)
    scheduler.run_until(3.0)
    call = open_session(traffic, UDP)

    def count_entries() -> int:
        return sum(bool(host.netlink.kernel.find(call.endpoints.ct_tuple)) for host in injector.hosts)

    for now_s in range(4, 200):
        traffic.inside_host = traffic.outside_host = injector.hosts[now_s // move_interval_s % 2]
        call.send_request()
        scheduler.run_until(now_s)
        assert count_entries() == 2, now_s
    call.closed_at = scheduler.now
    scheduler.run_until(240 + timeout_s)
    assert count_entries() == 0


def test_lowered_udp_timeout_applies_to_existing_flows() -> None:
    """Operators lower the timeout when the conntrack table is full."""
    settings = KernelSettings(udp_stream_timeout_s=900)
    scheduler, _, hosts, call = start_pair_with_udp_call(settings)
    settings.udp_stream_timeout_s = 60
    scheduler.run_until(35.0)
    call.send_request()
    scheduler.run_until(37.0)
    call.closed_at = scheduler.now
    scheduler.run_until(150.0)
    assert not any(host.netlink.kernel.find(call.endpoints.ct_tuple) for host in hosts)


def get_entry(host: GatewayHost, session: UserSession) -> KernelEntry:
    """Returns the session's entry in a gateway's kernel."""
    lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
    assert lookup is not None
    return lookup[0]


def start_pair_with_tcp_session(
    settings: KernelSettings, options: AgentOptions = FAST_OPTIONS
) -> tuple[Scheduler, FaultInjector, UserTraffic, UserSession]:
    """Starts two gateways and a TCP connection through the first one. The connection is older than the agents, so with
    `nf_conntrack_events=2` the kernel sends no events for it."""
    scheduler, injector, traffic = start_gateway_pair(settings, options)
    for host in injector.hosts:
        host.agent.end()
    session = open_session(traffic, TCP)
    scheduler.run_until(1.0)
    for host in injector.hosts:
        host.agent.start()
    scheduler.run_until(15.0)
    assert injector.hosts[0].site.get(session.key)
    return scheduler, injector, traffic, session


@pytest.mark.parametrize("events", [1, 2])
def test_connection_reusing_ports_of_killed_flow_is_forwarded_and_stored(events: int) -> None:
    scheduler, injector, traffic, session = start_pair_with_tcp_session(KernelSettings(events=events))
    host = injector.active_host
    assert host is not None
    injector.cut_flow(session)
    scheduler.run_until(scheduler.now + 0.5)
    assert host.netlink.kernel.find(session.endpoints.ct_tuple) is None
    new_session = traffic.open_connection(reuse_ports_of=session)
    scheduler.run_until(scheduler.now + 1.0)
    assert (host.site.get(new_session.key) or b"")[STATE_OFFSET] == TcpState.ESTABLISHED
    scheduler.run_until(scheduler.now + 25.0)
    new_session.send_request()
    scheduler.run_until(scheduler.now + 1.0)
    assert new_session.progress_at > scheduler.now - 1.0


@pytest.mark.parametrize("install", [InstallMode.ON_TAKEOVER, InstallMode.ALWAYS])
def test_port_reuse_after_close_survives_failover(install: InstallMode) -> None:
    """The other gateway still has the entry of the earlier connection, which is about to expire."""
    scheduler, injector, traffic, session = start_pair_with_tcp_session(
        KernelSettings(), replace(FAST_OPTIONS, install=install)
    )
    first, second = injector.hosts
    injector.move_addresses(second)
    scheduler.run_until(scheduler.now + 3.0)
    session.close()
    scheduler.run_until(scheduler.now + 3.0)
    new_session = traffic.open_connection(reuse_ports_of=session)
    scheduler.run_until(scheduler.now + 3.0)
    injector.move_addresses(first)
    scheduler.run_until(scheduler.now + 3.0)
    assert get_entry(first, new_session).deadline_s > scheduler.now + 3_600


@pytest.mark.parametrize("slow_s", [0.002, 0.3])
def test_late_seq_adjustment_does_not_revive_closed_flow(slow_s: float) -> None:
    """The connection moved to the other gateway while the agent was paused, and was closed there."""
    scheduler, injector, _, session = start_pair_with_tcp_session(
        KernelSettings(events=1), replace(FAST_OPTIONS, latency_max_s=slow_s)
    )
    first, second = injector.hosts
    site = first.site
    first.agent.pause()
    first.netlink.kernel.adjust_sequence(get_entry(first, session), 1, session.endpoints.lengthen_payload("server", 9))
    injector.move_addresses(second)
    scheduler.run_until(scheduler.now + 3.0)
    session.close(reset=True)
    scheduler.run_until(scheduler.now + 40.0)
    assert not site.get(session.key)
    first.agent.resume()
    scheduler.run_until(scheduler.now + 60.0)
    assert not site.get(session.key)


@pytest.mark.parametrize("seed", [46])
def test_tcp_seq_adjustment_is_applied_if_received_during_agent_startup(seed: int) -> None:
    """Both agents restart after the failover, and both have changes to write. With these seeds, the adjustment arrives
    when the second agent has read its entry but not the full table."""
    random = Random(seed)
    options = AgentOptions(InstallMode.ON_TAKEOVER, random.choice((0.05, 0.2)), random.choice((0.02, 0.3)), (0,))
    scheduler, injector, traffic, session = start_pair_with_tcp_session(KernelSettings(events=1), options)
    first, second = injector.hosts
    for _ in range(9):
        traffic.open_connection()
    scheduler.run_until(scheduler.now + 3.0)
    first.agent.stop()
    entry = get_entry(first, session)
    first.netlink.kernel.adjust_sequence(entry, 1, session.endpoints.lengthen_payload("server", 9))
    injector.move_addresses(second)
    scheduler.run_until(scheduler.now + 3.0)
    second.agent.stop()
    get_entry(second, session).mark = 7
    for host, after_s in ((first, 1.0), (second, 1.0 + random.uniform(-0.6, 0.6))):
        host.settings.slow_dumps = True
        scheduler.schedule(after_s, None, "start", host.agent.start)
    scheduler.run_until(scheduler.now + 1.0)
    session.send_request()
    scheduler.run_until(scheduler.now + 40.0)
    assert not session.has_pending


def test_slow_lookup_does_not_set_clock_back() -> None:
    """Otherwise the state that an agent saves on shutdown would be older than its last records."""
    _, injector, _, _ = start_pair_with_tcp_session(KernelSettings())
    host = injector.active_host
    assert host is not None
    gateway = host.agent.gateway
    assert gateway is not None
    host.agent.client.lookup_delay_s = 0.4
    first_scan = gateway._local_flows.table.scan_number
    while gateway._local_flows.table.scan_number < first_scan + 3:
        host.scheduler.run_until(host.scheduler.now + 0.05)
        assert abs(gateway._clock.cluster_ms() - host.site.now_ms()) < 10


def test_uncommitted_flow_survives_gateway_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection's gateway and the cluster leader share a host, which crashes before the flow is committed."""
    scheduler, injector, traffic, _ = start_pair_with_tcp_session(
        KernelSettings(), replace(FAST_OPTIONS, forward_uncommitted=True)
    )
    first, second = injector.hosts
    while (session := traffic.open_connection()).endpoints.protocol != TCP:
        scheduler.run_until(scheduler.now + 1.0)
    monkeypatch.setattr(client_module, "_LOST_BATCH_PROBABILITY", 1.0)
    scheduler.run_until(scheduler.now + 0.1)
    first.power_off()
    monkeypatch.setattr(client_module, "_LOST_BATCH_PROBABILITY", 0.0)
    injector.move_addresses(second)
    scheduler.run_until(scheduler.now + 1.0)
    assert first.site.get(session.key), "the second gateway must have written the flow"
    session.send_request()
    scheduler.run_until(scheduler.now + 30.0)
    assert not session.has_pending
