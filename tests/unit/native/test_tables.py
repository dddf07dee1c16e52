"""Differential tests of flow tables: after any sequence of operations, the C extension and the numpy fallback store the
same bytes in the same rows."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from rocinante.flows.batch import SLOT_BYTES, build_fixed_width_batch, payload, split_payload
from rocinante.flows.columnar import packed, parse_columnar_batch
from rocinante.tables.flow_rows import FlowRowStore
from rocinante.tables.mmap_array import CurrentLogEntry
from rocinante.tables.rows import FrozenRowView
from tests.support.native_backends import BACKENDS, use_backend

CAPACITY = 60_000


class TablePair:
    """One table per backend. Each operation is applied to both tables, which must stay identical."""

    def __init__(self, key_bytes: int, rng: random.Random) -> None:
        self.rng = rng
        self.key_bytes, self.slot_bytes = key_bytes, SLOT_BYTES[key_bytes]
        self.entries = [CurrentLogEntry(), CurrentLogEntry()]
        self.stores: list[FlowRowStore] = []
        for name, entry in zip(BACKENDS, self.entries, strict=True):
            with use_backend(name):
                self.stores.append(FlowRowStore(key_bytes, CAPACITY, entry=entry))
        assert type(self.stores[0]._index) is not type(self.stores[1]._index)
        self.frozen: list[tuple[FrozenRowView, FrozenRowView]] = []

    def apply(self, operation: Callable[[FlowRowStore], object]) -> None:
        for name, store in zip(BACKENDS, self.stores, strict=True):
            with use_backend(name):
                operation(store)

    def random_batch(self, count: int, keys: int) -> bytes:
        """Returns `count` records drawn from `keys` distinct keys, so that some keys repeat."""
        numbers = np.array([self.rng.randrange(keys) for _ in range(count)], np.uint64)
        raw = np.zeros((count, self.key_bytes), np.uint8)
        raw[:, :8] = numbers.view(np.uint8).reshape(-1, 8)
        return self.batch_for_keys(raw)

    def rewrite_batch(self, count: int) -> bytes:
        """Returns a batch with the keys of consecutive rows, including rows that are now free. The keys are in row
        order except for a few swaps."""
        store = self.stores[0]
        first = self.rng.randrange(max(1, store.used))
        raw = store.keys[first : min(first + count, store.used)].view(np.uint8).reshape(-1, self.key_bytes).copy()
        for _ in range(self.rng.randrange(4)):
            one, other = self.rng.randrange(len(raw)), self.rng.randrange(len(raw))
            raw[[one, other]] = raw[[other, one]]
        return self.batch_for_keys(raw)

    def batch_for_keys(self, raw: np.ndarray[tuple[int, int], np.dtype[np.uint8]]) -> bytes:
        count = len(raw)
        slots = np.zeros((count, self.slot_bytes), np.uint8)
        slots[:, 7] = [self.rng.choice((0, 1, 9, 200)) for _ in range(count)]  # the deadline
        slots[:, 15:30] = np.frombuffer(self.rng.randbytes(15 * count), np.uint8).reshape(count, 15)
        return build_fixed_width_batch(
            raw.reshape(-1).view(f"V{self.key_bytes}"), slots.reshape(-1).view(f"V{self.slot_bytes}")
        )

    def sample_live_rows(self, count: int) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
        rows = np.flatnonzero(self.stores[0].states[: self.stores[0].used])
        return np.array(self.rng.sample(rows.tolist(), min(count, len(rows))), np.int64)

    def random_step(self) -> None:
        rng = self.rng
        count, keys = rng.choice(((1, 50), (3, 50), (40, 50), (900, 1_500), (5_000, 20_000)))
        batch = (
            self.rewrite_batch(count) if self.stores[0].used and rng.random() < 0.4 else self.random_batch(count, keys)
        )
        kind = rng.randrange(10)
        index = self.entries[0].index + 1
        for entry in self.entries:
            entry.begin(index, track_changes=index % 40 > 20)
        key, slot = batch[12:][: self.key_bytes], batch[12 + self.key_bytes :][: self.slot_bytes]
        if kind < 4:
            self.apply(lambda store: put_packed(store, packed(batch)))
        elif kind < 6:
            self.apply(lambda store: store.put(*split_payload(payload(batch), self.key_bytes)))
        elif kind == 6:
            self.apply(lambda store: store.put_one(key, slot, int.from_bytes(slot[:8])))
        elif kind == 7:
            self.apply(lambda store: store.put_overflow({key: slot + b"more"}))
        elif kind == 8:
            rows = self.sample_live_rows(count)
            if rows.size:
                self.apply(lambda store: store.delete(rows))
        else:
            rows = self.sample_live_rows(5)
            self.apply(lambda store: store.mark_superseded(rows, np.arange(len(rows), dtype=np.uint64)))
            self.apply(FlowRowStore.mark_all)
        if rng.random() < 0.1:
            self.frozen.append((self.stores[0].freeze(), self.stores[1].freeze()))
        if len(self.frozen) > 1:
            self.assert_frozen_equal(*self.frozen.pop(0))

    def assert_frozen_equal(self, one: FrozenRowView, other: FrozenRowView) -> None:
        assert one.used == other.used
        for a, b in zip(one.read_chunk(0, one.used), other.read_chunk(0, one.used), strict=True):
            assert np.array_equal(a, b) if isinstance(a, np.ndarray) else a == b
        one.close()
        other.close()

    def assert_equal(self) -> None:
        one, other = self.stores
        used = one.used
        for name in ("used", "live", "superseded_count", "overflow", "overflow_bytes", "live_bytes"):
            assert getattr(one, name) == getattr(other, name), name
        for name in ("keys", "slots", "states", "change_indexes"):
            assert getattr(one, name)[:used].tobytes() == getattr(other, name)[:used].tobytes(), name
        assert one._block_deadlines.tobytes() == other._block_deadlines.tobytes()
        assert one._free.rows.tolist() == other._free.rows.tolist()
        assert (one.marks is None) == (other.marks is None)
        assert one.marks is None or np.array_equal(one.marks, other.marks)  # type: ignore[arg-type]
        assert one.shortened_rows is not None
        assert other.shortened_rows is not None
        assert set(np.concatenate([[0], *one.shortened_rows])) == set(np.concatenate([[0], *other.shortened_rows]))
        keys = one.keys[:used]
        assert one.find(keys).tolist() == other.find(keys).tolist()


def put_packed(store: FlowRowStore, batch: bytes | memoryview) -> None:
    columns = parse_columnar_batch(batch)
    if columns is None:  # not worth packing
        store.put(*split_payload(payload(batch), store.key_bytes))
    else:
        store.put_columns(columns)


@pytest.mark.parametrize(("key_bytes", "seed"), [(16, 1), (16, 2), (40, 3)])
@pytest.mark.usefixtures("compiled")
def test_backends_store_identical_rows(key_bytes: int, seed: int) -> None:
    tables = TablePair(key_bytes, random.Random(seed))
    for number in range(100):
        tables.random_step()
        if number % 5 == 0:
            tables.assert_equal()
    tables.assert_equal()
    assert tables.stores[0].used > 5_000
    assert tables.stores[0].shortened_rows


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.usefixtures("compiled")
def test_frozen_view_ignores_later_writes(seed: int) -> None:
    """Uses no overflow values or marks, because they take a different code path."""
    rng = random.Random(seed)
    tables = TablePair(16, rng)
    first, *later = [tables.random_batch(5_000, 20_000) for _ in range(3)]
    tables.apply(lambda store: put_packed(store, packed(first)))
    tables.assert_equal()
    store = tables.stores[0]
    before = [array[: store.used].copy() for array in (store.states, store.keys, store.slots)]
    deleted_rows = np.array(rng.sample(np.flatnonzero(before[0]).tolist(), 900), np.int64)
    frozen = [store.freeze() for store in tables.stores]
    for view in frozen:
        view.advance_to(700)
    tables.apply(lambda store: store.delete(deleted_rows))
    for batch in later:
        tables.apply(partial(put_packed, batch=packed(batch)))
    tables.assert_equal()
    is_live = before[0][700:] != 0
    for view in frozen:
        chunk = view.read_chunk(700, view.used)
        assert chunk.states.tobytes() == before[0][700:].tobytes()
        assert chunk.keys.tobytes() == before[1][700:][is_live].tobytes()
        assert chunk.slots.tobytes() == before[2][700:][is_live].tobytes()
