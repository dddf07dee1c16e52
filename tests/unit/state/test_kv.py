"""Tests for KV behavior that the comparison with etcd cannot cover: Rocinante's own limits, chunked reads, incremental
compaction, paging, and the revisions that a restored cluster skips."""

import threading
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from rocinante import limits
from rocinante.errors import InvalidArgument, OutOfRange, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.kv.overlay import ChangeLog
from rocinante.state.kv.revision_reader import select_range_pairs
from rocinante.state.kv.validation import check_put_request, check_range_request, check_txn_request, txn_is_readonly
from rocinante.state.kv.versions import Version, VersionChange
from tests.unit.state.harness import Driver, copy_machine, state_digest

ALL_KEYS = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


def keys_at(driver: Driver, revision: int) -> list[tuple[bytes, bytes]]:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
    return [(pair.key, pair.value) for pair in driver.machine.kv_range(request).kvs]


def nested_txn(depth: int) -> rpc_pb2.TxnRequest:
    request = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range={"key": b"a"})])
    for _ in range(depth - 1):
        request = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_txn=request)])
    return request


def test_size_and_depth_errors_name_field() -> None:
    key, value = bytes(limits.KEY_BYTES_MAX), bytes(limits.VALUE_BYTES_MAX)
    check_put_request(rpc_pb2.PutRequest(key=key, value=value), LATEST_CLUSTER_VERSION)
    check_range_request(rpc_pb2.RangeRequest(key=key, range_end=key))
    check_txn_request(nested_txn(constants.TXN_DEPTH_MAX), LATEST_CLUSTER_VERSION)
    checks: list[tuple[Callable[[], None], str]] = [
        (lambda: check_put_request(rpc_pb2.PutRequest(key=key + b"x"), LATEST_CLUSTER_VERSION), "key"),
        (lambda: check_put_request(rpc_pb2.PutRequest(key=b"a", value=value + b"x"), LATEST_CLUSTER_VERSION), "value"),
        (lambda: check_range_request(rpc_pb2.RangeRequest(key=b"a", range_end=key + b"x")), "range_end"),
        (lambda: check_range_request(rpc_pb2.RangeRequest(key=b"a", sort_order=7)), ""),  # type: ignore[arg-type]
        (lambda: check_txn_request(nested_txn(constants.TXN_DEPTH_MAX + 1), LATEST_CLUSTER_VERSION), "request_txn"),
        (
            lambda: check_txn_request(
                rpc_pb2.TxnRequest(compare=[rpc_pb2.Compare(key=key + b"x")]), LATEST_CLUSTER_VERSION
            ),
            "key",
        ),
    ]
    for check, field in checks:
        with pytest.raises(InvalidArgument) as caught:
            check()
        assert caught.value.field == field


def test_read_only_transaction_is_detected() -> None:
    put = rpc_pb2.RequestOp(request_put={"key": b"a"})
    assert txn_is_readonly(nested_txn(3))
    assert txn_is_readonly(rpc_pb2.TxnRequest())
    assert not txn_is_readonly(rpc_pb2.TxnRequest(failure=[put]))
    assert not txn_is_readonly(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_txn={"failure": [put]})]))
    with pytest.raises(InvalidArgument, match="proposed"):
        Driver().machine.kv_txn_read(rpc_pb2.TxnRequest(failure=[put]))


def test_oversized_response_is_rejected_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "RANGE_RESPONSE_BYTES_MAX", 3000)
    driver = Driver()
    for number in range(5):
        driver.put(b"%d" % number, bytes(1000))
    with pytest.raises(ResourceExhausted, match="limit"):
        driver.machine.kv_range(ALL_KEYS)
    assert len(driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"0", range_end=b"9", limit=2)).kvs) == 2
    assert len(driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"0", range_end=b"9", keys_only=True)).kvs) == 5
    before = state_digest(driver.machine)
    with pytest.raises(ResourceExhausted):
        driver.delete(b"0", b"9", prev_kv=True)
    read = rpc_pb2.RequestOp(request_range=ALL_KEYS)
    put = rpc_pb2.RequestOp(request_put={"key": b"3", "value": b"new"})
    delete = rpc_pb2.RequestOp(request_delete_range={"key": b"0"})
    with pytest.raises(ResourceExhausted):
        driver.txn(rpc_pb2.TxnRequest(success=[put, delete, read]))
    assert not driver.has_events()
    copied = copy_machine(driver.machine)
    assert driver.get(b"3") == bytes(1000)
    driver.put(b"new")
    assert driver.machine.revision == 7, "the partial transaction must be rolled back"
    assert [pair[0] for pair in key_versions(driver)] == [b"0", b"1", b"2", b"3", b"4", b"new"]
    assert copied.revision == 6
    assert before != state_digest(driver.machine)


def key_versions(driver: Driver) -> list[tuple[bytes, int]]:
    request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    return [(pair.key, pair.version) for pair in driver.machine.kv_range(request).kvs]


def test_repeated_compaction_leaves_no_garbage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Covers a sweep that the next compaction overtakes, including tombstones at exactly the compacted revision."""
    monkeypatch.setattr(constants, "KV_COMPACT_STEP_CHANGES", 2)
    driver = Driver()
    for number in range(200):
        driver.put(b"%d" % (number % 7))
        driver.delete(b"%d" % ((number + 3) % 7))
        if number % 3 == 0:
            driver.compact(driver.machine.revision - number % 2)
        assert state_digest(copy_machine(driver.machine)) == state_digest(driver.machine)
    driver.put(b"last")
    driver.compact(driver.machine.revision)
    for _ in range(400):
        driver.clock(0)
    sizes = driver.machine.sizes()
    assert sizes["kv_history"] == 1
    assert sizes["kv_bytes"] == sum(200 + len(key) for key, _ in keys_at(driver, 0))


def test_compaction_removes_versions_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if all versions belong to one key: a counter can be written a million times between two
    compactions."""
    monkeypatch.setattr(constants, "KV_COMPACT_STEP_CHANGES", 5)
    driver = Driver()
    for _ in range(500):
        driver.put(b"counter", b"value")
    version_bytes = driver.machine.sizes()["kv_bytes"] / 500
    driver.compact(driver.machine.revision)
    steps = 0
    while (size_bytes := driver.machine.sizes()["kv_bytes"]) > 300:
        driver.clock(0)
        assert size_bytes - driver.machine.sizes()["kv_bytes"] <= 20 * version_bytes
        steps += 1
    assert 20 < steps < 200
    assert driver.get(b"counter") == b"value"


def test_history_pages_contain_complete_revisions() -> None:
    driver = Driver()
    for number in range(30):
        driver.put(b"a%02d" % number)
        driver.put(b"b%02d" % number)
    driver.delete(b"a", b"b")
    seen, next_revision, pages = [], 1, 0
    while next_revision <= driver.machine.revision:
        page = driver.machine.kv_events_since(next_revision, b"a", b"b", limit=7)
        seen += [(changes.revision, len(changes.events)) for changes in page.changes]
        assert page.next_revision > next_revision
        next_revision, pages = page.next_revision, pages + 1
    assert seen == [(2 + 2 * number, 1) for number in range(30)] + [(62, 30)]
    assert pages > 5
    assert driver.machine.kv_events_since(63).changes == []
    assert driver.machine.kv_events_since(70).next_revision == 70
    single_key_changes = driver.machine.kv_events_since(1, b"b07", b"").changes
    assert [changes.revision for changes in single_key_changes] == [17]


def test_history_starts_at_compacted_revision() -> None:
    driver = Driver()
    driver.put(b"a", b"1")  # 2
    driver.put(b"a", b"2")  # 3
    driver.delete(b"a")  # 4
    driver.put(b"a", b"3")  # 5
    driver.compact(4)
    for machine in (driver.machine, copy_machine(driver.machine)):
        with pytest.raises(OutOfRange, match="compacted"):
            machine.kv_events_since(3)
        deleted, put = machine.kv_events_since(4).changes
        assert (deleted.revision, deleted.events[0].type, deleted.events[0].HasField("prev_kv")) == (4, 1, False)
        assert (put.revision, put.events[0].kv.value, put.events[0].HasField("prev_kv")) == (5, b"3", False)


def test_large_range_reads_one_revision_during_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "KV_CHUNK_KEYS", 10)
    driver = Driver()
    for number in range(300):
        driver.put(b"%03d" % number, b"same")
    stop = threading.Event()

    def write() -> None:
        iteration = 0
        while not stop.is_set():
            iteration += 1
            batch = [
                rpc_pb2.RequestOp(request_put={"key": b"%03d" % n, "value": b"%d" % iteration}) for n in (0, 150, 299)
            ]
            driver.txn(rpc_pb2.TxnRequest(success=batch))
            driver.put(b"%03d-%d" % (iteration % 300, iteration))
            driver.delete(b"%03d-%d" % (iteration % 300, iteration))
            driver.compact(driver.machine.revision)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(40):
            response = driver.machine.kv_range(ALL_KEYS)
            values = {pair.key: pair.value for pair in response.kvs}
            assert len({values[b"000"], values[b"150"], values[b"299"]}) == 1
            assert 300 <= len(values) <= 301
            assert response.count == len(values)
            assert max(pair.mod_revision for pair in response.kvs) <= response.header.revision
    finally:
        stop.set()
        writer.join()


@pytest.mark.parametrize(("key", "limit"), [(b"", 1), (b"a", 0)])
def test_invalid_events_request_is_rejected(key: bytes, limit: int) -> None:
    with pytest.raises(InvalidArgument):
        Driver().machine.kv_events_since(1, key, b"", limit)


def test_reads_see_all_keys_until_large_range_deletion_commits() -> None:
    driver = Driver()
    machine = driver.machine
    for number in range(300):
        driver.put(b"k%03d" % number)
    seen: list[int] = []

    class ReadWhileUnlocked:
        def __enter__(self) -> None:
            machine._unlocked.__enter__()
            seen.append(machine.kv_range(ALL_KEYS).count)

        def __exit__(self, *_: object) -> None:
            machine._unlocked.__exit__()

    machine._applier._writer._unlocked = ReadWhileUnlocked()
    assert driver.delete(b"k", b"l").deleted == 300
    assert (seen, machine.kv_range(ALL_KEYS).count) == ([300], 0)
    assert [event.kv.key for event in driver.events.kv[0].events] == [b"k%03d" % number for number in range(300)]  # type: ignore[union-attr]
    assert driver.delete(b"k", b"l").deleted == 0


def driver_with_history() -> Driver:
    driver = Driver()
    for number in range(5):
        driver.put(b"a", b"%d" % number)
    driver.put(b"b", b"x")
    driver.delete(b"b")
    return driver


@pytest.mark.parametrize("skip", [0, 1, 10**9])
def test_revision_bump_keeps_keys_and_compacts_history(skip: int) -> None:
    machine = driver_with_history().machine
    index, revision = machine.position.index, machine.revision
    assert machine.advance_index_and_revision(skip, skip) == (index + skip, 1)
    assert machine.revision == revision + skip
    (key,) = machine.kv_range(rpc_pb2.RangeRequest(key=b"a", range_end=b"\0")).kvs
    assert (key.value, key.version, key.mod_revision) == (b"4", 5, 6)
    if skip:
        for old in (2, revision, revision + skip - 1):
            with pytest.raises(OutOfRange, match="compacted"):
                machine.kv_events_since(old, b"a", b"")
    assert machine.kv_events_since(revision + skip + 1, b"a", b"").changes == []


def test_writes_and_watches_continue_after_skipped_revisions() -> None:
    machine = driver_with_history().machine
    machine.advance_index_and_revision(1000, 1000)
    revision = machine.revision
    driver = Driver(machine)
    assert driver.put(b"a", b"new").header.revision == revision + 1
    assert machine.position.index == 1008
    (change,) = machine.kv_events_since(revision + 1, b"a", b"").changes
    assert change.revision == revision + 1


def test_revision_bump_survives_snapshot_restore() -> None:
    machine = driver_with_history().machine
    machine.advance_index_and_revision(7, 9)
    assert state_digest(copy_machine(machine)) == state_digest(machine)


def test_revision_bump_is_rejected_while_snapshot_is_open() -> None:
    machine = driver_with_history().machine
    with machine.freeze(), pytest.raises(ValueError, match="being read"):
        machine.advance_index_and_revision(1, 1)


class NonIterableChanges(list[VersionChange]):
    """List that fails the test if it is iterated from the start."""

    def __iter__(self) -> Iterator[VersionChange]:
        raise AssertionError("iterated from the start, which takes time proportional to the history length")


def test_recent_revisions_are_read_without_full_scan() -> None:
    """The read holds the state machine lock, and a resuming watch requests a thousand revisions at a time."""
    history = ChangeLog()
    for revision in range(2, 102):
        history.extend(
            [VersionChange(b"k%d" % sub, Version(revision, sub, revision, 1, b"", 0), None) for sub in range(3)]
        )
    history._changes = NonIterableChanges(history._changes)
    revisions = list(history.iter_revisions(100, 4))
    assert [(revision, [change.version.sub for change in changes]) for revision, changes in revisions] == [
        (100, [0, 1, 2]),
        (101, [0, 1, 2]),
    ]


@pytest.mark.parametrize(
    ("target", "order", "fetch_limit"),
    [("KEY", "NONE", 11), ("KEY", "ASCEND", 11), ("KEY", "DESCEND", 0), ("MOD", "ASCEND", 0)],
)
def test_range_in_stored_order_reads_only_up_to_its_limit(target: str, order: str, fetch_limit: int) -> None:
    view = Mock(**{"read_pairs.return_value": []})
    request = rpc_pb2.RangeRequest(key=b"a", range_end=b"b", limit=10, sort_target=target, sort_order=order)
    select_range_pairs(view, request, rpc_pb2.RangeResponse())
    assert view.read_pairs.call_args.args[-1] == fetch_limit
