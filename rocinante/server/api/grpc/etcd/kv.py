"""The etcdserverpb.KV service. It translates protobuf messages for `server/api/handlers/keys.py` and has a fast path
for frequent calls (`RequestBatcher`).

Gets of a single key and writes without a key range are batched. All calls that arrive in one event loop iteration
share the per-call overhead: the request to the node, its future, the leader lookup and the metrics update. Each call
passes the same checks and gets the same response as if it had arrived alone. `GrpcRouter` handles the calls that are
rejected or have to wait for something else: ranges, client sessions, etcd users and audited calls.

Clients that get their responses together usually send their next requests together. If the clients need more time than
the node, each side would then wait for the other. Such a batch is therefore split in two, so that the clients of one
half are busy while the node executes the other."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from time import perf_counter
from typing import Any, ClassVar, Final, NamedTuple

from rocinante import limits
from rocinante.errors import Reason, ResourceExhausted, RocinanteError, Unavailable
from rocinante.net.metadata import Metadata
from rocinante.net.server_call import IncomingCall
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, RpcMethod, session_from_metadata
from rocinante.server.api.grpc.etcd.service import (
    REQUIRE_LEADER_METADATA,
    EtcdService,
    HeaderEncoder,
    fill_header,
    has_small_message_limit,
    translate_read_error,
    translate_write_error,
)
from rocinante.server.api.handlers import keys
from rocinante.server.auth.permissions import READ_KEYS, TRANSACT, WRITE_ALL_KEYS, WRITE_KEYS
from rocinante.state.command import CommandKind
from rocinante.state.kv.errors import is_response_too_large
from rocinante.state.kv.prev_kv import encode_with_prev_kvs
from rocinante.state.kv.validation import (
    WRITE_REQUESTS,
    Footprint,
    check_key,
    check_txn_request,
    check_write,
    parse_request,
    txn_is_readonly,
)
from rocinante.state.kv.versions import Version, fill_key_value


class KvService(EtcdService):
    descriptor = pb.DESCRIPTOR.services_by_name["KV"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "Range": self._wrap_read_handler(READ_KEYS, self.range)._replace(
                runs_without_task=True, fast_path=KeyGetBatcher(self._shared).try_accept
            ),
            "Put": self._with_write_batching(CommandKind.KV_PUT, self._wrap_write_handler(WRITE_KEYS, self.put)),
            "DeleteRange": self._with_write_batching(
                CommandKind.KV_DELETE, self._wrap_write_handler(WRITE_KEYS, self.delete_range)
            ),
            "Txn": self._with_write_batching(CommandKind.KV_TXN, self._wrap_write_handler(TRANSACT, self.txn)),
            "Compact": self._wrap_write_handler(WRITE_ALL_KEYS, self.compact),
        }

    def _with_write_batching(self, kind: CommandKind, method: RpcMethod) -> RpcMethod:
        return method._replace(runs_without_task=True, fast_path=KeyWriteBatcher(self._shared, kind).try_accept)

    def _encode_read_response(self, response: pb.RangeResponse | pb.TxnResponse, _point: object = None) -> bytes:
        fill_header(response.header, self._shared.leader)
        return response.SerializeToString()

    async def range(self, ctx: GrpcContext, request: pb.RangeRequest) -> bytes | None:
        try:
            return await keys.read(
                ctx,
                request,
                self._encode_read_response,
                may_truncate=request.limit > 0 and has_small_message_limit(ctx.metadata),
            )
        except ResourceExhausted as error:
            if not (is_response_too_large(error) and ctx.incoming.supports_chunks):
                raise
            await asyncio.sleep(0)  # asyncio.timeout needs a task (`RpcMethod.runs_without_task`)
            await self._send_range_in_chunks(ctx, request)
            return None

    async def _send_range_in_chunks(self, ctx: GrpcContext, request: pb.RangeRequest) -> None:
        """Sends all keys of a range, however many there are, as one response in chunks."""
        await ctx.read(linearizable=not request.serializable)
        ctx.current_principal().check_keys(request.key, request.range_end)
        with closing(self._state.kv_large_range(request)) as large_range:
            prefix = self._encode_read_response(await ctx.read_keys(large_range.start_response, is_cheap=False))
            size = len(prefix)
            while chunk := await ctx.read_keys(large_range.get_chunk, is_cheap=False):
                size += len(chunk)
            if size > limits.GRPC_RESPONSE_BYTES_MAX:
                raise ResourceExhausted(
                    f"the response would be {size} bytes, which exceeds what gRPC clients accept: set a limit",
                    reason=Reason.RESPONSE_TOO_LARGE,
                )
            ctx.incoming.start_message(size)
            await _write_chunk(ctx, prefix)
            large_range.rewind()
            while chunk := await ctx.read_keys(large_range.get_chunk, is_cheap=False):
                await _write_chunk(ctx, chunk)

    async def put(self, ctx: GrpcContext, request: pb.PutRequest) -> pb.PutResponse:
        return self._build_response(pb.PutResponse, await keys.put(ctx, request, ctx.raw_request))

    async def delete_range(self, ctx: GrpcContext, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse | bytes:
        outcome, values = await keys.delete(ctx, request, ctx.raw_request)
        response = self._build_response(pb.DeleteRangeResponse, outcome)
        return encode_with_prev_kvs(response, values) if values else response

    async def txn(self, ctx: GrpcContext, request: pb.TxnRequest) -> pb.TxnResponse | bytes:
        if txn_is_readonly(request):
            check_txn_request(request)
            await keys.authorize(
                ctx, ctx.principal, lambda principal: keys.check_txn_permissions(principal, request, self._state)
            )
            await ctx.read(linearizable=not is_serializable(request))
            await keys.authorize(
                ctx,
                ctx.current_principal(),
                lambda principal: keys.check_txn_permissions(principal, request, self._state),
            )
            return await ctx.read_keys(
                lambda: self._encode_read_response(self._state.kv_txn_read(request)), is_cheap=False
            )
        outcome, values = await keys.transact(ctx, request, ctx.raw_request)
        response = self._build_response(pb.TxnResponse, outcome)
        return encode_with_prev_kvs(response, values) if values else response

    async def compact(self, ctx: GrpcContext, _request: pb.CompactionRequest) -> pb.CompactionResponse:
        return self._build_response(pb.CompactionResponse, await ctx.propose(CommandKind.KV_COMPACT, ctx.raw_request))


async def _write_chunk(ctx: GrpcContext, chunk: bytes) -> None:
    """Sends one chunk of a large Range response. Raises Unavailable if the client stalls, because the range's keys
    cannot be compacted during the transfer."""
    try:
        async with asyncio.timeout(constants.RANGE_STALL_TIMEOUT_S):
            await ctx.incoming.write_part(chunk)
    except TimeoutError:
        raise Unavailable(
            f"the client has not read any of the response for {constants.RANGE_STALL_TIMEOUT_S:g} s"
        ) from None


def is_serializable(request: pb.TxnRequest) -> bool:
    """Returns whether every operation of a read-only transaction is a serializable range (etcd's IsTxnSerializable)."""
    return all(
        is_serializable(operation.request_txn)
        if operation.HasField("request_txn")
        else operation.request_range.serializable
        for operation in (*request.success, *request.failure)
    )


_TIMEOUT_STEP_S: Final = 0.1
"""Granularity of timeouts for batching. Calls whose timeouts fall into the same step are executed together."""
_BATCH_BYTES_MAX: Final = 256 * limits.KIB
"""The pending calls are submitted immediately once their total size exceeds this limit."""
_SPLIT_HALF_CALLS_MIN: Final = 15
"""Minimum number of calls in each half of a split batch. With fewer, the second request to the node costs more than it
gains."""
_SECOND_HALF_DELAY_S: Final = 0.02
"""Maximum time for which the second half of a split batch waits for the responses to the first."""
_CALL_OVERHEAD_BYTES: Final = 256
"""The size that each call counts toward `_BATCH_BYTES_MAX` in addition to its payload."""
_CallList = Sequence[IncomingCall]


def _ignore_cancellation() -> None:
    """Serves as a no-op `on_disconnect` callback. The transport clears that attribute when the client disconnects,
    which is how `_send_responses` detects a canceled call."""


class _CallBatch(NamedTuple):
    """A group of calls that is submitted to the node as one request."""

    calls: _CallList
    payloads: Sequence[bytes]
    timeout_s: float
    started_s: float
    """The time at which the first call of the batch arrived."""


class RequestBatcher(ABC):
    """Base class that combines the calls of one event loop iteration into one request to the node. Used on
    the event loop only."""

    method: str
    splits_batches: ClassVar[bool] = False
    """Whether a large batch is split in two when that keeps its clients busy."""

    def __init__(self, shared: GrpcSharedResources) -> None:
        self._shared = shared
        self._leader = shared.leader
        self._headers = HeaderEncoder(shared.leader)
        self._stats = shared.metrics.for_method(self.method)
        self._pending: dict[int, tuple[list[IncomingCall], list[bytes]]] = {}
        """The pending calls and their payloads, keyed by their timeout in steps of `_TIMEOUT_STEP_S`."""
        self._pending_bytes = self._batches_in_flight = 0
        self._busy_since_s = self._idle_since_s = 0.0
        """The times at which the node last became busy with batches and last completed all of them."""
        self._deferred: list[_CallBatch] = []
        """The second halves of split batches, which have not been submitted yet."""
        self._started_s = 0.0
        """The time at which the first pending call arrived."""

    @abstractmethod
    def try_accept(self, call: IncomingCall, raw: bytes) -> bool:
        """Adds a call to the pending batch if it qualifies for the fast path. Returns whether it was accepted."""

    @abstractmethod
    def _submit_to_node(self, payloads: Sequence[bytes], timeout_s: float) -> Future[Any]:
        """Submits the payloads of a batch to the node as one request. May raise RocinanteError."""

    @abstractmethod
    def _encode_responses(self, outcome: Any, payloads: Sequence[bytes]) -> Sequence[bytes | Exception]:
        """Returns the encoded response or the error for each payload. `outcome` is the result of `_submit_to_node`."""

    @abstractmethod
    def _translate_error(self, metadata: Metadata, error: RocinanteError) -> RocinanteError:
        """Converts an error to the one that the client should receive, based on the call's metadata."""

    def _add_call(self, call: IncomingCall, payload: bytes) -> None:
        if not self._pending:
            self._started_s = perf_counter()
            self._shared.bridge.call_soon(self._flush)
        self._stats.started += 1
        call.on_disconnect = _ignore_cancellation
        steps = int(self._shared.timeout_s(call, uses_client_deadline=False) / _TIMEOUT_STEP_S)
        calls, payloads = self._pending.get(steps) or self._pending.setdefault(steps, ([], []))
        calls.append(call)
        payloads.append(payload)
        self._pending_bytes += len(payload) + _CALL_OVERHEAD_BYTES
        if self._pending_bytes > _BATCH_BYTES_MAX:
            self._flush()

    def _flush(self) -> None:
        self._submit_deferred()  # they arrived earlier
        waiting = self._pending
        self._pending = {}
        self._pending_bytes = 0
        should_split = self.splits_batches and not self._batches_in_flight and self._is_mostly_idle()
        for steps, (calls, payloads) in waiting.items():
            timeout_s, count = min((steps + 1) * _TIMEOUT_STEP_S, limits.REQUEST_TIMEOUT_S_MAX), len(calls)
            if should_split and count >= 2 * _SPLIT_HALF_CALLS_MIN:
                count //= 2
                self._deferred.append(_CallBatch(calls[count:], payloads[count:], timeout_s, self._started_s))
                self._shared.bridge.loop.call_later(_SECOND_HALF_DELAY_S, self._submit_deferred)
            self._submit_batch(_CallBatch(calls[:count], payloads[:count], timeout_s, self._started_s))

    def _is_mostly_idle(self) -> bool:
        """Returns whether the node has been idle for longer than it took to complete the previous batches."""
        return perf_counter() - self._idle_since_s > self._idle_since_s - self._busy_since_s

    def _submit_deferred(self) -> None:
        held, self._deferred = self._deferred, []
        for batch in held:
            self._submit_batch(batch)

    def _submit_batch(self, batch: _CallBatch) -> None:
        future: Future[Any]
        try:
            future = self._submit_to_node(batch.payloads, batch.timeout_s)
        except Exception as error:  # noqa: BLE001  (top-level handler of a batch)
            future = Future()
            future.set_exception(error)
        if not self._batches_in_flight:
            self._busy_since_s = perf_counter()
        self._batches_in_flight += 1
        self._shared.bridge.call_when_done(future, partial(self._on_batch_done, batch))

    def _on_batch_done(self, batch: _CallBatch, future: Future[Any]) -> None:
        self._batches_in_flight -= 1
        self._submit_deferred()
        if not self._batches_in_flight:
            self._idle_since_s = perf_counter()
        if isinstance(future.exception(), ResourceExhausted) and len(batch.calls) > 1:
            # Nothing was executed, but some calls may succeed on their own. For example, a full node accepts deletes.
            for call, payload in zip(batch.calls, batch.payloads, strict=True):
                self._submit_batch(batch._replace(calls=[call], payloads=[payload]))
            return
        self._send_responses(batch.calls, batch.payloads, batch.started_s, future)

    def _send_responses(
        self, calls: _CallList, payloads: Sequence[bytes], started_s: float, future: Future[Any]
    ) -> None:
        responses: Sequence[bytes | Exception]
        try:
            responses = self._encode_responses(future.result(), payloads)
        except Exception as error:  # noqa: BLE001  (top-level handler of a batch)
            responses = [error] * len(calls)
        metadata = self._leader.leader_metadata()
        latency_s = perf_counter() - started_s
        ok_count = 0
        for call, response in zip(calls, responses, strict=True):
            if call.on_disconnect is None:
                self._stats.record_completion("CANCELLED", latency_s)
                continue
            call.on_disconnect = None
            if isinstance(response, bytes):
                call.respond(response, metadata)
                ok_count += 1
            else:
                client_error = (
                    self._translate_error(call.metadata, response) if isinstance(response, RocinanteError) else response
                )
                self._stats.record_completion(self._shared.fail_call(call, client_error), latency_s)
        if ok_count:
            self._stats.record_completion("OK", latency_s, ok_count)


_KEYS_PER_READ: Final = 4
"""The number of keys in each job for a reader thread."""


class _KeyReadResult(NamedTuple):
    revision: int
    versions: list[Version | None]


class KeyGetBatcher(RequestBatcher):
    """Batches `KV/Range` calls that get a single key."""

    method = "/etcdserverpb.KV/Range"

    def try_accept(self, call: IncomingCall, raw: bytes) -> bool:
        principal = self._shared.authenticate(call)
        # An etcd user's permissions must be rechecked before the response.
        if principal.user or REQUIRE_LEADER_METADATA in call.metadata:
            return False
        try:
            request = parse_request(pb.RangeRequest, raw)
            if len(request.ListFields()) > 1:  # it has options besides the key
                return False
            check_key(key := request.key)
            principal.check_keys(key)
        except RocinanteError:
            return False
        self._add_call(call, key)
        return True

    def _submit_to_node(self, payloads: Sequence[bytes], timeout_s: float) -> Future[Any]:  # noqa: ARG002
        return self._shared.node.read(linearizable=True, timeout_s=timeout_s)

    def _send_responses(
        self, calls: Sequence[IncomingCall], payloads: Sequence[bytes], started_s: float, future: Future[Any]
    ) -> None:
        if future.exception() is not None or not self._shared.node.state.key_reads_may_block():
            super()._send_responses(calls, payloads, started_s, future)
            return
        for offset in range(0, len(payloads), _KEYS_PER_READ):
            span = slice(offset, offset + _KEYS_PER_READ)
            read_future = self._shared.readers.submit(self._read_keys, payloads[span])
            self._shared.bridge.call_when_done(
                read_future, partial(super()._send_responses, calls[span], payloads[span], started_s)
            )

    def _read_keys(self, payloads: Sequence[bytes]) -> _KeyReadResult:
        return _KeyReadResult(*self._shared.node.state.kv_latest_versions(payloads))

    def _encode_responses(self, outcome: Any, payloads: Sequence[bytes]) -> Sequence[bytes]:
        revision, versions = outcome if isinstance(outcome, _KeyReadResult) else self._read_keys(payloads)
        response = pb.RangeResponse(header=pb.ResponseHeader(revision=revision))
        fill_header(response.header, self._leader)
        not_found = response.SerializeToString()
        response.count, pair = 1, response.kvs.add()
        messages = list[bytes]()
        for key, version in zip(payloads, versions, strict=True):
            if version is None:
                messages.append(not_found)
            else:
                pair.Clear()
                fill_key_value(pair, key, version)
                messages.append(response.SerializeToString())
        return messages

    def _translate_error(self, metadata: Metadata, error: RocinanteError) -> RocinanteError:
        return translate_read_error(metadata, error)


class KeyWriteBatcher(RequestBatcher):
    """Batches the writes without a key range of one method: `KV/Put`, `KV/DeleteRange` or `KV/Txn`."""

    splits_batches = True

    def __init__(self, shared: GrpcSharedResources, kind: CommandKind) -> None:
        """Creates the batcher for the method whose commands are of the given `kind`."""
        self.method = f"/etcdserverpb.KV/{_METHOD_NAME_BY_KIND[kind]}"
        super().__init__(shared)
        self._kind, self._request_type = kind, WRITE_REQUESTS[kind]

    def try_accept(self, call: IncomingCall, raw: bytes) -> bool:
        shared = self._shared
        if len(raw) > _BATCH_BYTES_MAX or shared.policy_store.audit.is_enabled:
            return False
        principal, footprint = shared.authenticate(call), Footprint()
        # The command of an etcd user has to carry the auth revision.
        if principal.user is not None or REQUIRE_LEADER_METADATA in call.metadata:
            return False
        try:
            request = parse_request(self._request_type, raw)
            check_write(request, footprint)
            if footprint.has_ranges or not footprint.write_count or session_from_metadata(call.metadata) is not None:
                return False
            if not principal.is_admin:
                if footprint.has_leases:  # checking the keys of a lease may wait for the disk
                    return False
                keys.check_write_permissions(principal, request, shared.node.state)
        except RocinanteError:
            return False
        self._add_call(call, raw)
        return True

    def _submit_to_node(self, payloads: Sequence[bytes], timeout_s: float) -> Future[Any]:
        return self._shared.node.propose_batch(self._kind, payloads, timeout_s=timeout_s)

    def _encode_responses(self, outcome: Any, payloads: Sequence[bytes]) -> Sequence[bytes | Exception]:  # noqa: ARG002
        complete = self._headers.get_header_completer(outcome.term)
        return [complete(result) if isinstance(result, bytes) else result for result in outcome.result]

    def _translate_error(self, metadata: Metadata, error: RocinanteError) -> RocinanteError:
        return translate_write_error(metadata, error)


_METHOD_NAME_BY_KIND: Final = {
    CommandKind.KV_PUT: "Put",
    CommandKind.KV_DELETE: "DeleteRange",
    CommandKind.KV_TXN: "Txn",
}
