"""Waits for backends like `rocinante backend drain --wait` and `enable --wait`, with which a test compares it.

The nodes decide what is safe; this polls and reports."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple

from .rest import ClusterError, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from .rest import RestClient

POLL_INTERVAL_S = 1.0


class Observation(NamedTuple):
    """The current status of a backend that the module has changed."""

    service: Mapping[str, Any]
    backend: Mapping[str, Any]

    def __str__(self) -> str:
        return f"{self.backend['address']} of {self.service['name']}"

    @property
    def has_passed_deadline(self) -> bool:
        return self.backend["state"] == "disabled" and bool(self.backend.get("deadline_ms"))


def format_time(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_ms / 1000))


def find_backends(services: Sequence[Mapping[str, Any]], changes: Sequence[Mapping[str, Any]]) -> list[Observation]:
    """Returns the status of each changed backend. One that has neither a state nor a balancer is not listed."""
    found = {
        (service["name"], backend["address"]): Observation(service, backend)
        for service in services
        for backend in service["backends"]
    }
    return [
        found.get((change["service"], change["address"]))
        or Observation(
            {"name": change["service"], "unconfirmed": []}, {"address": change["address"], "state": "enabled"}
        )
        for change in changes
    ]


class Wait:
    """One task's wait, which ends `duration_s` after it was created."""

    def __init__(self, client: RestClient, duration_s: int, exclude: Sequence[str] = ()) -> None:
        self._client = client
        self._duration_s = duration_s
        self._end_s = time.monotonic() + duration_s
        self._exclude = exclude
        self.observations: list[Observation] = []
        """The last status that could be read."""
        self.warnings: dict[str, None] = {}

    @property
    def has_ended(self) -> bool:
        return time.monotonic() >= self._end_s

    def pause(self) -> None:
        time.sleep(POLL_INTERVAL_S)

    def until_drained(self, changes: Sequence[Mapping[str, Any]], owner: str) -> None:
        """Returns when each backend is safe to stop, or its deadline has ended the wait."""
        has_deadline = any(change["deadline_ms"] for change in changes)

        def find_obstacles() -> Iterator[str]:
            self.warnings.update(dict.fromkeys(self._list_warnings()))
            for item in self.observations:
                _check_still_drained(item, owner)
                is_cut = has_deadline and item.backend.get("deadline_ends_wait")
                if not (is_cut or item.backend["safe_to_stop"]):
                    yield _describe_drain(item)

        # A balancer may have been storing a session during the first clear result.
        self._poll(changes, find_obstacles, "is not safe to stop", clear_results=2, sessions=True)
        for service, _ in self.observations:
            for cause in service["unconfirmed"]:
                self.warnings[f"{service['name']}: the deadline ended the wait for {cause}"] = None

    def until_serving(self, changes: Sequence[Mapping[str, Any]]) -> None:
        """Returns when each backend gets new sessions."""
        self._poll(changes, self._find_obstacles_to_sessions, "gets no new sessions", clear_results=1, sessions=False)

    def _poll(
        self,
        changes: Sequence[Mapping[str, Any]],
        find_obstacles: Callable[[], Iterable[str]],
        failure: str,
        *,
        clear_results: int,
        sessions: bool,
    ) -> None:
        service = _get_only(change["service"] for change in changes)
        address = _get_only(change["address"] for change in changes)
        clear_count = 0
        while True:
            try:
                services = self._client.list_services(service, address, sessions=sessions, exclude=self._exclude)
                self.observations = find_backends(services, changes)
                obstacles = list(find_obstacles())
            except Unavailable as error:
                obstacles = [f"cannot read the status: {error}"]
            clear_count = 0 if obstacles else clear_count + 1
            if clear_count >= clear_results:
                return
            if obstacles and self.has_ended:
                addresses = ", ".join(dict.fromkeys(change["address"] for change in changes))
                raise ClusterError(
                    f"{addresses} {failure} after {self._duration_s} s: {'; '.join(obstacles)}", "WAIT_TIMED_OUT"
                )
            self.pause()

    def _list_warnings(self) -> Iterator[str]:
        matched = {name.lower() for item in self.observations for name in item.service.get("excluded", ())}
        for name in self._exclude:
            if name.lower() not in matched:
                yield f"exclude: {name} matches no host or datacenter of the service"
        for service, backend in self.observations:
            yield from (f"{service['name']}: {warning}" for warning in service.get("warnings", ()))
            if backend["safe_to_stop"] and backend.get("idle_connections"):
                count = backend["idle_connections"]
                yield f"{backend['address']} of {service['name']}: did not wait for {count} idle connection(s)"
            if backend.get("deadline_warning"):
                yield f"{backend['address']} of {service['name']}: {backend['deadline_warning']}"

    def _find_obstacles_to_sessions(self) -> Iterator[str]:
        for item in self.observations:
            backend = item.backend
            if backend["state"] != "enabled":
                raise _state_changed_error(f"{item} gets no new sessions: {_describe_foreign_state(backend)}")
            if not backend.get("gets_new_sessions"):
                causes = [f"{failure['balancer']}: {failure['cause']}" for failure in backend.get("failures", ())]
                causes += [] if backend.get("datacenters") else ["no balancer lists it"]
                causes += ["it is flapping"] if backend.get("is_flapping") else []
                causes += ["its health endpoint requests a drain"] if backend.get("drains_itself") else []
                causes += ["its file drains it"] if backend.get("draining_in_file") else []
                causes += item.service["unconfirmed"]
                yield f"{item}: {'; '.join(causes) or 'not every balancer has found it healthy yet'}"


def _get_only(names: Iterable[str]) -> str:
    """Returns the name if all are the same, and otherwise "", which selects all."""
    distinct = set(names)
    return distinct.pop() if len(distinct) == 1 else ""


def _state_changed_error(message: str) -> ClusterError:
    return ClusterError(message, "BACKEND_STATE_CHANGED")


def _check_still_drained(item: Observation, owner: str) -> None:
    if item.backend["state"] == "enabled":
        raise _state_changed_error(f"{item} was enabled again, so it is not safe to stop")
    if owner and item.backend.get("owner") != owner:
        raise _state_changed_error(f"{item} no longer belongs to {owner}: {_describe_foreign_state(item.backend)}")


def _describe_foreign_state(backend: Mapping[str, Any]) -> str:
    name = backend.get("owner") or backend["changed_by"] or "somebody else"
    reason = f" ({backend['reason']})" if backend["reason"] else ""
    return f"{name} has set it to {backend['state']}{reason}"


def _describe_drain(item: Observation) -> str:
    backend = item.backend
    causes = []
    sessions = backend["sessions"] if backend["state"] == "draining" else 0
    for count, noun in (sessions, "session"), (backend.get("connections"), "connection"):
        if count:
            usages = [usage for usage in backend.get("remaining", ()) if usage[f"{noun}s"]]
            places = "; ".join(f"{usage['place']}: {usage[noun + 's']:,}" for usage in usages)
            verb = f"{noun} remains" if count == 1 else f"{noun}s remain"
            causes.append(f"{count:,} {verb}" + (places and f" ({places})"))
    owners = sorted({usage["owners"] for usage in backend.get("remaining", ()) if usage.get("owners")})
    causes += [f"connections were opened by {name}, which may not be the proxy" for name in owners]
    causes += [*backend["waiting_for"], *(f"cannot vouch for {cause}" for cause in item.service["unconfirmed"])]
    if backend.get("deadline_ms"):
        verb = "was disabled at its deadline," if item.has_passed_deadline else "its deadline is"
        causes.append(f"{verb} {format_time(backend['deadline_ms'])}")
    if backend.get("earliest_end_ms"):
        expiry = format_time(backend["earliest_end_ms"])
        causes.append(f"its last session expires at {expiry}, unless it is used or released before")
    return f"{item}: {'; '.join(causes) or 'its balancers have not confirmed the drain'}"
