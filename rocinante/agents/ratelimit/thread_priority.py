"""Gives the thread that decides rate limit requests real-time priority, so that it runs immediately even on a busy
host.

On Linux, a normal thread that wakes up waits for the running threads, often for milliseconds. A decision takes 30 µs,
and the proxy waits for one on every request. The event loop thread therefore gets the lowest real-time priority
(SCHED_RR 1), which preempts all normal processes. The agent's other threads keep normal priority, because no request
waits for them.

Real-time priority requires root or RLIMIT_RTPRIO, which the systemd unit sets (`LimitRTPRIO=1`). Otherwise the agent
runs at normal priority."""

import logging
import os
from typing import Final

log = logging.getLogger(__name__)
_REALTIME_PRIORITY: Final = 1
_NICE_INCREMENT: Final = 10


def enable_realtime_priority() -> bool:
    """Gives the calling thread real-time priority, which threads started later do not inherit. Returns whether the
    system allowed it."""
    try:
        os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(_REALTIME_PRIORITY))
    except OSError as error:
        log.debug("cannot enable real-time priority; running at normal priority: %s", error.strerror)
        return False
    return True


def lower_priority() -> None:
    """Lowers the priority of the calling process below normal, if the system allows it. The subprocess that loads the
    limits uses this to avoid delaying the proxy, which runs at normal priority."""
    try:
        os.nice(_NICE_INCREMENT)
    except OSError as error:
        log.debug("cannot lower the priority of the subprocess that loads the limits: %s", error.strerror)


def has_realtime_priority(pid: int = 0) -> bool:
    """Returns whether the main thread of process `pid` has real-time priority. A `pid` of 0 means the calling
    thread."""
    return os.sched_getscheduler(pid) & ~os.SCHED_RESET_ON_FORK == os.SCHED_RR
