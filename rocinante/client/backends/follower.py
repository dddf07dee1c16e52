"""Mirrors the intents and votes of one service, and condenses them for a balancer."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import starmap
from types import MappingProxyType
from typing import Any, NamedTuple

from rocinante.client import constants
from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.mirror.flow_mirror import LocalFlowMirror
from rocinante.client.transport import ClientResponseStream
from rocinante.client.types import FlowChange
from rocinante.errors import RocinanteError
from rocinante.flows import format_address
from rocinante.flows.session import SESSION_ZONE, StatusKind, status_flow
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.formats.backend_records import (
    BackendIntent,
    BalancerReport,
    decode_intent,
    decode_report,
    digest_intents,
    merge_report_parts,
)
from rocinante.formats.backend_votes import NO_RESPONSE, REPORT_SILENT_MS, RESPONSE_WAIT_MS, Vote, is_agreed_down
from rocinante.formats.backends import BackendState
from rocinante.pb.v1 import flow_pb2


class ServiceView(NamedTuple):
    """What a balancer knows about a service. Backends are given as IP:PORT."""

    is_loaded: bool = False
    is_current: bool = False
    """False while the cluster is unreachable. The other fields then keep their last values."""
    states: Mapping[str, BackendState] = MappingProxyType({})
    """The backends that are not enabled."""
    intents_digest: int = 0
    down: frozenset[str] = frozenset()
    reported: Mapping[str, int] = MappingProxyType({})
    """The backends that other observers report as failing, each with a number that grows with each further report."""
    is_alone: bool = False
    """Whether the service has no other observer."""
    is_listed: bool = False
    """Whether the cluster has this balancer's votes."""
    response_wait_s: float = RESPONSE_WAIT_MS / 1000


def _unpack_entries(entries: Iterable[Any]) -> Iterator[tuple[bytes, bytes]]:
    """Yields the key and value of each `MirroredFlow`."""
    return ((entry._key, entry._value) for entry in entries)


def _is_empty_vote(key: bytes, value: bytes) -> bool:
    part = decode_report(unpack_variable_fields(value)[1]) if int.from_bytes(key[-2:]) == StatusKind.VOTES else None
    return part is not None and part.check_timeout_ms > 0 and not part.entries


class _StatusMirror(LocalFlowMirror):
    def get_values(self) -> dict[bytes, bytes]:
        """Returns the newest value of each record. Raises RocinanteError."""
        return dict(sorted(_unpack_entries(self.list()), key=lambda pair: times_ms(pair[1])[1]))

    def end_without_waiting(self) -> None:
        self._thread = None
        self.end()

    def _open_stream(self, endpoint: str) -> ClientResponseStream[flow_pb2.WatchFlowsResponse]:
        self._request.await_links = True  # a wiped datacenter would show every backend as enabled
        return super()._open_stream(endpoint)


class StatusFollower:
    """Keeps `view` current. `on_change` runs on the thread `backend-status`. `instance` identifies the own votes."""

    def __init__(self, connection: Connection, service: str, instance: int, on_change: Callable[[], object]) -> None:
        address = format_address(status_flow(service, StatusKind.INTENT, service).destination)
        self.view = ServiceView()
        self._instance = instance
        self._on_change = on_change
        self._changed = threading.Event()
        self._first_reported_s: dict[str, float] = {}
        self._reconnected_s = -math.inf
        self._history_changes = 0
        self._newest_vote = 0, 0.0
        """The latest update time of any votes, and when it was first seen. Ages thus need no synchronized clock."""
        self._is_quiet = False
        """Whether an observer without votes cannot change the view."""
        self._mirror = _StatusMirror(
            connection,
            FlowSelection(address=address, port=[int(StatusKind.INTENT), int(StatusKind.VOTES)], zone=SESSION_ZONE),
            columns_only=False,
            bytes_max=constants.MIRROR_BYTES_MAX,
            on_change=self._note_change,
            timeout_s=0,
            merges_changes=True,
        )

    def start(self) -> None:
        threading.Thread(target=self._run, name="backend-status", daemon=True).start()

    def close(self) -> None:
        self._mirror.end_without_waiting()
        self._changed.set()

    def _note_change(self, change: FlowChange) -> None:
        """Skips observers that merely announce themselves, which a starting fleet does hundreds of times."""
        if not (self._is_quiet and change.batch and all(starmap(_is_empty_vote, _unpack_entries(change.flows)))):
            self._changed.set()

    def _run(self) -> None:
        due_s = math.inf
        while not self._mirror.closed:
            has_changed = self._changed.wait(min(constants.BACKEND_STATUS_POLL_S, max(0.0, due_s - time.monotonic())))
            if has_changed:  # otherwise this could erase a change that arrived just after the timeout
                self._changed.clear()
            started_s = time.monotonic()
            is_current = self._mirror.age_s < constants.BACKEND_STATUS_AGE_S_MAX
            view = self.view._replace(is_current=is_current)
            if self.view.is_loaded and (view != self.view or self._history_changes != self._mirror.history_changes):
                self._history_changes = self._mirror.history_changes
                self._reconnected_s = started_s
            if has_changed or started_s >= due_s or (is_current and not self.view.is_current):
                self._is_quiet = False
                try:
                    view, due_s = self._evaluate(self._mirror.get_values(), is_current, started_s)
                except RocinanteError:  # the mirror is reloading, and reports when it is complete
                    due_s = math.inf
            if view != self.view:
                self.view = view
                self._on_change()
            time.sleep(constants.BACKEND_STATUS_PAUSE_FACTOR * min(time.monotonic() - started_s, 0.05))

    def _evaluate(self, values: Mapping[bytes, bytes], is_current: bool, now_s: float) -> tuple[ServiceView, float]:
        """Returns the view, and the time at which it can change without a new record."""
        intents: list[BackendIntent] = []
        parts: list[tuple[int, BalancerReport]] = []
        for key, value in values.items():
            kind = int.from_bytes(key[-2:])
            data = unpack_variable_fields(value)[1]
            if kind == StatusKind.INTENT and (intent := decode_intent(data)):
                intents.append(intent)
            elif kind == StatusKind.VOTES and (part := decode_report(data)) and part.check_timeout_ms:
                parts.append((times_ms(value)[1], part))
        observers = merge_report_parts(parts)
        if (newest_ms := max((updated_ms for updated_ms, _ in parts), default=0)) != self._newest_vote[0]:
            self._newest_vote = newest_ms, now_s
        silent_ms = newest_ms + 1000 * (now_s - self._newest_vote[1]) - REPORT_SILENT_MS
        live = [report for updated_ms, report in observers.values() if updated_ms > silent_ms]
        reported = Counter[str]()
        for report in live:
            for address, entry in report.entries.items():
                if entry.vote >= Vote.FAILING:
                    reported[address] += entry.vote * (report.instance != self._instance)
        self._is_quiet = not reported and self._instance in observers and len(observers) > 1
        wait_s = (RESPONSE_WAIT_MS + max((report.check_timeout_ms for _, report in parts), default=0)) / 1000
        self._first_reported_s = {address: self._first_reported_s.get(address, now_s) for address in reported}
        # After an outage, the other observers need time to reconnect, and the cluster may have lost their records.
        settled_s = self._reconnected_s + wait_s + constants.BACKEND_RECONNECT_WAIT_S
        deadlines_s = {address: max(first_s + wait_s, settled_s) for address, first_s in self._first_reported_s.items()}
        absent = [NO_RESPONSE] * (len(observers) - len(live) + (now_s < settled_s))
        down = frozenset(
            address
            for address, deadline_s in deadlines_s.items()
            if is_agreed_down(
                [*absent, *(report.entries.get(address, NO_RESPONSE) for report in live)],
                is_waiting=now_s < deadline_s or not is_current,
            )
        )
        view = ServiceView(
            is_loaded=True,
            is_current=is_current,
            states={intent.address: intent.state for intent in intents},
            intents_digest=digest_intents(intents),
            down=down,
            reported=dict(+reported),
            is_alone=observers.keys() <= {self._instance} and (now_s >= settled_s or self.view.is_alone),
            is_listed=self._instance in observers,
            response_wait_s=wait_s,
        )
        recheck_s = now_s + constants.BACKEND_VOTES_RECHECK_S if reported else math.inf  # a voter may fall silent
        return view, min(
            (due_s for due_s in (settled_s, recheck_s, *deadlines_s.values()) if due_s > now_s), default=math.inf
        )
