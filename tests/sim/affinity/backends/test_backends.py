"""Runs a few backend scenarios. `make simulate` runs more."""

import pytest

from tests.sim.affinity.backends.oracle import AFTER_CONNECTION, UNCHECKED_REQUESTS
from tests.sim.affinity.backends.plan import SessionKind
from tests.sim.affinity.backends.scenario import SHARES_MAX, get_share, run
from tests.sim.runner import run_seeds

pytestmark = pytest.mark.slow

SEEDS = (31, 5, 10, 13, 22, 28, 36, 43, 46, 53, 55, 63, 67, 237)
"""A cheap selection that has all of `LABELS`."""
REGRESSION_SEEDS = (
    91260271,  # a host that is cut off counts the failures of a backend whose drain may have ended
    91260311,  # a deadline does not report zero sessions while a host has unstored ones
    91260497,  # an agent without saved state finds the connections to a backend that has left DNS
    578344297,  # a connection attempt from before a recovery moves no session
    900047,  # a host that takes turns misses a recovery at the start of an outage, and counts one failure
    900181,  # a host that meets a failed backend during `moveAfter` does not extend it
    900184,  # a first visitor keeps a backend that is being removed one host at a time
    88200123,  # the vote of a crashed observer does not extend `moveAfter`
    1202163550,  # an address that failed while it was missing from DNS is no longer flapping
    1202163555,  # a lease starts with the response to a request that waited for a verdict
    384230640,  # connections renew their sessions while the listing of older sessions waits for the cluster
    893455284,  # an agent without saved state meets a backend with an older connection after its first scan
    407585688,  # a recovery starts no second hold if one backend has never failed
    654040706,  # a backend that has left DNS and passes its check does not prevent that hold
    961602831,  # a deadline counts a first visitor's connection, but no session, because none was stored
)
EVENTS = (
    "agent crashed",
    "agent slow",
    "agent started with saved state",
    "agent started without saved state",
    "agent stopped",
    "backend added",
    "backend disabled",
    "backend draining",
    "backend enabled",
    "backend flapping",
    "backend refusing",
    "backend removed from DNS",
    "backend removed from the files",
    "backend unhealthy",
    "backend unreachable",
    "common failure",
    "deadline passed",
    "DNS failure",
    "file half written",
    "host cut off from backends",
    "host cut off from the cluster",
    "leader lost",
    "outage longer than the TTL",
    "partial DNS responses",
    "partition",
    "safe to stop after a removal",
    "safe to stop after a self-drain",
    "safe to stop while disabled",
    "safe to stop while draining",
    "safe to stop while draining with an exclusion",
    "socket query fails",
)
LABELS = (
    *(f"event: {event}" for event in EVENTS),
    *(f"runs: {feature}" for feature in (*SessionKind, "with mirror", "without mirror", "1 agents", "7 agents")),
    *(f"moves: {cause}" for cause in ("disabled", "failed", "removed")),
    *(
        f"new sessions that must avoid a backend: {cause}"
        for cause in ("dead", "drained or disabled", "draining itself", "flapping", "missing from DNS", "removed")
    ),
    *(
        f"polls of a drain with {obstacle}"
        for obstacle in (
            "a connection older than its agent",
            "a connection older than two TTLs",
            "a failing socket query",
            "a silent agent",
        )
    ),
    "polls after an enable and the deadline",
    "polls that report cut connections",
    "polls that report cut sessions",
    AFTER_CONNECTION,
)


def test_first_seeds_pass() -> None:
    total = run_seeds(run, SEEDS[:2])
    assert not total.failures, "\n\n".join(total.failures.values())


@pytest.mark.extended
def test_sessions_move_only_on_evidence_and_drains_are_safe() -> None:
    total = run_seeds(run, SEEDS, repeat_seeds=SEEDS[:1], failures_max=1)
    assert not total.failures, "\n".join(total.failures.values())
    assert [label for label in LABELS if not total.counts[label]] == []
    assert get_share(total, UNCHECKED_REQUESTS) < SHARES_MAX[UNCHECKED_REQUESTS]


@pytest.mark.extended
@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seed_passes(seed: int) -> None:
    assert not run(seed).failures
