"""Tests when a host counts as unable to serve. The time is virtual."""

from __future__ import annotations

import pytest

from rocinante.agents.balancer.fault_file import FaultFile
from rocinante.agents.balancer.reachability import DISPUTED, ISOLATED, ReachabilityMonitor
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
            findings.append(self.monitor.find_fault([self.pool, *self.other_services], self.now_s))
        return findings


@pytest.mark.parametrize(
    ("results", "verdicts", "fault"),
    [
        ("tt", {A: SUSPECT, B: SUSPECT}, DISPUTED),
        ("rr", {A: DOWN, B: SUSPECT}, DISPUTED),
        ("tt", {A: DOWN._replace(is_watched=False), B: DOWN}, DISPUTED),
        ("tt", {A: DOWN, B: DOWN}, ""),
        ("t+", {A: SUSPECT}, ""),
        ("tt", {}, ISOLATED),
        ("tr", {}, ""),
    ],
)
def test_only_a_fault_of_this_host_keeps_it_from_serving(results, verdicts, fault):
    host = Gateway()
    host.hear(verdicts)
    assert host.observe(results, 20)[-1] == fault
    host.pool.record_disconnection()
    assert set(host.observe(results, 20)) == {fault}
    assert host.observe("++", 5)[-1] == ""


def test_others_get_time_to_notice_a_common_failure_and_its_end():
    host = Gateway()
    for verdict, seconds in ((SUSPECT, 4), (DOWN, 60), (SUSPECT, 2)):
        host.hear({A: verdict, B: verdict})
        assert not any(host.observe("tt", seconds))
    assert not any(host.observe("++", 5))


def test_host_with_one_working_service_still_serves():
    host, other = Gateway(), Gateway()
    other.check("++")
    host.other_services.append(other.pool)
    host.hear({A: SUSPECT, B: SUSPECT})
    assert set(host.observe("tt", 20)) == {""}


def test_fault_outlives_the_agent_until_it_is_known_to_have_ended(tmp_path):
    FaultFile(tmp_path / "control").update(None, ISOLATED)
    successor = FaultFile(tmp_path / "control")
    successor.update(None, "")
    assert successor.fault == (tmp_path / "control.fault").read_text().strip() == ISOLATED
    successor.update("", "")
    assert not list(tmp_path.iterdir())


def test_failed_write_is_reported_and_repeated(tmp_path):
    file = FaultFile(tmp_path / "run" / "control")
    file.update(ISOLATED)
    assert "cannot update" in file.problem
    (tmp_path / "run").mkdir()
    file.update(ISOLATED)
    assert not file.problem
    assert (tmp_path / "run" / "control.fault").exists()
