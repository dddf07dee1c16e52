"""Computes the digest of the *shared data*, which every datacenter writes: replicated keys and stick entries.

Unlike a flow replica, shared data equals the source's at no log position, so nothing is frozen. Each bucket also has a
sum of its items' versions. A bucket that differs twice, while neither side has changed it and all earlier writes have
been delivered, differs permanently. One digest covers a bounded slice of the data, and successive ones cover all."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Final

import numpy as np
from zlib_ng.zlib_ng import crc32

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.state.datacenter_links.digest import BUCKETS, STEP_ROWS, hash_items
from rocinante.state.kv.versions import FROM_KEY, KeySpan
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.stick_tables.store import StickTableStore

SHARED_BUCKETS: Final = 2 * BUCKETS
"""The first half is for keys and the second for stick entries, so that busy tables do not hide a difference in keys."""
SLICE_ITEMS: Final = 16_384
"""Approximate number of keys, and of stick entries, in one digest."""
_SLICE_BYTES: Final = 32 * 1024 * 1024
_STEP_ITEMS: Final = 128
"""Number of items hashed per step (about 1 ms)."""
_STEP_BYTES: Final = 1024 * 1024
_HASHED_KEY_BYTES_MAX: Final = 256
EXPIRY_MARGIN_MS: Final = 60_000
"""A bucket is not compared if a stick entry in it expires within this time, because deadlines differ by the link's lag.
Tables whose expiry is at most twice as long are omitted: they would exclude most buckets, and repair themselves."""
_SUM_MASK: Final = 0xFFFF_FFFF


class SharedDataDigest:
    """Hashes one slice of the shared data while writes continue. Exhaust `run_steps`, then call `to_message`."""

    def __init__(
        self, state: ReplicatedState, lock: AbstractContextManager[object], data_slice: pb.LinkSlice, now_ms: int
    ) -> None:
        self._state = state
        self._lock = lock
        self._now_ms = now_ms
        self._slice = pb.LinkSlice()
        self._slice.CopyFrom(data_slice)
        self._contents = [0] * SHARED_BUCKETS
        self._versions = [0] * SHARED_BUCKETS
        self._expiring: set[int] = set()

    def run_steps(self) -> Iterator[None]:
        """Hashes the slice, and yields after each step. Chooses the bounds of the slice that are not set yet."""
        yield from self._hash_keys()
        with self._lock:
            stores = [
                store
                for store in self._state.sticks.stores.values()
                if not 0 < store.table.expire_ms <= 2 * EXPIRY_MARGIN_MS
            ]
        if not self._slice.stick_parts:
            self._slice.stick_parts = sum(store.live_count for store in stores) // SLICE_ITEMS + 1
        step_rows = min(STEP_ROWS, _STEP_ITEMS * self._slice.stick_parts)
        for store in stores:
            for first in range(0, store.rows.used, step_rows):
                with self._lock:
                    self._hash_stick_rows(store, first, first + step_rows)
                yield

    def to_message(self) -> pb.LinkSharedDigest:
        return pb.LinkSharedDigest(
            slice=self._slice, contents=self._contents, versions=self._versions, expiring=sorted(self._expiring)
        )

    def _add(self, bucket: int, content_hash: int, version: bytes) -> None:
        content_hash = content_hash * content_hash >> 16 ^ content_hash  # equal changes could cancel out in plain CRCs
        self._contents[bucket] = (self._contents[bucket] + content_hash) & _SUM_MASK
        self._versions[bucket] = (self._versions[bucket] + crc32(version, content_hash & _SUM_MASK)) & _SUM_MASK

    def _hash_keys(self) -> Iterator[None]:
        stop = self._slice.stop_key
        self._slice.stop_key = stop or FROM_KEY
        size = 0
        for count, (key, value, revision) in enumerate(self._iter_keys()):
            is_complete = stop != FROM_KEY and key >= stop if stop else count >= SLICE_ITEMS or size >= _SLICE_BYTES
            if is_complete:
                self._slice.stop_key = stop or key
                return
            key_hash = crc32(key)
            self._add(key_hash % BUCKETS, crc32(value, key_hash), revision.to_bytes(8))
            if (count + 1) % _STEP_ITEMS == 0 or size % _STEP_BYTES + len(value) >= _STEP_BYTES:
                yield
            size += len(value)

    def _iter_keys(self) -> Iterator[tuple[bytes, bytes, int]]:
        """Yields the replicated keys from the start of the slice, each with its value and revision."""
        store = self._state.store
        with self._lock:
            spans = self._state.replicated_keys.spans
        for span in spans:
            start = max(span.start, self._slice.first_key)
            rest = KeySpan(start, span.end) if span.contains(start) else None
            while rest is not None:
                pairs, rest = store.keys.get_chunk(rest, store.revision, self._lock, skip_values=True)
                for key, version in store.keys.iter_with_values(pairs):
                    yield key, version.value or b"", version.main

    def _hash_stick_rows(self, store: StickTableStore, first: int, stop: int) -> None:
        rows = store.rows
        row_ids = rows.find_live(first, stop)
        if not row_ids.size:
            return
        width = min(rows.key_bytes, _HASHED_KEY_BYTES_MAX)
        heads = rows.keys[row_ids].view(np.uint8).reshape(len(row_ids), -1)[:, :width].copy().view(f"V{width}")
        parts = (hash_items(heads.reshape(-1), 0) >> np.uint64(32)) % np.uint64(self._slice.stick_parts)
        row_ids = row_ids[parts == self._slice.number % self._slice.stick_parts]
        if not row_ids.size:
            return
        table_hash = crc32(store.definition + store.source.encode())
        for key, data, stamp, deadline_ms in zip(
            rows.keys[row_ids].tolist(),
            rows.get_entry_data(row_ids),
            rows.get_updated_ms(row_ids).tolist(),
            rows.get_deadlines(row_ids).tolist(),
            strict=True,
        ):
            key_hash = crc32(key, table_hash)
            bucket = BUCKETS + key_hash % BUCKETS
            self._add(bucket, crc32(data or b"", key_hash), stamp.to_bytes(8))
            if deadline_ms <= self._now_ms + EXPIRY_MARGIN_MS:
                self._expiring.add(bucket)


BucketDifferences = set[tuple[int, int, int]]
"""The buckets whose contents differ, as (bucket, local version sum, source's version sum). The intersection of two such
sets has the buckets that differed both times and that neither side has changed."""


def find_differences(local: pb.LinkSharedDigest, source: pb.LinkSharedDigest) -> BucketDifferences:
    """Compares two digests of the same slice."""
    expiring = {*local.expiring, *source.expiring}
    return {
        (bucket, local.versions[bucket], source.versions[bucket])
        for bucket in np.flatnonzero(np.array(local.contents) != np.array(source.contents)).tolist()
        if bucket not in expiring
    }


def get_next_slice(data_slice: pb.LinkSlice) -> pb.LinkSlice:
    """Returns the start of the following slice. After the last one, that is the first."""
    first_key = b"" if data_slice.stop_key == FROM_KEY else data_slice.stop_key
    return pb.LinkSlice(first_key=first_key, number=data_slice.number + 1)
