"""The etcdserverpb.KV service. It translates protobuf messages for `server/api/handlers/keys.py` and has a fast path
for frequent calls (`RequestBatcher`).

Single-key gets and writes (`state/kv/single_key.py`) are batched. All calls that arrive in one event loop iteration
share the per-call overhead: the request to the node, its future, the leader lookup and the metrics update. Each call
gets the same response as if it had arrived alone. `GrpcRouter` handles all other calls, including those that must be
rejected: ranges, multiple operations, client sessions, etcd users and audited calls.

Clients that get their responses together usually send their next requests together. If the clients need more time than
the node, each side would then wait for the other. Such a batch is therefore split in two, so that the clients of one
half are busy while the node executes the other."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from time import perf_counter
from typing import Any, ClassVar, Final, NamedTuple

from rocinante import limits, native
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.net.metadata import Metadata
from rocinante.net.server_call import IncomingCall
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.call import Call, Calls, Method, session_of
from rocinante.server.api.grpc.etcd.service import (
    HAS_LEADER,
    EtcdService,
    Headers,
    fill_header,
    of_read,
    of_write,
    takes_little,
)
from rocinante.server.api.handlers import keys
from rocinante.server.auth.permissions import READ_KEYS, TRANSACT, WRITE_ALL_KEYS, WRITE_KEYS
from rocinante.state.command import Kind
from rocinante.state.kv.errors import is_response_too_large
from rocinante.state.kv.prev_kv import with_values
from rocinante.state.kv.validation import check_compact, check_txn, txn_is_readonly
from rocinante.state.kv.versions import Version, encoded


class KvService(EtcdService):
    contract = pb.DESCRIPTOR.services_by_name["KV"]

    def methods(self) -> dict[str, Method]:
        return {
            "Range": self._reads(READ_KEYS, self.range)._replace(is_quick=True, first=KeyGets(self._calls).take),
            "Put": self._single(Kind.KV_PUT, self._writes(WRITE_KEYS, self.put)),
            "DeleteRange": self._single(Kind.KV_DELETE, self._writes(WRITE_KEYS, self.delete_range)),
            "Txn": self._single(Kind.KV_TXN, self._writes(TRANSACT, self.txn)),
            "Compact": self._writes(WRITE_ALL_KEYS, self.compact),
        }

    def _single(self, kind: Kind, method: Method) -> Method:
        return method._replace(is_quick=True, first=SingleKeyWrites(self._calls, kind).take)

    def _found(self, response: pb.RangeResponse | pb.TxnResponse, _point: object = None) -> bytes:
        fill_header(response.header, self._calls.leader)
        return response.SerializeToString()

    async def range(self, call: Call, request: pb.RangeRequest) -> bytes | None:
        try:
            return await keys.read(
                call, request, self._found, may_cut=request.limit > 0 and takes_little(call.metadata)
            )
        except ResourceExhausted as error:
            if not (is_response_too_large(error) and call.incoming.takes_parts):
                raise
            await asyncio.sleep(0)  # asyncio.timeout needs a task (`RpcMethod.runs_without_task`)
            await self._range_in_parts(call, request)
            return None

    async def _range_in_parts(self, call: Call, request: pb.RangeRequest) -> None:
        """Sends all keys of a range, however many there are, as one response in chunks."""
        await call.read(linearizable=not request.serializable)
        call.by_now().check_keys(request.key, request.range_end)
        with closing(self._state.kv_large_range(request)) as found:
            begin = self._found(await call.read_keys(found.begin, is_short=False))
            size = len(begin)
            while piece := await call.read_keys(found.piece, is_short=False):
                size += len(piece)
            if size > limits.GRPC_ANSWER_BYTES_MAX:
                raise ResourceExhausted(f"the response would be {size} bytes, which exceeds what gRPC clients accept: set a limit")
            call.incoming.announce(size)
            await _write_part(call, begin)
            found.rewind()
            while piece := await call.read_keys(found.piece, is_short=False):
                await _write_part(call, piece)

    async def put(self, call: Call, request: pb.PutRequest) -> pb.PutResponse:
        return self._answer(pb.PutResponse, await keys.put(call, request, call.raw))

    async def delete_range(self, call: Call, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse | bytes:
        outcome, values = await keys.delete(call, request, call.raw)
        answer = self._answer(pb.DeleteRangeResponse, outcome)
        return with_values(answer, values) if values else answer

    async def txn(self, call: Call, request: pb.TxnRequest) -> pb.TxnResponse | bytes:
        if txn_is_readonly(request):
            check_txn(request, self._state.rules)
            await keys.allow(call, call.by, lambda by: keys.check_rights(by, request, self._state))
            await call.read(linearizable=not is_serializable(request))
            await keys.allow(call, call.by_now(), lambda by: keys.check_rights(by, request, self._state))
            return await call.read_keys(lambda: self._found(self._state.kv_txn_read(request)), is_short=False)
        outcome, values = await keys.transact(call, request, call.raw)
        answer = self._answer(pb.TxnResponse, outcome)
        return with_values(answer, values) if values else answer

    async def compact(self, call: Call, request: pb.CompactionRequest) -> pb.CompactionResponse:
        check_compact(request)
        return self._answer(pb.CompactionResponse, await call.propose(Kind.KV_COMPACT, call.raw))


async def _write_part(call: Call, part: bytes) -> None:
    """Sends one chunk of a large Range response. Raises Unavailable if the client stalls, because the range's keys
    cannot be compacted during the transfer."""
    try:
        async with asyncio.timeout(bounds.RANGE_STALL_S):
            await call.incoming.write_part(part)
    except TimeoutError:
        raise Unavailable(f"the client has not read any of the response for {bounds.RANGE_STALL_S:g} s") from None


def is_serializable(request: pb.TxnRequest) -> bool:
    """Returns whether every operation of a read-only transaction is a serializable range (etcd's IsTxnSerializable)."""
    return all(
        is_serializable(operation.request_txn)
        if operation.HasField("request_txn")
        else operation.request_range.serializable
        for operation in (*request.success, *request.failure)
    )


_STEP_S: Final = 0.1
"""Granularity of timeouts for batching. Calls whose timeouts fall into the same step are executed together."""
_BYTES_MAX: Final = 256 * limits.KIB
"""The pending calls are submitted immediately once their total size exceeds this limit."""
_HALF_MIN: Final = 15
"""Minimum number of calls in each half of a split batch. With fewer, the second request to the node costs more than it
gains."""
_HELD_S: Final = 0.02
"""Maximum time for which the second half of a split batch waits for the responses to the first."""
_CALL_BYTES: Final = 256
"""The size that each call counts toward `_BATCH_BYTES_MAX` in addition to its payload."""
_Calls = Sequence[IncomingCall]


def _gone() -> None:
    """Serves as a no-op `on_gone` callback. The transport clears that attribute when the client disconnects, which is
    how `_send_responses` detects a canceled call."""


class _Question(NamedTuple):
    """A group of calls that is submitted to the node as one request."""
    calls: _Calls
    asked: Sequence[bytes]
    timeout_s: float
    began_s: float
    """The time at which the first call of the batch arrived."""


class Together(ABC):
    """Base class that combines the single-key calls of one event loop iteration into one request to the node. Used on
    the event loop only."""

    method: str
    in_halves: ClassVar[bool] = False
    """Whether a large batch is split in two when that keeps its clients busy."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._leader = calls.leader
        self._headers = Headers(calls.leader)
        self._stats = calls.metrics.method(self.method)
        self._waiting: dict[int, tuple[list[IncomingCall], list[bytes]]] = {}
        """The pending calls and their payloads, keyed by their timeout in steps of `_TIMEOUT_STEP_S`."""
        self._bytes = self._under_way = 0
        self._busy_s = self._free_s = 0.0
        """The times at which the node last became busy with batches and last completed all of them."""
        self._held: list[_Question] = []
        """The second halves of split batches, which have not been submitted yet."""
        self._began_s = 0.0
        """The time at which the first pending call arrived."""

    @abstractmethod
    def take(self, call: IncomingCall, raw: bytes) -> bool:
        """Adds a call to the pending batch if it qualifies for the fast path. Returns whether it was accepted."""

    @abstractmethod
    def _begin(self, asked: Sequence[bytes], timeout_s: float) -> Future[Any]:
        """Submits the payloads of a batch to the node as one request. May raise RocinanteError."""

    @abstractmethod
    def _answers(self, done: Any, asked: Sequence[bytes]) -> Sequence[bytes | Exception]:
        """Returns the encoded response or the error for each payload. `outcome` is the result of `_submit_to_node`."""

    @abstractmethod
    def _told(self, metadata: Metadata, error: RocinanteError) -> RocinanteError:
        """Converts an error to the one that the client should receive, based on the call's metadata."""

    def _add(self, call: IncomingCall, asked: bytes) -> None:
        if not self._waiting:
            self._began_s = perf_counter()
            self._calls.bridge.soon(self._ask_all)
        self._stats.started += 1
        call.on_gone = _gone
        steps = int(self._calls.timeout_s(call, is_patient=False) / _STEP_S)
        calls, all_asked = self._waiting.get(steps) or self._waiting.setdefault(steps, ([], []))
        calls.append(call)
        all_asked.append(asked)
        self._bytes += len(asked) + _CALL_BYTES
        if self._bytes > _BYTES_MAX:
            self._ask_all()

    def _ask_all(self) -> None:
        self._ask_held()  # they arrived earlier
        waiting, self._waiting, self._bytes = self._waiting, {}, 0
        awaits_clients = self.in_halves and not self._under_way and self._was_free_longer()
        for steps, (calls, asked) in waiting.items():
            timeout_s, count = min((steps + 1) * _STEP_S, limits.REQUEST_TIMEOUT_S_MAX), len(calls)
            if awaits_clients and count >= 2 * _HALF_MIN:
                count //= 2
                self._held.append(_Question(calls[count:], asked[count:], timeout_s, self._began_s))
                self._calls.bridge.loop.call_later(_HELD_S, self._ask_held)
            self._ask(_Question(calls[:count], asked[:count], timeout_s, self._began_s))

    def _was_free_longer(self) -> bool:
        """Returns whether the node has been idle for longer than it took to complete the previous batches."""
        return perf_counter() - self._free_s > self._free_s - self._busy_s

    def _ask_held(self) -> None:
        held, self._held = self._held, []
        for question in held:
            self._ask(question)

    def _ask(self, question: _Question) -> None:
        done: Future[Any]
        try:
            done = self._begin(question.asked, question.timeout_s)
        except Exception as error:  # noqa: BLE001  (top-level handler of a batch)
            done = Future()
            done.set_exception(error)
        if not self._under_way:
            self._busy_s = perf_counter()
        self._under_way += 1
        self._calls.bridge.then(done, partial(self._answered, question))

    def _answered(self, question: _Question, done: Future[Any]) -> None:
        self._under_way -= 1
        self._ask_held()
        if not self._under_way:
            self._free_s = perf_counter()
        if isinstance(done.exception(), ResourceExhausted) and len(question.calls) > 1:
            # Nothing was executed, but some calls may succeed on their own. For example, a full node accepts deletes.
            for call, each in zip(question.calls, question.asked, strict=True):
                self._ask(question._replace(calls=[call], asked=[each]))
            return
        self._answer(question.calls, question.asked, question.began_s, done)

    def _answer(self, calls: _Calls, asked: Sequence[bytes], began_s: float, done: Future[Any]) -> None:
        answers: Sequence[bytes | Exception]
        try:
            answers = self._answers(done.result(), asked)
        except Exception as error:  # noqa: BLE001  (top-level handler of a batch)
            answers = [error] * len(calls)
        metadata, took_s, answered = self._leader.metadata(), perf_counter() - began_s, 0
        for call, answer in zip(calls, answers, strict=True):
            if call.on_gone is None:
                self._stats.finish("CANCELLED", took_s)
                continue
            call.on_gone = None
            if isinstance(answer, bytes):
                call.answer(answer, metadata)
                answered += 1
            else:
                told = self._told(call.metadata, answer) if isinstance(answer, RocinanteError) else answer
                self._stats.finish(self._calls.fail(call, told), took_s)
        if answered:
            self._stats.finish("OK", took_s, answered)


_KEY_TAG: Final = 1 << 3 | 2
_SHORT_BYTES: Final = 0x80
"""Keys shorter than this have a one-byte length prefix in protobuf."""
_READ_TOGETHER: Final = 4
"""The number of keys in each job for a reader thread."""
_ONE: Final = rpc_pb2.RangeResponse(count=1).SerializeToString()


class _Found(NamedTuple):
    revision: int
    versions: list[Version | None]


class KeyGets(Together):
    """Batches `KV/Range` calls that get a single key."""

    method = "/etcdserverpb.KV/Range"

    def take(self, call: IncomingCall, raw: bytes) -> bool:
        size = len(raw) - 2
        if size <= 0 or raw[0] != _KEY_TAG or raw[1] != size or size >= _SHORT_BYTES or HAS_LEADER in call.metadata:
            return False
        key = raw[2:]
        by = self._calls.holder(call)
        if by.user:  # an etcd user's permissions must be rechecked before the response
            return False
        try:
            by.check_keys(key)
        except RocinanteError:
            return False
        self._add(call, key)
        return True

    def _begin(self, asked: Sequence[bytes], timeout_s: float) -> Future[Any]:  # noqa: ARG002  (they share a read point)
        return self._calls.node.read(linearizable=True, timeout_s=timeout_s)

    def _answer(self, calls: Sequence[IncomingCall], asked: Sequence[bytes], began_s: float, done: Future[Any]) -> None:
        if done.exception() is not None or not self._calls.node.state.keys_may_wait():
            super()._answer(calls, asked, began_s, done)
            return
        for at in range(0, len(asked), _READ_TOGETHER):
            some = slice(at, at + _READ_TOGETHER)
            read = self._calls.readers.submit(self._read, asked[some])
            self._calls.bridge.then(read, partial(super()._answer, calls[some], asked[some], began_s))

    def _read(self, asked: Sequence[bytes]) -> _Found:
        return _Found(*self._calls.node.state.kv_newest(asked))

    def _answers(self, done: Any, asked: Sequence[bytes]) -> Sequence[bytes]:
        revision, versions = done if isinstance(done, _Found) else self._read(asked)
        begin, messages = self._headers.completing()(native.compiled.encode_headers(revision, 1)[0]), list[bytes]()
        for key, version in zip(asked, versions, strict=True):
            if version is None:
                messages.append(begin)
                continue
            messages.append(begin + encoded([(key, version)]) + _ONE)  # concatenated protobuf messages merge into one
        return messages

    def _told(self, metadata: Metadata, error: RocinanteError) -> RocinanteError:
        return of_read(metadata, error)


class SingleKeyWrites(Together):
    """Batches the single-key writes of one method: `KV/Put`, `KV/DeleteRange` or `KV/Txn`."""

    in_halves = True

    def __init__(self, calls: Calls, kind: Kind) -> None:
        """Creates the batcher for the method whose commands are of the given `kind`."""
        self.method = f"/etcdserverpb.KV/{_METHODS[kind]}"
        super().__init__(calls)
        self._kind = kind

    def take(self, call: IncomingCall, raw: bytes) -> bool:
        calls, write = self._calls, native.compiled.parse_write(self._kind, raw)
        if write is None or calls.keyring.audit.is_on or HAS_LEADER in call.metadata:
            return False
        key, _, lease, _, condition = write
        by = calls.holder(call)
        if by.user is not None:  # the command would have to carry the user's auth revision
            return False
        if lease and not by.is_admin:  # using a lease requires permission for all of its keys
            return False
        try:
            if session_of(call.metadata) is not None:
                return False
            by.check_keys(key, write=True)
            if condition is not None:
                by.check_keys(key)
        except RocinanteError:
            return False
        self._add(call, raw)
        return True

    def _begin(self, asked: Sequence[bytes], timeout_s: float) -> Future[Any]:
        return self._calls.node.propose_together(self._kind, asked, timeout_s=timeout_s)

    def _answers(self, done: Any, asked: Sequence[bytes]) -> Sequence[bytes | Exception]:  # noqa: ARG002
        complete = self._headers.completing(done.term)
        return [complete(result) if isinstance(result, bytes) else result for result in done.result]

    def _told(self, metadata: Metadata, error: RocinanteError) -> RocinanteError:
        return of_write(metadata, error)


_METHODS: Final = {Kind.KV_PUT: "Put", Kind.KV_DELETE: "DeleteRange", Kind.KV_TXN: "Txn"}
