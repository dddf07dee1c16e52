"""Tests of rate limit counters: processes count locally and publish through a table that loses, delays and duplicates
writes.

Also tests that the displayed text of a limited key can be mapped back to its counter."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.ratelimit import LimitCounts, bounds, digest_of, digests_of_text, ends_ms, window_at
from rocinante.ratelimit.counters import Changed, EncodedCounts
from rocinante.ratelimit.entries import NOBODY, digest_of_entries, encode_count, entry_key, split_key, text_of_entries

NOW_MS = 1_800_000_000_000
WINDOW = window_at(60, NOW_MS)
KEYS = [digest_of(b"login", key) for key in (b"ann", b"bob", b"\xff" * 5000)]
LIMIT = 10


def test_a_window_is_the_same_for_all_and_ends_when_the_next_begins() -> None:
    for length_s in (1, 60, 3600, 86_400, 365 * 86_400):
        window = window_at(length_s, NOW_MS)
        assert NOW_MS < ends_ms(window) <= NOW_MS + length_s * 1000
        assert window_at(length_s, ends_ms(window) - 1) == window
        assert window_at(length_s, ends_ms(window)) == window + 1


def test_names_and_keys_are_told_apart() -> None:
    pairs = [(b"a", b"bc"), (b"ab", b"c"), (b"abc", b""), (b"", b"abc"), (b"1:a", b""), (b"", b"1:a")]
    assert len({digest_of(*pair) for pair in pairs}) == len(pairs)


class Process:
    """A rate-limiting process. It publishes to the table's log, which it has read up to `log_position`."""

    starts = 0

    def __init__(self, table: Table) -> None:
        Process.starts += 1
        self.table = table
        self.counts = LimitCounts(Process.starts.to_bytes(8))
        self.let_through: Counter[bytes] = Counter()
        self.known: Counter[bytes] = Counter()
        """The part of `admitted` that has been written to the table."""
        self.at = 0
        self.read_anew()

    def publish(self, outcome: str) -> None:
        """Publishes the changed counts with a simulated outcome.

        - "written": the write succeeds.
        - "lost": nothing is written.
        - "full": only existing entries are updated.
        - "unknown": the write succeeds, but its response is lost.
        """
        known, new = map(self.encoded, self.counts.changed())
        self.write(known if outcome == "full" else known + new, outcome)

    def encoded(self, changed: Changed) -> list[EncodedCounts]:
        return list(self.counts.encoded(changed, NOW_MS, most=2))

    def write(self, batches: list[EncodedCounts], outcome: str) -> None:
        if outcome != "lost":
            for made in batches:
                if outcome == "full":
                    assert self.table.entries.keys() >= set(made.keys), "a full table accepts no new keys"
                self.table.write(made.keys, made.data)
                for _, digest, _ in map(split_key, made.keys):
                    self.known[digest] = self.let_through[digest]
        self.counts.published(is_written=outcome in ("written", "full"), are_new_written=outcome == "written")

    def hear(self, most: int) -> None:
        for keys, data in self.table.log[self.at : self.at + most]:
            self.counts.check(self.counts.others.heard(keys, data, NOW_MS))
            self.at += 1

    def read_anew(self) -> None:
        """Reads the entire table, as after a lost connection."""
        others = self.counts.others_anew()
        mine = others.heard(list(self.table.entries), list(self.table.entries.values()), NOW_MS)
        self.counts.use(others)
        self.at = len(self.table.log)
        self.counts.check(self.counts.missing({(window, digest): count for window, digest, count in mine}))


class Table:
    def __init__(self) -> None:
        self.entries: dict[bytes, bytes] = {}
        self.log: list[tuple[list[bytes], list[bytes]]] = []

    def write(self, keys: list[bytes], data: list[bytes]) -> None:
        self.log.append((keys, data))
        self.entries.update(zip(keys, data, strict=True))

    def carry_out(self, processes: list[Process], what: str, number: int, *more: Any) -> None:
        """Executes one step from `STEPS`. "take" steps are left to the caller."""
        if what == "publish":
            processes[number].publish(more[0])
        elif what == "receive":
            processes[number].hear(more[0])
        elif what == "reload":
            processes[number].read_anew()
        elif what == "restart":
            processes[number] = Process(self)

    def settle(self, processes: list[Process]) -> None:
        """Makes all processes publish and receive until each has all counts."""
        for _ in range(2):  # a lost response causes one more write
            for process in processes:
                process.publish("written")
            for process in processes:
                process.hear(len(self.log))


PROCESS, KEY = st.integers(0, 2), st.integers(0, len(KEYS) - 1)
Steps = list[tuple[Any, ...]]
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("take"), PROCESS, KEY, st.integers(0, 4), st.booleans()),
        st.tuples(st.just("publish"), PROCESS, st.sampled_from(["written", "written", "lost", "full", "unknown"])),
        st.tuples(st.just("receive"), PROCESS, st.integers(1, 3)),
        st.tuples(st.just("reload"), PROCESS),
        st.tuples(st.just("restart"), PROCESS),
    ),
    max_size=80,
)


@settings(max_examples=200, deadline=None)
@given(STEPS)
def test_no_unit_is_counted_twice_or_forgotten(steps: Steps) -> None:
    table = Table()
    processes = [Process(table) for _ in range(3)]
    gone: Counter[bytes] = Counter()
    """Units published by processes that have since exited."""
    for what, number, *more in steps:
        process = processes[number]
        everything = sum((each.let_through for each in processes), Counter(gone))
        if what == "take":
            key, units, already_used = KEYS[more[0]], more[1], more[2]
            allowed, _ = process.counts.take(WINDOW, key, LIMIT, units, already_used)
            if allowed or already_used:
                process.let_through[key] += units
            if not allowed:
                assert everything[key] + units > LIMIT, "rejected below the limit"
        elif what == "restart":
            gone += process.known
        table.carry_out(processes, what, number, *more)
    table.settle(processes)
    everything = sum((each.let_through for each in processes), Counter(gone))
    for process in processes:
        assert not process.counts.waiting
        for key in KEYS:
            assert process.counts.take(WINDOW, key, LIMIT, 0)[1] == everything[key]


@settings(max_examples=100, deadline=None)
@given(STEPS, STEPS, PROCESS, PROCESS)
def test_a_clear_holds_for_everybody(before: Steps, after: Steps, clearing: int, writing: int) -> None:
    """Units that a process counted before it received the clear do not reappear, even if a write was in flight."""
    table = Table()
    processes = [Process(table) for _ in range(3)]
    for what, number, *more in before:
        processes[number].counts.take(WINDOW, KEYS[0], LIMIT, 1)
        table.carry_out(processes, what, number, *more)
    late = [made for some in processes[writing].counts.changed() for made in processes[writing].encoded(some)]
    clears = processes[clearing].counts.others.clears_of(WINDOW, KEYS[0]) + 1
    table.write([entry_key(WINDOW, KEYS[0], NOBODY)], [encode_count(0, clears)])
    processes[writing].write(late, "written")
    for what, number, *more in after:
        table.carry_out(processes, what, number, *more)
    table.settle(processes)
    assert [each.counts.take(WINDOW, KEYS[0], LIMIT, 0)[1] for each in processes] == [0, 0, 0]
    assert processes[1].counts.take(WINDOW, KEYS[0], LIMIT, 7) == (True, 7)
    table.settle(processes)
    assert [each.counts.take(WINDOW, KEYS[0], LIMIT, 0)[1] for each in (*processes, Process(table))] == [7] * 4


def test_units_come_back_but_never_more_than_are_counted() -> None:
    table = Table()
    one, other = Process(table), Process(table)
    assert one.counts.take(WINDOW, KEYS[0], LIMIT, 8) == (True, 8)
    assert one.counts.take(WINDOW, KEYS[0], LIMIT, 3) == (False, 8)
    one.publish("written")
    other.hear(9)
    assert other.counts.give_back(WINDOW, KEYS[0], 3) == (3, 5), "units taken by another process must be refundable"
    assert other.counts.give_back(WINDOW, KEYS[0], 100) == (5, 0)
    assert other.counts.give_back(WINDOW, KEYS[0], 1) == (0, 0)
    assert other.counts.give_back(WINDOW, KEYS[1], 1) == (0, 0)
    other.publish("written")
    one.hear(9)
    assert one.counts.take(WINDOW, KEYS[0], LIMIT, 10) == (True, 10)
    third = Process(table)
    assert third.counts.take(WINDOW, KEYS[0], LIMIT, 0) == (True, 0), "unpublished units must not be visible"
    one.publish("written")
    third.hear(9)
    assert third.counts.take(WINDOW, KEYS[0], LIMIT, 1) == (False, 10)


def test_usage_that_has_already_happened_is_counted_beyond_the_limit() -> None:
    counts = LimitCounts(b"12345678")
    assert counts.take(WINDOW, KEYS[0], LIMIT, 8, already_used=True) == (True, 8)
    assert counts.take(WINDOW, KEYS[0], LIMIT, 8, already_used=True) == (False, 16)
    assert counts.take(WINDOW, KEYS[0], LIMIT, 0) == (False, 16)
    for _ in range(3):  # Envoy may report values this large
        assert not counts.take(WINDOW, KEYS[1], LIMIT, 2**64 - 1, already_used=True)[0]
    (batch,) = counts.encoded(counts.changed()[1], NOW_MS, most=9)
    other = LimitCounts(b"another1")
    other.others.heard(batch.keys, batch.data, NOW_MS)
    assert other.take(WINDOW, KEYS[1], bounds.LIMIT_MAX, 1)[0] is False


def test_a_forked_child_does_not_count_its_parents_units_again() -> None:
    table = Table()
    parent = Process(table)
    parent.counts.take(WINDOW, KEYS[0], LIMIT, 6)
    child = parent.counts.reborn(b"child678")
    assert child.take(WINDOW, KEYS[0], LIMIT, 0) == (True, 6)
    parent.publish("written")
    child.others.heard(*table.log[0], NOW_MS)
    assert child.take(WINDOW, KEYS[0], LIMIT, 4) == (True, 10)
    assert child.take(WINDOW, KEYS[0], LIMIT, 1) == (False, 10)


def test_all_windows_are_published_together() -> None:
    counts = LimitCounts(b"12345678")
    for length_s in (60, 3_600, 86_400):
        for key in KEYS:
            counts.take(window_at(length_s, NOW_MS), key, LIMIT, 1)
    batches = list(counts.encoded(counts.changed()[1], NOW_MS, most=4))
    assert [len(batch.keys) for batch in batches] == [4, 4, 1]
    for batch in batches:
        assert len(batch.keys) == len(batch.data) == len(batch.left_ms)
    assert len({key for batch in batches for key in batch.keys}) == 9


def test_windows_that_are_over_are_forgotten_and_the_keys_are_bounded() -> None:
    counts = LimitCounts(b"12345678", keys_max=100)
    for number in range(150):
        assert counts.take(WINDOW, digest_of(b"", b"%d" % number), 1, 1)[0]
        if number == 99:
            counts.tidy(NOW_MS)
    assert counts.keys == 100
    assert counts.uncounted == 50
    assert not counts.take(WINDOW, digest_of(b"", b"7"), 1, 1)[0], "tracked keys must still be limited"
    counts.tidy(ends_ms(WINDOW) + bounds.KEPT_MS)
    assert counts.keys == counts.waiting == 0
    assert not counts.free()
    assert counts.take(WINDOW + 1, digest_of(b"", b"149"), 1, 1) == (True, 1)


def test_windows_that_are_over_give_their_memory_back_in_small_parts() -> None:
    """One call per batch must be enough, even with per-second limits."""
    counts = LimitCounts(b"12345678")
    for second in range(100):
        for number in range(10):
            counts.take(window_at(1, NOW_MS) + second, digest_of(b"", b"%d" % number), 1, 1)
    counts.tidy(NOW_MS + 200_000)
    assert not counts.free()
    for number in range(25_000):
        counts.take(WINDOW, digest_of(b"", b"%d" % number), 1, 1)
    counts.tidy(ends_ms(WINDOW) + bounds.KEPT_MS)
    assert [counts.free() for _ in range(3)] == [True, True, False]


def test_cleared_entries_count_from_zero() -> None:
    table = Table()
    one, other = Process(table), Process(table)
    one.counts.take(WINDOW, KEYS[0], LIMIT, 10)
    one.publish("written")
    other.hear(9)
    cleared = list(table.entries)
    for process in (one, other):
        process.counts.clear(cleared)
        process.counts.others.clear(cleared)
        assert process.counts.take(WINDOW, KEYS[0], LIMIT, 0) == (True, 0)


@pytest.mark.parametrize("is_whole", [True, False])
@pytest.mark.parametrize("is_read_anew", [True, False])
def test_a_count_that_was_on_its_way_while_it_was_cleared_does_not_stay(is_whole: bool, is_read_anew: bool) -> None:
    table = Table()
    one, other = Process(table), Process(table)
    one.counts.take(WINDOW, KEYS[0], LIMIT, 10)
    on_its_way = list(one.counts.encoded(one.counts.changed()[1], NOW_MS, most=9))
    for process in (one, other):
        process.counts.clear(None if is_whole else on_its_way[0].keys)
    one.write(on_its_way, "written")
    other.hear(9)
    assert other.counts.take(WINDOW, KEYS[0], LIMIT, 0)[1] == 10
    if is_read_anew:
        one.read_anew()
    else:
        one.hear(9)
    one.publish("written")
    other.hear(9)
    assert other.counts.take(WINDOW, KEYS[0], LIMIT, 10) == (True, 10)


def test_a_full_process_still_knows_the_others_after_it_has_read_them_anew() -> None:
    counts, digests = LimitCounts(b"12345678", keys_max=3), [digest_of(b"", b"%d" % number) for number in range(6)]
    keys, data = [entry_key(WINDOW, digest, b"another1") for digest in digests], [encode_count(10, 0)] * 6
    for _ in range(2):
        others = counts.others_anew()
        for at in range(6):  # one batch per key
            others.heard(keys[at : at + 1], data[at : at + 1], NOW_MS)
        counts.use(others)
        counts.tidy(NOW_MS)
        allowed = [counts.take(WINDOW, digest, LIMIT, 1)[0] for digest in digests]
        assert allowed == [False] * 3 + [True] * 3, "keys beyond the capacity must pass uncounted"
    assert counts.uncounted == 6


def test_an_entry_that_is_no_count_does_not_hide_the_others() -> None:
    counts = LimitCounts(b"12345678")
    keys = [entry_key(WINDOW, digest, b"another1") for digest in KEYS]
    counts.others.heard(keys, [encode_count(1, 0), b"\xff\xff\xff", encode_count(3, 0)], NOW_MS)
    assert [counts.take(WINDOW, digest, LIMIT, 0)[1] for digest in KEYS] == [1, 0, 3]


def test_units_whose_write_has_failed_are_still_unknown_to_others() -> None:
    counts = LimitCounts(b"12345678")
    counts.take(WINDOW, KEYS[0], 1_000, 1)
    counts.changed()
    counts.published(is_written=True, are_new_written=True)
    counts.take(WINDOW, KEYS[0], 1_000, 60)
    counts.changed()
    counts.take(WINDOW, KEYS[0], 1_000, 60)
    counts.published(is_written=False, are_new_written=False)
    assert not counts.urgent
    counts.take(WINDOW, KEYS[0], 1_000, 1)
    assert counts.urgent


def test_usage_beyond_a_limit_is_urgent_until_others_know_that_it_is_exceeded() -> None:
    counts = LimitCounts(b"12345678")
    for units, is_urgent in ((1, False), (LIMIT, True), (1, False)):
        counts.take(WINDOW, KEYS[0], LIMIT, units, already_used=True)
        assert bool(counts.urgent) == is_urgent
        counts.changed()
        counts.published(is_written=True, are_new_written=True)


@pytest.mark.parametrize("processes", [3, 60])
def test_counts_that_may_wait_let_nothing_through_beyond_the_limit(processes: int) -> None:
    """All processes publish only urgent counts, and receive them immediately."""
    table, limit = Table(), 5_000
    some = [Process(table) for _ in range(processes)]
    for each in some:
        each.counts.take(WINDOW, KEYS[0], limit, 1)
        each.publish("written")
    for each in some:
        each.hear(len(table.log))
        each.counts.tidy(NOW_MS)
    let_through, published, goes_on = processes, 0, True
    while goes_on:
        goes_on = False
        for each in some:
            each.hear(len(table.log))
            goes_on |= (allowed := each.counts.take(WINDOW, KEYS[0], limit, 1)[0])
            let_through += allowed
            if each.counts.urgent:
                known, new = each.counts.changed(only_urgent=True)
                each.write(each.encoded(known) + each.encoded(new), "written")
                published += 1
    assert let_through == limit
    assert published < limit / 2


WORDS = st.text("ab._/é", min_size=1, max_size=5)
ENTRIES = st.lists(st.tuples(WORDS, st.text("ab.,= é", max_size=6)), min_size=1, max_size=4)


@given(WORDS, ENTRIES, st.text("ab._", max_size=4))
def test_the_text_of_a_request_leads_to_its_count(domain: str, entries: list[tuple[str, str]], rule: str) -> None:
    """The name of a rule consists of its descriptor keys and may also include values."""
    counted = [(key.encode(), value.encode()) for key, value in entries]
    name, text = f"{domain}.{entries[0][0]}{rule}", text_of_entries(counted).decode()
    assert digest_of_entries(domain.encode(), counted) in digests_of_text(name, text)


@given(st.text(), st.text())
def test_any_text_of_a_program_is_a_name_and_a_key(name: str, key: str) -> None:
    assert digest_of(name.encode(), key.encode()) in digests_of_text(name, key)


@pytest.mark.parametrize("length", [50, 10_000])
def test_no_text_takes_long(length: int) -> None:
    began = time.process_time()
    assert digests_of_text("a." * 100, "a=, " * length)
    assert time.process_time() - began < 5
