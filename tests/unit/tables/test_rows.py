"""Tests `RowStore` against a dict model, and checks that row assignment is the same in every process."""

import random
from collections.abc import Iterable

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rocinante.tables.layout import FREE
from rocinante.tables.mmap_array import RowFreeList, reserve_array
from rocinante.tables.rows import NEVER, FrozenRowView, RowStore, get_slot_deadlines

pytestmark = pytest.mark.kernel
KEY, SLOT = 16, 74
CAPACITY = 200_000


def make_keys(numbers: Iterable[int]) -> list[bytes]:
    return [number.to_bytes(KEY, "little") for number in numbers]


def make_slot(value: int, deadline_ms: int = 0) -> bytes:
    return deadline_ms.to_bytes(8) + value.to_bytes(SLOT - 8)


class CheckedStore:
    """A row store, paired with a dict of its expected contents."""

    def __init__(self) -> None:
        self.store = RowStore(KEY, SLOT, CAPACITY)
        self.expected: dict[bytes, bytes] = {}

    def put(self, flows: list[tuple[bytes, bytes]]) -> None:
        slots = np.frombuffer(b"".join(value for _, value in flows), f"V{SLOT}")
        self.store.put(np.frombuffer(b"".join(key for key, _ in flows), f"V{KEY}"), slots)
        self.expected.update(flows)

    def put_overflow(self, values: dict[bytes, bytes]) -> None:
        self.store.put_overflow(values)
        self.expected.update(values)

    def delete(self, keys: list[bytes]) -> None:
        unique_keys = list(dict.fromkeys(keys))
        if unique_keys:
            rows = self.store.find(np.frombuffer(b"".join(unique_keys), f"V{KEY}"))
            self.store.delete(rows[rows >= 0])
        for key in unique_keys:
            self.expected.pop(key, None)

    def check(self, lookup_keys: list[bytes]) -> None:
        store = self.store
        rows = store.find_live(0, store.used)
        assert store.live == len(rows) == len(self.expected)
        actual = zip((bytes(key) for key in store.keys[rows].tolist()), store.get_values(rows), strict=True)
        assert dict(actual) == self.expected
        for key in lookup_keys:
            row = store.find_one(key)
            assert (store.get_value(row) if row >= 0 else None) == self.expected.get(key)
        batch_rows = store.find(np.frombuffer(b"".join(lookup_keys), f"V{KEY}"))
        assert batch_rows.tolist() == [store.find_one(key) for key in lookup_keys]
        assert set(store.overflow) == {
            row for row, value in zip(rows.tolist(), store.get_values(rows), strict=True) if len(value) > SLOT
        }
        store.check_loaded()


def read_frozen(frozen: FrozenRowView, rows: int = 7) -> dict[bytes, bytes]:
    """Reads the contents of a frozen view in chunks."""
    actual: dict[bytes, bytes] = {}
    for first in range(0, frozen.used, rows):
        chunk = frozen.read_chunk(first, first + rows)
        live_rows = (np.flatnonzero(chunk.states) + first).tolist()
        for row, key, slot in zip(live_rows, chunk.keys.tolist(), chunk.slots.tolist(), strict=True):
            actual[key] = chunk.overflow.get(row, slot)
    assert len(actual) == frozen.live
    return actual


KEYS = st.sampled_from(make_keys(range(60)))
STEP = st.one_of(
    st.tuples(st.just("put"), st.lists(st.tuples(KEYS, st.integers(0, 255)), min_size=1, max_size=40)),
    st.tuples(st.just("outside"), st.dictionaries(KEYS, st.integers(0, 255), min_size=1, max_size=5)),
    st.tuples(st.just("delete"), st.lists(KEYS, max_size=40)),
    st.tuples(st.just("freeze"), st.none()),
    st.tuples(st.just("thaw"), st.none()),
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(STEP, max_size=25))
def test_store_and_frozen_views_match_dict(steps: list[tuple[str, object]]) -> None:
    model = CheckedStore()
    views: list[tuple[FrozenRowView, dict[bytes, bytes]]] = []
    for operation, argument in steps:
        if operation == "put":
            assert isinstance(argument, list)
            model.put([(key, make_slot(value)) for key, value in argument])
        elif operation == "outside":
            assert isinstance(argument, dict)
            model.put_overflow({key: make_slot(value) + b"more" for key, value in argument.items()})
        elif operation == "delete":
            assert isinstance(argument, list)
            model.delete(argument)
        elif operation == "freeze" and len(views) < 3:
            views.append((model.store.freeze(), dict(model.expected)))
        elif operation == "thaw" and views:
            views.pop(0)[0].close()
        model.check(make_keys(range(60)))
        for frozen, expected in views:
            assert read_frozen(frozen) == expected
    assert len(model.store.frozen_views) == len(views)


@pytest.mark.slow
def test_large_store_matches_dict() -> None:
    rng, model = random.Random(3), CheckedStore()
    for _ in range(60):
        numbers = [rng.randrange(60_000) for _ in range(rng.choice((1, 300, 4000)))]
        model.put([(key, make_slot(rng.randrange(1 << 32))) for key in make_keys(numbers)])
        if rng.random() < 0.4:
            model.delete(make_keys(rng.randrange(60_000) for _ in range(3000)))
    model.check(make_keys(rng.randrange(60_000) for _ in range(2000)))
    model.delete(list(model.expected))
    model.check(make_keys(range(100)))
    model.put([(key, make_slot(1)) for key in make_keys(range(500))])
    model.check(make_keys(range(600)))


def test_row_assignment_is_deterministic() -> None:
    """Processes have different hash secrets, but must agree on rows because cursors and expiry commands refer to row
    numbers."""
    models = [CheckedStore(), CheckedStore()]
    for model in models:
        rng = random.Random(8)
        for _ in range(40):
            numbers = [rng.randrange(900) for _ in range(rng.choice((2, 200)))]  # batches contain duplicate keys
            model.put([(key, make_slot(rng.randrange(99))) for key in make_keys(numbers)])
            model.delete(make_keys(rng.randrange(900) for _ in range(80)))
    first, second = (model.store for model in models)
    assert first.used == second.used
    assert first.states[: first.used].tolist() == second.states[: first.used].tolist()
    rows = first.find_live(0, first.used)
    assert first.keys[rows].tolist() == second.keys[rows].tolist()
    assert first.freeze().free.tolist() == second.freeze().free.tolist()


def test_expiry_scan_reads_row_deadlines_and_treats_zero_as_never() -> None:
    deadlines = [0, 1, 5, (1 << 64) - 1, 1_700_000_000_000]
    slots = np.frombuffer(b"".join(make_slot(3, deadline) for deadline in deadlines), f"V{SLOT}")
    assert get_slot_deadlines(slots).tolist() == [int(NEVER), 1, 5, int(NEVER), 1_700_000_000_000]
    model = CheckedStore()
    model.put([(key, make_slot(0, deadline)) for key, deadline in zip(make_keys(range(5)), deadlines, strict=True)])
    assert model.store.find_expired(0, 99, 5).tolist() == [1, 2]
    model.delete(make_keys([1]))
    assert model.store.find_expired(0, 99, 5).tolist() == [2]


@pytest.mark.slow
def test_find_expired_matches_full_scan() -> None:
    """Covers deadlines that move earlier or later after a scan. A superseded flow is kept until the deadline in its
    slot."""
    rng, last_expiry = random.Random(6), 0
    model = CheckedStore()
    for now in range(1, 300):
        flows = [
            (key, make_slot(1, rng.choice((0, now + rng.randrange(90)))))
            for key in make_keys(rng.randrange(3_000) for _ in range(rng.choice((1, 80))))
        ]
        model.put(flows)
        store = model.store
        if now % 20 == 0:
            store.mark_superseded(store.find_live(0, store.used)[:5], np.arange(5, dtype=np.uint64))
        first, stop = sorted((rng.randrange(store.used + 1), rng.randrange(store.used + 90)))
        deadlines = get_slot_deadlines(store.slots[: store.used])
        deadlines[store.states[: store.used] == FREE] = NEVER
        expired = np.flatnonzero(deadlines <= np.uint64(now))
        assert store.find_expired(first, stop, now).tolist() == [row for row in expired.tolist() if first <= row < stop]
        if rng.random() < 0.3 and expired.size:
            store.delete(store.find_expired(0, store.used, now))
            last_expiry = now
    assert last_expiry > 250


def test_free_list_releases_unused_memory() -> None:
    free = RowFreeList(1_000_000, reserve_array)
    free.push(np.arange(900_000))
    free.pop(700_000)
    assert free.rows.tolist() == list(range(200_000))
    assert not free.buffer[201_024:].any()
    free.push(np.arange(5))
    assert free.peek(7).tolist() == [199_998, 199_999, 0, 1, 2, 3, 4]


@pytest.mark.parametrize(("key_bytes", "slot_bytes"), [(8, 16), (24, 40)])
def test_store_supports_other_record_layouts(monkeypatch: pytest.MonkeyPatch, key_bytes: int, slot_bytes: int) -> None:
    """A store relies only on the record properties that `rows.py` documents, not on the flow format."""
    monkeypatch.setitem(globals(), "KEY", key_bytes)
    monkeypatch.setitem(globals(), "SLOT", slot_bytes)
    test_row_assignment_is_deterministic()
    test_expiry_scan_reads_row_deadlines_and_treats_zero_as_never()
