"""Decides when and how a drain's deadline disables a backend."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from rocinante.backends.drains import has_doubts
from rocinante.backends.index import StatusIndex
from rocinante.backends.records import CUT_COUNT_MAX, BackendIntent, decode_intent, encode_intent
from rocinante.flows import FlowRecord
from rocinante.flows.value import times_ms, unpack_variable_fields
from rocinante.formats.backends import BackendState, BackendStatus
from rocinante.tables.flow_rows import StoredFlow

DEADLINE_RETRY_MS: Final = 2_000
"""The time after which the write for a deadline is repeated if it has had no effect."""


class DeadlineWrite(NamedTuple):
    record: FlowRecord
    expected_data: bytes
    """The drain. The record may be written only while this is still stored."""


class DeadlinePlanner:
    """Finds the drains whose deadline has passed, and the writes that disable them. The leader of every datacenter
    does that, so a deadline does not depend on the datacenter that set it."""

    def __init__(self) -> None:
        self._attempted_ms: dict[BackendIntent, int] = {}

    def take_overdue(self, index: StatusIndex, now_ms: int) -> dict[str, list[bytes]]:
        """Returns the keys of the overdue drains by service, except for those that it has just returned."""
        self._attempted_ms = {
            intent: at_ms for intent, at_ms in self._attempted_ms.items() if 0 <= now_ms - at_ms < DEADLINE_RETRY_MS
        }
        overdue: dict[str, list[bytes]] = {}
        for name, service in index.services.items():
            for key, intent in service.intents.items():
                if _is_overdue(intent, now_ms) and intent not in self._attempted_ms:
                    self._attempted_ms[intent] = now_ms
                    overdue.setdefault(name, []).append(key)
        return overdue

    def plan(self, flow: StoredFlow | None, statuses: Iterable[BackendStatus], now_ms: int) -> DeadlineWrite | None:
        """Returns the write for an intent's record, or None if that is not an overdue drain. `statuses` are those of
        its service's backends.

        The new record is only one millisecond younger than the drain. Any change that a partitioned datacenter has
        made since the drain therefore wins over it."""
        data = unpack_variable_fields(flow.value)[1] if flow else b""
        intent = decode_intent(data)
        if flow is None or intent is None or not _is_overdue(intent, now_ms):
            return None
        disabled = intent._replace(state=BackendState.DISABLED)
        if status := next((status for status in statuses if status.address == intent.address), None):
            sessions = None if has_doubts(status) and not status.sessions else status.sessions  # some may be unstored
            disabled = disabled._replace(
                cut_sessions=sessions and min(sessions, CUT_COUNT_MAX),
                cut_connections=status.connections and min(status.connections, CUT_COUNT_MAX),
            )
        return DeadlineWrite(replace(encode_intent(disabled), updated_ms=times_ms(flow.value)[1] + 1), data)


def _is_overdue(intent: BackendIntent, now_ms: int) -> bool:
    return intent.state is BackendState.DRAINING and 0 < intent.deadline_ms <= now_ms
