"""Tests that `check_probes` detects each kind of disagreement between requests and probes, and accepts timely
probes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.faults.probes import Observations, Poll, Request, check_probes, polls_while_failing

NAMES = frozenset({"node1", "node2"})
OUTAGE = range(5, 25)
TIMELY = range(13, 33)


def observed(ready: range = TIMELY, reported: range = TIMELY, dead: range = range(0)) -> dict[str, Observations]:
    """Builds observations in which node1 fails requests during OUTAGE. The arguments are the seconds in which its
    readiness probes fail, the status reports it, and `/livez` fails."""

    def node(fails: range, unready: range, not_live: range) -> Observations:
        code: Callable[[bool], int] = lambda is_failing: 503 if is_failing else 200  # noqa: E731
        result = Observations([Request(at, at + 0.5, at not in fails) for at in range(60)])
        for at in range(60):
            concerns = frozenset([("not-serving", "node1")] if at in reported else [])
            probe = code(at in unready)
            result.polls.append(Poll(at, at + 0.1, probe, probe, code(at in not_live), NAMES, concerns))
        return result

    return {"node1": node(OUTAGE, ready, dead), "node2": node(range(0), range(0), range(0))}


def test_timely_probes_pass() -> None:
    assert check_probes(observed()) == []
    assert polls_while_failing(observed()) > 0
    assert check_probes(observed(dead=TIMELY), stalled=["node1"]) == []


def test_short_election_is_no_violation() -> None:
    seen = observed()
    seen["node2"].polls[45] = seen["node2"].polls[45]._replace(readyz=503, health=503)
    assert check_probes(seen) == []


@pytest.mark.parametrize(
    ("seen", "problem"),
    [
        (observed(ready=range(17, 33)), "/readyz or /health responded with 200"),
        (observed(ready=range(13, 38)), "/readyz or /health failed"),
        (observed(reported=range(17, 33)), "the status of node2 did not report it"),
        (observed(reported=range(13, 38)), "the status of node2 reported it as failing"),
        (observed(dead=TIMELY), "/livez of node1 failed without a local stall"),
    ],
)
def test_disagreement_is_a_violation(seen: dict[str, Observations], problem: str) -> None:
    assert [each for each in check_probes(seen) if problem in each]
