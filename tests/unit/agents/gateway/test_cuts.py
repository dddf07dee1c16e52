"""Tests which connections a gateway deletes and resets, and when it repeats its probes."""

from dataclasses import replace

import pytest

from rocinante.agents.gateway import constants
from rocinante.agents.gateway.tcp_reset import ProbeQueue
from rocinante.flows import TcpState
from tests.support.conntrack_entries import entry
from tests.support.gateway_plans import plan_service
from tests.unit.agents.gateway.fakes import DEAD_PLAN, FIRST, FRONTEND, PLAN, SECOND, FakeKernel, flow


@pytest.mark.parametrize(
    ("state", "is_reset"),
    [(TcpState.SYN_RECV, False), (TcpState.TIME_WAIT, False), (TcpState.FIN_WAIT, True), (TcpState.CLOSE, True)],
)
def test_cut_resets_every_client_that_may_be_waiting(state, is_reset):
    kernel = FakeKernel(flow(FIRST, tcp_state=state))
    kernel.plane.cut(PLAN)
    assert bool(kernel.resets) is is_reset


def test_dead_backend_loses_only_the_unanswered_handshakes_that_have_passed_here():
    handshake = flow(FIRST, tcp_state=TcpState.SYN_SENT, status=8, packets_original=1)
    kept = [
        handshake._replace(packets_original=0),
        handshake._replace(tcp_state=TcpState.SYN_RECV, status=10),
        handshake._replace(tcp_state=TcpState.ESTABLISHED),
        handshake._replace(reply_source=SECOND.address),
    ]
    kernel = FakeKernel(handshake, *kept)
    assert kernel.plane.cut(DEAD_PLAN) == 1
    assert (kernel.entries, kernel.resets) == (kept, [])


def test_idle_time_of_a_draining_backend_is_that_of_its_most_recent_flow_on_any_address():
    service, other = DEAD_PLAN["db"], FIRST._replace(port=81)
    plan = {"db": replace(service, config=replace(service.config, listen=(*service.config.listen, other)))}
    for idle_s in ((5, 9), (9, 5)):  # `FakeGateway` takes the source port for it
        kernel = FakeKernel(flow(FIRST, source_port=idle_s[0]), flow(FIRST, str(other), source_port=idle_s[1]))
        kernel.plane.apply(plan)
        kernel.plane.count_connections(plan)
        kernel.plane.count_connections(PLAN)  # an outdated plan changes nothing
        assert kernel.plane.idle_times == {"db": {FIRST: 5}}


@pytest.mark.parametrize(("error", "repetitions"), [(PermissionError, []), (OSError, [False, False])])
def test_first_probe_is_tried_again_unless_it_was_refused(error, repetitions):
    sent = []

    def send(probe):
        sent.append(probe)
        raise error

    queue = ProbeQueue(send)
    queue.add([entry()])
    for now_s in range(2):
        assert queue.is_empty is (now_s > 0 and not repetitions)
        while queue.send_next(now_s):
            pass
    assert [probe.is_repeated for probe in sent[2:]] == repetitions


def test_queue_is_not_empty_while_any_end_waits_for_its_first_probe():
    for connection, waiting in ((entry(reply_source=b""), 0), (entry(), 1)):
        queue = ProbeQueue(refuse)
        queue.add([connection])
        assert not queue.is_empty
        queue.send_next(0)
        assert queue.is_empty is (not waiting)


def refuse(_probe):
    raise PermissionError


@pytest.mark.parametrize(("limit", "value"), [("RESET_CONNECTIONS_MAX", 2), ("RESET_REPEATS_PER_S", 40)])
def test_repetitions_of_a_large_cut_are_limited(monkeypatch, limit, value):
    monkeypatch.setattr(constants, limit, value)
    sent = []
    queue = ProbeQueue(sent.append)
    queue.add([entry()] * 2)
    for now_s in range(2):
        while queue.send_next(now_s):
            pass
    assert sum(probe.is_repeated for probe in sent) == 2


def test_cut_sends_no_reset_to_a_udp_client():
    plan = {"dns": plan_service("udp", [FRONTEND], {}, ending=[str(FIRST)])}
    kernel = FakeKernel(flow(FIRST, protocol=17))
    assert kernel.plane.cut(plan) == 1
    assert not kernel.resets


def test_count_shows_the_connections_that_this_gateway_carries():
    kernel = FakeKernel(flow(SECOND))
    kernel.plane.apply(PLAN)
    kernel.plane.count_connections(PLAN)
    assert kernel.plane.carried_counts == {"db": {SECOND: 1}}
    assert kernel.plane.used_return_addresses is None
