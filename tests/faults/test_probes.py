"""Tests that `check_probes` detects each kind of disagreement between requests and probes, and accepts timely
probes."""

from collections.abc import Callable

import pytest

from tests.faults.probes import NodeObservations, ProbePoll, ProbeRequest, check_probes, count_polls_while_failing

NAMES = frozenset({"node1", "node2"})
OUTAGE = range(5, 25)
TIMELY = range(13, 33)


def make_observations(
    ready: range = TIMELY, reported: range = TIMELY, dead: range = range(0)
) -> dict[str, NodeObservations]:
    """Builds observations in which node1 fails requests during OUTAGE. The arguments are the seconds in which its
    readiness probes fail, the status reports it, and `/livez` fails."""

    def observe_node(fails: range, unready: range, not_live: range) -> NodeObservations:
        http_status: Callable[[bool], int] = lambda is_failing: 503 if is_failing else 200  # noqa: E731
        result = NodeObservations([ProbeRequest(second, second + 0.5, second not in fails) for second in range(60)])
        for second in range(60):
            alerts = frozenset([("not-serving", "node1")] if second in reported else [])
            probe = http_status(second in unready)
            result.polls.append(
                ProbePoll(second, second + 0.1, probe, probe, http_status(second in not_live), NAMES, alerts)
            )
        return result

    return {"node1": observe_node(OUTAGE, ready, dead), "node2": observe_node(range(0), range(0), range(0))}


def test_probe_check_passes_when_health_probes_react_in_time() -> None:
    assert check_probes(make_observations()) == []
    assert count_polls_while_failing(make_observations()) > 0
    assert check_probes(make_observations(dead=TIMELY), stalled=["node1"]) == []


def test_short_election_is_not_violation() -> None:
    observations = make_observations()
    observations["node2"].polls[45] = observations["node2"].polls[45]._replace(readyz=503, health=503)
    assert check_probes(observations) == []


@pytest.mark.parametrize(
    ("seen", "problem"),
    [
        (make_observations(ready=range(17, 33)), "/readyz or /health responded with 200"),
        (make_observations(ready=range(13, 38)), "/readyz or /health failed"),
        (make_observations(reported=range(17, 33)), "the status of node2 did not report it"),
        (make_observations(reported=range(13, 38)), "the status of node2 reported it as failing"),
        (make_observations(dead=TIMELY), "/livez of node1 failed without a local stall"),
    ],
)
def test_probe_check_reports_incorrect_health_probe_results(seen: dict[str, NodeObservations], problem: str) -> None:
    assert [violation for violation in check_probes(seen) if problem in violation]
