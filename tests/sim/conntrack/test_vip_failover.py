"""Tests failovers of the virtual addresses that race with other events."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

import pytest

from rocinante.agents.conntrack.roles import Install
from rocinante.flows import TcpState
from rocinante.flows.value import STATE_OFFSET
from tests.sim.conntrack import client as client_module
from tests.sim.scheduler import World

from .actions import Operators
from .gateway import Box, Options
from .gateway_pair import QUICK, two_gateways
from .kernel import messages
from .kernel.packet import TCP, UDP
from .kernel.table import Entry, Settings
from .sessions import Session
from .traffic import Traffic

SESSIONS = 4


def one_of(traffic: Traffic, protocol: int) -> Session:
    """Opens connections until one uses `protocol`, and returns that one."""
    while (session := traffic.begin()).talk.protocol != protocol:
        pass
    return session


def test_an_agent_that_starts_just_before_the_address_comes_ends_no_connection() -> None:
    """The agent's previous run owned all connections. Another gateway has taken them over since, and this kernel was
    flushed."""
    world, operators, traffic = two_gateways(Settings())
    first, second = operators.boxes
    sessions = [traffic.begin() for _ in range(SESSIONS)]
    world.run_until(15.0)
    first.agent.stop()
    operators.give(second)
    world.run_until(20.0)
    first.netlink.open().send(messages.message(messages.Header(messages.DELETE, messages.REQUEST, 1, 0), bytes(4)))
    first.agent.start()
    operators.give(first)
    world.run_until(25.0)
    living = [session for session in sessions if session.talk.protocol == TCP]
    assert living
    assert all(first.site.get(session.key) for session in living)


def two_with_a_call(settings: Settings, *, by_both: bool = False) -> tuple[World, Operators, Sequence[Box], Session]:
    """Starts two active-active gateways and a UDP call. With `asymmetric`, requests and replies use different
    gateways."""
    world, operators, traffic = two_gateways(settings, replace(QUICK, install=Install.ALWAYS))
    if by_both:
        operators.boxes[1].take_address(True)
        traffic.outside = operators.boxes[1]
    world.run_until(3.0)
    call = one_of(traffic, UDP)
    world.run_until(20.0)
    return world, operators, operators.boxes, call


def test_a_call_with_a_policys_time_out_ends_on_gateways_that_forward_together() -> None:
    world, operators, boxes, call = two_with_a_call(Settings(policy_s=200))
    operators.give(boxes[1])
    call.ask()
    world.run_until(22.0)
    call.over_at = world.now
    site = boxes[0].site
    world.run_until(180.0)
    assert site.get(call.key)
    world.run_until(270.0)
    assert not site.get(call.key)
    assert not any(box.netlink.kernel.find(call.talk.way) for box in boxes)


def test_a_call_ends_that_leaves_by_one_gateway_and_returns_by_the_other() -> None:
    world, _, boxes, call = two_with_a_call(Settings(), by_both=True)
    call.ask()
    world.run_until(22.0)
    call.over_at = world.now
    world.run_until(120.0)
    assert boxes[0].site.get(call.key)
    world.run_until(170.0)
    assert not boxes[0].site.get(call.key)
    assert not any(box.netlink.kernel.find(call.talk.way) for box in boxes)


def test_a_setting_that_was_lowered_holds_for_connections_that_go_on() -> None:
    """Operators lower the timeout when the conntrack table is full."""
    settings = Settings(udp_stream_s=900)
    world, _, boxes, call = two_with_a_call(settings)
    settings.udp_stream_s = 60
    world.run_until(35.0)
    call.ask()
    world.run_until(37.0)
    call.over_at = world.now
    world.run_until(150.0)
    assert not any(box.netlink.kernel.find(call.talk.way) for box in boxes)


def entry_of(box: Box, session: Session) -> Entry:
    """Returns the session's entry in a gateway's kernel."""
    found = box.netlink.kernel.find(session.talk.way)
    assert found is not None
    return found[0]


def two_with_a_connection(settings: Settings, options: Options = QUICK) -> tuple[World, Operators, Traffic, Session]:
    """Starts two gateways and a TCP connection through the first one. The connection is older than the agents, so with
    `nf_conntrack_events=2` the kernel sends no events for it."""
    world, operators, traffic = two_gateways(settings, options)
    for box in operators.boxes:
        box.agent.end()
    session = one_of(traffic, TCP)
    world.run_until(1.0)
    for box in operators.boxes:
        box.agent.start()
    world.run_until(15.0)
    assert operators.boxes[0].site.get(session.key)
    return world, operators, traffic, session


@pytest.mark.parametrize("events", [1, 2])
def test_a_new_connection_with_the_ports_of_one_that_was_cut_off_lives_and_is_written(events: int) -> None:
    world, operators, traffic, session = two_with_a_connection(Settings(events=events))
    box = operators.holder
    assert box is not None
    operators.cut(session)
    world.run_until(world.now + 0.5)
    assert box.netlink.kernel.find(session.talk.way) is None
    again = traffic.begin(instead_of=session)
    world.run_until(world.now + 1.0)
    assert (box.site.get(again.key) or b"")[STATE_OFFSET] == TcpState.ESTABLISHED
    world.run_until(world.now + 25.0)
    again.ask()
    world.run_until(world.now + 1.0)
    assert again.progress_at > world.now - 1.0


@pytest.mark.parametrize("install", [Install.ON_TAKEOVER, Install.ALWAYS])
def test_a_new_connection_with_the_ports_of_one_that_has_ended_goes_on_elsewhere(install: Install) -> None:
    """The other gateway still has the entry of the earlier connection, which is about to expire."""
    world, operators, traffic, session = two_with_a_connection(Settings(), replace(QUICK, install=install))
    first, second = operators.boxes
    operators.give(second)
    world.run_until(world.now + 3.0)
    session.close()
    world.run_until(world.now + 3.0)
    again = traffic.begin(instead_of=session)
    world.run_until(world.now + 3.0)
    operators.give(first)
    world.run_until(world.now + 3.0)
    assert entry_of(first, again).deadline_s > world.now + 3_600


@pytest.mark.parametrize("slow_s", [0.002, 0.3])
def test_a_shift_that_an_agent_hears_of_late_brings_no_connection_back(slow_s: float) -> None:
    """The connection moved to the other gateway while the agent was paused, and was closed there."""
    world, operators, _, session = two_with_a_connection(Settings(events=1), replace(QUICK, slow_s=slow_s))
    first, second = operators.boxes
    site = first.site
    first.agent.pause()
    first.netlink.kernel.shift(entry_of(first, session), 1, session.talk.lengthen("server", 9))
    operators.give(second)
    world.run_until(world.now + 3.0)
    session.close(reset=True)
    world.run_until(world.now + 40.0)
    assert not site.get(session.key)
    first.agent.go_on()
    world.run_until(world.now + 60.0)
    assert not site.get(session.key)


@pytest.mark.parametrize("seed", [46])
def test_a_shift_that_is_written_while_the_other_agent_starts_reaches_its_kernel(seed: int) -> None:
    """Both agents restart after the failover, and both have changes to write. With these seeds, the adjustment arrives
    when the second agent has read its entry but not the full table."""
    random = Random(seed)
    options = Options(Install.ON_TAKEOVER, random.choice((0.05, 0.2)), random.choice((0.02, 0.3)), (0,))
    world, operators, traffic, session = two_with_a_connection(Settings(events=1), options)
    first, second = operators.boxes
    for _ in range(9):
        traffic.begin()
    world.run_until(world.now + 3.0)
    first.agent.stop()
    entry = entry_of(first, session)
    first.netlink.kernel.shift(entry, 1, session.talk.lengthen("server", 9))
    operators.give(second)
    world.run_until(world.now + 3.0)
    second.agent.stop()
    entry_of(second, session).mark = 7
    for box, after_s in ((first, 1.0), (second, 1.0 + random.uniform(-0.6, 0.6))):
        box.settings.slow = True
        world.at(after_s, None, "start", box.agent.start)
    world.run_until(world.now + 1.0)
    session.ask()
    world.run_until(world.now + 40.0)
    assert not session.waits


def test_an_answer_that_takes_long_does_not_set_the_clock_back() -> None:
    """Otherwise the state that an agent saves on shutdown would be older than its last records."""
    _, operators, _, _ = two_with_a_connection(Settings())
    box = operators.holder
    assert box is not None
    gateway = box.agent.gateway
    assert gateway is not None
    box.agent.client.answers_s = 0.4
    surveyed = gateway._table._survey
    while gateway._table._survey < surveyed + 3:
        box.world.run_until(box.world.now + 0.05)
        assert abs(gateway._clock.cluster_ms() - box.site.now_ms()) < 10


def test_a_connection_goes_on_that_only_the_other_gateway_has_heard_of(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection's gateway and the cluster leader share a host, which crashes before the flow is committed."""
    world, operators, traffic, _ = two_with_a_connection(Settings(), replace(QUICK, early=True))
    first, second = operators.boxes
    while (session := traffic.begin()).talk.protocol != TCP:
        world.run_until(world.now + 1.0)
    monkeypatch.setattr(client_module, "_FAILS", 1.0)
    world.run_until(world.now + 0.1)
    first.die()
    monkeypatch.setattr(client_module, "_FAILS", 0.0)
    operators.give(second)
    world.run_until(world.now + 1.0)
    assert first.site.get(session.key), "the second gateway must have written the flow"
    session.ask()
    world.run_until(world.now + 30.0)
    assert not session.waits
