"""Intervals and limits of the kernel balancer. Each name includes its unit."""

from typing import Final

DECISION_INTERVAL_S: Final = 2.0
"""Longest interval between two decisions whether the host can serve, if nothing requests one."""
VERIFY_INTERVAL_S: Final = 0.5
"""Shortest interval at which the balancer verifies that its rules are in effect, and retries a failed operation."""
TIMER_RESOLUTION_S: Final = 0.005
"""Shortest wait for a deadline. The event loop rounds its timers to milliseconds, so they can fire too early."""
OPERATION_TIMEOUT_S: Final = 60.0
"""Time after which an operation on the data plane counts as failed."""
URGENT_COUNT_PAUSE_S: Final = 0.5
URGENT_COUNT_TIME_SHARE: Final = 0.2
"""The pause between counts on which a drain may wait, and the share of the time that they may take."""
ROUTINE_COUNT_PAUSE_S: Final = 2.0
ROUTINE_COUNT_TIME_SHARE: Final = 0.02
"""The same for the other counts, which find the flows that another balancer has created."""
COUNT_PAUSE_S_MAX: Final = 30.0
"""It is also the time for which a balancer waits for the counts of a scan while all its backends are in service."""
DISPUTE_MARGIN_S: Final = 1.0
"""Time beyond one check for which another observer must disagree, so that its next result can arrive."""
ISOLATION_S: Final = 10.0
"""Time after which a host that reaches neither a backend nor the cluster considers the fault its own."""
