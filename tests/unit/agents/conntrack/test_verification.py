"""Tests which connections get keepalives. The time is virtual."""

from __future__ import annotations

import pytest

from rocinante.agents.conntrack import constants
from rocinante.agents.conntrack.local_balancer import NoBalancer
from rocinante.agents.conntrack.record_conversion import entry_to_record
from rocinante.agents.conntrack.verification import ConnectionVerifier
from rocinante.flows import TcpState
from tests.support.conntrack_entries import entry
from tests.unit.agents.conntrack.fakes import FakeGateway

SCHEDULE_S = [7, 17, 37, 97, 217]


class Host(NoBalancer):
    """A gateway with the copy of one connection."""

    def __init__(self):
        self.gateway, self.other = FakeGateway(), FakeGateway()
        self.flows = self.gateway.local_flows
        self.flows.balancer = self
        self.verifier = ConnectionVerifier(self.flows, self.gateway.remote_flows, lambda _entries: None)
        self.other.replicate_to(self.gateway, entry())
        self.key = self.gateway.install_remote_flow()
        self.now_s = 0
        self.times_s = []

    def verify_connections(self, entries, attempt):
        self.times_s += [self.now_s] * len(entries)

    def run(self, seconds=300):
        for _ in range(seconds):
            self.verifier.run_step(self.now_s)
            self.now_s += 1
        return self.times_s


def test_connection_without_a_sign_of_its_end_gets_no_keepalive():
    assert not Host().run()


@pytest.mark.parametrize("absent_s", [0, 20])
def test_entry_that_is_installed_again_gets_keepalives_while_it_exists(absent_s):
    host = Host()
    host.flows.on_destroy(entry(timeout_s=0))
    host.run(absent_s)
    host.gateway.install_remote_flow()
    assert host.run() == [time_s for time_s in SCHEDULE_S if time_s >= absent_s]
    assert host.verifier.due_s == float("inf")


def test_connection_whose_record_was_deleted_gets_keepalives():
    host = Host()
    host.gateway.remote_flows.remove(host.key)
    host.flows.handle_deleted_records([host.key])
    assert host.run() == SCHEDULE_S


@pytest.mark.parametrize("last", [entry(tcp_state=TcpState.CLOSE_WAIT), entry(timeout_s=20)], ids=["closed", "ending"])
def test_keepalives_stop_when_the_connection_has_ended(last):
    host = Host()
    host.verifier.has_resynchronized = True
    host.run(10)
    host.gateway.remote_flows.remove(host.key)
    host.flows.mark_installed(host.key, entry_to_record(last, host.flows.now_ms, 0)[1])
    assert host.run() == SCHEDULE_S[:1]


@pytest.mark.parametrize("is_withheld", [False, True])
def test_resynchronization_includes_the_flows_that_wait_for_their_entry(is_withheld):
    host = Host()
    host.flows.on_destroy(entry(timeout_s=0))
    host.run(300 if is_withheld else 1)
    host.flows.withheld |= dict.fromkeys([host.key] * is_withheld, 0)
    host.verifier.has_resynchronized = True
    host.run(1)
    host.gateway.install_remote_flow()
    assert len(host.run()) == len(SCHEDULE_S)


def test_repeated_resynchronization_verifies_each_connection_once_at_a_limited_rate(monkeypatch):
    monkeypatch.setattr(constants, "VERIFICATION_BATCH_SIZE", 2)
    host = Host()
    for port in range(1, 5):
        host.flows.on_entry(entry(source_port=port))
    for _ in range(2):
        host.verifier.has_resynchronized = True
        host.run(1)
    assert host.run(12) == [8, 8, 9, 9, 10]


def test_doubts_beyond_the_limit_are_dropped(monkeypatch):
    monkeypatch.setattr(constants, "DOUBTED_FLOWS_MAX", 2)
    host = Host()
    for _ in range(4):
        host.flows.doubted_keys.append(host.key)
        host.run(1)
    assert host.run(10) == [7, 8]
