"""Checks that health probes and node status agree with what clients experience at each node.

During a round, one thread per node sends it puts and linearizable gets, and another polls its probes and status.
`check_probes` then enforces these invariants:

- If a node has failed all requests for more than `GRACE_S`, its `/readyz` and `/health` fail, and the health summary of
  every node that lists it reports a problem with it.
- If its requests have succeeded for more than `GRACE_S`, both probes succeed, and no serving node reports it as
  failing.
- `/livez` fails only if the fault is a local stall.
"""

from __future__ import annotations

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
PAUSE_S: Final = 0.25
PROBE_TIMEOUT_S: Final = 2.0
REQUEST_TIMEOUT_S: Final = 6.0
"""Slightly longer than the node's own request timeout."""
OWN_FAILURES: Final = frozenset(
    {"not-ready", "starting", "no-leader", "disk-stalled", "stalled", "not-serving", "log-conflict"}
)
"""Alert kinds with which a node reports that it is not serving requests."""
FAILURES: Final = OWN_FAILURES | {"member-silent", "untold"}
"""All alert kinds that indicate a failing node, including those that peers raise when they cannot reach it."""
NO_SPACE: Final = b"the disk is nearly full"
"""Error text for a full disk. This is not a node failure: the node stays ready so that clients can read and delete."""


class Request(NamedTuple):
    """The timing and outcome of one put followed by a get."""

    began_s: float
    ended_s: float
    is_ok: bool


class Poll(NamedTuple):
    """One sample of a node's health probes and status. An HTTP status of 0 means that there was no response."""

    began_s: float
    ended_s: float
    readyz: int
    health: int
    livez: int
    members: frozenset[str] = frozenset()
    """Names of the nodes listed in the status; empty if the status request failed."""
    concerns: frozenset[tuple[str, str]] = frozenset()
    """The (kind, subject) of each alert in the health summary."""

    def reports(self, name: str, kinds: Collection[str]) -> bool:
        """Returns whether the health summary has an alert of one of these kinds for the node `name` or for the entire
        cluster."""
        return any(kind in kinds and (about == name or about not in self.members) for kind, about in self.concerns)


@dataclass(slots=True)
class Observations:
    requests: list[Request] = field(default_factory=list)
    polls: list[Poll] = field(default_factory=list)

    def periods(self, *, is_ok: bool) -> Iterator[tuple[float, float]]:
        """Yields the periods in which all requests had this outcome, excluding the first `GRACE_S` of each.

        A period ends when its last request starts, because a lost request fails at its deadline even if the node has
        recovered by then."""
        for outcome, group in groupby(self.requests, key=lambda request: request.is_ok):
            run = list(group)
            began_s = run[0].ended_s if is_ok else run[0].began_s
            ended_s = run[-1].began_s
            if outcome == is_ok and began_s + GRACE_S < ended_s:
                yield began_s + GRACE_S, ended_s

    def polls_in(self, period: tuple[float, float]) -> list[Poll]:
        return [poll for poll in self.polls if period[0] <= poll.began_s and poll.ended_s <= period[1]]

    def lasting(self, period: tuple[float, float], failed: Sequence[bool]) -> list[Poll]:
        """Returns the failed polls in a period, ignoring short failures. `failed` has one flag per poll.

        A request can outlast an election, during which the probes correctly fail."""
        found: list[Poll] = []
        for is_failed, group in groupby(zip(self.polls, failed, strict=True), key=lambda pair: pair[1]):
            run = [poll for poll, _ in group]
            if is_failed and run[-1].ended_s - run[0].began_s > REQUEST_TIMEOUT_S:
                found += run
        return [poll for poll in self.polls_in(period) if poll in found]

    def serves_at(self, poll: Poll) -> bool:
        return any(poll in self.polls_in(period) for period in self.periods(is_ok=True))


def check_probes(seen: Mapping[str, Observations], stalled: Collection[str] = ()) -> list[str]:
    """Returns the disagreements between request outcomes, health probes and status. `stalled` lists the nodes with a
    local stall."""
    problems: list[str] = []
    for name, own in seen.items():
        for period in own.periods(is_ok=False):
            about = f"{name} failed requests for more than {GRACE_S:g} s, and"
            if any(200 in (poll.readyz, poll.health) for poll in own.polls_in(period)):
                problems.append(f"{about} /readyz or /health responded with 200")
            for witness, other in seen.items():
                # A node that is not ready has no peer connections, so it knows nothing about the other nodes.
                polls = [poll for poll in other.polls_in(period) if ("not-ready", witness) not in poll.concerns]
                if any(name in poll.members and not poll.reports(name, FAILURES) for poll in polls):
                    problems.append(f"{about} the status of {witness} did not report it")
        for period in own.periods(is_ok=True):
            about = f"{name} served requests for more than {GRACE_S:g} s, and"
            if own.lasting(period, [(poll.readyz, poll.health) != (200, 200) for poll in own.polls]):
                problems.append(f"{about} /readyz or /health failed")
            for witness, other in seen.items():
                reported = other.lasting(period, [poll.reports(name, OWN_FAILURES) for poll in other.polls])
                if any(map(other.serves_at, reported)):
                    problems.append(f"{about} the status of {witness} reported it as failing")
        if name not in stalled and any(poll.livez == 503 for poll in own.polls):
            problems.append(f"/livez of {name} failed without a local stall")
    return list(dict.fromkeys(problems))


def polls_while_failing(seen: Mapping[str, Observations]) -> int:
    """Returns the number of polls taken while a node had been failing requests for more than `GRACE_S`."""
    return sum(len(own.polls_in(period)) for own in seen.values() for period in own.periods(is_ok=False))


def timeline(seen: Mapping[str, Observations], zero_s: float) -> str:
    """Formats all requests and polls, one per line, with times in seconds since `zero_s`."""
    rows: list[tuple[Request | Poll, str]] = [(each, name) for name, own in seen.items() for each in own.requests]
    rows += [(each, name) for name, own in seen.items() for each in own.polls]
    return "".join(
        f"{each.began_s - zero_s:7.2f} {each.ended_s - zero_s:7.2f} {name} {type(each).__name__} {each[2:]}\n"
        for each, name in sorted(rows, key=lambda row: row[0].began_s)
    )


class Prober:
    """Sends requests to all nodes of a cluster and polls their probes until the `with` block exits. Includes nodes that
    are added later."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.seen: dict[str, Observations] = {}
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._follow_nodes, name="prober")]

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
        began_s = time.monotonic()

        def serves(own: Observations) -> bool:
            return any(request.is_ok and request.began_s > began_s for request in own.requests[-1:])

        self._cluster.wait_until(lambda: all(map(serves, self._present().values())), "all nodes serve requests")
        deadline_s = time.monotonic() + GRACE_S
        while late := [name for name, own in self._present().items() if not _is_healthy(own.polls, began_s)]:
            if time.monotonic() > deadline_s:
                break
            time.sleep(PAUSE_S)
        about = f"{GRACE_S:g} s after all nodes served again"
        return [f"{name} still reported a failure {about}: {self.seen[name].polls[-1:]}" for name in late]

    def _present(self) -> dict[str, Observations]:
        return {node.name: self.seen.get(node.name, Observations()) for node in self._cluster.nodes.values()}

    def _follow_nodes(self) -> None:
        while not self._stopped.is_set():
            for node in list(self._cluster.nodes.values()):
                if node.name not in self.seen:
                    own = self.seen[node.name] = Observations()
                    self._repeat(lambda node=node, own=own: own.requests.append(_request(node)))  # type: ignore[misc]
                    self._repeat(lambda node=node, own=own: own.polls.append(_poll(node)))  # type: ignore[misc]
            self._stopped.wait(PAUSE_S)

    def _repeat(self, observe: Callable[[], None]) -> None:
        def run() -> None:
            while not self._stopped.is_set():
                observe()
                self._stopped.wait(PAUSE_S)

        self._threads.append(threading.Thread(target=run, name="prober"))
        self._threads[-1].start()


def _is_healthy(polls: Sequence[Poll], since_s: float) -> bool:
    if not polls or (last := polls[-1]).began_s < since_s:
        return False
    is_failing = any(kind in FAILURES for kind, _ in last.concerns)
    return (last.readyz, last.health, last.livez) == (200, 200, 200) and bool(last.members) and not is_failing


def _request(node: NodeProcess) -> Request:
    began_s, path = time.monotonic(), f"/v1/kv/probe/{node.name}"
    status, body = _http(node, "PUT", path, REQUEST_TIMEOUT_S)
    if status == 200 or NO_SPACE in body:
        status, _ = _http(node, "GET", path, REQUEST_TIMEOUT_S)
    return Request(began_s, time.monotonic(), status in (200, 404))


def _poll(node: NodeProcess) -> Poll:
    began_s = time.monotonic()
    readyz, _ = _http(node, "GET", "/readyz", PROBE_TIMEOUT_S)
    if not readyz:
        return Poll(began_s, time.monotonic(), 0, 0, 0)
    health, livez = (_http(node, "GET", path, PROBE_TIMEOUT_S)[0] for path in ("/health", "/livez"))
    code, body = _http(node, "GET", "/v1/status", PROBE_TIMEOUT_S)
    poll = Poll(began_s, time.monotonic(), readyz, health, livez)
    if code != 200:
        return poll
    status = json.loads(body)
    return poll._replace(
        members=frozenset({status["name"], *(peer["name"] for peer in status["peers"])}),
        concerns=frozenset((each["kind"], each["subject"]) for each in status["headline"]["concerns"]),
    )


def _http(node: NodeProcess, method: str, path: str, timeout_s: float) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(node.address, node.rest, timeout=timeout_s)
    try:
        connection.request(method, path, b"probe" if method == "PUT" else None)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException):
        return 0, b""
    finally:
        connection.close()
