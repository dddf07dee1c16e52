"""Reads keys at a fixed revision in chunks, so that the state machine lock is never held for long.

`apply` already holds the lock and uses a `KvView` without one. The state machine's read methods use a `PinnedKvView`,
which acquires the lock for each chunk and prevents compaction from removing versions until it is closed.

`read_events_since` and `read_changed_keys` read the history, for resuming watches and for readers that need to bring an
earlier result up to date."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import partial
from itertools import chain, islice
from typing import Final

from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.events import KvRevisionChanges
from rocinante.state.kv import errors
from rocinante.state.kv.mvcc import KvStore, build_events
from rocinante.state.kv.versions import (
    NO_LOCK,
    KeySpan,
    Version,
    VersionChange,
    VersionPair,
    add_key_values,
    encode_key_values,
)

_KEY_VALUE_OVERHEAD_BYTES: Final = 32


class KvView:
    """Read view of the current state of the key-value store. Inside a write, it includes that write's changes. Raises
    the same errors as etcd's mvcc package."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object] = NO_LOCK) -> None:
        self._store = store
        self._lock = lock
        self.budget_bytes = constants.RANGE_RESPONSE_BYTES_MAX
        """Bytes remaining in the response size limit of the current request."""

    @property
    def revision(self) -> int:
        """Returns the current revision as seen by this view."""
        return self._store.read_revision

    @property
    def compacted(self) -> int:
        """Returns the revision of the last compaction."""
        return self._store.compacted

    def resolve_revision(self, revision: int) -> int:
        """Returns the revision to read at for a requested `revision`, where 0 or less means the current one. Raises
        OutOfRange for a future or compacted revision."""
        if revision > self.revision:
            raise errors.future_revision()
        if revision <= 0:
            revision = self.revision
        if revision < self.compacted:
            raise errors.compacted()
        return revision

    def get(self, key: bytes, *, skip_values: bool = False) -> Version | None:
        """Returns the current version of a key. With `skip_values`, its value may be `UNREAD`."""
        return self._store.keys.get_at(key, self.revision, self._lock, skip_values=skip_values)

    def iter_chunks(
        self, key: bytes, range_end: bytes, revision: int, *, skip_values: bool = False, keys_max: int = 0
    ) -> Iterator[list[VersionPair]]:
        """Yields the keys of a range with their versions at `revision`, in chunks and in key order. With `skip_values`,
        values may be `UNREAD`."""
        backend = self._store.keys
        if not range_end:
            version = backend.get_at(key, revision, self._lock, skip_values=skip_values)
            yield [] if version is None else [(key, version)]
            return
        span: KeySpan | None = KeySpan(key, range_end)
        while span is not None:
            chunk, span = backend.get_chunk(span, revision, self._lock, skip_values=skip_values, keys_max=keys_max)
            yield chunk

    def read_pairs(
        self,
        key: bytes,
        range_end: bytes,
        revision: int,
        limit: int,
        *,
        skip_values: bool = False,
        allow_oversized: bool = True,
    ) -> list[VersionPair]:
        """Returns the first `limit` keys of a range with their versions, or all keys if `limit` is 0.

        Unless `allow_oversized` is set, raises ResourceExhausted as soon as the keys would exceed the response size
        limit even without their values."""
        pairs: list[VersionPair] = []
        keys_max = min(limit, constants.KV_CHUNK_KEYS)
        for chunk in self.iter_chunks(key, range_end, revision, skip_values=skip_values, keys_max=keys_max):
            pairs += chunk
            if 0 < limit <= len(pairs):
                return pairs[:limit]
            if not allow_oversized and len(pairs) * _KEY_VALUE_OVERHEAD_BYTES > constants.RANGE_RESPONSE_BYTES_MAX:
                raise errors.response_too_large()
        return pairs

    def count(self, key: bytes, range_end: bytes, revision: int) -> int:
        """Returns the number of keys in a range at `revision`. Falls back to a scan if the backend cannot count
        them."""
        count = self._store.keys.count(KeySpan(key, range_end), revision, self._lock) if range_end else None
        if count is None:
            return sum(map(len, self.iter_chunks(key, range_end, revision, skip_values=True)))
        return count

    def iter_with_values(self, pairs: list[VersionPair]) -> Iterator[VersionPair]:
        """Yields `pairs` with their values, loading the values lazily."""
        return self._store.keys.iter_with_values(pairs)

    def iter_for_response(self, pairs: list[VersionPair], *, keys_only: bool = False) -> Iterator[VersionPair]:
        """Yields `pairs` for a response and counts them against the response size limit.

        Loads `UNREAD` values lazily, because they may not all fit in memory. Raises ResourceExhausted as soon as the
        responses to one request exceed `RANGE_RESPONSE_BYTES_MAX`."""
        for key, version in pairs if keys_only else self.iter_with_values(pairs):
            self.budget_bytes -= len(key) + _KEY_VALUE_OVERHEAD_BYTES
            if not keys_only:
                self.budget_bytes -= len(version.value or b"")
            if self.budget_bytes < 0:
                raise errors.response_too_large()
            yield key, version


class PinnedKvView(KvView):
    """Read view fixed at the revision at which it was created. Usable from any thread. Must be closed."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object]) -> None:
        super().__init__(store, lock)
        with lock:
            self._revision = store.read_revision
            self._compacted = store.compacted
            store.pins.append(store.compacted)

    @property
    def revision(self) -> int:
        return self._revision

    @property
    def compacted(self) -> int:
        """Returns the revision of the last compaction as seen by this view."""
        return self._compacted

    def close(self) -> None:
        with self._lock:
            self._store.pins.remove(self._compacted)


def read_range(view: KvView, request: rpc_pb2.RangeRequest, *, allow_truncation: bool = False) -> rpc_pb2.RangeResponse:
    """Executes an etcd Range request (etcdserver/apply.go). Filters and sorting apply before the limit, and `count`
    covers the whole range.

    Raises ResourceExhausted if the response would exceed `RANGE_RESPONSE_BYTES_MAX`. With `allow_truncation`, an
    unsorted and unfiltered read is instead truncated at `RANGE_TRUNCATE_BYTES` and sets `more`."""
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    allow_truncation = allow_truncation and is_plain_range_scan(request)
    if allow_truncation:
        view.budget_bytes = constants.RANGE_TRUNCATE_BYTES
    pairs, keys_only = select_range_pairs(view, request, response), request.keys_only
    included: list[VersionPair] = []
    try:
        for pair in view.iter_for_response(pairs, keys_only=keys_only):
            included.append(pair)  # noqa: PERF402  (keep the pairs read before an error)
    except ResourceExhausted:
        if not (allow_truncation and included):
            raise
        response.more = True
    add_key_values(response, included, keys_only=keys_only)
    return response


def select_range_pairs(
    view: KvView, request: rpc_pb2.RangeRequest, response: rpc_pb2.RangeResponse
) -> list[VersionPair]:
    """Returns the key-version pairs for a Range request, and sets `count` and `more` in `response`. Values may be
    `UNREAD`."""
    revision = view.resolve_revision(request.revision)
    key, range_end = request.key, request.range_end
    if request.count_only:
        response.count = view.count(key, range_end, revision)
        return []
    fetch_limit = request.limit + 1 if request.limit > 0 and not _needs_full_range(request) else 0
    pairs = view.read_pairs(
        key, range_end, revision, fetch_limit, skip_values=True, allow_oversized=not is_plain_range_scan(request)
    )
    # Fewer pairs than requested means that the whole range was read.
    response.count = view.count(key, range_end, revision) if 0 < fetch_limit <= len(pairs) else len(pairs)
    pairs = _filter_by_revision(pairs, request)
    response.more = 0 < request.limit < len(pairs)
    by_value = request.sort_target == rpc_pb2.RangeRequest.VALUE
    pairs = _sort_by_value(view, pairs, request) if by_value else _sort_pairs(pairs, request)
    if response.more:
        del pairs[request.limit :]
    return pairs


def is_plain_range_scan(request: rpc_pb2.RangeRequest) -> bool:
    """Returns whether a Range request returns consecutive keys in key order up to its limit, without sorting or
    filtering."""
    return request.sort_target == rpc_pb2.RangeRequest.KEY and not (request.sort_order or _needs_full_range(request))


def _needs_full_range(request: rpc_pb2.RangeRequest) -> bool:
    is_stored_order = request.sort_target == request.KEY and request.sort_order == request.ASCEND
    return bool(
        (request.sort_order and not is_stored_order)
        or request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _filter_by_revision(pairs: list[VersionPair], request: rpc_pb2.RangeRequest) -> list[VersionPair]:
    if max_revision := request.max_mod_revision:
        pairs = [pair for pair in pairs if pair[1].main <= max_revision]
    if min_revision := request.min_mod_revision:
        pairs = [pair for pair in pairs if pair[1].main >= min_revision]
    if max_revision := request.max_create_revision:
        pairs = [pair for pair in pairs if pair[1].create <= max_revision]
    if min_revision := request.min_create_revision:
        pairs = [pair for pair in pairs if pair[1].create >= min_revision]
    return pairs


def _sort_by_value(view: KvView, pairs: list[VersionPair], request: rpc_pb2.RangeRequest) -> list[VersionPair]:
    """Sorts pairs by value. Pairs beyond the limit are dropped while reading, because the values may not all fit in
    memory."""
    is_limited = 0 < request.limit < len(pairs)
    loaded: list[VersionPair] = []
    size, size_max = 0, constants.RANGE_RESPONSE_BYTES_MAX
    for pair in view.iter_with_values(pairs):
        loaded.append(pair)
        size += len(pair[1].value or b"")
        if size <= size_max:
            continue
        if is_limited:
            loaded = _sort_pairs(loaded, request)[: request.limit]
            size = sum([len(version.value or b"") for _, version in loaded])
            size_max = max(size_max, 2 * size)
        elif not request.keys_only:
            raise errors.response_too_large()
    return _sort_pairs(loaded, request)


def _sort_pairs(pairs: list[VersionPair], request: rpc_pb2.RangeRequest) -> list[VersionPair]:
    """Sorts pairs as etcd does. A target other than KEY with no sort order means ascending. Ties stay in key order."""
    order, target = request.sort_order, request.sort_target
    if order == rpc_pb2.RangeRequest.NONE and target != rpc_pb2.RangeRequest.KEY:
        order = rpc_pb2.RangeRequest.ASCEND
    descending = order == rpc_pb2.RangeRequest.DESCEND
    if order == rpc_pb2.RangeRequest.NONE or (target == rpc_pb2.RangeRequest.KEY and not descending):
        return pairs
    match target:
        case rpc_pb2.RangeRequest.VERSION:
            return sorted(pairs, key=lambda pair: pair[1].version, reverse=descending)
        case rpc_pb2.RangeRequest.CREATE:
            return sorted(pairs, key=lambda pair: pair[1].create, reverse=descending)
        case rpc_pb2.RangeRequest.MOD:
            return sorted(pairs, key=lambda pair: pair[1].main, reverse=descending)
        case rpc_pb2.RangeRequest.VALUE:
            return sorted(pairs, key=lambda pair: pair[1].value or b"", reverse=descending)
        case _:
            return sorted(pairs, key=lambda pair: pair[0], reverse=descending)


class LargeRangeReader:
    """Streams a Range response that exceeds the memory limit for one reader. Usable from any thread, but not
    concurrently. Must be closed.

    The response is a single message whose size must be known before its first byte is sent. The range is therefore read
    twice in chunks: once for the size and once for the content. Its versions are protected from compaction until the
    reader is closed."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object], request: rpc_pb2.RangeRequest) -> None:
        self._view = PinnedKvView(store, lock)
        self._request = request
        self._selected_pairs: list[VersionPair] | None = None
        """The selected keys, if sorting or filtering requires all of them up front."""
        self._pairs: Iterator[VersionPair] = iter(())
        self._chunk_keys = 1
        """Number of keys in the next chunk."""
        self.close = self._view.close

    def start_response(self) -> rpc_pb2.RangeResponse:
        """Starts the read and returns the response without its keys. Raises the same errors as `read_range`."""
        view = self._view
        request = self._request
        response = rpc_pb2.RangeResponse()
        response.header.revision = view.revision
        if is_plain_range_scan(request):
            response.count = view.count(request.key, request.range_end, view.resolve_revision(request.revision))
            response.more = 0 < request.limit < response.count
        else:
            self._selected_pairs = select_range_pairs(view, request, response)
        self.rewind()
        return response

    def rewind(self) -> None:
        """Restarts reading from the first chunk."""
        self._pairs, self._chunk_keys = self._iter_pairs(), 1

    def _iter_pairs(self) -> Iterator[VersionPair]:
        if self._selected_pairs is not None:
            return iter(self._selected_pairs)
        view, request = self._view, self._request
        chunks = view.iter_chunks(
            request.key, request.range_end, view.resolve_revision(request.revision), skip_values=True
        )
        return islice(chain.from_iterable(chunks), request.limit or None)

    def get_chunk(self) -> bytes:
        """Returns the next keys, encoded as a fragment of a RangeResponse, or empty bytes at the end."""
        keys_only = self._request.keys_only
        pairs = list(islice(self._pairs, self._chunk_keys))
        chunk = encode_key_values(pairs if keys_only else list(self._view.iter_with_values(pairs)), keys_only=keys_only)
        target_keys = self._chunk_keys * constants.RANGE_CHUNK_BYTES // max(1, len(chunk))
        self._chunk_keys = max(1, min(target_keys, 2 * self._chunk_keys, constants.KV_CHUNK_KEYS))
        return chunk


def read_events_since(
    store: KvStore, revision: int, key: bytes, range_end: bytes, changes_max: int
) -> tuple[list[KvRevisionChanges], int, int] | None:
    """Returns the watch events in a key range from `revision` on, the revision to continue from, and the store's
    revision at the time of the call.

    Returns None while a deferred deletion is pending: call `run_deletion_step` until it has no more work, then retry.
    Raises OutOfRange if `revision` has been compacted.

    Scans about `changes_max` changes and never splits a revision. May be called from any thread that does not hold the
    state machine lock."""
    lock = store.locks[0]
    with lock:
        backend = store.base_backend
        until = store.revision
        compacted = store.compacted
        if backend is not store.keys:
            return None
        if revision < compacted:
            raise errors.compacted()
        store.pins.append(compacted)
    try:
        revisions, has_more = backend.read_changes(revision, changes_max, lock)
    finally:
        with lock:
            store.pins.remove(compacted)
    events: list[KvRevisionChanges] = []
    next_revision, span = max(revision, 1), KeySpan(key, range_end or key + b"\0")
    for main, changes in revisions:
        if main > until:  # a large deletion may have started since and be only partly applied
            has_more = False
            break
        matching = [change for change in changes if span.contains(change.key)]
        if main == compacted:
            matching = _keep_last_per_key(matching)
        if matching:
            # etcd reads prev_kv at the preceding revision, which no longer exists for the compacted revision.
            build = partial(build_events, matching, backend, main > compacted)
            events.append(KvRevisionChanges(main, build, len(matching)))
        next_revision = main + 1
    if not has_more:
        next_revision = max(next_revision, until + 1)
    return events, next_revision, until


def read_changed_keys(store: KvStore, after: int, until: int) -> dict[bytes, Version | None] | None:
    """Returns the keys changed after revision `after` up to the applied revision `until`, with their latest versions in
    that interval. Values may be `UNREAD`.

    Returns None if a deferred deletion in that interval is unfinished. May be called from any thread that does not hold
    the state machine lock. The caller must protect `after` from compaction."""
    lock = store.locks[0]
    with lock:
        if not store.is_in_base_backend(until):
            return None
        backend = store.base_backend
    changed: dict[bytes, Version | None] = {}
    next_revision, has_more = after + 1, True
    while has_more and next_revision <= until:
        # Every revision has at least one change, so this limit stops before the revision after `until`, which may
        # delete a million keys.
        changes_max = min(until - next_revision + 1, constants.KV_EVENTS_PAGE_CHANGES_MAX)
        revisions, has_more = backend.read_changes(next_revision, changes_max, lock)
        for main, changes in revisions:
            changed.update([(key, version) for key, version, _ in changes])
            next_revision = main + 1
    return changed


def _keep_last_per_key(changes: list[VersionChange]) -> list[VersionChange]:
    """Returns the last change of each key at the compacted revision. Compaction has removed the earlier ones."""
    last = {change.key: change.version.sub for change in changes}
    return [change for change in changes if last[change.key] == change.version.sub]
