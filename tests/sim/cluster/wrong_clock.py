"""The fault "a wrong clock at a restart", and the invariant that it does not move the cluster time.

One host of a cluster has a bad hardware clock, which may be wrong whenever it restarts, alone or with all others."""

from typing import TYPE_CHECKING, Final

from rocinante.server.node import constants
from tests.sim.cluster.faults import FaultGroup, FaultSchedule
from tests.sim.cluster.lease_model import CLOCK_RATE_MAX
from tests.sim.scheduler import EPOCH_NS

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

OTHER_CLOCK_FAULTS: Final = ("clock jump", "clock slew")
"""Runs with a wrong clock omit these faults, which could make a majority of the clocks wrong."""
CLOCK_ERRORS_S: Final = (0, 50, 7_200, 7_200, 365 * 86_400, -50, -7_200, 86_400 - EPOCH_NS // 10**9)
TOLERANCE_S: Final = 1.0 + constants.CLOCK_SLEW_OFFSET_MAX_MS / 1000


class WrongClock(FaultGroup):
    """Restarts one host with a wrong clock, and checks the cluster time of every host."""

    def __init__(self, fault_schedule: FaultSchedule) -> None:
        super().__init__(fault_schedule)
        self._host = self._random.choice(self._cluster.hosts)
        self._correct_offset_ns = self._host.wall_offset_ns
        self._has_time = False
        """Whether a time was committed. Until then, a bare majority can only take the earlier of its clocks."""
        self._was_only_voter = False
        """Whether the host has been the only voter, whose clock nothing can contradict."""

    def inject(self) -> None:
        """Restarts the host, or all hosts, and sets its clock in between."""
        for host in self._random.choice(([self._host], self._cluster.hosts)):
            if host.up:
                host.crash()
                self._fault_schedule.schedule_fault_end(0.05, 2.0, host.restart)
        error_s = self._random.choice([error_s for error_s in CLOCK_ERRORS_S if error_s >= 0 or self._has_time])
        self._scheduler.record_trace(f"the clock of {self._host.name} is {error_s} s ahead")
        self._host.wall_offset_ns = self._correct_offset_ns + error_s * 10**9

    def check(self, host: Host) -> None:
        """Checks that the host's cluster time is never ahead of the correct clocks, and is behind them by no more than
        the outages of this run can explain."""
        self._was_only_voter |= host.core.config.voters == {self._host.id}
        has_stored_time = host.node.state.now_ms > 0
        self._has_time |= has_stored_time
        if self._was_only_voter or not (has_stored_time or host.node.is_time_known):
            return
        elapsed_s = self._scheduler.now
        time_s = (host.node.now_ms() * 10**6 - EPOCH_NS - self._correct_offset_ns) / 1e9
        if time_s > elapsed_s * CLOCK_RATE_MAX + TOLERANCE_S or (has_stored_time and time_s < -TOLERANCE_S):
            self._cluster.oracle.fail(f"the cluster time of {host.name} is off by {time_s - elapsed_s:+.1f} s")
        if host.is_leader and host is self._host and host.wall_offset_ns != self._correct_offset_ns:
            self._scheduler.count("events of leaders with a wrong clock")
