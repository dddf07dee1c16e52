"""Tests when dropped packets are a fault of the gateway, and when it tries again. The time is virtual."""

import struct

import pytest

from rocinante.agents.balancer.serving import PASSED, RouteMetric
from rocinante.agents.gateway.announcements import decode_metric, encode_metric
from rocinante.agents.gateway.forwarding_check import ForwardingCheck, ForwardingSettings
from tests.support.serving_hosts import PLAN

REQUESTS, RESPONSES, NEW = (struct.pack("=IB3x", *kind) for kind in ((2, 0), (2, 1), (8, 0)))
CLIENTS = [bytes((203, 0, 113, number)) for number in range(10)]
SCANNERS = [bytes((198, 18, 0, number)) for number in range(10)]


class Kernel:
    def __init__(self):
        self.answered = set(CLIENTS)
        self.settings = ForwardingSettings()
        self.now_s = 1000.0
        self.lookups = 0
        self._check = ForwardingCheck(4, self)
        self.run(10)

    def run(self, seconds, dropped=None, clients=CLIENTS, passed=()):
        """Returns whether each round has found a fault."""
        self._sets = {"arrived4": [dropped + client for client in clients] if dropped else [], "passed4": list(passed)}
        faults = []
        for _ in range(seconds):
            self.now_s += 1
            self.finding = self._check.run_round(PLAN, self.settings, self.now_s)
            faults.append(self.finding != PASSED)
        return faults

    def change_firewall(self):
        self.settings = self.settings._replace(generation=self.settings.generation + 1)

    def list_set(self, name):
        return self._sets[name]

    def list_answered_clients(self, _frontends):
        self.lookups += 1
        return self.answered


@pytest.mark.parametrize(
    ("kind", "name", "rounds"), [(REQUESTS, "requests", 3), (RESPONSES, "responses", 3), (NEW, "new connections", 10)]
)
def test_kind_that_never_passes_is_a_fault_until_one_of_its_packets_does(kind, name, rounds):
    kernel, others = Kernel(), {REQUESTS, RESPONSES, NEW} - {kind}
    assert kernel.run(rounds, kind, passed=others) == [False] * (rounds - 1) + [True]
    assert f"does not forward the IPv4 {name}" in kernel.finding.reason
    assert all(kernel.run(100, passed=others))
    assert kernel.run(1, passed=[kind]) == [False]


@pytest.mark.parametrize(
    ("answered", "dropped", "is_fault"),
    [
        (CLIENTS, SCANNERS, False),
        ([], SCANNERS, False),
        (CLIENTS, CLIENTS[:2] + SCANNERS, False),
        (CLIENTS, CLIENTS[:3] + SCANNERS, True),
        (CLIENTS[:1], CLIENTS[:1], True),
    ],
)
@pytest.mark.parametrize("kind", [REQUESTS, NEW])
def test_scanners_and_a_few_banned_clients_are_no_fault(kind, answered, dropped, is_fault):
    kernel = Kernel()
    kernel.answered = set(answered)
    assert any(kernel.run(100, kind, dropped)) == is_fault
    assert kernel.lookups <= 33


def test_clients_count_together_until_a_packet_passes():
    for passed, is_fault in (((), True), ([REQUESTS], False)):
        kernel = Kernel()
        for client in CLIENTS:
            kernel.run(3, REQUESTS, [client])
            kernel.run(1, passed=passed)
        assert (kernel.finding != PASSED) == is_fault


def test_rate_limit_is_no_fault():
    kernel = Kernel()
    for _ in range(10):
        kernel.change_firewall()
        assert not any(kernel.run(9, NEW) + kernel.run(1, NEW, passed=[NEW]))


def test_firewall_that_has_admitted_a_client_may_refuse_all_others():
    kernel = Kernel()
    kernel.run(1, passed=[NEW])
    assert not any(kernel.run(100, NEW))
    kernel.change_firewall()
    kernel.run(2, passed=[NEW])  # it has passed before the change
    assert kernel.run(10, NEW)[-1]


def test_attempts_follow_changes_with_growing_pauses():
    def measure_pause():
        assert kernel.run(3, REQUESTS)[-1]
        kernel.change_firewall()
        return kernel.run(200).index(False) + 1

    kernel = Kernel()
    assert [measure_pause() for _ in range(7)] == [5, 10, 20, 40, 80, 120, 120]
    kernel.run(1, passed=[REQUESTS])
    assert measure_pause() == 5


def test_attempt_without_a_change_comes_after_an_hour():
    kernel = Kernel()
    kernel.change_firewall()
    kernel.run(3, REQUESTS)
    assert kernel.run(4000).index(False) + 1 == 3600


def test_repair_just_before_the_fault_is_not_missed():
    kernel = Kernel()
    kernel.run(2, REQUESTS)
    kernel.change_firewall()
    assert kernel.run(1, REQUESTS) == [True]
    assert not kernel.run(5)[-1]


def test_attempt_needs_new_evidence():
    kernel = Kernel()
    kernel.run(3, REQUESTS)
    kernel.change_firewall()
    kernel.run(5)
    assert not any(kernel.run(20, REQUESTS, CLIENTS[:1]))


def test_fault_names_the_interfaces_of_its_family():
    kernel = Kernel()
    kernel.settings = ForwardingSettings(0, ("net.ipv4.conf.lan0.forwarding", "net.ipv6.conf.all.forwarding"))
    kernel.run(3, REQUESTS)
    assert "set net.ipv4.conf.lan0.forwarding=1, or accept" in kernel.finding.reason


def test_every_rank_has_a_route_of_its_own():
    assert [decode_metric(*encode_metric(metric)) for metric in RouteMetric] == list(RouteMetric)
    assert [encode_metric(metric) for metric in (RouteMetric.EVACUATED, RouteMetric.DROPPING)] == [(7, 3), (7, 4)]
