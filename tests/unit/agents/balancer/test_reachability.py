"""Tests when a host has lost its path to the backends. The time is virtual."""

import pytest

from rocinante.agents.balancer.reachability import DISPUTED, ISOLATED, ReachabilityMonitor
from rocinante.agents.balancer.serving import PASSED, UNKNOWN
from tests.unit.agents.affinity.pools import DOWN, SUSPECT, A, B, Host


class Gateway(Host):
    def __init__(self):
        super().__init__(A, B)
        self.monitor = ReachabilityMonitor()
        self.other_services = []

    def observe(self, results, seconds):
        """Returns the finding after each round of checks."""
        findings = []
        for _ in range(seconds):
            self.check(results)
            findings.append(self.monitor.check_path([self.pool, *self.other_services], self.now_s))
        return findings


@pytest.mark.parametrize(
    ("results", "verdicts", "fault"),
    [
        ("tt", {A: SUSPECT, B: SUSPECT}, DISPUTED),
        ("rr", {A: DOWN, B: SUSPECT}, DISPUTED),
        ("tt", {A: DOWN._replace(is_watched=False), B: DOWN}, DISPUTED),
        ("tt", {A: DOWN, B: DOWN}, PASSED),
        ("t+", {A: SUSPECT}, PASSED),
        ("tt", {}, ISOLATED),
        ("tr", {}, PASSED),
    ],
)
def test_only_a_fault_of_this_host_keeps_it_from_serving(results, verdicts, fault):
    host = Gateway()
    host.hear(verdicts)
    assert host.observe(results, 20)[-1] == fault
    host.pool.record_disconnection()
    assert set(host.observe(results, 20)) == {fault}
    assert host.observe("++", 5)[-1] == PASSED


def test_others_get_time_to_notice_a_common_failure_and_its_end():
    host = Gateway()
    for verdict, seconds in ((SUSPECT, 4), (DOWN, 60), (SUSPECT, 2)):
        host.hear({A: verdict, B: verdict})
        assert set(host.observe("tt", seconds)) <= {PASSED, UNKNOWN}
    assert set(host.observe("++", 5)) <= {PASSED, UNKNOWN}


def test_host_with_one_working_service_still_serves():
    host, other = Gateway(), Gateway()
    other.check("++")
    host.other_services.append(other.pool)
    host.hear({A: SUSPECT, B: SUSPECT})
    assert set(host.observe("tt", 20)) == {PASSED}
