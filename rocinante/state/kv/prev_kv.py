"""Reads the previous values (`prev_kv`) of large range deletions outside the state machine.

Reading them in the state machine would block all writers: 100,000 keys on disk take more than half a second, mostly for
the lookups. The proposed command therefore omits `prev_kv`, and the node that serves the request reads the values in
the background. Client sessions also store the result without them, so a retry reads them from the history.

The values are read before the deletion to check that they fit in a response. Concurrent changes up to the deletion's
revision are merged in afterward."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from rocinante.errors import OutcomeUnknown, ResourceExhausted, RocinanteError
from rocinante.formats import protobuf_wire
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.validation import DELETE, PUT, RANGE, Operation, operations
from rocinante.state.kv.versions import Pair, Span, Version, add_all, laid_over
from rocinante.state.kv.view import PinnedView, View, changed_between, read_range
from rocinante.state.kv.writer import choose, flat

Write = rpc_pb2.DeleteRangeRequest | rpc_pb2.TxnRequest
Answer = rpc_pb2.DeleteRangeResponse | rpc_pb2.TxnResponse

_RESPONSES: Final = protobuf_wire.tag(rpc_pb2.TxnResponse, "responses")
_INNER: Final = {
    name: protobuf_wire.tag(rpc_pb2.ResponseOp, name) for name in ("response_delete_range", "response_txn")
}


def deletes_many(store: KvStore, request: Write) -> bool:
    """Returns whether the previous values of the ranges that a write deletes should be read outside the state machine.

    The state machine reads them itself if there are few, or if the transaction may have put some of those keys, which
    is allowed for an open-ended range."""
    puts: list[bytes] = []
    count = 0
    for kind, operation in _operations(request):
        if kind == PUT:
            puts.append(operation.key)
        elif kind == DELETE and _asks(operation):
            span = _span(operation)
            if any(map(span.has, puts)):
                return False
            count += store.keys.count_at_most(span)
    return count > bounds.KV_VALUES_AT_ONCE_KEYS


def asks_for_values(request: rpc_pb2.TxnRequest) -> bool:
    """Returns whether a transaction requests `prev_kv` for any range deletion."""
    return any(kind == DELETE and _asks(operation) for kind, operation in operations(request))


def without_values(request: Write) -> Write:
    """Returns a copy of the request with `prev_kv` cleared on all range deletions."""
    plain = type(request)()
    plain.CopyFrom(request)  # type: ignore[arg-type]  # both have the same type
    for kind, operation in _operations(plain):
        if kind == DELETE and _asks(operation):
            operation.prev_kv = False
    return plain


def lacks_values(request: Write, answer: Answer) -> bool:
    """Returns whether `response` lacks previous values that `request` asked for, because the state machine did not read
    them."""
    return any(_lacks(*each) for each in _carried_out(request, answer))


def with_values(answer: Answer, values: Sequence[bytes]) -> bytes:
    """Serializes `response`, adding the previous values returned by `PrevKvReader.get_encoded_prev_kvs`."""
    return b"".join(_encoded(answer, iter(values)))


class DeletedValues:
    """Reads the previous values of the keys that a request deletes. Usable from any thread. Pins the versions that it
    needs until it is closed."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object], request: Write) -> None:
        self._store, self._lock, self._request = store, lock, request
        self._view = PinnedView(store, lock)
        self._looked: list[rpc_pb2.DeleteRangeRequest] = []
        self._found: list[list[Pair]] = []
        """The keys and values before the write, for each request in `_deletions`."""

    def close(self) -> None:
        self._view.close()

    def look(self) -> bool:
        """Reads the values that the write is about to delete, and returns whether they fit in one response together
        with the other keys that the request reads.

        Raises ResourceExhausted if the deleted values alone are too large."""
        view, request = self._view, self._request
        chosen: list[Operation] = [(DELETE, request)]
        if isinstance(request, rpc_pb2.TxnRequest):
            chosen = list(flat(choose(view, request)))
        gone: list[Span] = []
        for deletion in [operation for kind, operation in chosen if kind == DELETE]:
            self._found.append(_read(view, deletion, view.revision, gone) if deletion.prev_kv else [])
            self._looked.append(deletion)
            gone.append(_span(deletion))
        try:
            for operation in [operation for kind, operation in chosen if kind == RANGE]:
                read_range(view, operation)
        except RocinanteError:  # the state machine decides whether the transaction fails too
            return False
        return True

    def values(self, answer: Answer) -> list[bytes]:
        """Returns the encoded previous values that are missing from `response`, one item per executed deletion.

        This node must have applied the write. Raises OutcomeUnknown if the values are no longer available."""
        before = answer.header.revision - 1
        if self._store.revision < before or before < self._view.compacted:
            raise OutcomeUnknown("the keys were deleted, but their previous values are no longer available on this node")
        deletions = list(_carried_out(self._request, answer))
        recent = None
        # For a retry, the view was opened after the deletion and shows keys that were put later.
        if self._view.revision <= before and self._looked == [deletion for deletion, _ in deletions]:
            recent = changed_between(self._store, self._view.revision, before)
        view, gone = View(self._store, self._lock), list[Span]()
        values: list[bytes] = []
        for number, (deletion, deleted) in enumerate(deletions):
            found: list[Pair] = []
            try:
                if _lacks(deletion, deleted) and recent is not None:
                    found = _changed(view, self._found[number], recent, _span(deletion), gone)
                elif _lacks(deletion, deleted):
                    found = _read(view, deletion, before, gone)
            except ResourceExhausted:
                raise OutcomeUnknown("the keys were deleted, but concurrent writes made their previous values too large to return") from None
            values.append(b"".join(_encoded_pairs(found)))
            gone.append(_span(deletion))
        return values


def _operations(request: Write) -> Iterator[Operation]:
    return iter([(DELETE, request)]) if isinstance(request, rpc_pb2.DeleteRangeRequest) else operations(request)


def _carried_out(
    request: Write, answer: Answer
) -> Iterator[tuple[rpc_pb2.DeleteRangeRequest, rpc_pb2.DeleteRangeResponse]]:
    """Yields the request and response of each executed deletion, in order."""
    if isinstance(request, rpc_pb2.DeleteRangeRequest):
        assert isinstance(answer, rpc_pb2.DeleteRangeResponse)
        yield request, answer
        return
    assert isinstance(answer, rpc_pb2.TxnResponse)
    for operation, made in zip(request.success if answer.succeeded else request.failure, answer.responses, strict=True):
        if operation.HasField("request_delete_range"):
            yield operation.request_delete_range, made.response_delete_range
        elif operation.HasField("request_txn"):
            yield from _carried_out(operation.request_txn, made.response_txn)


def _asks(deletion: rpc_pb2.DeleteRangeRequest) -> bool:
    return bool(deletion.prev_kv and deletion.range_end)


def _lacks(deletion: rpc_pb2.DeleteRangeRequest, deleted: rpc_pb2.DeleteRangeResponse) -> bool:
    return _asks(deletion) and deleted.deleted > len(deleted.prev_kvs)


def _span(deletion: rpc_pb2.DeleteRangeRequest) -> Span:
    return Span(deletion.key, deletion.range_end or deletion.key + b"\0")


def _read(view: View, deletion: rpc_pb2.DeleteRangeRequest, revision: int, gone: list[Span]) -> list[Pair]:
    """Returns the keys and values in a deletion's range at `revision`, excluding those that the same write deleted
    earlier. Raises ResourceExhausted if they are too large."""
    pairs = view.pairs(deletion.key, deletion.range_end, revision, 0, heads=True)
    if gone:
        pairs = [pair for pair in pairs if not any(span.has(pair[0]) for span in gone)]
    return list(view.answer(pairs))


def _changed(
    view: View, found: list[Pair], recent: dict[bytes, Version | None], span: Span, gone: list[Span]
) -> list[Pair]:
    """Merges recent changes into the pairs returned by `_read_deleted_pairs`. Raises ResourceExhausted if the result is
    too large."""
    changed = {
        key: version for key, version in recent.items() if span.has(key) and not any(each.has(key) for each in gone)
    }
    return list(view.answer(laid_over(found, dict(sorted(changed.items())), None))) if changed else found


def _encoded_pairs(pairs: list[Pair]) -> Iterator[bytes]:
    """Encodes pairs in chunks that concatenate to one DeleteRangeResponse. Encoding blocks all other threads, and
    encoding everything in one call would take tens of milliseconds."""
    for at in range(0, len(pairs), bounds.KV_PIECE_KEYS):
        part = rpc_pb2.DeleteRangeResponse()
        add_all(part, pairs[at : at + bounds.KV_PIECE_KEYS])
        yield part.SerializeToString()


def _encoded(answer: Answer, values: Iterator[bytes]) -> list[bytes]:
    """Returns the serialized response as a list of chunks. Each deletion consumes the next item of `values`."""
    if isinstance(answer, rpc_pb2.DeleteRangeResponse):
        return [answer.SerializeToString(), next(values)]
    parts = [rpc_pb2.TxnResponse(header=answer.header, succeeded=answer.succeeded).SerializeToString()]
    for response in answer.responses:
        kind = response.WhichOneof("response")
        if kind in _INNER:
            inner = _field(_INNER[kind], _encoded(getattr(response, kind), values))
        else:
            inner = [response.SerializeToString()]
        parts += _field(_RESPONSES, inner)
    return parts


def _field(tag: bytes, parts: list[bytes]) -> list[bytes]:
    return [tag, protobuf_wire.varint(sum(map(len, parts))), *parts]
