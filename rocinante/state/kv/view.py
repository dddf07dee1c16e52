"""Reads keys at one revision, in pieces, so that nobody holds the machine's lock for long.

`apply` holds the lock already, and uses a `View` without one. The reading methods of the machine use a `PinnedView`. It
takes the lock for each piece, and keeps the store from removing versions until it is closed.

The functions `change…` read the history: for watches that resume, and for a reader that brings up to date what it has
read."""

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
    """The present state of the store. Within a write, it includes the effect of that write. The errors are those of
    etcd's mvcc."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object] = NO_LOCK) -> None:
        self._store = store
        self._lock = lock
        self.budget_bytes = bounds.RANGE_RESPONSE_BYTES_MAX
        """The bytes that are left for the answers to one request."""

    @property
    def revision(self) -> int:
        """The current revision for this view."""
        return self._store.read_revision

    @property
    def compacted(self) -> int:
        return self._store.compacted

    def at(self, revision: int) -> int:
        """The revision that a request asks for (<= 0: the current one). Raises OutOfRange."""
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
        """Yields the keys of a range, with the versions that were valid at `revision`, in key order. With `heads`,
        their values may be UNREAD."""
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
        """The first `limit` keys of a range with their versions; 0: all. If they may not be many, it raises
        ResourceExhausted as soon as an answer with all of them would be too large without any value."""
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
        """The number of keys in a range at `revision`. If the store cannot tell, it walks over them."""
        counted = self._store.keys.count(Span(key, range_end), revision, self._lock) if range_end else None
        if counted is None:
            return sum(map(len, self.pieces(key, range_end, revision, heads=True)))
        return counted

    def read(self, pairs: list[Pair]) -> Iterator[Pair]:
        """Yields these pairs with their values, which are read only then."""
        return self._store.keys.whole(pairs)

    def answer(self, pairs: list[Pair], *, keys_only: bool = False) -> Iterator[Pair]:
        """Yields these pairs for the answer. It reads the values that are still UNREAD one by one, because all of them
        may be more than the memory holds. Raises ResourceExhausted as soon as the answers to one request pass
        RANGE_RESPONSE_BYTES_MAX."""
        for key, version in pairs if keys_only else self.read(pairs):
            self.budget_bytes -= len(key) + _KEY_VALUE_OVERHEAD_BYTES
            if not keys_only:
                self.budget_bytes -= len(version.value or b"")
            if self.budget_bytes < 0:
                raise errors.response_too_large()
            yield key, version


class PinnedView(View):
    """The store at the revision at which the view was made. For any thread. It must be closed."""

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
    """Answers etcd's Range request (etcdserver/apply.go). Filters and sorting come before the limit, and `count` is
    that of the whole range. Raises ResourceExhausted if the answer would pass RANGE_RESPONSE_BYTES_MAX. `may_cut`: if
    the keys are in order, it has fewer of them instead, up to RANGE_CUT_BYTES, and `more`."""
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    may_cut = may_cut and is_in_order(request)
    if may_cut:
        view.budget_bytes = bounds.RANGE_CUT_BYTES
    pairs, keys_only = choose_range(view, request, response), request.keys_only
    found: list[Pair] = []
    try:
        for pair in view.answer(pairs, keys_only=keys_only):
            found.append(pair)  # noqa: PERF402  (those before an error count)
    except ResourceExhausted:
        if not (may_cut and found):
            raise
        response.more = True
    add_all(response, found, keys_only=keys_only)
    return response


def choose_range(view: View, request: rpc_pb2.RangeRequest, response: rpc_pb2.RangeResponse) -> list[Pair]:
    """The keys for the answer to a Range request, whose values may be UNREAD. Sets `count` and `more` of the answer."""
    revision = view.at(request.revision)
    key, range_end = request.key, request.range_end
    if request.count_only:
        response.count = view.count(key, range_end, revision)
        return []
    fetch = request.limit + 1 if request.limit > 0 and not _needs_all(request) else 0
    pairs = view.pairs(key, range_end, revision, fetch, heads=True, may_be_many=not is_in_order(request))
    # If there are fewer pairs than were asked for, they are all there is.
    response.count = view.count(key, range_end, revision) if 0 < fetch <= len(pairs) else len(pairs)
    pairs = _filtered(pairs, request)
    response.more = 0 < request.limit < len(pairs)
    by_value = request.sort_target == rpc_pb2.RangeRequest.VALUE
    pairs = _sorted_by_value(view, pairs, request) if by_value else _sorted(pairs, request)
    if response.more:
        del pairs[request.limit :]
    return pairs


def is_in_order(request: rpc_pb2.RangeRequest) -> bool:
    """Whether the answer has the keys of the range as they follow each other, up to the limit."""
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
    """Sorts by value. Pairs behind the limit are dropped on the way, because all values may be more than the memory
    holds."""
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
    """Sorts as etcd does. A target other than KEY without an order means ascending. Equal items stay in key order."""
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
    """Reads a range whose answer takes more memory than one reader may have. For any thread, one at a time. It must be
    closed.

    The answer is one message, whose size has to be known before its first byte. So the range is read twice, in pieces:
    once for the size, and once for the answer. Meanwhile no compaction removes what belongs to it."""

    def __init__(self, store: KvStore, lock: AbstractContextManager[object], request: rpc_pb2.RangeRequest) -> None:
        self._view = PinnedView(store, lock)
        self._request = request
        self._chosen: list[Pair] | None = None
        """The keys, if their order or a filter needs all of them at once."""
        self._pairs: Iterator[Pair] = iter(())
        self._together = 1
        """The number of keys in the next piece."""
        self.close = self._view.close

    def begin(self) -> rpc_pb2.RangeResponse:
        """The answer without its keys. Raises what `read_range` raises."""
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
        """Begin again with the first piece."""
        self._pairs, self._together = self._walk(), 1

    def _walk(self) -> Iterator[Pair]:
        if self._chosen is not None:
            return iter(self._chosen)
        view, request = self._view, self._request
        pieces = view.pieces(request.key, request.range_end, view.at(request.revision), heads=True)
        return islice(chain.from_iterable(pieces), request.limit or None)

    def piece(self) -> bytes:
        """The next keys, encoded as a part of a RangeResponse; empty: there are no more."""
        keys_only = self._request.keys_only
        some = list(islice(self._pairs, self._together))
        piece = encoded(some if keys_only else list(self._view.read(some)), keys_only=keys_only)
        fitting = self._together * bounds.RANGE_PIECE_BYTES // max(1, len(piece))
        self._together = max(1, min(fitting, 2 * self._together, bounds.KV_PIECE_KEYS))
        return piece


def changes_since(
    store: KvStore, revision: int, key: bytes, range_end: bytes, changes_max: int
) -> tuple[list[KvChanges], int, int] | None:
    """Returns the events from `revision` on, the revision with which to continue, and the last one that it looked
    for. For any thread that does not hold the machine's lock. None: call `delete_some` first, as long as it has
    anything to do. Raises OutOfRange below the compacted revision.

    Looks at about `changes_max` changes. Each revision is complete.
    """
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
        if main > until:  # a large deletion may have begun since, of which only a part is there
            goes_on = False
            break
        wanted = [change for change in changes if span.has(change.key)]
        if main == compacted:
            wanted = _survivors(wanted)
        if wanted:
            # etcd reads prev_kv at the revision before. For the compacted revision, that one is gone.
            make = partial(events_of, wanted, stored, main > compacted)
            found.append(KvChanges(main, make, len(wanted)))
        following = main + 1
    if not goes_on:
        following = max(following, until + 1)
    return found, following, until


def changed_between(store: KvStore, after: int, until: int) -> dict[bytes, Version | None] | None:
    """The keys that have changed after one revision, up to another one that is applied already, and their newest
    versions there. The values may be UNREAD. None: a large deletion of that time is not carried out yet. For any
    thread that does not hold the machine's lock. The caller keeps the first revision from being compacted."""
    lock = store.locks[0]
    with lock:
        if not store.has_stored(until):
            return None
        stored = store.stored
    changed: dict[bytes, Version | None] = {}
    following, goes_on = after + 1, True
    while goes_on and following <= until:
        # Each revision has a change, so this does not begin the next one. That may be a deletion of a million keys.
        most = min(until - following + 1, bounds.KV_EVENTS_PAGE_CHANGES_MAX)
        found, goes_on = stored.changes(following, most, lock)
        for main, changes in found:
            changed.update([(key, version) for key, version, _ in changes])
            following = main + 1
    return changed


def _survivors(changes: list[Change]) -> list[Change]:
    """The last change of each key at the compacted revision. The compaction has removed the others."""
    last = {change.key: change.version.sub for change in changes}
    return [change for change in changes if last[change.key] == change.version.sub]
