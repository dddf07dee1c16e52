"""Checks that health probes and node status agree with what clients experience at each node.

During a round, one thread per node sends it puts and linearizable gets, and another polls its probes and status.
`check_probes` then enforces these invariants:

- If a node has failed all requests for more than `GRACE_S`, its `/readyz` and `/health` fail, and the health summary of
  every node that lists it reports a problem with it.
- If its requests have succeeded for more than `GRACE_S`, both probes succeed, and no serving node reports it as
  failing.
- `/livez` fails only if the fault is a local stall.
"""

import http.client
import json
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple, Self

from tests.support.cluster import Cluster, NodeProcess

GRACE_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.25
PROBE_TIMEOUT_S: Final = 2.0
REQUEST_TIMEOUT_S: Final = 6.0
"""Slightly longer than the node's own request timeout."""
SELF_REPORTED_ALERTS: Final = frozenset(
    {"not-ready", "starting", "no-leader", "disk-stalled", "stalled", "not-serving", "log-conflict"}
)
"""Alert kinds with which a node reports that it is not serving requests."""
FAILURE_ALERTS: Final = SELF_REPORTED_ALERTS | {"member-silent", "untold"}
"""All alert kinds that indicate a failing node, including those that peers raise when they cannot reach it."""
NO_SPACE: Final = b"the disk is nearly full"
"""Error text for a full disk. This is not a node failure: the node stays ready so that clients can read and delete."""


class ProbeRequest(NamedTuple):
    """The timing and outcome of one put followed by a get."""

    start_s: float
    end_s: float
    is_ok: bool


class ProbePoll(NamedTuple):
    """One sample of a node's health probes and status. An HTTP status of 0 means that there was no response."""

    start_s: float
    end_s: float
    readyz: int
    health: int
    livez: int
    members: frozenset[str] = frozenset()
    """Names of the nodes listed in the status; empty if the status request failed."""
    alerts: frozenset[tuple[str, str]] = frozenset()
    """The (kind, subject) of each alert in the health summary."""

    def reports(self, name: str, kinds: Collection[str]) -> bool:
        """Returns whether the health summary has an alert of one of these kinds for the node `name` or for the entire
        cluster."""
        return any(kind in kinds and (subject == name or subject not in self.members) for kind, subject in self.alerts)


@dataclass(slots=True)
class NodeObservations:
    requests: list[ProbeRequest] = field(default_factory=list)
    polls: list[ProbePoll] = field(default_factory=list)

    def periods(self, *, is_ok: bool) -> Iterator[tuple[float, float]]:
        """Yields the periods in which all requests had this outcome, excluding the first `GRACE_S` of each.

        A period ends when its last request starts, because a lost request fails at its deadline even if the node has
        recovered by then."""
        for outcome, group in groupby(self.requests, key=lambda request: request.is_ok):
            run = list(group)
            start_s = run[0].end_s if is_ok else run[0].start_s
            end_s = run[-1].start_s
            if outcome == is_ok and start_s + GRACE_S < end_s:
                yield start_s + GRACE_S, end_s

    def polls_in(self, period: tuple[float, float]) -> list[ProbePoll]:
        return [poll for poll in self.polls if period[0] <= poll.start_s and poll.end_s <= period[1]]

    def sustained_failures(self, period: tuple[float, float], failed: Sequence[bool]) -> list[ProbePoll]:
        """Returns the failed polls in a period, ignoring short failures. `failed` has one flag per poll.

        A request can outlast an election, during which the probes correctly fail."""
        sustained: list[ProbePoll] = []
        for is_failed, group in groupby(zip(self.polls, failed, strict=True), key=lambda pair: pair[1]):
            run = [poll for poll, _ in group]
            if is_failed and run[-1].end_s - run[0].start_s > REQUEST_TIMEOUT_S:
                sustained += run
        return [poll for poll in self.polls_in(period) if poll in sustained]

    def serves_at(self, poll: ProbePoll) -> bool:
        return any(poll in self.polls_in(period) for period in self.periods(is_ok=True))


def check_probes(observations: Mapping[str, NodeObservations], stalled: Collection[str] = ()) -> list[str]:
    """Returns the disagreements between request outcomes, health probes and status. `stalled` lists the nodes with a
    local stall."""
    problems: list[str] = []
    for name, node_observations in observations.items():
        for period in node_observations.periods(is_ok=False):
            prefix = f"{name} failed requests for more than {GRACE_S:g} s, and"
            if any(200 in (poll.readyz, poll.health) for poll in node_observations.polls_in(period)):
                problems.append(f"{prefix} /readyz or /health responded with 200")
            for observer, other in observations.items():
                # A node that is not ready has no peer connections, so it knows nothing about the other nodes.
                polls = [poll for poll in other.polls_in(period) if ("not-ready", observer) not in poll.alerts]
                if any(name in poll.members and not poll.reports(name, FAILURE_ALERTS) for poll in polls):
                    problems.append(f"{prefix} the status of {observer} did not report it")
        for period in node_observations.periods(is_ok=True):
            prefix = f"{name} served requests for more than {GRACE_S:g} s, and"
            if node_observations.sustained_failures(
                period, [(poll.readyz, poll.health) != (200, 200) for poll in node_observations.polls]
            ):
                problems.append(f"{prefix} /readyz or /health failed")
            for observer, other in observations.items():
                reported = other.sustained_failures(
                    period, [poll.reports(name, SELF_REPORTED_ALERTS) for poll in other.polls]
                )
                if any(map(other.serves_at, reported)):
                    problems.append(f"{prefix} the status of {observer} reported it as failing")
        if name not in stalled and any(poll.livez == 503 for poll in node_observations.polls):
            problems.append(f"/livez of {name} failed without a local stall")
    return list(dict.fromkeys(problems))


def count_polls_while_failing(observations: Mapping[str, NodeObservations]) -> int:
    """Returns the number of polls taken while a node had been failing requests for more than `GRACE_S`."""
    return sum(
        len(node_observations.polls_in(period))
        for node_observations in observations.values()
        for period in node_observations.periods(is_ok=False)
    )


def format_timeline(observations: Mapping[str, NodeObservations], zero_s: float) -> str:
    """Formats all requests and polls, one per line, with times in seconds since `zero_s`."""
    rows: list[tuple[ProbeRequest | ProbePoll, str]] = [
        (sample, name) for name, node_observations in observations.items() for sample in node_observations.requests
    ]
    rows += [(sample, name) for name, node_observations in observations.items() for sample in node_observations.polls]
    return "".join(
        f"{sample.start_s - zero_s:7.2f} {sample.end_s - zero_s:7.2f} {name} {type(sample).__name__} {sample[2:]}\n"
        for sample, name in sorted(rows, key=lambda row: row[0].start_s)
    )


class Prober:
    """Sends requests to all nodes of a cluster and polls their probes until the `with` block exits. Includes nodes that
    are added later."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.observations: dict[str, NodeObservations] = {}
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._discover_nodes, name="prober")]

    def __enter__(self) -> Self:
        self._threads[0].start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:  # only the first thread appends to the list, and it is joined first
            thread.join()

    def wait_recovered(self) -> list[str]:
        """Waits until all nodes of the healed cluster serve requests and report themselves healthy. Returns a violation
        for each node that still reports a failure `GRACE_S` after the last node started serving."""
        start_s = time.monotonic()

        def serves(node_observations: NodeObservations) -> bool:
            return any(request.is_ok and request.start_s > start_s for request in node_observations.requests[-1:])

        self._cluster.wait_until(
            lambda: all(map(serves, self._current_observations().values())), "all nodes serve requests"
        )
        deadline_s = time.monotonic() + GRACE_S
        while unhealthy := [
            name
            for name, node_observations in self._current_observations().items()
            if not _is_healthy(node_observations.polls, start_s)
        ]:
            if time.monotonic() > deadline_s:
                break
            time.sleep(POLL_INTERVAL_S)
        when = f"{GRACE_S:g} s after all nodes served again"
        return [f"{name} still reported a failure {when}: {self.observations[name].polls[-1:]}" for name in unhealthy]

    def _current_observations(self) -> dict[str, NodeObservations]:
        return {
            node.name: self.observations.get(node.name, NodeObservations()) for node in self._cluster.nodes.values()
        }

    def _discover_nodes(self) -> None:
        while not self._stopped.is_set():
            for node in list(self._cluster.nodes.values()):
                if node.name not in self.observations:
                    node_observations = self.observations[node.name] = NodeObservations()
                    self._start_observer(
                        lambda node=node, node_observations=node_observations: node_observations.requests.append(
                            _send_request(node)
                        )
                    )  # type: ignore[misc]
                    self._start_observer(
                        lambda node=node, node_observations=node_observations: node_observations.polls.append(
                            _poll_probes(node)
                        )
                    )  # type: ignore[misc]
            self._stopped.wait(POLL_INTERVAL_S)

    def _start_observer(self, observe: Callable[[], None]) -> None:
        def run() -> None:
            while not self._stopped.is_set():
                observe()
                self._stopped.wait(POLL_INTERVAL_S)

        self._threads.append(threading.Thread(target=run, name="prober"))
        self._threads[-1].start()


def _is_healthy(polls: Sequence[ProbePoll], since_s: float) -> bool:
    if not polls or (last := polls[-1]).start_s < since_s:
        return False
    is_failing = any(kind in FAILURE_ALERTS for kind, _ in last.alerts)
    return (last.readyz, last.health, last.livez) == (200, 200, 200) and bool(last.members) and not is_failing


def _send_request(node: NodeProcess) -> ProbeRequest:
    start_s, path = time.monotonic(), f"/v1/kv/probe/{node.name}"
    status, body = _http_request(node, "PUT", path, REQUEST_TIMEOUT_S)
    if status == 200 or NO_SPACE in body:
        status, _ = _http_request(node, "GET", path, REQUEST_TIMEOUT_S)
    return ProbeRequest(start_s, time.monotonic(), status in (200, 404))


def _poll_probes(node: NodeProcess) -> ProbePoll:
    start_s = time.monotonic()
    readyz, _ = _http_request(node, "GET", "/readyz", PROBE_TIMEOUT_S)
    if not readyz:
        return ProbePoll(start_s, time.monotonic(), 0, 0, 0)
    health, livez = (_http_request(node, "GET", path, PROBE_TIMEOUT_S)[0] for path in ("/health", "/livez"))
    code, body = _http_request(node, "GET", "/v1/status", PROBE_TIMEOUT_S)
    poll = ProbePoll(start_s, time.monotonic(), readyz, health, livez)
    if code != 200:
        return poll
    status = json.loads(body)
    return poll._replace(
        members=frozenset({status["name"], *(peer["name"] for peer in status["peers"])}),
        alerts=frozenset((alert["kind"], alert["subject"]) for alert in status["headline"]["concerns"]),
    )


def _http_request(node: NodeProcess, method: str, path: str, timeout_s: float) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(node.address, node.rest, timeout=timeout_s)
    try:
        connection.request(method, path, b"probe" if method == "PUT" else None)
        response = connection.getresponse()
        return response.status, response.read()
    except OSError, http.client.HTTPException:
        return 0, b""
    finally:
        connection.close()
