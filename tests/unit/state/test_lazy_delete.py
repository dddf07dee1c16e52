"""Tests for large range deletions, which are executed after the response is sent.

`test_disk_keys.py` compares them with immediate deletions in every state."""

from collections.abc import Callable, Iterator
from itertools import count

import pytest

from rocinante.state import constants
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import NO_LOCK, KeySpan, VersionChange
from rocinante.state.machine import StateMachine
from tests.unit.state.harness import Driver, InterleavingLock


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 20)
    monkeypatch.setattr(constants, "KV_DELETE_STEP_KEYS", 3)


def driver_with_keys(keys: int) -> Driver:
    driver = Driver()
    for number in range(keys):
        driver.put(b"k%03d" % number, b"value")
    return driver


def finish_deletions(machine: StateMachine) -> int:
    """Runs all pending deletion steps and returns their number."""
    step_count = 0
    while machine.run_deletion_step():
        step_count += 1
    return step_count


def test_key_count_is_consistent_during_deletion_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """The driver reads the count without a lock before it applies an entry."""
    driver = driver_with_keys(100)
    machine, stored, counts = driver.machine, driver.machine._state.store.base_backend, list[int]()
    driver.delete(b"k", b"l")
    extend = stored.extend

    def recording_extend(changes: list[VersionChange]) -> None:
        extend(changes)
        counts.append(machine.keys_count())

    monkeypatch.setattr(stored, "extend", recording_extend)
    finish_deletions(machine)
    assert len(counts) > 10
    assert set(counts) == {0}


def test_pending_deletions_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, reads would become progressively slower."""
    monkeypatch.setattr(constants, "KV_DEFERRED_DELETIONS_MAX", 2)
    driver, depths = driver_with_keys(300), set()
    for number in range(10):
        assert driver.delete(b"k%02d" % (3 * number), b"k%02d" % (3 * number + 3)).deleted == 30
        depths.add(driver.machine.pending_deletions)
    assert max(depths) == 2
    assert not driver.machine.keys_count()


def test_applying_entries_completes_pending_deletion() -> None:
    driver = driver_with_keys(100)
    driver.delete(b"k", b"l")
    for _ in range(100):
        driver.put(b"other")
    assert not finish_deletions(driver.machine)


def test_write_between_deletion_steps_is_kept() -> None:
    """This includes a write after the last step, when the base backend takes over."""
    for write_step in range(100):
        driver, step_counter = driver_with_keys(24), count()
        machine = driver.machine
        driver.delete(b"k", b"l")

        def put_at_step(
            put: Callable[[bytes], object] = driver.put, step: int = write_step, counter: Iterator[int] = step_counter
        ) -> None:
            if next(counter) == step:
                put(b"new")

        machine._state.store.locks = machine.lock, InterleavingLock(machine._apply_lock, put_at_step)
        finish_deletions(machine)
        if next(step_counter) <= write_step:  # the deletion has fewer steps
            break
        assert driver.get(b"new") == b""
        assert machine.keys_count() == 1
    assert 4 < write_step < 99


def test_background_deletion_keeps_keys_of_rolled_back_transaction() -> None:
    store = KvStore()
    for number in range(100):
        store.put(b"k%03d" % number, b"value", 0)
        store.commit()
    assert store.delete_range(b"k", b"l", NO_LOCK) == 100
    # The transaction fails while the other thread waits.
    store.locks = NO_LOCK, InterleavingLock(NO_LOCK, store.rollback)
    while store.run_deletion_step():
        pass
    assert store.commit() is None
    assert len(store.keys) == 100
    assert store.keys.count(KeySpan(b"k", b"l"), store.revision, NO_LOCK) == 100
