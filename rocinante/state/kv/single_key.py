"""Fast path for single-key writes: a put or delete, with or without a condition.

These make up most client writes. Kubernetes, Patroni and locks create, update or delete a key if it still has the
version that they last saw, and a plain put is the same without the condition. `native.compiled` parses such requests.
All other requests go to `writer.py`.

Most log entries contain only such writes. Each one is evaluated immediately against the cached version of its key,
without reading a value from disk unless the response needs it. They are then committed as one batch (`commit`), which
is several times faster. Results must be byte-identical to those of `writer.py`, because sessions and snapshots store
them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final

from rocinante import native
from rocinante.errors import RocinanteError
from rocinante.formats.protobuf_wire import encode_varint
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import CommandKind, encode_outcome
from rocinante.state.events import KvRevisionRange
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import (
    ABSENT_VERSION,
    COMPARE_OPERATORS,
    Version,
    VersionChange,
    build_deletions,
    encode_key_values,
)

WriteCondition = tuple[int, int, int, bool]
"""The index of a numeric field in the key's latest `Version`, the comparison operator (etcd's CompareResult), the
operand, and whether the response includes the key if the condition fails."""
SingleWrite = tuple[bytes, bytes | None, int, int, WriteCondition | None]
"""The key, its value (None to delete it), its lease ID (0 for none), the command kind, and an optional condition."""

_NEW_TUPLE: Final[Any] = tuple.__new__
"""Constructs named tuples without running Python code for each one."""
_TXN: Final = int(CommandKind.KV_TXN)
_RESULT_TAGS: Final = {
    int(CommandKind.KV_PUT): encode_outcome(rpc_pb2.PutResponse()),
    int(CommandKind.KV_DELETE): encode_outcome(rpc_pb2.DeleteRangeResponse()),
    _TXN: encode_outcome(rpc_pb2.TxnResponse()),
}
"""The tag that starts an encoded result, by command kind. The response fields follow it."""
_ONE_DELETED: Final = rpc_pb2.DeleteRangeResponse(deleted=1).SerializeToString()
_ONE_FOUND: Final = rpc_pb2.RangeResponse(count=1).SerializeToString()
_SUCCEEDED: Final = rpc_pb2.TxnResponse(succeeded=True).SerializeToString()
_RESPONSES_TAG, _RANGE_TAG, _PUT_TAG, _DELETE_TAG = (bytes((field << 3 | 2,)) for field in (3, 1, 2, 3))
"""Protobuf tags of TxnResponse.responses and of the ResponseOp variants."""


class SingleKeyBatch:
    """Batch of single-key writes from the current log entry that have been evaluated but not yet committed."""

    def __init__(self, store: KvStore, check_lease: Callable[[int], None]) -> None:
        """Initializes an empty batch. `check_lease` must raise NotFound for an unknown lease."""
        self._store, self._check_lease = store, check_lease
        self._changes: list[VersionChange] = []
        self._latest: dict[bytes, Version | None] = {}
        """The latest version of each key after the changes in `_changes`."""

    def evaluate_writes(self, writes: Sequence[SingleWrite]) -> list[bytes]:
        """Evaluates `writes` in order, adds their changes to the batch, and returns their encoded results."""
        changes, latest = self._changes, self._latest
        first_revision = revision = self._store.revision + len(changes)
        headers = native.compiled.encode_headers(first_revision, len(writes) + 1)
        stored_versions = self._store.keys.get_latest_many([write[0] for write in writes], skip_values=True)
        results: list[bytes] = []
        for (key, value, lease, kind, condition), stored_version in zip(writes, stored_versions, strict=True):
            previous = latest.get(key, stored_version)
            if condition is not None:
                field_index, operator, operand, returns_key = condition
                if not COMPARE_OPERATORS[operator]((previous or ABSENT_VERSION)[field_index], operand):
                    results.append(
                        self._encode_failed_txn(
                            headers[revision - first_revision], key, previous, returns_key=returns_key
                        )
                    )
                    continue
            if lease:
                try:
                    self._check_lease(lease)
                except RocinanteError as error:
                    results.append(encode_outcome(error))
                    continue
            if value is not None:
                revision += 1
                create, number = (revision, 1) if previous is None else (previous.create, previous.version + 1)
                version = latest[key] = _NEW_TUPLE(Version, (revision, 0, create, number, value, lease))
                changes.append(_NEW_TUPLE(VersionChange, (key, version, previous)))
                response = header = headers[revision - first_revision]
            elif previous is not None:
                revision += 1
                latest[key] = None
                changes += build_deletions([key], [previous], revision, 0)
                header = headers[revision - first_revision]
                response = header + _ONE_DELETED
            else:
                response = header = headers[revision - first_revision]
            if kind != _TXN:
                results.append(_RESULT_TAGS[kind] + response)
            else:
                results.append(
                    _RESULT_TAGS[kind] + header + _encode_success_prefix(value is None, len(response)) + response
                )
        return results

    def _encode_failed_txn(self, header: bytes, key: bytes, version: Version | None, *, returns_key: bool) -> bytes:
        """Returns the encoded result of a transaction whose condition failed."""
        if not returns_key:
            return _RESULT_TAGS[_TXN] + header
        response = header
        if version is not None:
            (pair,) = self._store.keys.iter_with_values([(key, version)])
            response += encode_key_values([pair]) + _ONE_FOUND
        return _RESULT_TAGS[_TXN] + header + _encode_op_prefix(_RANGE_TAG, len(response)) + response

    def commit(self) -> KvRevisionRange | None:
        """Commits the batch with one revision per change. Returns the events, or None if nothing changed."""
        if not self._changes:
            return None
        changes = self._changes
        self._changes = []
        self._latest = {}
        return self._store.commit_as_revisions(changes)


def _encode_op_prefix(tag: bytes, response_bytes: int) -> bytes:
    """Returns the bytes that precede the operation's response in a TxnResponse with a single operation."""
    operation = tag + encode_varint(response_bytes)
    return _RESPONSES_TAG + encode_varint(len(operation) + response_bytes) + operation


@cache
def _encode_success_prefix(is_delete: bool, response_bytes: int) -> bytes:
    """Returns the bytes between the header of a successful TxnResponse and the response of its single write."""
    return _SUCCEEDED + _encode_op_prefix(_DELETE_TAG if is_delete else _PUT_TAG, response_bytes)
