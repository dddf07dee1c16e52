"""Tests event delivery to watchers: limits, resumption, and the error for a watcher that has fallen behind."""

from itertools import pairwise

import pytest

from rocinante.errors import OutOfRange, ResourceExhausted, Unavailable
from rocinante.server.node import constants
from rocinante.server.node.persistence.watch_dispatcher import EVICTION_BATCH_MAX, WatchDispatcher
from rocinante.state.events import AppliedEvents


def make_events(index: int, size_bytes: int = 10) -> AppliedEvents:
    return AppliedEvents(index, (), (), size_bytes)


def make_hub(count: int) -> WatchDispatcher:
    hub = WatchDispatcher()
    hub.reset(1)
    for index in range(2, 2 + count):
        hub.publish(make_events(index))
    return hub


def test_watch_resumes_after_given_index() -> None:
    hub = make_hub(10)
    watch = hub.watch(5, 11)
    hub.publish(make_events(12))
    received = [watch.get(0) for _ in range(8)]
    assert [item.index if item else None for item in received] == [6, 7, 8, 9, 10, 11, 12, None]


def test_new_watch_receives_no_past_events() -> None:
    hub = make_hub(10)
    watch = hub.watch(0, 11)
    assert watch.get(0) is None
    hub.publish(make_events(12))
    assert (received := watch.get(0)) is not None
    assert received.index == 12


def test_slow_watcher_continues_within_history() -> None:
    hub = make_hub(0)
    slow, fast = hub.watch(0, 1), hub.watch(0, 1)
    for index in range(2, 2 + constants.WATCH_HISTORY_ENTRIES_MAX):
        hub.publish(make_events(index))
        assert fast.get(0) is not None
    assert (hub.fell_behind_count, hub.watcher_count) == (0, 2)
    assert (received := slow.get(0)) is not None
    assert (received.index, slow.index) == (2, 2)


def test_watcher_behind_history_fails_and_is_removed() -> None:
    hub = make_hub(0)
    slow, fast = hub.watch(0, 1), hub.watch(0, 1)
    for index in range(2, 3 + constants.WATCH_HISTORY_ENTRIES_MAX):
        hub.publish(make_events(index))
        assert fast.get(0) is not None
    assert (hub.fell_behind_count, hub.watcher_count) == (1, 1)
    with pytest.raises(OutOfRange, match="fell too far behind"):
        slow.get(0)
    assert slow.index == 1


def test_large_event_evicts_history_incrementally() -> None:
    """Otherwise the apply thread would have to free thousands of events at once."""
    hub = make_hub(100)
    hub.publish(make_events(102, constants.WATCH_HISTORY_BYTES_MAX))
    history_sizes = [len(hub.history)]
    for index in range(103, 203):
        hub.publish(make_events(index))
        history_sizes.append(len(hub.history))
    assert 0 < max(before - after for before, after in pairwise(history_sizes)) < EVICTION_BATCH_MAX
    assert hub.history_bytes <= constants.WATCH_HISTORY_BYTES_MAX


def test_history_holds_only_one_oversized_event() -> None:
    hub = make_hub(0)
    watch = hub.watch(0, 1)
    hub.publish(make_events(2, constants.WATCH_HISTORY_BYTES_MAX + 1))
    assert watch.get(0) is not None
    hub.publish(make_events(3, constants.WATCH_HISTORY_BYTES_MAX // 2 + 1))
    hub.publish(make_events(4, constants.WATCH_HISTORY_BYTES_MAX // 2 + 1))
    with pytest.raises(OutOfRange, match="fell too far behind"):
        watch.get(0)


def test_watch_index_advances_without_events() -> None:
    hub = make_hub(3)
    watch, woken = hub.watch(0, 4), []
    watch.on_events(lambda: woken.append(1))
    assert (watch.index, woken) == (4, [])
    hub.advance_published_index(9)
    assert (watch.index, len(woken)) == (9, 1)
    hub.publish(make_events(12))
    hub.advance_published_index(12)
    assert (watch.index, len(woken)) == (11, 2), "the event at index 12 has not been read yet"
    assert watch.get(0) is not None
    assert watch.index == 12


def test_watch_skips_events_at_its_start_index() -> None:
    hub = make_hub(3)
    watch = hub.watch(0, 5)
    hub.publish(make_events(5))
    hub.publish(make_events(6))
    assert (received := watch.get(0)) is not None
    assert received.index == 6


@pytest.mark.parametrize(
    ("case", "from_index", "message"),
    [
        ("older than the history", 2, "Restart from a snapshot"),
        ("in the future", 10_000_000, "is in the future"),
    ],
)
def test_watch_rejects_index_outside_history(case: str, from_index: int, message: str) -> None:
    count = constants.WATCH_HISTORY_ENTRIES_MAX + 100
    with pytest.raises(OutOfRange, match=message):
        make_hub(count).watch(from_index, count + 1)


def test_history_is_limited_in_bytes() -> None:
    hub = make_hub(0)
    for index in range(2, 12):
        hub.publish(make_events(index, constants.WATCH_HISTORY_BYTES_MAX // 4))
    assert [hub.watch(from_index, 11) for from_index in (8, 9, 10)]
    with pytest.raises(OutOfRange):
        hub.watch(6, 11)


def test_snapshot_restore_terminates_watches() -> None:
    hub = make_hub(5)
    watch = hub.watch(0, 6)
    hub.reset(100)
    with pytest.raises(OutOfRange, match="restart it from a snapshot"):
        watch.get(0)
    with pytest.raises(OutOfRange):
        hub.watch(50, 100)
    assert hub.watch(100, 100).get(0) is None


def test_shutdown_is_reported_after_pending_events() -> None:
    hub = make_hub(5)
    watch = hub.watch(5, 6)
    hub.terminate_watches()
    assert watch.get(0) is not None
    with pytest.raises(Unavailable):
        watch.get(0)
    with pytest.raises(Unavailable):
        hub.watch(0, 6)


def test_watcher_count_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "WATCHERS_MAX", 2)
    hub = make_hub(0)
    first, _ = hub.watch(0, 1), hub.watch(0, 1)
    with pytest.raises(ResourceExhausted):
        hub.watch(0, 1)
    first.close()
    hub.watch(0, 1)


def test_callback_fires_for_pending_and_new_events() -> None:
    hub = make_hub(5)
    woken: list[int] = []
    watch = hub.watch(5, 6)
    watch.on_events(lambda: woken.append(1))
    assert len(woken) == 1
    hub.publish(make_events(7))
    assert len(woken) == 2
