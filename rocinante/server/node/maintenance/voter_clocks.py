"""The wall clocks of a cluster's voters, and the times on which a majority of them agrees.

Every node reports its wall clock to its peers about once a second. With all of an odd number of voters reporting, the
majority's time is the median. Otherwise it is a range, and a minority of wrong clocks can only widen that range: it
still includes the correct time.

Performs no I/O; the clocks are injected. Thread-safe."""

from collections.abc import Callable, Collection
from typing import NamedTuple

from rocinante.server.node import constants

Clock = Callable[[], int]


class MajorityTime(NamedTuple):
    """The range of times that no majority of the voters contradicts."""

    earliest_ms: int
    """The latest time that a majority has reached."""
    latest_ms: int
    """The earliest time that a majority has not passed."""

    def clamp(self, time_ms: int) -> int:
        """Returns the time in the range that is nearest to `time_ms`."""
        return max(self.earliest_ms, min(self.latest_ms, time_ms))


class ClockReadings(NamedTuple):
    """The clocks of the voters at one moment."""

    times_ms: list[int]
    """The clocks that are set, in ascending order."""
    reporting: int
    """Number of voters that report a clock, whether or not it is set."""
    quorum: int

    @property
    def majority(self) -> MajorityTime | None:
        """The majority's time, or None if too few clocks are set."""
        if len(self.times_ms) < self.quorum:
            return None
        return MajorityTime(self.times_ms[-self.quorum], self.times_ms[self.quorum - 1])

    def count_near(self, time_ms: int) -> int:
        """Returns the number of clocks that agree with `time_ms`."""
        return sum(abs(other_ms - time_ms) <= constants.CLOCK_JUMP_THRESHOLD_MS for other_ms in self.times_ms)

    def confirms(self, time_ms: int) -> bool:
        """Returns whether a majority of the voters agrees with `time_ms`."""
        return self.count_near(time_ms) >= self.quorum


class VoterClocks:
    """Tracks the clocks that the peers report. `monotonic_ms` and `wall_ms` are this host's clocks."""

    def __init__(self, monotonic_ms: Clock, wall_ms: Clock) -> None:
        self._monotonic_ms = monotonic_ms
        self._wall_ms = wall_ms
        self.node_id = 0
        self.list_voters: Callable[[], Collection[int]] = lambda: (self.node_id,)
        self._reports: dict[int, tuple[int, int]] = {}
        """Per peer, its wall clock and the monotonic time at which the report arrived."""

    def record(self, peer: int, wall_ms: int) -> None:
        self._reports[peer] = (wall_ms, self._monotonic_ms())

    def read(self) -> ClockReadings:
        """Returns the current clocks of the voters that have reported recently."""
        voters = self.list_voters()
        own_ms = self._wall_ms()
        monotonic_ms = self._monotonic_ms()
        times_ms = [own_ms] if self.node_id in voters else []
        for peer_ms, received_ms in filter(None, map(self._reports.get, voters)):
            if (age_ms := monotonic_ms - received_ms) <= constants.PEER_REPORT_TTL_MS:
                # A delayed report looks like a slow clock, which must not make the cluster time jitter under load.
                is_equal = abs(peer_ms + age_ms - own_ms) <= constants.CLOCK_SLEW_OFFSET_MAX_MS
                times_ms.append(own_ms if is_equal else peer_ms + age_ms)
        set_times_ms = sorted(time_ms for time_ms in times_ms if time_ms >= constants.CLOCK_EARLIEST_MS)
        return ClockReadings(set_times_ms, len(times_ms), len(voters) // 2 + 1)
