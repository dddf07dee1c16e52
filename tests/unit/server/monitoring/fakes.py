"""A fake host clock and fake peers for monitor tests."""

from pathlib import Path

from rocinante.runtime_env import RuntimeEnv
from rocinante.server.interfaces import ClusterMember, ObservedPeerStatus
from rocinante.server.monitoring import ClusterMonitor
from rocinante.server.monitoring.health_reports import HealthReport, encode_report
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from tests.support.local_node import LocalNode

HOUR_MS = 3_600_000
NOW_MS = 1_800_000_000_000


class FakeHost:
    """A fake host with a skewed wall clock and its view of the cluster clock. `elapsed_s` is the time since
    `NOW_MS`."""

    def __init__(self, *, ahead_ms: int = 0, replicated_ms: int = 0) -> None:
        self.elapsed_s, self.ahead_ms = 0.0, ahead_ms
        self.clock = ClusterClock(
            monotonic_ms=lambda: int(1000 * self.elapsed_s), wall_ms=self.wall_ms, replicated_ms=replicated_ms
        )

    def wall_ms(self) -> int:
        return NOW_MS + self.ahead_ms + int(1000 * self.elapsed_s)

    def start_monitor(self, node: LocalNode, directory: Path) -> ClusterMonitor:
        node.now_ms = self.clock.now_ms  # type: ignore[method-assign]
        env = RuntimeEnv(lambda: self.elapsed_s, self.wall_ms)
        monitor = ClusterMonitor(node, node.member.id, env=env, cluster_ms=self.clock.synchronized_time_ms)
        monitor.attach_directory(directory)
        monitor.record_start()
        return monitor

    def sync_cluster_time(self) -> None:
        """Simulates receiving the cluster time from the leader."""
        self.clock.observe_replicated_time(NOW_MS + int(1000 * self.elapsed_s), from_leader=True)


def make_peer(report: HealthReport | None, *, connected: bool = True) -> ObservedPeerStatus:
    member = ClusterMember(2, "node2", "127.0.0.1", 35002, 8002)
    encoded = b"" if report is None else encode_report(report)
    return ObservedPeerStatus(member, connected, 50, role="follower", version="0.11.0", report=encoded)
