"""The values of the ranges that a write deletes, for a caller that wants them (`prev_kv`).

If the state machine read those of a large range, all writers would wait: it takes more than half a second for 100,000
keys on the disk, most of it only to find them. So the command does not ask for them, and the node that answers reads
them beside the service. A session keeps the outcome without them, too, and a retry reads them from the history.

They are read before the deletion, to learn whether they fit into an answer. If somebody writes at the same time, the
changes up to the deletion are added.
"""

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
    """Whether the values of the ranges that a write deletes are to be read beside the service. The state machine reads
    them if they are few, or if a transaction may have put some of them itself: a range up to the last key allows
    that."""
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
    """Whether a transaction asks for the values of a range that it deletes."""
    return any(kind == DELETE and _asks(operation) for kind, operation in operations(request))


def without_values(request: Write) -> Write:
    """The same write, which does not ask for the values of ranges."""
    plain = type(request)()
    plain.CopyFrom(request)  # type: ignore[arg-type]  # of the same type
    for kind, operation in _operations(plain):
        if kind == DELETE and _asks(operation):
            operation.prev_kv = False
    return plain


def lacks_values(request: Write, answer: Answer) -> bool:
    """Whether the state machine was not asked for all values that the request asks for."""
    return any(_lacks(*each) for each in _carried_out(request, answer))


def with_values(answer: Answer, values: Sequence[bytes]) -> bytes:
    """The encoded answer with the values that `DeletedValues.values` has returned."""
    return b"".join(_encoded(answer, iter(values)))


class DeletedValues:
    """For any thread. No version that it may need is removed until it is closed."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object], request: Write) -> None:
        self._store, self._lock, self._request = store, lock, request
        self._view = PinnedView(store, lock)
        self._looked: list[rpc_pb2.DeleteRangeRequest] = []
        self._found: list[list[Pair]] = []
        """The values before the write, for each of these deletions."""

    def close(self) -> None:
        self._view.close()

    def look(self) -> bool:
        """Reads the values as they are before the write. Returns whether an answer has room for them beside the other
        keys that the request reads. Raises ResourceExhausted if they alone are too large for it."""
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
        except RocinanteError:  # the state machine knows whether it is one for the transaction, too
            return False
        return True

    def values(self, answer: Answer) -> list[bytes]:
        """For each deletion that was carried out, the values that the answer lacks, encoded. This node has applied the
        write. Raises OutcomeUnknown if it does not have the values any more."""
        before = answer.header.revision - 1
        if self._store.revision < before or before < self._view.compacted:
            raise OutcomeUnknown("the keys were deleted, but this node does not have their last values")
        deletions = list(_carried_out(self._request, answer))
        recent = None
        # A retry looks at the keys that were put after the deletion.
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
                raise OutcomeUnknown("the keys were deleted, but others have made their values too large") from None
            values.append(b"".join(_encoded_pairs(found)))
            gone.append(_span(deletion))
        return values


def _operations(request: Write) -> Iterator[Operation]:
    return iter([(DELETE, request)]) if isinstance(request, rpc_pb2.DeleteRangeRequest) else operations(request)


def _carried_out(
    request: Write, answer: Answer
) -> Iterator[tuple[rpc_pb2.DeleteRangeRequest, rpc_pb2.DeleteRangeResponse]]:
    """The deletions that were carried out, in order, with their answers."""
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
    """The keys and values of a deletion at this revision, without those that the same write has deleted before. Raises
    ResourceExhausted."""
    pairs = view.pairs(deletion.key, deletion.range_end, revision, 0, heads=True)
    if gone:
        pairs = [pair for pair in pairs if not any(span.has(pair[0]) for span in gone)]
    return list(view.answer(pairs))


def _changed(
    view: View, found: list[Pair], recent: dict[bytes, Version | None], span: Span, gone: list[Span]
) -> list[Pair]:
    """The keys and values that `_read` has found, with the recent changes. Raises ResourceExhausted."""
    changed = {
        key: version for key, version in recent.items() if span.has(key) and not any(each.has(key) for each in gone)
    }
    return list(view.answer(laid_over(found, dict(sorted(changed.items())), None))) if changed else found


def _encoded_pairs(pairs: list[Pair]) -> Iterator[bytes]:
    """Parts of an answer, whose bytes joined are those of the whole. No other thread runs while a part is made, and the
    whole would take tens of milliseconds."""
    for at in range(0, len(pairs), bounds.KV_PIECE_KEYS):
        part = rpc_pb2.DeleteRangeResponse()
        add_all(part, pairs[at : at + bounds.KV_PIECE_KEYS])
        yield part.SerializeToString()


def _encoded(answer: Answer, values: Iterator[bytes]) -> list[bytes]:
    """The parts of the encoded answer. Each deletion takes the next ones of `values`."""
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
