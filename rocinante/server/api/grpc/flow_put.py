"""The fast path for `Flow.Put` calls with a small encoded batch, as gateways send them.

Such a call needs no coroutine, because it waits only for its command. The fields that follow the batch are the same in
all requests of a writer, and are parsed once. Each call keeps its own command and client session, so retries and quotas
work as for any other; the state machine combines the commands (`state/flow_write_runs.py`).

A call that is invalid, forbidden or audited is left to `GrpcRouter` before anything has happened."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import lru_cache, partial
from time import perf_counter
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante import native
from rocinante.errors import RocinanteError
from rocinante.identity import is_valid_name
from rocinante.net.server_call import IncomingCall
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.call import GrpcSharedResources, session_from_metadata
from rocinante.server.api.grpc.request import find_leading_field
from rocinante.server.api.handlers import flows
from rocinante.server.auth import flow_access
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import encode_origin

_OPTIONS_BYTES_MAX: Final = 512
"""Maximum size of the fields that follow the batch. With `_CACHED_OPTIONS_MAX`, it bounds the memory of the cache."""
_CACHED_OPTIONS_MAX: Final = 1024


def _ignore_cancellation() -> None:
    """Serves as a no-op `on_disconnect` callback. The transport clears that attribute when the client cancels."""


class _PutOptions(NamedTuple):
    encoded_origin: bytes
    is_local: bool
    is_early: bool
    reader: str


class PutFastPath:
    """Serves the small calls of `Flow.Put`. Used on the event loop only."""

    def __init__(self, shared: GrpcSharedResources, publish_before_commit: Callable[[str, bytes], None]) -> None:
        """`publish_before_commit` takes the `reader` of an `early` request and the body of its command."""
        self._shared = shared
        self._node = shared.node
        self._publish_before_commit = publish_before_commit
        self._stats = shared.metrics.for_method("/rocinante.v1.Flow/Put")
        self._get_options = lru_cache(_CACHED_OPTIONS_MAX)(self._parse_options)

    def _parse_options(self, fields: bytes) -> _PutOptions | None:
        """Parses the fields that follow the batch. Returns None if the call does not qualify."""
        request = pb.PutFlowsRequest.FromString(fields)
        datacenter = self._shared.leader.status().datacenter
        origin = request.origin or datacenter
        if request.batch or request.flows or not is_valid_name(origin):
            return None
        return _PutOptions(encode_origin(origin), origin == datacenter, request.early, request.reader)

    def try_accept(self, call: IncomingCall, raw: bytes) -> bool:
        """Takes over a call if it qualifies. Returns whether it did."""
        shared = self._shared
        started_s = perf_counter()
        start, end = find_leading_field(raw)
        if end > flows.INLINE_BYTES_MAX or len(raw) - end > _OPTIONS_BYTES_MAX or shared.policy_store.audit.is_enabled:
            return False
        batch = raw[start:end]
        if not native.compiled.is_valid_fixed(batch):
            return False
        try:
            if (options := self._get_options(raw[end:])) is None:
                return False
            session = session_from_metadata(call.metadata)
            flow_access.check_batch(shared.authenticate(call), batch, is_local=options.is_local)
        except (RocinanteError, DecodeError):
            return False
        self._stats.started += 1
        call.on_disconnect = _ignore_cancellation
        try:
            body = flows.encode_put_body(self._node, options.encoded_origin, batch)
            if options.is_early:
                self._publish_before_commit(options.reader, body)
            timeout_s = shared.timeout_s(call, uses_client_deadline=True)
            future = self._node.propose(CommandKind.FLOW_PUT, body, session=session, timeout_s=timeout_s)
        except Exception as error:  # noqa: BLE001  (the top of a request)
            future = Future()
            future.set_exception(error)
        shared.bridge.call_when_done(future, partial(self._respond, call, started_s))
        return True

    def _respond(self, call: IncomingCall, started_s: float, future: Future[ProposalOutcome]) -> None:
        code = "CANCELLED"
        if call.on_disconnect is not None:
            call.on_disconnect = None
            leader = self._shared.leader
            try:
                outcome = future.result()
                records = flows.affected_count(outcome)
                response = pb.PutFlowsResponse(records=records, index=outcome.index, leader=leader.status().leader)
                call.respond(response.SerializeToString(), leader.leader_metadata())
                code = "OK"
            except Exception as error:  # noqa: BLE001  (the top of a request)
                code = self._shared.fail_call(call, error)
        self._stats.record_completion(code, perf_counter() - started_s)
