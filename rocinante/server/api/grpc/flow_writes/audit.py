"""Writes the audit records of the requests in rounds. They are the same as those that the router writes for a call."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from rocinante.errors import OutcomeUnknown
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.audit_subjects import describe_change
from rocinante.server.api.grpc.call import TransportCall
from rocinante.server.api.grpc.flow_writes.messages import UPDATE_PATH
from rocinante.server.api.grpc.flow_writes.requests import LANE_PATHS
from rocinante.server.api.grpc.flow_writes.sources import QueuedRequest
from rocinante.server.auth.audit import AuditLog, AuditRecord
from rocinante.server.auth.permissions import WRITE_SESSIONS
from rocinante.server.auth.principal import Principal
from rocinante.state.command import CommandResult, decode_outcome_if_encoded, new_tuple

_CACHED_DESCRIPTIONS_MAX: Final = 1024
Caller = tuple[Principal, str, str]
"""A principal with its address and the permission that it uses."""
PendingRecord = tuple[Principal, str, str, str, str]
"""The fields of an `AuditRecord` that are known before the outcome."""


class RoundAuditor:
    """Keeps a record for each proposed request until its outcome is known. Used on the event loop only."""

    def __init__(self, log: AuditLog) -> None:
        self._log = log
        self._pending: dict[int, PendingRecord] = {}
        """The records by the identity of their request, because two requests can be equal."""
        self.stream_addresses: dict[TransportCall, str] = {}
        """The address of each open stream. Formatting it would cost more than the rest of a record."""

    def describe_caller(self, call: TransportCall, principal: Principal) -> Caller:
        return principal, self.stream_addresses.get(call) or call.address, _format_permission(principal)

    def begin(self, request: QueuedRequest, caller: Caller, lane: int, valid_options: bytes) -> None:
        """Starts the record of a request."""
        self._pending[id(request)] = caller + _describe_request(lane, valid_options)

    def remove(self, request: QueuedRequest) -> PendingRecord | None:
        """Removes and returns the record of a request, if it has one."""
        return self._pending.pop(id(request), None)

    def record_outcomes(self, outcomes: Iterable[tuple[QueuedRequest, CommandResult]]) -> None:
        """Writes the remaining records of a round, whose requests have succeeded."""
        records = []
        for request, outcome in outcomes:
            if (pending := self._pending.pop(id(request), None)) is None:
                continue
            value = decode_outcome_if_encoded(outcome)
            count = value.records if isinstance(value, pb.UpdateFlowsResponse) else value
            records.append(new_tuple(AuditRecord, (*pending, count, "OK")))
        self._log.submit_all(records)

    def record_unknown_outcome(self, pending: PendingRecord | None) -> None:
        if pending is not None:
            self._log.submit(AuditRecord(*pending, outcome=OutcomeUnknown.code))

    def close(self) -> None:
        """Writes the remaining records, because the other nodes may still commit their requests."""
        while self._pending:
            self.record_unknown_outcome(self._pending.pop(next(iter(self._pending))))


@lru_cache(_CACHED_DESCRIPTIONS_MAX)
def _format_permission(principal: Principal) -> str:
    return principal.format_granting_permissions(WRITE_SESSIONS)


@lru_cache(_CACHED_DESCRIPTIONS_MAX)
def _describe_request(lane: int, options: bytes) -> tuple[str, str]:
    """Returns the operation and the subject of a record."""
    path = LANE_PATHS[lane]
    request = (pb.UpdateFlowsRequest if path is UPDATE_PATH else pb.DeleteFlowsRequest).FromString(options)
    return path[1:], describe_change(request, None) or ""
