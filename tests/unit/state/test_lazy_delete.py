"""Tests for large range deletions, which are executed after the response is sent.

`test_disk_keys.py` compares them with immediate deletions in every state."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count

import pytest

from rocinante.state import bounds
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import NO_LOCK, Change, Span
from rocinante.state.machine import StateMachine
from tests.unit.state.harness import Between, Driver


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 20)
    monkeypatch.setattr(bounds, "KV_DELETE_STEP_KEYS", 3)


def filled(keys: int) -> Driver:
    driver = Driver()
    for number in range(keys):
        driver.put(b"k%03d" % number, b"value")
    return driver


def steps(machine: StateMachine) -> int:
    """Runs all pending deletion steps and returns their number."""
    made = 0
    while machine.delete_some():
        made += 1
    return made


def test_the_number_of_keys_can_be_read_in_the_middle_of_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """The driver reads the count without a lock before it applies an entry."""
    driver = filled(100)
    machine, stored, counts = driver.machine, driver.machine._state.store.stored, list[int]()
    driver.delete(b"k", b"l")
    extend = stored.extend

    def observed(changes: list[Change]) -> None:
        extend(changes)
        counts.append(machine.keys_count())

    monkeypatch.setattr(stored, "extend", observed)
    steps(machine)
    assert len(counts) > 10
    assert set(counts) == {0}


def test_only_some_deletions_are_under_way_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, reads would become progressively slower."""
    monkeypatch.setattr(bounds, "KV_DEFERRED_MAX", 2)
    driver, depths = filled(300), set()
    for number in range(10):
        assert driver.delete(b"k%02d" % (3 * number), b"k%02d" % (3 * number + 3)).deleted == 30
        depths.add(driver.machine.deletions)
    assert max(depths) == 2
    assert not driver.machine.keys_count()


def test_entries_carry_it_out_where_nobody_else_does() -> None:
    driver = filled(100)
    driver.delete(b"k", b"l")
    for _ in range(100):
        driver.put(b"other")
    assert not steps(driver.machine)


def test_a_write_between_any_two_steps_is_kept() -> None:
    """This includes a write after the last step, when the base backend takes over."""
    for moment in range(100):
        driver, moments = filled(24), count()
        machine = driver.machine
        driver.delete(b"k", b"l")

        def entry(put: Callable[[bytes], object] = driver.put, at: int = moment, now: Iterator[int] = moments) -> None:
            if next(now) == at:
                put(b"new")

        machine._state.store.locks = machine.lock, Between(machine._between, entry)
        steps(machine)
        if next(moments) <= moment:  # the deletion has fewer steps
            break
        assert driver.get(b"new") == b""
        assert machine.keys_count() == 1
    assert 4 < moment < 99


def test_a_deletion_that_is_taken_back_is_not_carried_out_by_another_thread() -> None:
    store = KvStore()
    for number in range(100):
        store.put(b"k%03d" % number, b"value", 0)
        store.commit()
    assert store.delete(b"k", b"l", NO_LOCK) == 100
    store.locks = NO_LOCK, Between(NO_LOCK, store.rollback)  # the transaction fails while the other thread waits
    while store.delete_some():
        pass
    assert store.commit() is None
    assert len(store.keys) == 100
    assert store.keys.count(Span(b"k", b"l"), store.revision, NO_LOCK) == 100
