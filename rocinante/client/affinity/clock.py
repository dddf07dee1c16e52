"""Converts between the times in flow records and this process's monotonic clock."""

import math

from rocinante.runtime_env import RuntimeEnv


class ClusterTimeEstimate:
    """The offset between the cluster time and the monotonic clock. It starts from this host's wall clock, and responses
    correct it, so that a host with a wrong clock still renews its flows in time."""

    def __init__(self, env: RuntimeEnv) -> None:
        self._offset_s = env.wall_ms() / 1000 - env.monotonic()
        self.is_observed = False

    def observe(self, cluster_s: float, sent_s: float, received_s: float) -> None:
        """Makes the smallest correction after which the cluster time `cluster_s` lies within a request."""
        if self._offset_s < cluster_s - received_s:
            self._offset_s = cluster_s - received_s
        elif self._offset_s > cluster_s - sent_s:
            self._offset_s = cluster_s - sent_s
        self.is_observed = True

    def to_monotonic_s(self, cluster_ms: int) -> float:
        """Converts a cluster time. A deadline of 0 means never."""
        return cluster_ms / 1000 - self._offset_s if cluster_ms else math.inf

    def to_cluster_ms(self, monotonic_s: float) -> int:
        return max(1, round((monotonic_s + self._offset_s) * 1000))
