"""Counts the observers' votes on the backends of one service.

An observer has no standing vote for a healthy backend. After a reported failure, the others check at once and respond.
One that has not responded counts against the failure for a short time, and is then considered silent. A host that dies
together with its backend therefore delays the verdict by seconds, although its reports expire much later.

A failure is often that of the path to the backend, which then also keeps the votes from arriving until it has ended. So
other datacenters cannot outvote this one's observers, and a failure that arrives late must first be checked again.

The leader counts for its datacenter. A balancer counts by the same rules if its nodes are too old to do that."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

RESPONSE_WAIT_MS: Final = 2_000
"""Time that observers get to respond to a reported failure, in addition to the timeout of their check."""
RECONNECT_WAIT_MS: Final = 3_000
"""Additional time that they get after an outage of the cluster."""
REPORT_SILENT_MS: Final = 30_000
"""Age at which a report no longer counts, plus any repetitions that it skips."""
SKIPPED_REPETITIONS_MAX: Final = 7


class Vote(IntEnum):
    """What a balancer says about a backend."""

    UNCHECKED = 0
    UP = 1
    """Its last check passed, and it knows of no reported failure. This is not a response."""
    ABSTAINING = 2
    """It has seen the reported failure, but does not check this backend."""
    PASSING = 3
    """It has seen the reported failure, and its own check has passed since."""
    FAILING = 4
    DEAD = 5
    """The backend has failed enough checks in a row, or refused a proxy's connection."""


class Loss(IntEnum):
    """What a failure proves to have ended. A failed check alone proves nothing, because the backend may be busy."""

    NONE = 0
    SESSIONS = 1
    """It refuses connections. A server that stops gracefully still completes those that it has."""
    CONNECTIONS = 2
    """Its host has been silent for `SILENCE_BEFORE_CUT_S`, or its UDP port is closed."""


class BackendEntry(NamedTuple):
    """One backend in a balancer's report."""

    vote: int = Vote.UNCHECKED
    is_guest: bool = False
    """Whether only other balancers list the backend."""
    is_draining: bool = False
    awaits_sessions: bool = False
    """Whether the balancer has sent clients to it whose sessions may not be stored yet."""
    since_ms: int = 0
    cause: str = ""
    stick_servers: tuple[str, ...] = ()
    """HAProxy's names for it, each as TABLE/SERVER, or "" if one is unknown."""
    holds_sessions: bool = False
    """Whether it fails, but the observer wants its sessions to stay for now."""
    is_flapping: bool = False
    """Whether its recovery is unproven. The observer has seen it fail repeatedly."""
    is_occasional: bool = False
    """Whether the observer leaves the regular checks to others. Set only with a vote or `drains_itself`."""
    is_late: bool = False
    """Whether the observer holds the sessions only because it did not see the failure begin."""
    connections: int | None = None
    """The balancer's open connections to it. None if they are not counted yet, or it may still get new sessions."""
    drains_itself: bool = False
    """Whether its health endpoint requests a drain. `is_draining` is then set too, unless it is the last resort."""
    loss: int = Loss.NONE
    idle_sessions: int = 0
    """Its sessions that only other users' connections keep alive. They are no load."""
    owners: str = ""
    """The users of those `connections` that may not be the proxy's."""
    flows: int = 0
    """The open flows to it in a gateway's or director's kernel, including the copies. Drains use `connections`."""
    carried_flows: int = 0
    """Those whose packets pass through that host."""
    idle_s: int | None = None
    """The time for which none of its `connections` has had a packet at that host. None if that is unknown."""

    @property
    def announces_self_drain(self) -> bool:
        """Whether an observer's entry puts the backend into `ServiceVerdict.self_drained`. An occasional result does
        not, because it would outlast the drain."""
        return self.drains_itself and not (self.is_occasional or self.is_guest)

    @property
    def ballot(self) -> Ballot:
        return Ballot(self.vote, self.is_guest, self.holds_sessions, self.is_occasional, self.is_late)


class Ballot(NamedTuple):
    """The fields of a `BackendEntry` that are counted. Many observers share one value."""

    vote: int
    is_guest: bool = False
    holds_sessions: bool = False
    is_occasional: bool = False
    is_late: bool = False
    is_remote: bool = False
    """Whether the observer is in another datacenter than the one for which the votes are counted."""


class BackendVerdict(NamedTuple):
    """The result of the votes on a backend for which some observer reports a failure."""

    is_down: bool = False
    """Whether most live observers agree that it fails."""
    holds_sessions: bool = False
    """Whether it is down, but too few observers want its sessions to move yet."""
    revision: int = 0
    """Changes with the result of any observer that checks regularly, which makes the others check again."""
    is_watched: bool = False
    """Whether those observers all see the failure, so that its end will change the verdict."""

    @property
    def moves_sessions(self) -> bool:
        return self.is_down and not self.holds_sessions


class _Poll(NamedTuple):
    """The wait for the responses to one reported failure."""

    started_s: float
    responses: int
    outdated_until_s: float = -math.inf
    """The time until which the reports may describe an outage that has ended."""

    def update(self, ballots: Mapping[Ballot, int], now_s: float) -> _Poll:
        """Starts the wait again if a response was withdrawn, because its observer may only be restarting."""
        responses = sum(number for ballot, number in ballots.items() if ballot.vote > Vote.UP)
        return _Poll(now_s if responses < self.responses else self.started_s, responses, self.outdated_until_s)


class VoteCounter:
    """Turns ballots into verdicts, and remembers since when each failure has been reported.

    Example: of three observers, one reports at 10 s that a backend is dead, and the others say nothing. They count
    against it until 13 s (with a check timeout of 1 s). From then on they are silent, and the backend is down."""

    def __init__(self) -> None:
        self._polls: dict[str, _Poll] = {}
        self._resumed_s = -math.inf
        self._has_counted = False
        self.due_s = math.inf
        """The time at which the last result can change without a new ballot."""

    def resume(self, now_s: float) -> None:
        """Records the end of a time in which responses could not arrive here. It must not count as their silence."""
        self._resumed_s = now_s

    def count(
        self,
        ballots: Mapping[str, Mapping[Ballot, int]],
        observers: int,
        wait_ms: int,
        now_s: float,
        *,
        local_observers: int = 0,
        find_age_ms: Callable[[str], int] = lambda _: 0,
    ) -> dict[str, BackendVerdict]:
        """Returns the verdict on each backend that has a failing ballot.

        `ballots` has the number of live observers with each ballot, by address. `observers` also includes the silent
        ones. `wait_ms` is `RESPONSE_WAIT_MS` plus the longest timeout of their checks. `local_observers` are the live
        ones in this datacenter. `find_age_ms` returns for how long an address has been failing."""
        reported = [
            address
            for address, counts in ballots.items()
            if any(number and ballot.vote >= Vote.FAILING for ballot, number in counts.items())
        ]

        def start_poll(address: str) -> _Poll:
            # A new counter finds failures that its predecessor may have known from their start.
            is_dead = any(number and ballot.vote == Vote.DEAD for ballot, number in ballots[address].items())
            if self._has_counted and is_dead and find_age_ms(address) > wait_ms:
                return _Poll(now_s, 0, now_s + (wait_ms + RECONNECT_WAIT_MS) / 1000)
            return _Poll(now_s, 0)

        self._polls = {
            address: (self._polls.get(address) or start_poll(address)).update(ballots[address], now_s)
            for address in reported
        }
        self._has_counted = True
        reconnected_s = self._resumed_s + RECONNECT_WAIT_MS / 1000
        deadlines_s = {
            address: max(poll.started_s, reconnected_s) + wait_ms / 1000 for address, poll in self._polls.items()
        }
        ends_s = *deadlines_s.values(), *(poll.outdated_until_s for poll in self._polls.values())
        self.due_s = min((end_s for end_s in ends_s if end_s > now_s), default=math.inf)
        verdicts = {}
        for address, end_s in deadlines_s.items():
            verdict = _judge_ballots(ballots[address], observers, local_observers, is_waiting=now_s < end_s)
            if now_s < self._polls[address].outdated_until_s:
                verdict = verdict._replace(is_down=False, holds_sessions=False)
            verdicts[address] = verdict
        return verdicts


def tally_ballots(
    reports: Iterable[Mapping[str, BackendEntry]], remote_reports: Iterable[Mapping[str, BackendEntry]] = ()
) -> dict[str, Counter[Ballot]]:
    """Returns the argument of `VoteCounter.count` for the entries of each live observer, here and elsewhere."""
    ballots: dict[str, Counter[Ballot]] = {}
    for is_remote, group in (False, reports), (True, remote_reports):
        for entries in group:
            for address, entry in entries.items():
                if entry.vote > Vote.UP:
                    ballots.setdefault(address, Counter())[entry.ballot._replace(is_remote=is_remote)] += 1
    return ballots


def _counts_remote_failures(responses: Mapping[Ballot, int], local_observers: int, *, is_waiting: bool) -> bool:
    """Returns whether no observer of this datacenter passes, and one fails or none is still awaited."""
    local = {ballot: number for ballot, number in responses.items() if not ballot.is_remote}
    if any(ballot.vote == Vote.PASSING for ballot in local):
        return False
    is_awaited = is_waiting and sum(local.values()) < local_observers
    return not is_awaited or any(ballot.vote >= Vote.FAILING for ballot in local)


def _judge_ballots(
    ballots: Mapping[Ballot, int], observers: int, local_observers: int, *, is_waiting: bool
) -> BackendVerdict:
    """A guest's failure counts only if no observer that lists the backend responds, because a firewall between
    datacenters may hide a healthy backend from all guests."""
    responses = {ballot: number for ballot, number in ballots.items() if number and ballot.vote > Vote.UP}
    awaited = observers - sum(responses.values()) if is_waiting else 0
    results = {ballot: number for ballot, number in responses.items() if ballot.vote != Vote.ABSTAINING}
    counts_guests = not awaited and all(ballot.is_guest for ballot in results)
    counts_remote = _counts_remote_failures(responses, local_observers, is_waiting=is_waiting)
    failing = holding = late = 0
    against = awaited
    for ballot, number in results.items():
        if ballot.vote == Vote.PASSING:
            against += number
        elif (counts_guests or not ballot.is_guest) and (counts_remote or not ballot.is_remote):
            failing += number
            holding += number * ballot.holds_sessions
            late += number * ballot.is_late
    if failing - holding > holding - late:  # late observers follow the others, or each restart would extend the hold
        holding -= late
    is_down = failing > against and any(ballot.vote == Vote.DEAD for ballot in results)
    regular = [(ballot.vote, number) for ballot, number in results.items() if not ballot.is_occasional]
    return BackendVerdict(
        is_down=is_down,
        holds_sessions=is_down and failing - holding <= against + holding,
        revision=sum(vote * number for vote, number in regular),
        is_watched=bool(regular) and all(vote >= Vote.FAILING for vote, _ in regular),
    )
