"""Tests for KV behavior that the comparison with etcd cannot cover: Rocinante's own limits, chunked reads, incremental
compaction, paging, and the revisions that a restored cluster skips."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from rocinante import limits
from rocinante.errors import InvalidArgument, OutOfRange, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.kv.overlay import History
from rocinante.state.kv.validation import check_put, check_range, check_txn, txn_is_readonly
from rocinante.state.kv.versions import Change, Version, add_all
from rocinante.state.versions import NEWEST
from tests.support.native_backends import both, need_compiled
from tests.unit.state.harness import Driver, copy, digest

EVERYTHING = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


def keys_at(driver: Driver, revision: int) -> list[tuple[bytes, bytes]]:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
    return [(pair.key, pair.value) for pair in driver.machine.kv_range(request).kvs]


def nested(depth: int) -> rpc_pb2.TxnRequest:
    request = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range={"key": b"a"})])
    for _ in range(depth - 1):
        request = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_txn=request)])
    return request


def test_sizes_and_depths_are_bounded_and_the_field_is_named() -> None:
    key, value = bytes(limits.KEY_BYTES_MAX), bytes(limits.VALUE_BYTES_MAX)
    check_put(rpc_pb2.PutRequest(key=key, value=value), NEWEST)
    check_range(rpc_pb2.RangeRequest(key=key, range_end=key))
    check_txn(nested(bounds.TXN_DEPTH_MAX), NEWEST)
    checks: list[tuple[Callable[[], None], str]] = [
        (lambda: check_put(rpc_pb2.PutRequest(key=key + b"x"), NEWEST), "key"),
        (lambda: check_put(rpc_pb2.PutRequest(key=b"a", value=value + b"x"), NEWEST), "value"),
        (lambda: check_range(rpc_pb2.RangeRequest(key=b"a", range_end=key + b"x")), "range_end"),
        (lambda: check_range(rpc_pb2.RangeRequest(key=b"a", sort_order=7)), ""),  # type: ignore[arg-type]
        (lambda: check_txn(nested(bounds.TXN_DEPTH_MAX + 1), NEWEST), "request_txn"),
        (lambda: check_txn(rpc_pb2.TxnRequest(compare=[rpc_pb2.Compare(key=key + b"x")]), NEWEST), "key"),
    ]
    for check, field in checks:
        with pytest.raises(InvalidArgument) as caught:
            check()
        assert caught.value.field == field


def test_a_transaction_that_only_reads_is_known_as_one() -> None:
    put = rpc_pb2.RequestOp(request_put={"key": b"a"})
    assert txn_is_readonly(nested(3))
    assert txn_is_readonly(rpc_pb2.TxnRequest())
    assert not txn_is_readonly(rpc_pb2.TxnRequest(failure=[put]))
    assert not txn_is_readonly(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_txn={"failure": [put]})]))
    with pytest.raises(InvalidArgument, match="proposed"):
        Driver().machine.kv_txn_read(rpc_pb2.TxnRequest(failure=[put]))


def test_an_answer_that_is_too_large_is_refused_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "RANGE_RESPONSE_BYTES_MAX", 3000)
    driver = Driver()
    for number in range(5):
        driver.put(b"%d" % number, bytes(1000))
    with pytest.raises(ResourceExhausted, match="limit"):
        driver.machine.kv_range(EVERYTHING)
    assert len(driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"0", range_end=b"9", limit=2)).kvs) == 2
    assert len(driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"0", range_end=b"9", keys_only=True)).kvs) == 5
    before = digest(driver.machine)
    with pytest.raises(ResourceExhausted):
        driver.delete(b"0", b"9", prev_kv=True)
    read = rpc_pb2.RequestOp(request_range=EVERYTHING)
    put = rpc_pb2.RequestOp(request_put={"key": b"3", "value": b"new"})
    delete = rpc_pb2.RequestOp(request_delete_range={"key": b"0"})
    with pytest.raises(ResourceExhausted):
        driver.txn(rpc_pb2.TxnRequest(success=[put, delete, read]))
    assert not driver.changed()
    copied = copy(driver.machine)
    assert driver.get(b"3") == bytes(1000)
    driver.put(b"new")
    assert driver.machine.revision == 7, "the partial transaction must be rolled back"
    assert [pair[0] for pair in keys_at_keys(driver)] == [b"0", b"1", b"2", b"3", b"4", b"new"]
    assert copied.revision == 6
    assert before != digest(driver.machine)


def keys_at_keys(driver: Driver) -> list[tuple[bytes, int]]:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    return [(pair.key, pair.version) for pair in driver.machine.kv_range(request).kvs]


def test_compacting_again_and_again_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Covers a sweep that the next compaction overtakes, including tombstones at exactly the compacted revision."""
    monkeypatch.setattr(bounds, "KV_COMPACT_STEP_CHANGES", 2)
    driver = Driver()
    for number in range(200):
        driver.put(b"%d" % (number % 7))
        driver.delete(b"%d" % ((number + 3) % 7))
        if number % 3 == 0:
            driver.compact(driver.machine.revision - number % 2)
        assert digest(copy(driver.machine)) == digest(driver.machine)
    driver.put(b"last")
    driver.compact(driver.machine.revision)
    for _ in range(400):
        driver.clock(0)
    sizes = driver.machine.sizes()
    assert sizes["kv_history"] == 1
    assert sizes["kv_bytes"] == sum(200 + len(key) for key, _ in keys_at(driver, 0))


def test_a_compaction_removes_a_few_versions_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if all versions belong to one key: a counter can be written a million times between two
    compactions."""
    monkeypatch.setattr(bounds, "KV_COMPACT_STEP_CHANGES", 5)
    driver = Driver()
    for _ in range(500):
        driver.put(b"counter", b"value")
    version_bytes = driver.machine.sizes()["kv_bytes"] / 500
    driver.compact(driver.machine.revision)
    steps = 0
    while (now := driver.machine.sizes()["kv_bytes"]) > 300:
        driver.clock(0)
        assert now - driver.machine.sizes()["kv_bytes"] <= 20 * version_bytes
        steps += 1
    assert 20 < steps < 200
    assert driver.get(b"counter") == b"value"


def test_history_is_paged_by_whole_revisions() -> None:
    driver = Driver()
    for number in range(30):
        driver.put(b"a%02d" % number)
        driver.put(b"b%02d" % number)
    driver.delete(b"a", b"b")
    seen, at, pages = [], 1, 0
    while at <= driver.machine.revision:
        page = driver.machine.kv_events_since(at, b"a", b"b", limit=7)
        seen += [(changes.revision, len(changes.events)) for changes in page.changes]
        assert page.next_revision > at
        at, pages = page.next_revision, pages + 1
    assert seen == [(2 + 2 * number, 1) for number in range(30)] + [(62, 30)]
    assert pages > 5
    assert driver.machine.kv_events_since(63).changes == []
    assert driver.machine.kv_events_since(70).next_revision == 70
    one = driver.machine.kv_events_since(1, b"b07", b"").changes
    assert [changes.revision for changes in one] == [17]


def test_history_after_a_compaction() -> None:
    driver = Driver()
    driver.put(b"a", b"1")  # 2
    driver.put(b"a", b"2")  # 3
    driver.delete(b"a")  # 4
    driver.put(b"a", b"3")  # 5
    driver.compact(4)
    for machine in (driver.machine, copy(driver.machine)):
        with pytest.raises(OutOfRange, match="compacted"):
            machine.kv_events_since(3)
        deleted, put = machine.kv_events_since(4).changes
        assert (deleted.revision, deleted.events[0].type, deleted.events[0].HasField("prev_kv")) == (4, 1, False)
        assert (put.revision, put.events[0].kv.value, put.events[0].HasField("prev_kv")) == (5, b"3", False)


def test_a_large_range_is_read_at_one_revision_while_writes_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "KV_PIECE_KEYS", 10)
    driver = Driver()
    for number in range(300):
        driver.put(b"%03d" % number, b"same")
    stop = threading.Event()

    def write() -> None:
        turn = 0
        while not stop.is_set():
            turn += 1
            batch = [rpc_pb2.RequestOp(request_put={"key": b"%03d" % n, "value": b"%d" % turn}) for n in (0, 150, 299)]
            driver.txn(rpc_pb2.TxnRequest(success=batch))
            driver.put(b"%03d-%d" % (turn % 300, turn))
            driver.delete(b"%03d-%d" % (turn % 300, turn))
            driver.compact(driver.machine.revision)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(40):
            response = driver.machine.kv_range(EVERYTHING)
            values = {pair.key: pair.value for pair in response.kvs}
            assert len({values[b"000"], values[b"150"], values[b"299"]}) == 1
            assert 300 <= len(values) <= 301
            assert response.count == len(values)
            assert max(pair.mod_revision for pair in response.kvs) <= response.header.revision
    finally:
        stop.set()
        writer.join()


@pytest.mark.parametrize(("key", "limit"), [(b"", 1), (b"a", 0)])
def test_a_bad_request_for_events_is_refused(key: bytes, limit: int) -> None:
    with pytest.raises(InvalidArgument):
        Driver().machine.kv_events_since(1, key, b"", limit)


def test_a_large_deletion_lets_others_read_while_it_is_prepared() -> None:
    driver = Driver()
    machine = driver.machine
    for number in range(300):
        driver.put(b"k%03d" % number)
    seen: list[int] = []

    class Looking:
        def __enter__(self) -> None:
            machine._aside.__enter__()
            seen.append(machine.kv_range(EVERYTHING).count)

        def __exit__(self, *_: object) -> None:
            machine._aside.__exit__()

    machine._applier._writer._aside = Looking()
    assert driver.delete(b"k", b"l").deleted == 300
    assert (seen, machine.kv_range(EVERYTHING).count) == ([300], 0)
    assert [event.kv.key for event in driver.events.kv[0].events] == [b"k%03d" % number for number in range(300)]  # type: ignore[union-attr]
    assert driver.delete(b"k", b"l").deleted == 0


@pytest.mark.parametrize("answer", [rpc_pb2.RangeResponse, rpc_pb2.DeleteRangeResponse])
@pytest.mark.parametrize("keys_only", [False, True])
def test_both_ways_to_encode_make_the_same_answer(answer: type[rpc_pb2.RangeResponse], keys_only: bool) -> None:
    
    numbers = (1, 127, 128, 1 << 40)
    pairs = [
        (key, Version(number, 3, number, number, value, lease))
        for key in (b"a", bytes(200))
        for number in numbers
        for value in (b"", b"value", bytes(40_000))
        for lease in (0, 7, -7)
    ]

    def made() -> Any:
        message = answer(header={"revision": 5})
        add_all(message, pairs, keys_only=keys_only)
        return message

    need_compiled()
    assert both(made).ByteSize() > len(pairs)


def filled() -> Driver:
    driver = Driver()
    for number in range(5):
        driver.put(b"a", b"%d" % number)
    driver.put(b"b", b"x")
    driver.delete(b"b")
    return driver


@pytest.mark.parametrize("skip", [0, 1, 10**9])
def test_where_numbers_were_left_out_keys_stay_and_history_is_gone(skip: int) -> None:
    machine = filled().machine
    index, revision = machine.position.index, machine.revision
    assert machine.skip(skip, skip) == (index + skip, 1)
    assert machine.revision == revision + skip
    (key,) = machine.kv_range(rpc_pb2.RangeRequest(key=b"a", range_end=b"\0")).kvs
    assert (key.value, key.version, key.mod_revision) == (b"4", 5, 6)
    if skip:
        for old in (2, revision, revision + skip - 1):
            with pytest.raises(OutOfRange, match="compacted"):
                machine.kv_events_since(old, b"a", b"")
    assert machine.kv_events_since(revision + skip + 1, b"a", b"").changes == []


def test_what_is_written_next_is_numbered_behind_the_gap_and_watched_from_there() -> None:
    machine = filled().machine
    machine.skip(1000, 1000)
    revision = machine.revision
    again = Driver(machine)
    assert again.put(b"a", b"new").header.revision == revision + 1
    assert machine.position.index == 1008
    (change,) = machine.kv_events_since(revision + 1, b"a", b"").changes
    assert change.revision == revision + 1


def test_a_state_that_left_out_numbers_is_the_same_after_a_snapshot() -> None:
    machine = filled().machine
    machine.skip(7, 9)
    assert digest(copy(machine)) == digest(machine)


def test_no_numbers_are_left_out_while_somebody_reads_an_older_revision() -> None:
    machine = filled().machine
    with machine.freeze(), pytest.raises(ValueError, match="being read"):
        machine.skip(1, 1)


class Changes(list[Change]):
    """List that fails the test if it is iterated from the start."""

    def __iter__(self) -> Iterator[Change]:
        raise AssertionError("iterated from the start, which takes time proportional to the history length")


def test_the_newest_revisions_are_found_without_the_older_ones() -> None:
    """The read holds the state machine lock, and a resuming watch requests a thousand revisions at a time."""
    history = History()
    for revision in range(2, 102):
        history.extend([Change(b"k%d" % sub, Version(revision, sub, revision, 1, b"", 0), None) for sub in range(3)])
    history._changes = Changes(history._changes)
    found = list(history.by_revision(100, 4))
    assert [(revision, [change.version.sub for change in changes]) for revision, changes in found] == [
        (100, [0, 1, 2]),
        (101, [0, 1, 2]),
    ]
