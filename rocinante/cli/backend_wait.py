"""The `--wait` of `rocinante backend drain` and `enable`. The nodes decide what is safe; this polls and reports."""

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import starmap, zip_longest
from typing import Final, NamedTuple

from rocinante.cli.common import ConditionNotMet
from rocinante.cli.output import has_json_errors, print_error
from rocinante.coded_text import CodedText, get_code
from rocinante.errors import OutcomeUnknown, Reason, Unavailable
from rocinante.formats.backends import (
    BackendChange,
    BackendHealth,
    BackendState,
    BackendStatus,
    ServiceStatus,
    describe_failures,
    describe_usage,
)
from rocinante.formats.duration import format_duration
lazy from rocinante.client import Client

POLL_INTERVAL_S: Final = 1.0
_REPEAT_INTERVAL_S: Final = 60.0
"""Causes have ages, times and counts. A changed cause with the same code is repeated only after this time."""


class Observation(NamedTuple):
    """The current status of a backend that the command has changed."""

    service: ServiceStatus
    backend: BackendStatus

    def __str__(self) -> str:
        return f"{self.backend.address} of {self.service.name}"

    @property
    def is_given_up(self) -> bool:
        """Whether it is safe to stop because it is down, although something remains."""
        backend = self.backend
        is_unused = backend.sessions == backend.connections == 0
        return (
            backend.safe_to_stop and backend.health is BackendHealth.DOWN and not (backend.holds_sessions or is_unused)
        )


class Obstacle(NamedTuple):
    summary: str
    causes: Sequence[str] = ()

    def __str__(self) -> str:
        return "; ".join([self.summary, *self.causes])


class DrainResult(NamedTuple):
    observations: list[Observation]
    warnings: list[str]
    excluded: list[str]
    unmatched_exclusions: list[str]


def format_time(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_ms / 1000))


class Wait:
    """One command's wait, which ends `duration_s` after it was created."""

    def __init__(self, client: Client, duration_s: float, exclude: Sequence[str] = ()) -> None:
        self._client = client
        self._duration_s = duration_s
        self._end_s = time.monotonic() + duration_s
        self._exclude = exclude
        self._printed: dict[tuple[int, str, int], tuple[str, float]] = {}
        """The last text and time of each line of the progress."""
        self._warnings: dict[str, None] = {}

    @property
    def has_ended(self) -> bool:
        return time.monotonic() >= self._end_s

    def pause(self, *obstacles: Obstacle) -> None:
        """Prints the causes that have changed, each below its summary, and sleeps until the next poll."""
        now_s = time.monotonic()
        previous, self._printed = self._printed, {}
        for number, (summary, causes) in enumerate(obstacles):
            changed = []
            seen: Counter[str] = Counter()
            for line in (summary, *causes):
                code = get_code(line) or line
                seen[code] += 1
                key = number, code, seen[code]
                text, printed_s = self._printed[key] = previous.get(key, ("", -math.inf))
                if text != line and now_s >= printed_s + _REPEAT_INTERVAL_S:
                    self._printed[key] = line, now_s
                    changed.append(line)
            for line in dict.fromkeys([summary, *changed] if changed else ()):
                _print_progress(f"waiting for {line}" if line is summary else f"- {line}")
        time.sleep(POLL_INTERVAL_S)

    def _warn(self, warnings: Iterable[str]) -> None:
        for warning in warnings:
            if warning not in self._warnings:
                self._warnings[warning] = None
                _print_progress(f"warning: {warning}")

    def until_drained(self, changes: Sequence[BackendChange], owner: str) -> DrainResult:
        """Returns when each backend is safe to stop, or its deadline has ended the wait."""
        has_deadline = any(change.deadline_ms for change in changes)

        def find_obstacles(observations: Sequence[Observation]) -> Iterator[Obstacle]:
            _, unmatched = self._match_exclusions(observations)
            self._warn(f"--exclude {name} matches no host or datacenter of the service" for name in unmatched)
            for item in observations:
                _check_still_drained(item, owner)
                self._warn(f"{item.service.name}: {warning}" for warning in item.service.warnings)
                self._warn([f"{item}: {item.backend.deadline_warning}"] if item.backend.deadline_warning else [])
                if has_deadline and item.backend.deadline_ends_wait:
                    continue
                if not item.backend.safe_to_stop:
                    yield _describe_drain(item)

        # A balancer may have been storing a session during the first clear result.
        observations = self._poll(changes, find_obstacles, "is not safe to stop", clear_results=2, sessions=True)
        for service, _ in observations:
            self._warn(f"{service.name}: the deadline ended the wait for {cause}" for cause in service.unconfirmed)
        return DrainResult(observations, list(self._warnings), *self._match_exclusions(observations))

    def _match_exclusions(self, observations: Sequence[Observation]) -> tuple[list[str], list[str]]:
        """Returns the excluded names that a service has, and those that none has."""
        matched = {name.lower() for item in observations for name in item.service.excluded}
        names = dict.fromkeys(self._exclude)
        return [name for name in names if name.lower() in matched], [
            name for name in names if name.lower() not in matched
        ]

    def until_serving(self, changes: Sequence[BackendChange]) -> None:
        """Returns when each backend gets new sessions."""
        self._poll(changes, _find_obstacles_to_sessions, "gets no new sessions", clear_results=1, sessions=False)

    def _poll(
        self,
        changes: Sequence[BackendChange],
        find_obstacles: Callable[[Sequence[Observation]], Iterable[Obstacle]],
        failure: str,
        *,
        clear_results: int,
        sessions: bool,
    ) -> list[Observation]:
        addresses = ", ".join(dict.fromkeys(change.address for change in changes))
        clear_count = 0
        while True:
            try:
                observations = self._observe(changes, sessions=sessions)
                obstacles = list(find_obstacles(observations))
            except (Unavailable, OutcomeUnknown) as error:
                obstacles = [Obstacle(f"{addresses}: cannot read the status: {error.message}")]
            clear_count = 0 if obstacles else clear_count + 1
            if clear_count >= clear_results:
                return observations
            if obstacles and self.has_ended:
                causes = "; ".join(map(str, obstacles))
                raise ConditionNotMet(
                    f"{addresses} {failure} after {self._duration_s:g} s: {causes}", reason=Reason.WAIT_TIMED_OUT
                )
            self.pause(*obstacles)

    def _observe(self, changes: Sequence[BackendChange], *, sessions: bool) -> list[Observation]:
        service = _get_only(change.service for change in changes)
        address = _get_only(change.address for change in changes)
        found = {
            (item.name, backend.address): Observation(item, backend)
            for item in self._client.backends.list(service, address, sessions=sessions, exclude=self._exclude)
            for backend in item.backends
        }
        return [found.get((change.service, change.address)) or _observe_unlisted(change) for change in changes]


def _get_only(names: Iterable[str]) -> str:
    """Returns the name if all are the same, and otherwise "", which selects all."""
    distinct = set(names)
    return distinct.pop() if len(distinct) == 1 else ""


def _observe_unlisted(change: BackendChange) -> Observation:
    """Returns the status of a backend that has neither a state nor a balancer."""
    backend = BackendStatus(
        change.address, BackendState.ENABLED, "", "", 0, False, (), BackendHealth.UNCHECKED, 0, 0, ()
    )
    return Observation(ServiceStatus(change.service, 0, (), (backend,)), backend)


def _print_progress(text: str) -> None:
    if not has_json_errors():  # a program then parses the standard error
        print_error(text)


def _check_still_drained(item: Observation, owner: str) -> None:
    backend = item.backend
    if backend.state is BackendState.ENABLED:
        raise ConditionNotMet(
            f"{backend.address} was enabled again in {item.service.name}, so it is not safe to stop",
            reason=Reason.BACKEND_STATE_CHANGED,
        )
    if owner and backend.owner != owner:
        raise ConditionNotMet(
            f"{item} no longer belongs to {owner}: {_describe_foreign_state(backend)}",
            reason=Reason.BACKEND_STATE_CHANGED,
        )


def _describe_foreign_state(backend: BackendStatus) -> str:
    name = backend.owner or backend.changed_by or "somebody else"
    return f"{name} has set it to {backend.state}{backend.reason and f' ({backend.reason})'}"


def _describe_drain(item: Observation) -> Obstacle:
    backend = item.backend
    totals = []
    causes: list[str] = []
    sessions = backend.sessions if backend.state is BackendState.DRAINING else 0
    connections = 0 if backend.idle_connections else backend.connections
    for total, noun in (sessions, "session"), (connections, "connection"):
        if total:
            totals.append(f"{total:,} {noun} remains" if total == 1 else f"{total:,} {noun}s remain")
        for usage in backend.remaining:
            if total != 0 and (count := getattr(usage, f"{noun}s")):
                owners = usage.owners and f" (opened by {usage.owners}, which may not be the proxy)"
                text = f"{count:,} {noun}{'s' * (count != 1)}: {usage.place}{owners}"
                causes.append(CodedText(f"{noun} {usage.place}", text))
    causes += starmap(CodedText, zip_longest(backend.waiting_codes, backend.waiting_for, fillvalue="waiting"))
    causes += [CodedText("unconfirmed", f"cannot vouch for {cause}") for cause in item.service.unconfirmed]
    if backend.deadline_ms:
        verb = "was disabled at its deadline," if backend.has_passed_deadline else "its deadline is"
        causes.append(f"{verb} {format_time(backend.deadline_ms)}")
    if backend.earliest_end_ms:
        condition = "unless it is used or released before" + ("" if backend.deadline_ms else "; see --deadline")
        text = f"its last session expires at {format_time(backend.earliest_end_ms)}, {condition}"
        causes.append(CodedText("last-session", text))
    return Obstacle(f"{item}: {', '.join(totals) or 'it may still have users'}", causes)


def _find_obstacles_to_sessions(observations: Sequence[Observation]) -> Iterator[Obstacle]:
    for item in observations:
        backend = item.backend
        if backend.state is not BackendState.ENABLED:
            raise ConditionNotMet(
                f"{item} gets no new sessions: {_describe_foreign_state(backend)}", reason=Reason.BACKEND_STATE_CHANGED
            )
        if not backend.gets_new_sessions:
            causes = [describe_failures(backend)] if backend.failures else []
            causes += ["no balancer lists it"] if not backend.datacenters else []
            causes += ["it is flapping"] if backend.is_flapping else []
            if backend.drains_itself or backend.draining_in_file:
                causes.append("its health endpoint asks for a drain" if backend.drains_itself else "its file drains it")
            causes += [CodedText("unconfirmed", cause) for cause in item.service.unconfirmed]
            yield Obstacle(
                f"{item}: {causes[0] if causes else 'not every balancer has found it healthy yet'}", causes[1:]
            )


def describe_outcome(item: Observation) -> str:
    """Returns how a backend's drain has ended, to follow its state."""
    backend = item.backend
    if backend.has_passed_deadline:
        return f": its deadline cut {describe_usage(backend.cut_sessions, backend.cut_connections)}"
    if item.is_given_up:
        return ", and safe to stop: it is down, so its sessions and connections were not waited for"
    if backend.idle_connections:
        return f", and safe to stop: {describe_idle_connections(backend)}"
    return ", and safe to stop"


def describe_idle_connections(backend: BackendStatus) -> str:
    count = backend.idle_connections
    subject = "1 connection remains" if count == 1 else f"{count:,} connections remain"
    return f"{subject} without a packet for at least {format_duration(backend.idle_ms or 0)}, which delays no drain"
