"""Tests the downtime and failure reports of the scenarios that run on real hosts."""

from __future__ import annotations

from typing import Any

import pytest

from tests.e2e.hosts.load import Watched
from tests.e2e.hosts.scenarios import failure_of


def status(uptime_s: float, role: str = "follower", ready: bool = True) -> dict[str, Any]:
    return {"name": "dc1a", "role": role, "ready": ready, "uptime_ms": 1000 * uptime_s}


@pytest.mark.parametrize(
    ("uptime_s", "ready", "away"),
    [(3.0, True, [(10.0, 15.0)]), (100.0, True, []), (3.0, False, [])],
    ids=["restarted", "slow response", "restarted but not ready"],
)
def test_a_node_was_away_when_it_was_started_again(
    uptime_s: float, ready: bool, away: list[tuple[float, float]]
) -> None:
    node = Watched("10.0.0.1:7401")
    node.note(9.9, 9.9, status(95.0))
    node.note(10.0, 12.0, None)
    node.note(12.1, 14.0, None)
    node.note(14.1, 15.0, status(uptime_s, ready=ready))
    assert node.away == away


LOG = """
TASK [gate : Ask] **************
fatal: [dc1a]: FAILED! => {"msg": "no"}
...ignoring

TASK [No gap was too long] *****
ok: [dc1a]
\x1b[0;31mfatal: [localhost]: FAILED! =>\x1b[0m
    assertion: verify_report.nodes | length == 3

PLAY RECAP *********************
localhost : ok=3 failed=1
"""


def test_a_failed_scenario_says_which_task_failed_and_with_what() -> None:
    assert failure_of(LOG).splitlines() == [
        "TASK [No gap was too long] *****",
        "ok: [dc1a]",
        "fatal: [localhost]: FAILED! =>",
        "    assertion: verify_report.nodes | length == 3",
    ]
    assert failure_of("PLAY RECAP ***\nlocalhost : ok=3") == ""
