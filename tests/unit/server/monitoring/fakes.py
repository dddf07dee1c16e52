"""A fake host clock and fake peers for monitor tests."""

from __future__ import annotations

from pathlib import Path

from rocinante.runtime_env import Surroundings
from rocinante.server.interfaces import Member, PeerView
from rocinante.server.monitoring import Monitor
from rocinante.server.monitoring.reports import Report, encode_report
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from tests.support.local_node import LocalNode

HOUR_MS = 3_600_000
NOW_MS = 1_800_000_000_000


class Host:
    """A fake host with a skewed wall clock and its view of the cluster clock. `elapsed_s` is the time since
    `NOW_MS`."""

    def __init__(self, *, ahead_ms: int = 0, replicated_ms: int = 0) -> None:
        self.passed_s, self.ahead_ms = 0.0, ahead_ms
        self.clock = ClusterClock(
            monotonic_ms=lambda: int(1000 * self.passed_s), wall_ms=self.wall_ms, replicated_ms=replicated_ms
        )

    def wall_ms(self) -> int:
        return NOW_MS + self.ahead_ms + int(1000 * self.passed_s)

    def monitor(self, node: LocalNode, directory: Path) -> Monitor:
        node.now_ms = self.clock.now_ms  # type: ignore[method-assign]
        around = Surroundings(lambda: self.passed_s, self.wall_ms)
        monitor = Monitor(node, node.member.id, around=around, cluster_ms=self.clock.told_ms)
        monitor.keep_in(directory)
        monitor.begin()
        return monitor

    def learn_time(self) -> None:
        """Simulates receiving the cluster time from the leader."""
        self.clock.observe(NOW_MS + int(1000 * self.passed_s), said=True)


def peer(report: Report | None, *, connected: bool = True) -> PeerView:
    member = Member(2, "node2", "127.0.0.1", 35002, 8002)
    encoded = b"" if report is None else encode_report(report)
    return PeerView(member, connected, 50, role="follower", version="0.3.0", report=encoded)
