"""Reads the previous values (`prev_kv`) of large range deletions outside the state machine.

Reading them in the state machine would block all writers: 100,000 keys on disk take more than half a second, mostly for
the lookups. The proposed command therefore omits `prev_kv`, and the node that serves the request reads the values in
the background. Client sessions also store the result without them, so a retry reads them from the history.

The values are read before the deletion to check that they fit in a response. Concurrent changes up to the deletion's
revision are merged in afterward."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from rocinante.errors import OutcomeUnknown, ResourceExhausted, RocinanteError
from rocinante.formats import protobuf_wire
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.revision_reader import KvView, PinnedKvView, read_changed_keys, read_range
from rocinante.state.kv.validation import DELETE, PUT, RANGE, TxnOperation, check_txn_request, iter_operations
from rocinante.state.kv.versions import KeySpan, Version, VersionPair, add_key_values, merge_storage_layers
from rocinante.state.kv.writer import flatten_txn_branch, select_txn_branch

DeletingRequest = rpc_pb2.DeleteRangeRequest | rpc_pb2.TxnRequest
DeletingResponse = rpc_pb2.DeleteRangeResponse | rpc_pb2.TxnResponse

_RESPONSES_TAG: Final = protobuf_wire.encode_tag(rpc_pb2.TxnResponse, "responses")
_RESPONSE_OP_TAGS: Final = {
    name: protobuf_wire.encode_tag(rpc_pb2.ResponseOp, name) for name in ("response_delete_range", "response_txn")
}


def should_defer_prev_kv(store: KvStore, request: DeletingRequest) -> bool:
    """Returns whether the previous values of the ranges that a write deletes should be read outside the state machine.

    The state machine reads them itself if there are few, or if the transaction may have put some of those keys, which
    is allowed for an open-ended range."""
    puts: list[bytes] = []
    count = 0
    for kind, operation in _iter_operations(request):
        if kind == PUT:
            puts.append(operation.key)
        elif kind == DELETE and _wants_range_prev_kv(operation):
            span = _get_span(operation)
            if any(map(span.contains, puts)):
                return False
            count += store.keys.count_upper_bound(span)
    return count > constants.KV_SYNC_PREV_KV_KEYS_MAX


def requests_range_prev_kv(request: rpc_pb2.TxnRequest) -> bool:
    """Returns whether a transaction requests `prev_kv` for any range deletion."""
    return any(kind == DELETE and _wants_range_prev_kv(operation) for kind, operation in iter_operations(request))


def strip_range_prev_kv(request: DeletingRequest) -> DeletingRequest:
    """Returns a copy of the request with `prev_kv` cleared on all range deletions."""
    stripped = type(request)()
    stripped.CopyFrom(request)  # type: ignore[arg-type]  # both have the same type
    for kind, operation in _iter_operations(stripped):
        if kind == DELETE and _wants_range_prev_kv(operation):
            operation.prev_kv = False
    return stripped


def is_missing_prev_kv(request: DeletingRequest, response: DeletingResponse) -> bool:
    """Returns whether `response` lacks previous values that `request` asked for, because the state machine did not read
    them."""
    return any(_lacks_prev_kvs(*pair) for pair in _iter_executed_deletions(request, response))


def encode_with_prev_kvs(response: DeletingResponse, values: Sequence[bytes]) -> bytes:
    """Serializes `response`, adding the previous values returned by `PrevKvReader.get_encoded_prev_kvs`."""
    return b"".join(_encode_response(response, iter(values)))


class PrevKvReader:
    """Reads the previous values of the keys that a request deletes. Usable from any thread. Pins the versions that it
    needs until it is closed."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object], request: DeletingRequest) -> None:
        self._store = store
        self._lock = lock
        self._request = request
        self._view = PinnedKvView(store, lock)
        self._deletions: list[rpc_pb2.DeleteRangeRequest] = []
        self._prev_pairs: list[list[VersionPair]] = []
        """The keys and values before the write, for each request in `_deletions`."""

    def close(self) -> None:
        self._view.close()

    def read_before_write(self) -> bool:
        """Reads the values that the write is about to delete, and returns whether they fit in one response together
        with the other keys that the request reads.

        Raises ResourceExhausted if the deleted values alone are too large."""
        view, request = self._view, self._request
        chosen: list[TxnOperation] = [(DELETE, request)]
        if isinstance(request, rpc_pb2.TxnRequest):
            chosen = list(flatten_txn_branch(select_txn_branch(view, check_txn_request(request))))
        deleted_spans: list[KeySpan] = []
        for deletion in [operation for kind, operation in chosen if kind == DELETE]:
            self._prev_pairs.append(
                _read_deleted_pairs(view, deletion, view.revision, deleted_spans) if deletion.prev_kv else []
            )
            self._deletions.append(deletion)
            deleted_spans.append(_get_span(deletion))
        try:
            for operation in [operation for kind, operation in chosen if kind == RANGE]:
                read_range(view, operation)
        except RocinanteError:  # the state machine decides whether the transaction fails too
            return False
        return True

    def get_encoded_prev_kvs(self, response: DeletingResponse) -> list[bytes]:
        """Returns the encoded previous values that are missing from `response`, one item per executed deletion.

        This node must have applied the write. Raises OutcomeUnknown if the values are no longer available."""
        previous_revision = response.header.revision - 1
        if self._store.revision < previous_revision or previous_revision < self._view.compacted:
            raise OutcomeUnknown(
                "the keys were deleted, but their previous values are no longer available on this node"
            )
        deletions = list(_iter_executed_deletions(self._request, response))
        recent = None
        # For a retry, the view was opened after the deletion and shows keys that were put later.
        if self._view.revision <= previous_revision and self._deletions == [deletion for deletion, _ in deletions]:
            recent = read_changed_keys(self._store, self._view.revision, previous_revision)
        view, deleted_spans = KvView(self._store, self._lock), list[KeySpan]()
        values: list[bytes] = []
        for index, (deletion, deleted) in enumerate(deletions):
            pairs: list[VersionPair] = []
            try:
                if _lacks_prev_kvs(deletion, deleted) and recent is not None:
                    pairs = _merge_recent_changes(
                        view, self._prev_pairs[index], recent, _get_span(deletion), deleted_spans
                    )
                elif _lacks_prev_kvs(deletion, deleted):
                    pairs = _read_deleted_pairs(view, deletion, previous_revision, deleted_spans)
            except ResourceExhausted:
                raise OutcomeUnknown(
                    "the keys were deleted, but concurrent writes made their previous values too large to return"
                ) from None
            values.append(b"".join(_encode_pairs(pairs)))
            deleted_spans.append(_get_span(deletion))
        return values


def _iter_operations(request: DeletingRequest) -> Iterator[TxnOperation]:
    return iter([(DELETE, request)]) if isinstance(request, rpc_pb2.DeleteRangeRequest) else iter_operations(request)


def _iter_executed_deletions(
    request: DeletingRequest, response: DeletingResponse
) -> Iterator[tuple[rpc_pb2.DeleteRangeRequest, rpc_pb2.DeleteRangeResponse]]:
    """Yields the request and response of each executed deletion, in order."""
    if isinstance(request, rpc_pb2.DeleteRangeRequest):
        assert isinstance(response, rpc_pb2.DeleteRangeResponse)
        yield request, response
        return
    assert isinstance(response, rpc_pb2.TxnResponse)
    for operation, response_op in zip(
        request.success if response.succeeded else request.failure, response.responses, strict=True
    ):
        if operation.HasField("request_delete_range"):
            yield operation.request_delete_range, response_op.response_delete_range
        elif operation.HasField("request_txn"):
            yield from _iter_executed_deletions(operation.request_txn, response_op.response_txn)


def _wants_range_prev_kv(deletion: rpc_pb2.DeleteRangeRequest) -> bool:
    return bool(deletion.prev_kv and deletion.range_end)


def _lacks_prev_kvs(deletion: rpc_pb2.DeleteRangeRequest, deleted: rpc_pb2.DeleteRangeResponse) -> bool:
    return _wants_range_prev_kv(deletion) and deleted.deleted > len(deleted.prev_kvs)


def _get_span(deletion: rpc_pb2.DeleteRangeRequest) -> KeySpan:
    return KeySpan(deletion.key, deletion.range_end or deletion.key + b"\0")


def _read_deleted_pairs(
    view: KvView, deletion: rpc_pb2.DeleteRangeRequest, revision: int, deleted_spans: list[KeySpan]
) -> list[VersionPair]:
    """Returns the keys and values in a deletion's range at `revision`, excluding those that the same write deleted
    earlier. Raises ResourceExhausted if they are too large."""
    pairs = view.read_pairs(deletion.key, deletion.range_end, revision, 0, skip_values=True)
    if deleted_spans:
        pairs = [pair for pair in pairs if not any(span.contains(pair[0]) for span in deleted_spans)]
    return list(view.iter_for_response(pairs))


def _merge_recent_changes(
    view: KvView,
    pairs: list[VersionPair],
    recent: dict[bytes, Version | None],
    span: KeySpan,
    deleted_spans: list[KeySpan],
) -> list[VersionPair]:
    """Merges recent changes into the pairs returned by `_read_deleted_pairs`. Raises ResourceExhausted if the result is
    too large."""
    changed = {
        key: version
        for key, version in recent.items()
        if span.contains(key) and not any(deleted_span.contains(key) for deleted_span in deleted_spans)
    }
    return (
        list(view.iter_for_response(merge_storage_layers(pairs, dict(sorted(changed.items())), None)))
        if changed
        else pairs
    )


def _encode_pairs(pairs: list[VersionPair]) -> Iterator[bytes]:
    """Encodes pairs in chunks that concatenate to one DeleteRangeResponse. Encoding blocks all other threads, and
    encoding everything in one call would take tens of milliseconds."""
    for start in range(0, len(pairs), constants.KV_CHUNK_KEYS):
        part = rpc_pb2.DeleteRangeResponse()
        add_key_values(part, pairs[start : start + constants.KV_CHUNK_KEYS])
        yield part.SerializeToString()


def _encode_response(response: DeletingResponse, values: Iterator[bytes]) -> list[bytes]:
    """Returns the serialized response as a list of chunks. Each deletion consumes the next item of `values`."""
    if isinstance(response, rpc_pb2.DeleteRangeResponse):
        return [response.SerializeToString(), next(values)]
    parts = [rpc_pb2.TxnResponse(header=response.header, succeeded=response.succeeded).SerializeToString()]
    for response_op in response.responses:
        kind = response_op.WhichOneof("response")
        if kind in _RESPONSE_OP_TAGS:
            inner = _encode_field(_RESPONSE_OP_TAGS[kind], _encode_response(getattr(response_op, kind), values))
        else:
            inner = [response_op.SerializeToString()]
        parts += _encode_field(_RESPONSES_TAG, inner)
    return parts


def _encode_field(tag: bytes, parts: list[bytes]) -> list[bytes]:
    return [tag, protobuf_wire.encode_varint(sum(map(len, parts))), *parts]
