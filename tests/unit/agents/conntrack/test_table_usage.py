"""Tests the warning that precedes a full conntrack table."""

from dataclasses import MISSING, fields

from rocinante.agents.conntrack.metrics import ConntrackMetrics
from rocinante.agents.conntrack.table_usage import TableUsage, TableUsageMonitor


def test_nearly_full_table_is_logged_once_until_it_has_free_entries_again():
    steps = [(790, False), (800, True), (750, True), (1000, True), (690, False), (790, False)]
    usages, lines = iter(TableUsage(entries, 1000) for entries, _ in steps), []
    monitor = TableUsageMonitor(usages.__next__, lines.append)
    for number, (entries, has_warning) in enumerate(steps):
        monitor.check(10 * number)
        monitor.check(10 * number + 1)
        assert monitor.share == entries / 1000
        assert ("raise net.netfilter.nf_conntrack_max" in monitor.warning) == has_warning
    (line,) = lines
    assert "800 of 1,000 entries" in line


def test_table_without_a_limit_has_no_warning():
    monitor = TableUsageMonitor(lambda: TableUsage(10**6, 0), print)
    monitor.check(0)
    assert not monitor.warning


def test_warning_reaches_the_nodes_and_systemd_while_the_agent_stays_ready():
    required = {item.name: 0 for item in fields(ConntrackMetrics) if item.default is MISSING}
    metrics = ConntrackMetrics(**required, healthy=True, warning="nearly full")
    health = metrics.reported_health()
    assert health.ready
    assert health.problem == "nearly full"
    assert metrics.format_status().endswith("; nearly full")
