"""Differential tests of flow tables: after any sequence of operations, the C extension and the numpy fallback store the
same bytes in the same rows."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest

from rocinante.flows.batch import SLOT_BYTES, fixed_batch, payload, split
from rocinante.flows.columnar import columns_of, packed
from rocinante.tables.flow_rows import FlowRows
from rocinante.tables.mmap_array import Entry
from rocinante.tables.rows import FrozenRows
from tests.support.native_backends import WAYS, way

CAPACITY = 60_000


class Both:
    """One table per backend. Each operation is applied to both tables, which must stay identical."""

    def __init__(self, key_bytes: int, some: random.Random) -> None:
        self.some = some
        self.key_bytes, self.slot_bytes = key_bytes, SLOT_BYTES[key_bytes]
        self.entries = [Entry(), Entry()]
        self.stores: list[FlowRows] = []
        for name, entry in zip(WAYS, self.entries, strict=True):
            with way(name):
                self.stores.append(FlowRows(key_bytes, CAPACITY, entry=entry))
        assert type(self.stores[0]._index) is not type(self.stores[1]._index)
        self.frozen: list[tuple[FrozenRows, FrozenRows]] = []

    def do(self, work: Callable[[FlowRows], object]) -> None:
        for name, store in zip(WAYS, self.stores, strict=True):
            with way(name):
                work(store)

    def batch(self, count: int, keys: int) -> bytes:
        """Returns `count` records drawn from `keys` distinct keys, so that some keys repeat."""
        numbers = np.array([self.some.randrange(keys) for _ in range(count)], np.uint64)
        raw = np.zeros((count, self.key_bytes), np.uint8)
        raw[:, :8] = numbers.view(np.uint8).reshape(-1, 8)
        return self.records(raw)

    def again(self, count: int) -> bytes:
        """Returns a batch with the keys of consecutive rows, including rows that are now free. The keys are in row
        order except for a few swaps."""
        store = self.stores[0]
        first = self.some.randrange(max(1, store.used))
        raw = store.keys[first : min(first + count, store.used)].view(np.uint8).reshape(-1, self.key_bytes).copy()
        for _ in range(self.some.randrange(4)):
            one, other = self.some.randrange(len(raw)), self.some.randrange(len(raw))
            raw[[one, other]] = raw[[other, one]]
        return self.records(raw)

    def records(self, raw: np.ndarray[tuple[int, int], np.dtype[np.uint8]]) -> bytes:
        count = len(raw)
        slots = np.zeros((count, self.slot_bytes), np.uint8)
        slots[:, 7] = [self.some.choice((0, 1, 9, 200)) for _ in range(count)]  # the deadline
        slots[:, 15:30] = np.frombuffer(self.some.randbytes(15 * count), np.uint8).reshape(count, 15)
        return fixed_batch(raw.reshape(-1).view(f"V{self.key_bytes}"), slots.reshape(-1).view(f"V{self.slot_bytes}"))

    def known(self, count: int) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
        rows = np.flatnonzero(self.stores[0].states[: self.stores[0].used])
        return np.array(self.some.sample(rows.tolist(), min(count, len(rows))), np.int64)

    def step(self) -> None:
        some = self.some
        count, keys = some.choice(((1, 50), (3, 50), (40, 50), (900, 1_500), (5_000, 20_000)))
        batch = self.again(count) if self.stores[0].used and some.random() < 0.4 else self.batch(count, keys)
        kind = some.randrange(10)
        index = self.entries[0].index + 1
        for entry in self.entries:
            entry.begin(index, asked=index % 40 > 20)
        key, slot = batch[12:][: self.key_bytes], batch[12 + self.key_bytes :][: self.slot_bytes]
        if kind < 4:
            self.do(lambda store: put_packed(store, packed(batch)))
        elif kind < 6:
            self.do(lambda store: store.put(*split(payload(batch), self.key_bytes)))
        elif kind == 6:
            self.do(lambda store: store.put_one(key, slot, int.from_bytes(slot[:8])))
        elif kind == 7:
            self.do(lambda store: store.put_outside({key: slot + b"more"}))
        elif kind == 8:
            rows = self.known(count)
            if rows.size:
                self.do(lambda store: store.delete(rows))
        else:
            rows = self.known(5)
            self.do(lambda store: store.end_over(rows, np.arange(len(rows), dtype=np.uint64)))
            self.do(FlowRows.mark)
        if some.random() < 0.1:
            self.frozen.append((self.stores[0].freeze(), self.stores[1].freeze()))
        if len(self.frozen) > 1:
            self.check_frozen(*self.frozen.pop(0))

    def check_frozen(self, one: FrozenRows, other: FrozenRows) -> None:
        assert one.used == other.used
        for a, b in zip(one.piece(0, one.used), other.piece(0, one.used), strict=True):
            assert np.array_equal(a, b) if isinstance(a, np.ndarray) else a == b
        one.close()
        other.close()

    def check(self) -> None:
        one, other = self.stores
        used = one.used
        for name in ("used", "live", "superseded_count", "overflow", "overflow_bytes", "live_bytes"):
            assert getattr(one, name) == getattr(other, name), name
        for name in ("keys", "slots", "states", "change_indexes"):
            assert getattr(one, name)[:used].tobytes() == getattr(other, name)[:used].tobytes(), name
        assert one._earliest.tobytes() == other._earliest.tobytes()
        assert one._free.all.tolist() == other._free.all.tolist()
        assert (one.marks is None) == (other.marks is None)
        assert one.marks is None or np.array_equal(one.marks, other.marks)  # type: ignore[arg-type]
        assert one.sooner is not None
        assert other.sooner is not None
        assert set(np.concatenate([[0], *one.sooner])) == set(np.concatenate([[0], *other.sooner]))
        keys = one.keys[:used]
        assert one.find(keys).tolist() == other.find(keys).tolist()


def put_packed(store: FlowRows, batch: bytes | memoryview) -> None:
    columns = columns_of(batch)
    if columns is None:  # not worth packing
        store.put(*split(payload(batch), store.key_bytes))
    else:
        store.put_columns(columns)


@pytest.mark.parametrize(("key_bytes", "seed"), [(16, 1), (16, 2), (40, 3)])
def test_the_same_rows_have_the_same_bytes(key_bytes: int, seed: int) -> None:
    both = Both(key_bytes, random.Random(seed))
    for number in range(100):
        both.step()
        if number % 5 == 0:
            both.check()
    both.check()
    assert both.stores[0].used > 5_000
    assert both.stores[0].sooner


@pytest.mark.parametrize("seed", [1, 2])
def test_rows_are_remembered_as_they_were(seed: int) -> None:
    """Uses no overflow values or marks, because they take a different code path."""
    some = random.Random(seed)
    both = Both(16, some)
    first, *later = [both.batch(5_000, 20_000) for _ in range(3)]
    both.do(lambda store: put_packed(store, packed(first)))
    both.check()
    store = both.stores[0]
    before = [array[: store.used].copy() for array in (store.states, store.keys, store.slots)]
    gone = np.array(some.sample(np.flatnonzero(before[0]).tolist(), 900), np.int64)
    frozen = [store.freeze() for store in both.stores]
    for one in frozen:
        one.leave(700)
    both.do(lambda store: store.delete(gone))
    for batch in later:
        both.do(partial(put_packed, batch=packed(batch)))
    both.check()
    there = before[0][700:] != 0
    for one in frozen:
        piece = one.piece(700, one.used)
        assert piece.states.tobytes() == before[0][700:].tobytes()
        assert piece.keys.tobytes() == before[1][700:][there].tobytes()
        assert piece.slots.tobytes() == before[2][700:][there].tobytes()
