"""Tests event delivery to watchers: limits, resumption, and the error for a watcher that has fallen behind."""

from __future__ import annotations

from itertools import pairwise

import pytest

from rocinante.errors import OutOfRange, ResourceExhausted, Unavailable
from rocinante.server.node import bounds
from rocinante.server.node.persistence.watch import FORGOTTEN_TOGETHER, WatchHub
from rocinante.state.events import AppliedEvents


def events(index: int, size_bytes: int = 10) -> AppliedEvents:
    return AppliedEvents(index, (), (), size_bytes)


def filled(count: int) -> WatchHub:
    hub = WatchHub()
    hub.reset(1)
    for index in range(2, 2 + count):
        hub.publish(events(index))
    return hub


def test_a_watch_resumes_after_the_index_it_names_and_gets_what_follows() -> None:
    hub = filled(10)
    watch = hub.watch(5, 11)
    hub.publish(events(12))
    found = [watch.get(0) for _ in range(8)]
    assert [item.index if item else None for item in found] == [6, 7, 8, 9, 10, 11, 12, None]


def test_a_watch_from_now_on_gets_nothing_of_the_past() -> None:
    hub = filled(10)
    watch = hub.watch(0, 11)
    assert watch.get(0) is None
    hub.publish(events(12))
    assert (found := watch.get(0)) is not None
    assert found.index == 12


def test_one_who_is_slow_reads_on_as_far_as_the_history_reaches() -> None:
    hub = filled(0)
    slow, quick = hub.watch(0, 1), hub.watch(0, 1)
    for index in range(2, 2 + bounds.WATCH_HISTORY_ENTRIES_MAX):
        hub.publish(events(index))
        assert quick.get(0) is not None
    assert (hub.fell_behind, hub.count) == (0, 2)
    assert (found := slow.get(0)) is not None
    assert (found.index, slow.index) == (2, 2)


def test_one_whose_place_is_gone_is_told_that_it_fell_behind_and_costs_nothing_more() -> None:
    hub = filled(0)
    slow, quick = hub.watch(0, 1), hub.watch(0, 1)
    for index in range(2, 3 + bounds.WATCH_HISTORY_ENTRIES_MAX):
        hub.publish(events(index))
        assert quick.get(0) is not None
    assert (hub.fell_behind, hub.count) == (1, 1)
    with pytest.raises(OutOfRange, match="fell too far behind"):
        slow.get(0)
    assert slow.index == 1


def test_a_large_event_displaces_the_others_a_few_at_a_time() -> None:
    """Otherwise the apply thread would have to free thousands of events at once."""
    hub = filled(100)
    hub.publish(events(102, bounds.WATCH_HISTORY_BYTES_MAX))
    kept = [len(hub.history)]
    for index in range(103, 203):
        hub.publish(events(index))
        kept.append(len(hub.history))
    assert 0 < max(before - after for before, after in pairwise(kept)) < FORGOTTEN_TOGETHER
    assert hub.history_bytes <= bounds.WATCH_HISTORY_BYTES_MAX


def test_a_large_event_passes_and_many_large_ones_do_not() -> None:
    hub = filled(0)
    watch = hub.watch(0, 1)
    hub.publish(events(2, bounds.WATCH_HISTORY_BYTES_MAX + 1))
    assert watch.get(0) is not None
    hub.publish(events(3, bounds.WATCH_HISTORY_BYTES_MAX // 2 + 1))
    hub.publish(events(4, bounds.WATCH_HISTORY_BYTES_MAX // 2 + 1))
    with pytest.raises(OutOfRange, match="fell too far behind"):
        watch.get(0)


def test_a_watch_knows_how_far_it_is_whether_there_was_something_for_it_or_not() -> None:
    hub = filled(3)
    watch, woken = hub.watch(0, 4), []
    watch.on_events(lambda: woken.append(1))
    assert (watch.index, woken) == (4, [])
    hub.advance(9)
    assert (watch.index, len(woken)) == (9, 1)
    hub.publish(events(12))
    hub.advance(12)
    assert (watch.index, len(woken)) == (11, 2), "the event at index 12 has not been read yet"
    assert watch.get(0) is not None
    assert watch.index == 12


def test_what_is_published_after_a_watch_began_behind_it_is_not_given() -> None:
    hub = filled(3)
    watch = hub.watch(0, 5)
    hub.publish(events(5))
    hub.publish(events(6))
    assert (found := watch.get(0)) is not None
    assert found.index == 6


@pytest.mark.parametrize(
    ("what", "from_index", "says"),
    [
        ("older than the history", 2, "Restart from a snapshot"),
        ("in the future", 10_000_000, "is in the future"),
    ],
)
def test_an_index_that_cannot_be_resumed_from_is_refused(what: str, from_index: int, says: str) -> None:
    count = bounds.WATCH_HISTORY_ENTRIES_MAX + 100
    with pytest.raises(OutOfRange, match=says):
        filled(count).watch(from_index, count + 1)


def test_the_history_is_bounded_in_bytes_too() -> None:
    hub = filled(0)
    for index in range(2, 12):
        hub.publish(events(index, bounds.WATCH_HISTORY_BYTES_MAX // 4))
    assert [hub.watch(at, 11) for at in (8, 9, 10)]
    with pytest.raises(OutOfRange):
        hub.watch(6, 11)


def test_a_snapshot_in_place_of_the_state_ends_the_watches() -> None:
    hub = filled(5)
    watch = hub.watch(0, 6)
    hub.reset(100)
    with pytest.raises(OutOfRange, match="restart it from a snapshot"):
        watch.get(0)
    with pytest.raises(OutOfRange):
        hub.watch(50, 100)
    assert hub.watch(100, 100).get(0) is None


def test_the_end_is_told_after_what_was_there_before_it() -> None:
    hub = filled(5)
    watch = hub.watch(5, 6)
    hub.end()
    assert watch.get(0) is not None
    with pytest.raises(Unavailable):
        watch.get(0)
    with pytest.raises(Unavailable):
        hub.watch(0, 6)


def test_the_watchers_are_counted_and_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "WATCHERS_MAX", 2)
    hub = filled(0)
    first, _ = hub.watch(0, 1), hub.watch(0, 1)
    with pytest.raises(ResourceExhausted):
        hub.watch(0, 1)
    first.close()
    hub.watch(0, 1)


def test_who_asked_is_woken_at_every_event_and_at_once_where_something_waits() -> None:
    hub = filled(5)
    woken: list[int] = []
    watch = hub.watch(5, 6)
    watch.on_events(lambda: woken.append(1))
    assert len(woken) == 1
    hub.publish(events(7))
    assert len(woken) == 2
