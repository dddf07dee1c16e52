"""Reads the state of a VRRP instance from keepalived's log."""

import re
from typing import Final

PRIORITY_MAX: Final = 254


def read_priority(log: str) -> int | None:
    """Returns the priority after the latest change by a track script, or None if there was none."""
    priorities = re.findall(r"Changing effective priority from \d+ to (\d+)", log)
    return int(priorities[-1]) if priorities else None


def has_script_failed(log: str, script: str) -> bool:
    """Returns whether the latest change of a track script's state was a failure."""
    states = re.findall(rf"VRRP_Script\({script}\) (succeeded|failed|timed_out)", log)
    return bool(states) and states[-1] != "succeeded"


def count_takeovers(log: str) -> int:
    return log.count("Entering MASTER STATE")
