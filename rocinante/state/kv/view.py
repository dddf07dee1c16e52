"""Reads keys at a fixed revision in chunks, so that the state machine lock is never held for long.

`apply` already holds the lock and uses a `KvView` without one. The state machine's read methods use a `PinnedView`,
which acquires the lock for each chunk and prevents compaction from removing versions until it is closed.

`read_events_since` and `read_changed_keys` read the history, for resuming watches and for readers that need to bring an
earlier result up to date."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import partial
from itertools import chain, islice
from typing import Final

from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.events import KvChanges
from rocinante.state.kv import errors
from rocinante.state.kv.mvcc import KvStore, events_of
from rocinante.state.kv.versions import NO_LOCK, Change, Pair, Span, Version, add_all, encoded

_KEY_VALUE_OVERHEAD_BYTES: Final = 32


class View:
    """Read view of the current state of the key-value store. Inside a write, it includes that write's changes. Raises
    the same errors as etcd's mvcc package."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object] = NO_LOCK) -> None:
        self._store = store
        self._lock = lock
        self.budget_bytes = bounds.RANGE_RESPONSE_BYTES_MAX
        """Bytes remaining in the response size limit of the current request."""

    @property
    def revision(self) -> int:
        """Returns the current revision as seen by this view."""
        return self._store.read_revision

    @property
    def compacted(self) -> int:
        return self._store.compacted

    def at(self, revision: int) -> int:
        """Returns the revision to read at for a requested `revision`, where 0 or less means the current one. Raises
        OutOfRange for a future or compacted revision."""
        if revision > self.revision:
            raise errors.future_revision()
        if revision <= 0:
            revision = self.revision
        if revision < self.compacted:
            raise errors.compacted()
        return revision

    def pieces(
        self, key: bytes, range_end: bytes, revision: int, *, heads: bool = False, keys_max: int = 0
    ) -> Iterator[list[Pair]]:
        """Yields the keys of a range with their versions at `revision`, in chunks and in key order. With `skip_values`,
        values may be `UNREAD`."""
        keys = self._store.keys
        if not range_end:
            version = keys.at(key, revision, self._lock, heads=heads)
            yield [] if version is None else [(key, version)]
            return
        span: Span | None = Span(key, range_end)
        while span is not None:
            found, span = keys.piece(span, revision, self._lock, heads=heads, keys_max=keys_max)
            yield found

    def pairs(
        self,
        key: bytes,
        range_end: bytes,
        revision: int,
        limit: int,
        *,
        heads: bool = False,
        may_be_many: bool = True,
    ) -> list[Pair]:
        """Returns the first `limit` keys of a range with their versions, or all keys if `limit` is 0.

        Unless `allow_oversized` is set, raises ResourceExhausted as soon as the keys would exceed the response size
        limit even without their values."""
        pairs: list[Pair] = []
        keys_max = min(limit, bounds.KV_PIECE_KEYS)
        for piece in self.pieces(key, range_end, revision, heads=heads, keys_max=keys_max):
            pairs += piece
            if 0 < limit <= len(pairs):
                return pairs[:limit]
            if not may_be_many and len(pairs) * _KEY_VALUE_OVERHEAD_BYTES > bounds.RANGE_RESPONSE_BYTES_MAX:
                raise errors.response_too_large()
        return pairs

    def count(self, key: bytes, range_end: bytes, revision: int) -> int:
        """Returns the number of keys in a range at `revision`. Falls back to a scan if the backend cannot count
        them."""
        counted = self._store.keys.count(Span(key, range_end), revision, self._lock) if range_end else None
        if counted is None:
            return sum(map(len, self.pieces(key, range_end, revision, heads=True)))
        return counted

    def read(self, pairs: list[Pair]) -> Iterator[Pair]:
        """Yields `pairs` with their values, loading the values lazily."""
        return self._store.keys.whole(pairs)

    def answer(self, pairs: list[Pair], *, keys_only: bool = False) -> Iterator[Pair]:
        """Yields `pairs` for a response and counts them against the response size limit.

        Loads `UNREAD` values lazily, because they may not all fit in memory. Raises ResourceExhausted as soon as the
        responses to one request exceed `RANGE_RESPONSE_BYTES_MAX`."""
        for key, version in pairs if keys_only else self.read(pairs):
            self.budget_bytes -= len(key) + _KEY_VALUE_OVERHEAD_BYTES
            if not keys_only:
                self.budget_bytes -= len(version.value or b"")
            if self.budget_bytes < 0:
                raise errors.response_too_large()
            yield key, version


class PinnedView(View):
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
        return self._compacted

    def close(self) -> None:
        with self._lock:
            self._store.pins.remove(self._compacted)


def read_range(view: View, request: rpc_pb2.RangeRequest, *, may_cut: bool = False) -> rpc_pb2.RangeResponse:
    """Executes an etcd Range request (etcdserver/apply.go). Filters and sorting apply before the limit, and `count`
    covers the whole range.

    Raises ResourceExhausted if the response would exceed `RANGE_RESPONSE_BYTES_MAX`. With `allow_truncation`, an
    unsorted and unfiltered read is instead truncated at `RANGE_CUT_BYTES` and sets `more`."""
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    may_cut = may_cut and is_in_order(request)
    if may_cut:
        view.budget_bytes = bounds.RANGE_CUT_BYTES
    pairs, keys_only = choose_range(view, request, response), request.keys_only
    found: list[Pair] = []
    try:
        for pair in view.answer(pairs, keys_only=keys_only):
            found.append(pair)  # noqa: PERF402  (keep the pairs read before an error)
    except ResourceExhausted:
        if not (may_cut and found):
            raise
        response.more = True
    add_all(response, found, keys_only=keys_only)
    return response


def choose_range(view: View, request: rpc_pb2.RangeRequest, response: rpc_pb2.RangeResponse) -> list[Pair]:
    """Returns the key-version pairs for a Range request, and sets `count` and `more` in `response`. Values may be
    `UNREAD`."""
    revision = view.at(request.revision)
    key, range_end = request.key, request.range_end
    if request.count_only:
        response.count = view.count(key, range_end, revision)
        return []
    fetch = request.limit + 1 if request.limit > 0 and not _needs_all(request) else 0
    pairs = view.pairs(key, range_end, revision, fetch, heads=True, may_be_many=not is_in_order(request))
    # Fewer pairs than requested means that the whole range was read.
    response.count = view.count(key, range_end, revision) if 0 < fetch <= len(pairs) else len(pairs)
    pairs = _filtered(pairs, request)
    response.more = 0 < request.limit < len(pairs)
    by_value = request.sort_target == rpc_pb2.RangeRequest.VALUE
    pairs = _sorted_by_value(view, pairs, request) if by_value else _sorted(pairs, request)
    if response.more:
        del pairs[request.limit :]
    return pairs


def is_in_order(request: rpc_pb2.RangeRequest) -> bool:
    """Returns whether a Range request returns consecutive keys in key order up to its limit, without sorting or
    filtering."""
    return request.sort_target == rpc_pb2.RangeRequest.KEY and not _needs_all(request)


def _needs_all(request: rpc_pb2.RangeRequest) -> bool:
    return bool(
        request.sort_order
        or request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _filtered(pairs: list[Pair], request: rpc_pb2.RangeRequest) -> list[Pair]:
    if most := request.max_mod_revision:
        pairs = [pair for pair in pairs if pair[1].main <= most]
    if least := request.min_mod_revision:
        pairs = [pair for pair in pairs if pair[1].main >= least]
    if most := request.max_create_revision:
        pairs = [pair for pair in pairs if pair[1].create <= most]
    if least := request.min_create_revision:
        pairs = [pair for pair in pairs if pair[1].create >= least]
    return pairs


def _sorted_by_value(view: View, pairs: list[Pair], request: rpc_pb2.RangeRequest) -> list[Pair]:
    """Sorts pairs by value. Pairs beyond the limit are dropped while reading, because the values may not all fit in
    memory."""
    is_cut = 0 < request.limit < len(pairs)
    found: list[Pair] = []
    size, size_max = 0, bounds.RANGE_RESPONSE_BYTES_MAX
    for pair in view.read(pairs):
        found.append(pair)
        size += len(pair[1].value or b"")
        if size <= size_max:
            continue
        if is_cut:
            found = _sorted(found, request)[: request.limit]
            size = sum([len(version.value or b"") for _, version in found])
            size_max = max(size_max, 2 * size)
        elif not request.keys_only:
            raise errors.response_too_large()
    return _sorted(found, request)


def _sorted(pairs: list[Pair], request: rpc_pb2.RangeRequest) -> list[Pair]:
    """Sorts pairs as etcd does. A target other than KEY with no sort order means ascending. Ties stay in key order."""
    order, target = request.sort_order, request.sort_target
    if order == rpc_pb2.RangeRequest.NONE and target != rpc_pb2.RangeRequest.KEY:
        order = rpc_pb2.RangeRequest.ASCEND
    down = order == rpc_pb2.RangeRequest.DESCEND
    if order == rpc_pb2.RangeRequest.NONE or (target == rpc_pb2.RangeRequest.KEY and not down):
        return pairs
    match target:
        case rpc_pb2.RangeRequest.VERSION:
            return sorted(pairs, key=lambda pair: pair[1].version, reverse=down)
        case rpc_pb2.RangeRequest.CREATE:
            return sorted(pairs, key=lambda pair: pair[1].create, reverse=down)
        case rpc_pb2.RangeRequest.MOD:
            return sorted(pairs, key=lambda pair: pair[1].main, reverse=down)
        case rpc_pb2.RangeRequest.VALUE:
            return sorted(pairs, key=lambda pair: pair[1].value or b"", reverse=down)
        case _:
            return sorted(pairs, key=lambda pair: pair[0], reverse=down)


class LargeRange:
    """Streams a Range response that exceeds the memory limit for one reader. Usable from any thread, but not
    concurrently. Must be closed.

    The response is a single message whose size must be known before its first byte is sent. The range is therefore read
    twice in chunks: once for the size and once for the content. Its versions are protected from compaction until the
    reader is closed."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object], request: rpc_pb2.RangeRequest) -> None:
        self._view = PinnedView(store, lock)
        self._request = request
        self._chosen: list[Pair] | None = None
        """The selected keys, if sorting or filtering requires all of them up front."""
        self._pairs: Iterator[Pair] = iter(())
        self._together = 1
        """Number of keys in the next chunk."""
        self.close = self._view.close

    def begin(self) -> rpc_pb2.RangeResponse:
        """Starts the read and returns the response without its keys. Raises the same errors as `read_range`."""
        view, request, response = self._view, self._request, rpc_pb2.RangeResponse()
        response.header.revision = view.revision
        if is_in_order(request):
            response.count = view.count(request.key, request.range_end, view.at(request.revision))
            response.more = 0 < request.limit < response.count
        else:
            self._chosen = choose_range(view, request, response)
        self.rewind()
        return response

    def rewind(self) -> None:
        """Restarts reading from the first chunk."""
        self._pairs, self._together = self._walk(), 1

    def _walk(self) -> Iterator[Pair]:
        if self._chosen is not None:
            return iter(self._chosen)
        view, request = self._view, self._request
        pieces = view.pieces(request.key, request.range_end, view.at(request.revision), heads=True)
        return islice(chain.from_iterable(pieces), request.limit or None)

    def piece(self) -> bytes:
        """Returns the next keys, encoded as a fragment of a RangeResponse, or empty bytes at the end."""
        keys_only = self._request.keys_only
        some = list(islice(self._pairs, self._together))
        piece = encoded(some if keys_only else list(self._view.read(some)), keys_only=keys_only)
        fitting = self._together * bounds.RANGE_PIECE_BYTES // max(1, len(piece))
        self._together = max(1, min(fitting, 2 * self._together, bounds.KV_PIECE_KEYS))
        return piece


def changes_since(
    store: KvStore, revision: int, key: bytes, range_end: bytes, changes_max: int
) -> tuple[list[KvChanges], int, int] | None:
    """Returns the watch events in a key range from `revision` on, the revision to continue from, and the store's
    revision at the time of the call.

    Returns None while a deferred deletion is pending: call `run_deletion_step` until it has no more work, then retry.
    Raises OutOfRange if `revision` has been compacted.

    Scans about `changes_max` changes and never splits a revision. May be called from any thread that does not hold the
    state machine lock."""
    lock = store.locks[0]
    with lock:
        stored, until, compacted = store.stored, store.revision, store.compacted
        if stored is not store.keys:
            return None
        if revision < compacted:
            raise errors.compacted()
        store.pins.append(compacted)
    try:
        of_revisions, goes_on = stored.changes(revision, changes_max, lock)
    finally:
        with lock:
            store.pins.remove(compacted)
    found: list[KvChanges] = []
    following, span = max(revision, 1), Span(key, range_end or key + b"\0")
    for main, changes in of_revisions:
        if main > until:  # a large deletion may have started since and be only partly applied
            goes_on = False
            break
        wanted = [change for change in changes if span.has(change.key)]
        if main == compacted:
            wanted = _survivors(wanted)
        if wanted:
            # etcd reads prev_kv at the preceding revision, which no longer exists for the compacted revision.
            make = partial(events_of, wanted, stored, main > compacted)
            found.append(KvChanges(main, make, len(wanted)))
        following = main + 1
    if not goes_on:
        following = max(following, until + 1)
    return found, following, until


def changed_between(store: KvStore, after: int, until: int) -> dict[bytes, Version | None] | None:
    """Returns the keys changed after revision `after` up to the applied revision `until`, with their latest versions in
    that interval. Values may be `UNREAD`.

    Returns None if a deferred deletion in that interval is unfinished. May be called from any thread that does not hold
    the state machine lock. The caller must protect `after` from compaction."""
    lock = store.locks[0]
    with lock:
        if not store.has_stored(until):
            return None
        stored = store.stored
    changed: dict[bytes, Version | None] = {}
    following, goes_on = after + 1, True
    while goes_on and following <= until:
        # Every revision has at least one change, so this limit stops before the revision after `until`, which may
        # delete a million keys.
        most = min(until - following + 1, bounds.KV_EVENTS_PAGE_CHANGES_MAX)
        found, goes_on = stored.changes(following, most, lock)
        for main, changes in found:
            changed.update([(key, version) for key, version, _ in changes])
            following = main + 1
    return changed


def _survivors(changes: list[Change]) -> list[Change]:
    """Returns the last change of each key at the compacted revision. Compaction has removed the earlier ones."""
    last = {change.key: change.version.sub for change in changes}
    return [change for change in changes if last[change.key] == change.version.sub]
