"""Tests `RowStore` against a dict model, and checks that row assignment is the same in every process."""

from __future__ import annotations

import random
from collections.abc import Iterable

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rocinante.tables.mmap_array import FreeRows, reserve
from rocinante.tables.rows import FREE, NEVER, FrozenRows, RowStore, deadlines_of
from tests.support.native_backends import WAYS, way

KEY, SLOT = 16, 74
CAPACITY = 200_000


def keys_of(numbers: Iterable[int]) -> list[bytes]:
    return [number.to_bytes(KEY, "little") for number in numbers]


def slot_of(value: int, deadline_ms: int = 0) -> bytes:
    return deadline_ms.to_bytes(8) + value.to_bytes(SLOT - 8)


class Model:
    """A row store, paired with a dict of its expected contents."""

    def __init__(self) -> None:
        self.store = RowStore(KEY, SLOT, CAPACITY)
        self.expected: dict[bytes, bytes] = {}

    def put(self, flows: list[tuple[bytes, bytes]]) -> None:
        slots = np.frombuffer(b"".join(value for _, value in flows), f"V{SLOT}")
        self.store.put(np.frombuffer(b"".join(key for key, _ in flows), f"V{KEY}"), slots)
        self.expected.update(flows)

    def put_one(self, key: bytes, value: bytes) -> None:
        self.store.put_one(key, value, int.from_bytes(value[:8]))
        self.expected[key] = value

    def put_outside(self, values: dict[bytes, bytes]) -> None:
        self.store.put_outside(values)
        self.expected.update(values)

    def delete(self, keys: list[bytes]) -> None:
        wanted = list(dict.fromkeys(keys))
        if wanted:
            rows = self.store.find(np.frombuffer(b"".join(wanted), f"V{KEY}"))
            self.store.delete(rows[rows >= 0])
        for key in wanted:
            self.expected.pop(key, None)

    def check(self, known: list[bytes]) -> None:
        store = self.store
        rows = store.held(0, store.used)
        assert store.live == len(rows) == len(self.expected)
        found = zip((bytes(key) for key in store.keys[rows].tolist()), store.values(rows), strict=True)
        assert dict(found) == self.expected
        for key in known:
            row = store.find_one(key)
            assert (store.value(row) if row >= 0 else None) == self.expected.get(key)
        together = store.find(np.frombuffer(b"".join(known), f"V{KEY}"))
        assert together.tolist() == [store.find_one(key) for key in known]
        assert set(store.outside) == {
            row for row, value in zip(rows.tolist(), store.values(rows), strict=True) if len(value) > SLOT
        }
        store.check_loaded()


def contents(frozen: FrozenRows, rows: int = 7) -> dict[bytes, bytes]:
    """Reads the contents of a frozen view in chunks."""
    found: dict[bytes, bytes] = {}
    for first in range(0, frozen.used, rows):
        piece = frozen.piece(first, first + rows)
        there = (np.flatnonzero(piece.states) + first).tolist()
        for row, key, slot in zip(there, piece.keys.tolist(), piece.slots.tolist(), strict=True):
            found[key] = piece.outside.get(row, slot)
    assert len(found) == frozen.live
    return found


KEYS = st.sampled_from(keys_of(range(60)))
STEP = st.one_of(
    st.tuples(st.just("put"), st.lists(st.tuples(KEYS, st.integers(0, 255)), min_size=1, max_size=40)),
    st.tuples(st.just("one"), st.tuples(KEYS, st.integers(0, 255))),
    st.tuples(st.just("outside"), st.dictionaries(KEYS, st.integers(0, 255), min_size=1, max_size=5)),
    st.tuples(st.just("delete"), st.lists(KEYS, max_size=40)),
    st.tuples(st.just("freeze"), st.none()),
    st.tuples(st.just("thaw"), st.none()),
)


@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(STEP, max_size=25))
def test_a_store_is_a_dict_and_what_is_frozen_stays(steps: list[tuple[str, object]]) -> None:
    model = Model()
    held: list[tuple[FrozenRows, dict[bytes, bytes]]] = []
    for what, given_ in steps:
        if what == "put":
            assert isinstance(given_, list)
            model.put([(key, slot_of(value)) for key, value in given_])
        elif what == "one":
            assert isinstance(given_, tuple)
            model.put_one(given_[0], slot_of(given_[1]))
        elif what == "outside":
            assert isinstance(given_, dict)
            model.put_outside({key: slot_of(value) + b"more" for key, value in given_.items()})
        elif what == "delete":
            assert isinstance(given_, list)
            model.delete(given_)
        elif what == "freeze" and len(held) < 3:
            held.append((model.store.freeze(), dict(model.expected)))
        elif what == "thaw" and held:
            held.pop(0)[0].close()
        model.check(keys_of(range(60)))
        for frozen, expected in held:
            assert contents(frozen) == expected
    assert len(model.store.frozen) == len(held)


def test_a_large_store_is_a_dict_too() -> None:
    some, model = random.Random(3), Model()
    for _ in range(60):
        numbers = [some.randrange(60_000) for _ in range(some.choice((1, 300, 4000)))]
        model.put([(key, slot_of(some.randrange(1 << 32))) for key in keys_of(numbers)])
        if some.random() < 0.4:
            model.delete(keys_of(some.randrange(60_000) for _ in range(3000)))
    model.check(keys_of(some.randrange(60_000) for _ in range(2000)))
    model.delete(list(model.expected))
    model.check(keys_of(range(100)))
    model.put([(key, slot_of(1)) for key in keys_of(range(500))])
    model.check(keys_of(range(600)))


def test_the_row_of_a_flow_depends_on_what_was_done_alone() -> None:
    """Processes have different hash secrets, but must agree on rows because cursors and expiry commands refer to row
    numbers."""
    models = [Model(), Model()]
    for model in models:
        some = random.Random(8)
        for _ in range(40):
            numbers = [some.randrange(900) for _ in range(some.choice((2, 200)))]  # batches contain duplicate keys
            model.put([(key, slot_of(some.randrange(99))) for key in keys_of(numbers)])
            model.delete(keys_of(some.randrange(900) for _ in range(80)))
    first, second = (model.store for model in models)
    assert first.used == second.used
    assert first.states[: first.used].tolist() == second.states[: first.used].tolist()
    rows = first.held(0, first.used)
    assert first.keys[rows].tolist() == second.keys[rows].tolist()
    assert first.freeze().free.tolist() == second.freeze().free.tolist()


def test_one_flow_by_itself_is_written_as_a_batch_of_one_is() -> None:
    """Nodes must end up with the same rows regardless of which method they use."""
    one, batch = Model(), Model()
    some = random.Random(9)
    for step in range(400):
        ((key,), deadline) = keys_of([some.randrange(700)]), some.choice((0, 5, 1_700_000_000_000))
        flow = (key, slot_of(some.randrange(99), deadline))
        one.put_one(*flow)
        batch.put([flow])
        for model in (one, batch):
            if step % 50 == 10:
                model.delete(keys_of(range(step % 7, 700, 9)))
            if step % 90 == 20:
                model.put_outside({keys_of([step % 11])[0]: slot_of(1) + b"more"})
            if step == 200:
                model.store.freeze()
    for model in (one, batch):
        model.check(keys_of(range(720)))
    first, second = one.store, batch.store
    for name in ("states", "keys", "slots"):
        assert getattr(first, name)[: first.used].tolist() == getattr(second, name)[: second.used].tolist()
    assert first.freeze().free.tolist() == second.freeze().free.tolist()
    assert contents(first.frozen[0]) == contents(second.frozen[0])


def test_deadlines_are_what_values_begin_with() -> None:
    stated = [0, 1, 5, (1 << 64) - 1, 1_700_000_000_000]
    slots = np.frombuffer(b"".join(slot_of(3, deadline) for deadline in stated), f"V{SLOT}")
    assert deadlines_of(slots).tolist() == [int(NEVER), 1, 5, int(NEVER), 1_700_000_000_000]
    model = Model()
    model.put([(key, slot_of(0, deadline)) for key, deadline in zip(keys_of(range(5)), stated, strict=True)])
    assert model.store.due(0, 99, 5).tolist() == [1, 2]
    model.delete(keys_of([1]))
    assert model.store.due(0, 99, 5).tolist() == [2]


@pytest.mark.parametrize("name", WAYS)
def test_what_is_due_is_found_whatever_was_written(name: str) -> None:
    """Covers deadlines that move earlier or later after a scan. A superseded flow is kept until the deadline in its
    slot."""
    some, last = random.Random(6), 0
    with way(name):
        model = Model()
        for now in range(1, 300):
            flows = [
                (key, slot_of(1, some.choice((0, now + some.randrange(90)))))
                for key in keys_of(some.randrange(3_000) for _ in range(some.choice((1, 80))))
            ]
            (model.put_one(*flows[0]) if len(flows) == 1 else model.put(flows))
            store = model.store
            if now % 20 == 0:
                store.end_over(store.held(0, store.used)[:5], np.arange(5, dtype=np.uint64))
            first, stop = sorted((some.randrange(store.used + 1), some.randrange(store.used + 90)))
            ends = deadlines_of(store.slots[: store.used])
            ends[store.states[: store.used] == FREE] = NEVER
            due = np.flatnonzero(ends <= np.uint64(now))
            assert store.due(first, stop, now).tolist() == [row for row in due.tolist() if first <= row < stop]
            if some.random() < 0.3 and due.size:
                store.delete(store.due(0, store.used, now))
                last = now
    assert last > 250


def test_the_memory_of_free_rows_places_goes_back() -> None:
    free = FreeRows(1_000_000, reserve)
    free.put(np.arange(900_000))
    free.drop(700_000)
    assert free.all.tolist() == list(range(200_000))
    assert not free.places[201_024:].any()
    free.put(np.arange(5))
    assert free.last(7).tolist() == [199_998, 199_999, 0, 1, 2, 3, 4]


@pytest.mark.parametrize(("key_bytes", "slot_bytes"), [(8, 16), (24, 40)])
def test_records_of_any_layout(monkeypatch: pytest.MonkeyPatch, key_bytes: int, slot_bytes: int) -> None:
    """A store relies only on the record properties that `rows.py` documents, not on the flow format."""
    monkeypatch.setitem(globals(), "KEY", key_bytes)
    monkeypatch.setitem(globals(), "SLOT", slot_bytes)
    test_one_flow_by_itself_is_written_as_a_batch_of_one_is()
    test_deadlines_are_what_values_begin_with()
