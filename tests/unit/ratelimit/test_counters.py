"""Tests of rate limit counters: processes count locally and publish through a table that loses, delays and duplicates
writes.

Also tests that the displayed text of a limited key can be mapped back to its counter."""

import time
from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.ratelimit import (
    LimitCounts,
    compute_key_digest,
    constants,
    find_digests_for_text,
    get_window_end_ms,
    get_window_id,
)
from rocinante.ratelimit.counter_encoding import (
    CLEAR_MARKER_IDENTITY,
    compute_descriptor_digest,
    encode_count,
    format_descriptor,
    make_entry_key,
    split_entry_key,
)
from rocinante.ratelimit.counters import DirtyCounts, EncodedCountBatch

NOW_MS = 1_800_000_000_000
WINDOW = get_window_id(60, NOW_MS)
KEYS = [compute_key_digest(b"login", key) for key in (b"ann", b"bob", b"\xff" * 5000)]
LIMIT = 10


def test_window_ends_when_next_one_starts() -> None:
    for length_s in (1, 60, 3600, 86_400, 365 * 86_400):
        window = get_window_id(length_s, NOW_MS)
        assert NOW_MS < get_window_end_ms(window) <= NOW_MS + length_s * 1000
        assert get_window_id(length_s, get_window_end_ms(window) - 1) == window
        assert get_window_id(length_s, get_window_end_ms(window)) == window + 1


def test_digest_differs_for_name_key_pairs_with_same_concatenation() -> None:
    pairs = [(b"a", b"bc"), (b"ab", b"c"), (b"abc", b""), (b"", b"abc"), (b"1:a", b""), (b"", b"1:a")]
    assert len({compute_key_digest(*pair) for pair in pairs}) == len(pairs)


class SimulatedProcess:
    """A rate-limiting process. It publishes to the table's log, which it has read up to `log_position`."""

    start_count = 0

    def __init__(self, table: FakeTable) -> None:
        SimulatedProcess.start_count += 1
        self.table = table
        self.counts = LimitCounts(SimulatedProcess.start_count.to_bytes(8))
        self.admitted: Counter[bytes] = Counter()
        self.published_units: Counter[bytes] = Counter()
        """The part of `admitted` that has been written to the table."""
        self.log_position = 0
        self.reload()

    def publish(self, outcome: str) -> None:
        """Publishes the changed counts with a simulated outcome.

        - "written": the write succeeds.
        - "lost": nothing is written.
        - "full": only existing entries are updated.
        - "unknown": the write succeeds, but its response is lost.
        """
        existing, new = map(self.encode, self.counts.begin_publish())
        self.write(existing if outcome == "full" else existing + new, outcome)

    def encode(self, dirty: DirtyCounts) -> list[EncodedCountBatch]:
        return list(self.counts.encode_batches(dirty, NOW_MS, entries_max=2))

    def write(self, batches: list[EncodedCountBatch], outcome: str) -> None:
        if outcome != "lost":
            for batch in batches:
                if outcome == "full":
                    assert self.table.entries.keys() >= set(batch.keys), "a full table accepts no new keys"
                self.table.write(batch.keys, batch.data)
                for _, digest, _ in map(split_entry_key, batch.keys):
                    self.published_units[digest] = self.admitted[digest]
        self.counts.finish_publish(is_written=outcome in ("written", "full"), are_new_written=outcome == "written")

    def receive(self, max_batches: int) -> None:
        for keys, data in self.table.log[self.log_position : self.log_position + max_batches]:
            self.counts.reconcile(self.counts.remote_counts.apply_entries(keys, data, NOW_MS))
            self.log_position += 1

    def reload(self) -> None:
        """Reads the entire table, as after a lost connection."""
        others = self.counts.create_remote_counts()
        own_counts = others.apply_entries(list(self.table.entries), list(self.table.entries.values()), NOW_MS)
        self.counts.replace_remote_counts(others)
        self.log_position = len(self.table.log)
        self.counts.reconcile(
            self.counts.find_mismatches({(window, digest): count for window, digest, count in own_counts})
        )


class FakeTable:
    def __init__(self) -> None:
        self.entries: dict[bytes, bytes] = {}
        self.log: list[tuple[list[bytes], list[bytes]]] = []

    def write(self, keys: list[bytes], data: list[bytes]) -> None:
        self.log.append((keys, data))
        self.entries.update(zip(keys, data, strict=True))

    def execute_step(self, processes: list[SimulatedProcess], step: str, number: int, *args: Any) -> None:
        """Executes one step from `STEPS`. "take" steps are left to the caller."""
        if step == "publish":
            processes[number].publish(args[0])
        elif step == "receive":
            processes[number].receive(args[0])
        elif step == "reload":
            processes[number].reload()
        elif step == "restart":
            processes[number] = SimulatedProcess(self)

    def converge(self, processes: list[SimulatedProcess]) -> None:
        """Makes all processes publish and receive until each has all counts."""
        for _ in range(2):  # a lost response causes one more write
            for process in processes:
                process.publish("written")
            for process in processes:
                process.receive(len(self.log))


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


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(STEPS)
def test_each_hit_is_counted_exactly_once(steps: Steps) -> None:
    table = FakeTable()
    processes = [SimulatedProcess(table) for _ in range(3)]
    exited_units: Counter[bytes] = Counter()
    """Units published by processes that have since exited."""
    for step, number, *args in steps:
        process = processes[number]
        total_admitted = sum((member.admitted for member in processes), Counter(exited_units))
        if step == "take":
            key, units, already_used = KEYS[args[0]], args[1], args[2]
            allowed, _ = process.counts.take(WINDOW, key, LIMIT, units, already_used)
            if allowed or already_used:
                process.admitted[key] += units
            if not allowed:
                assert total_admitted[key] + units > LIMIT, "rejected below the limit"
        elif step == "restart":
            exited_units += process.published_units
        table.execute_step(processes, step, number, *args)
    table.converge(processes)
    total_admitted = sum((member.admitted for member in processes), Counter(exited_units))
    for process in processes:
        assert not process.counts.unpublished_key_count
        for key in KEYS:
            assert process.counts.take(WINDOW, key, LIMIT, 0)[1] == total_admitted[key]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(STEPS, STEPS, PROCESS, PROCESS)
def test_counter_reset_reaches_all_processes_despite_in_flight_writes(
    before: Steps, after: Steps, clearer: int, writer: int
) -> None:
    """Units that a process counted before it received the clear do not reappear, even if a write was in flight."""
    table = FakeTable()
    processes = [SimulatedProcess(table) for _ in range(3)]
    for step, number, *args in before:
        processes[number].counts.take(WINDOW, KEYS[0], LIMIT, 1)
        table.execute_step(processes, step, number, *args)
    delayed = [batch for dirty in processes[writer].counts.begin_publish() for batch in processes[writer].encode(dirty)]
    clears = processes[clearer].counts.remote_counts.get_clear_count(WINDOW, KEYS[0]) + 1
    table.write([make_entry_key(WINDOW, KEYS[0], CLEAR_MARKER_IDENTITY)], [encode_count(0, clears)])
    processes[writer].write(delayed, "written")
    for step, number, *args in after:
        table.execute_step(processes, step, number, *args)
    table.converge(processes)
    assert [member.counts.take(WINDOW, KEYS[0], LIMIT, 0)[1] for member in processes] == [0, 0, 0]
    assert processes[1].counts.take(WINDOW, KEYS[0], LIMIT, 7) == (True, 7)
    table.converge(processes)
    assert [member.counts.take(WINDOW, KEYS[0], LIMIT, 0)[1] for member in (*processes, SimulatedProcess(table))] == [
        7
    ] * 4


def test_refund_never_takes_counter_below_zero() -> None:
    table = FakeTable()
    one, other = SimulatedProcess(table), SimulatedProcess(table)
    assert one.counts.take(WINDOW, KEYS[0], LIMIT, 8) == (True, 8)
    assert one.counts.take(WINDOW, KEYS[0], LIMIT, 3) == (False, 8)
    one.publish("written")
    other.receive(9)
    assert other.counts.refund(WINDOW, KEYS[0], 3) == (3, 5), "units taken by another process must be refundable"
    assert other.counts.refund(WINDOW, KEYS[0], 100) == (5, 0)
    assert other.counts.refund(WINDOW, KEYS[0], 1) == (0, 0)
    assert other.counts.refund(WINDOW, KEYS[1], 1) == (0, 0)
    other.publish("written")
    one.receive(9)
    assert one.counts.take(WINDOW, KEYS[0], LIMIT, 10) == (True, 10)
    third = SimulatedProcess(table)
    assert third.counts.take(WINDOW, KEYS[0], LIMIT, 0) == (True, 0), "unpublished units must not be visible"
    one.publish("written")
    third.receive(9)
    assert third.counts.take(WINDOW, KEYS[0], LIMIT, 1) == (False, 10)


def test_usage_reported_after_the_fact_is_counted_beyond_limit() -> None:
    counts = LimitCounts(b"12345678")
    assert counts.take(WINDOW, KEYS[0], LIMIT, 8, already_used=True) == (True, 8)
    assert counts.take(WINDOW, KEYS[0], LIMIT, 8, already_used=True) == (False, 16)
    assert counts.take(WINDOW, KEYS[0], LIMIT, 0) == (False, 16)
    for _ in range(3):  # Envoy may report values this large
        assert not counts.take(WINDOW, KEYS[1], LIMIT, 2**64 - 1, already_used=True)[0]
    (batch,) = counts.encode_batches(counts.begin_publish()[1], NOW_MS, entries_max=9)
    other = LimitCounts(b"another1")
    other.remote_counts.apply_entries(batch.keys, batch.data, NOW_MS)
    assert other.take(WINDOW, KEYS[1], constants.LIMIT_MAX, 1)[0] is False


def test_forked_child_does_not_double_count_parent_usage() -> None:
    table = FakeTable()
    parent = SimulatedProcess(table)
    parent.counts.take(WINDOW, KEYS[0], LIMIT, 6)
    child = parent.counts.copy_for_forked_child(b"child678")
    assert child.take(WINDOW, KEYS[0], LIMIT, 0) == (True, 6)
    parent.publish("written")
    child.remote_counts.apply_entries(*table.log[0], NOW_MS)
    assert child.take(WINDOW, KEYS[0], LIMIT, 4) == (True, 10)
    assert child.take(WINDOW, KEYS[0], LIMIT, 1) == (False, 10)


def test_counters_of_different_time_windows_share_write_batches() -> None:
    counts = LimitCounts(b"12345678")
    for length_s in (60, 3_600, 86_400):
        for key in KEYS:
            counts.take(get_window_id(length_s, NOW_MS), key, LIMIT, 1)
    batches = list(counts.encode_batches(counts.begin_publish()[1], NOW_MS, entries_max=4))
    assert [len(batch.keys) for batch in batches] == [4, 4, 1]
    for batch in batches:
        assert len(batch.keys) == len(batch.data) == len(batch.ttl_ms)
    assert len({key for batch in batches for key in batch.keys}) == 9


def test_key_count_is_bounded_and_windows_expire() -> None:
    counts = LimitCounts(b"12345678", keys_max=100)
    for number in range(150):
        assert counts.take(WINDOW, compute_key_digest(b"", b"%d" % number), 1, 1)[0]
        if number == 99:
            counts.expire_windows(NOW_MS)
    assert counts.key_count == 100
    assert counts.uncounted_units == 50
    assert not counts.take(WINDOW, compute_key_digest(b"", b"7"), 1, 1)[0], "tracked keys must still be limited"
    counts.expire_windows(get_window_end_ms(WINDOW) + constants.WINDOW_RETENTION_MS)
    assert counts.key_count == counts.unpublished_key_count == 0
    assert not counts.free_expired_shards()
    assert counts.take(WINDOW + 1, compute_key_digest(b"", b"149"), 1, 1) == (True, 1)


def test_expired_windows_are_freed_incrementally() -> None:
    """One call per batch must be enough, even with per-second limits."""
    counts = LimitCounts(b"12345678")
    for second in range(100):
        for number in range(10):
            counts.take(get_window_id(1, NOW_MS) + second, compute_key_digest(b"", b"%d" % number), 1, 1)
    counts.expire_windows(NOW_MS + 200_000)
    assert not counts.free_expired_shards()
    for number in range(25_000):
        counts.take(WINDOW, compute_key_digest(b"", b"%d" % number), 1, 1)
    counts.expire_windows(get_window_end_ms(WINDOW) + constants.WINDOW_RETENTION_MS)
    assert [counts.free_expired_shards() for _ in range(3)] == [True, True, False]


def test_cleared_entries_count_from_zero() -> None:
    table = FakeTable()
    one, other = SimulatedProcess(table), SimulatedProcess(table)
    one.counts.take(WINDOW, KEYS[0], LIMIT, 10)
    one.publish("written")
    other.receive(9)
    cleared = list(table.entries)
    for process in (one, other):
        process.counts.clear(cleared)
        process.counts.remote_counts.clear(cleared)
        assert process.counts.take(WINDOW, KEYS[0], LIMIT, 0) == (True, 0)


@pytest.mark.parametrize("clear_all", [True, False])
@pytest.mark.parametrize("reloads", [True, False])
def test_counter_reset_eventually_discards_in_flight_count(clear_all: bool, reloads: bool) -> None:
    table = FakeTable()
    one, other = SimulatedProcess(table), SimulatedProcess(table)
    one.counts.take(WINDOW, KEYS[0], LIMIT, 10)
    in_flight = list(one.counts.encode_batches(one.counts.begin_publish()[1], NOW_MS, entries_max=9))
    for process in (one, other):
        process.counts.clear(None if clear_all else in_flight[0].keys)
    one.write(in_flight, "written")
    other.receive(9)
    assert other.counts.take(WINDOW, KEYS[0], LIMIT, 0)[1] == 10
    if reloads:
        one.reload()
    else:
        one.receive(9)
    one.publish("written")
    other.receive(9)
    assert other.counts.take(WINDOW, KEYS[0], LIMIT, 10) == (True, 10)


def test_remote_counts_survive_reload_when_key_table_is_full() -> None:
    counts, digests = (
        LimitCounts(b"12345678", keys_max=3),
        [compute_key_digest(b"", b"%d" % number) for number in range(6)],
    )
    keys, data = [make_entry_key(WINDOW, digest, b"another1") for digest in digests], [encode_count(10, 0)] * 6
    for _ in range(2):
        others = counts.create_remote_counts()
        for at in range(6):  # one batch per key
            others.apply_entries(keys[at : at + 1], data[at : at + 1], NOW_MS)
        counts.replace_remote_counts(others)
        counts.expire_windows(NOW_MS)
        allowed = [counts.take(WINDOW, digest, LIMIT, 1)[0] for digest in digests]
        assert allowed == [False] * 3 + [True] * 3, "keys beyond the capacity must pass uncounted"
    assert counts.uncounted_units == 6


def test_malformed_entry_does_not_hide_valid_ones() -> None:
    counts = LimitCounts(b"12345678")
    keys = [make_entry_key(WINDOW, digest, b"another1") for digest in KEYS]
    counts.remote_counts.apply_entries(keys, [encode_count(1, 0), b"\xff\xff\xff", encode_count(3, 0)], NOW_MS)
    assert [counts.take(WINDOW, digest, LIMIT, 0)[1] for digest in KEYS] == [1, 0, 3]


def test_usage_from_failed_write_counts_toward_publish_threshold() -> None:
    counts = LimitCounts(b"12345678")
    counts.take(WINDOW, KEYS[0], 1_000, 1)
    counts.begin_publish()
    counts.finish_publish(is_written=True, are_new_written=True)
    counts.take(WINDOW, KEYS[0], 1_000, 60)
    counts.begin_publish()
    counts.take(WINDOW, KEYS[0], 1_000, 60)
    counts.finish_publish(is_written=False, are_new_written=False)
    assert not counts.urgent
    counts.take(WINDOW, KEYS[0], 1_000, 1)
    assert counts.urgent


def test_exceeding_limit_requests_immediate_publish_once() -> None:
    counts = LimitCounts(b"12345678")
    for units, is_urgent in ((1, False), (LIMIT, True), (1, False)):
        counts.take(WINDOW, KEYS[0], LIMIT, units, already_used=True)
        assert bool(counts.urgent) == is_urgent
        counts.begin_publish()
        counts.finish_publish(is_written=True, are_new_written=True)


@pytest.mark.parametrize("processes", [3, 60])
def test_deferred_publishing_never_exceeds_limit(processes: int) -> None:
    """All processes publish only urgent counts, and receive them immediately."""
    table, limit = FakeTable(), 5_000
    members = [SimulatedProcess(table) for _ in range(processes)]
    for member in members:
        member.counts.take(WINDOW, KEYS[0], limit, 1)
        member.publish("written")
    for member in members:
        member.receive(len(table.log))
        member.counts.expire_windows(NOW_MS)
    admitted, published, any_allowed = processes, 0, True
    while any_allowed:
        any_allowed = False
        for member in members:
            member.receive(len(table.log))
            any_allowed |= (allowed := member.counts.take(WINDOW, KEYS[0], limit, 1)[0])
            admitted += allowed
            if member.counts.urgent:
                existing, new = member.counts.begin_publish(only_urgent=True)
                member.write(member.encode(existing) + member.encode(new), "written")
                published += 1
    assert admitted == limit
    assert published < limit / 2


WORDS = st.text("ab._/é", min_size=1, max_size=5)
ENTRIES = st.lists(st.tuples(WORDS, st.text("ab.,= é", max_size=6)), min_size=1, max_size=4)


@given(WORDS, ENTRIES, st.text("ab._", max_size=4))
def test_counter_key_is_found_from_formatted_envoy_descriptor(
    domain: str, entries: list[tuple[str, str]], rule: str
) -> None:
    """The name of a rule consists of its descriptor keys and may also include values."""
    counted = [(key.encode(), value.encode()) for key, value in entries]
    name, text = f"{domain}.{entries[0][0]}{rule}", format_descriptor(counted).decode()
    assert compute_descriptor_digest(domain.encode(), counted) in find_digests_for_text(name, text)


@given(st.text(), st.text())
def test_counter_key_is_found_from_any_limit_name_and_key(name: str, key: str) -> None:
    assert compute_key_digest(name.encode(), key.encode()) in find_digests_for_text(name, key)


@pytest.mark.parametrize("length", [50, 10_000])
def test_counter_key_lookup_time_is_bounded_for_ambiguous_input(length: int) -> None:
    start_s = time.process_time()
    assert find_digests_for_text("a." * 100, "a=, " * length)
    assert time.process_time() - start_s < 5
