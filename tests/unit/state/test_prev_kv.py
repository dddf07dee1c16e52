"""Tests that the previous values of a large deletion, which are read outside the state machine, match those that it
would have read."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from random import Random

import pytest

from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state import bounds
from rocinante.state.kv import mvcc
from rocinante.state.kv.backend import Keys
from rocinante.state.kv.prev_kv import Answer, Write, lacks_values, with_values, without_values
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryStores
from tests.unit.state.harness import Driver, copy, digest
from tests.unit.state.requests import KINDS, Requests
from tests.unit.state.two_stores import begun

KEYS = 40
NAMES = [b"%02d" % number for number in range(KEYS)]
NEAR = pytest.mark.parametrize("cache_bytes", [None, 0, 3000, 1_000_000])
"""Cache size of an on-disk key store, in bytes. None selects an in-memory store."""


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("KV_CHUNK_KEYS", 3), ("KV_BLOCK_KEYS", 4), ("KV_DELETE_STEP_KEYS", 5)):
        monkeypatch.setattr(bounds, name, value)
    monkeypatch.setattr(bounds, "KV_VALUES_AT_ONCE_KEYS", 2)
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 4)
    monkeypatch.setattr(mvcc, "_LITTLE", 5)


def machine_with(cache_bytes: int | None) -> StateMachine:
    return StateMachine() if cache_bytes is None else begun(DiskSource(MemoryStores(), cache_bytes))


class Deletions(Requests):
    """Request generator whose deletions cover ranges and usually set `prev_kv`."""

    def delete(self) -> rpc_pb2.DeleteRangeRequest:
        some = self._random
        start, end = sorted(some.sample(NAMES, 2))
        return rpc_pb2.DeleteRangeRequest(
            key=start, range_end=some.choice((end, end, b"\0")), prev_kv=some.random() < 0.8
        )


def carry_out(driver: Driver, request: Write) -> Answer:
    made = driver.do(KINDS[type(request)], request.SerializeToString())
    assert isinstance(made, rpc_pb2.DeleteRangeResponse | rpc_pb2.TxnResponse)
    return made


@NEAR
@pytest.mark.parametrize("is_txn", [False, True])
def test_the_values_are_those_that_the_state_machine_would_have_read(cache_bytes: int | None, *, is_txn: bool) -> None:
    random = Random(f"{cache_bytes} {is_txn}")
    requests = Deletions(random, NAMES, NAMES)
    plain, other = Driver(), Driver(machine_with(cache_bytes))
    beside = again = 0
    for _ in range(400):
        request, machine = requests.txn() if is_txn else requests.delete(), other.machine
        is_large = machine.kv_deletes_many(request)
        with closing(machine.kv_deleted(request)) as deleted:
            asked = request
            with suppress(InvalidArgument):  # the state machine rejects it too
                asked = without_values(request) if is_large and deleted.look() else request
            for _ in range(random.choice((0, 3, 20))):
                name, value = random.choice(NAMES), random.randbytes(random.choice((0, 30)))
                for driver in (plain, other):
                    driver.put(name, value)
                if (keys := machine.stored_keys) is not None and random.random() < 0.5:
                    keys.backlog.write_some()
                if random.random() < 0.3:
                    machine.delete_some()
            if random.random() < 0.3 and machine.revision > machine.compacted_revision:
                for driver in (plain, other):
                    driver.compact(machine.revision)
            try:
                expected = carry_out(plain, request).SerializeToString()
            except RocinanteError as refusal:
                with pytest.raises(type(refusal)):
                    carry_out(other, asked)
                continue
            answer = carry_out(other, asked)
            if not lacks_values(request, answer):
                assert answer.SerializeToString() == expected
                continue
            beside += 1
            assert with_values(answer, deleted.values(answer)) == expected
        for _ in range(random.choice((0, 1, 5))):
            machine.delete_some()
        name = random.choice(NAMES)
        for driver in (plain, other):
            driver.put(name, b"later")
        with closing(machine.kv_deleted(request)) as retry:  # a retry gets the same outcome
            again += 1
            assert with_values(answer, retry.values(answer)) == expected
    assert beside == again > 20
    assert not other.machine._state.store.pins
    assert digest(plain.machine) == digest(other.machine)


def filled(cache_bytes: int | None, keys: int = KEYS) -> Driver:
    driver = Driver(machine_with(cache_bytes))
    for number in range(keys):
        driver.put(b"%02d" % number, bytes(100))
    return driver


EVERYTHING = rpc_pb2.DeleteRangeRequest(key=b"0", range_end=b"\0", prev_kv=True)


@NEAR
def test_a_retry_reads_them_after_a_restart_but_not_after_a_compaction(cache_bytes: int | None) -> None:
    driver = filled(cache_bytes)
    answer = carry_out(driver, without_values(EVERYTHING))
    assert isinstance(answer, rpc_pb2.DeleteRangeResponse)
    for machine in (driver.machine, copy(driver.machine)):
        with closing(machine.kv_deleted(EVERYTHING)) as deleted:
            found = rpc_pb2.DeleteRangeResponse.FromString(with_values(answer, deleted.values(answer)))
        assert len(found.prev_kvs) == found.deleted == KEYS
    driver.compact(driver.machine.revision)
    with closing(driver.machine.kv_deleted(EVERYTHING)) as deleted, pytest.raises(OutcomeUnknown):
        deleted.values(answer)


@NEAR
def test_values_that_do_not_fit_into_an_answer_are_refused(monkeypatch: pytest.MonkeyPatch, cache_bytes: int | None) -> None:
    driver = filled(cache_bytes)
    with closing(driver.machine.kv_deleted(EVERYTHING)) as deleted:
        assert deleted.look()
        monkeypatch.setattr(bounds, "RANGE_RESPONSE_BYTES_MAX", 1000)
        driver.put(b"00", b"others")
        with pytest.raises(OutcomeUnknown):  # the values have become too large since the first read
            deleted.values(carry_out(driver, without_values(EVERYTHING)))
    driver = filled(cache_bytes)
    with closing(driver.machine.kv_deleted(EVERYTHING)) as deleted, pytest.raises(ResourceExhausted):
        deleted.look()


@NEAR
def test_no_entry_and_no_step_looks_at_many_keys(monkeypatch: pytest.MonkeyPatch, cache_bytes: int | None) -> None:
    """This bounds how long a writer waits, however many keys are deleted."""
    driver = filled(cache_bytes, 90)
    looked_at = 0

    def counted(real: Callable[..., object], size: Callable[[object], int]) -> Callable[..., object]:
        def count(*arguments: object, **more: object) -> object:
            nonlocal looked_at
            found = real(*arguments, **more)
            looked_at += size(found)
            return found

        return count

    monkeypatch.setattr(Keys, "piece", counted(Keys.piece, lambda found: len(found[0])))  # type: ignore[index]
    monkeypatch.setattr(Keys, "newest_all", counted(Keys.newest_all, len))  # type: ignore[arg-type]
    carry_out(driver, without_values(EVERYTHING))
    most, steps = looked_at, 0
    while driver.machine.is_deleting:
        looked_at = 0
        driver.machine.delete_some()
        most, steps = max(most, looked_at), steps + 1
        driver.put(b"other")
    assert steps > 3
    assert most <= 2 * (bounds.KV_BLOCK_KEYS + bounds.KV_DELETE_STEP_KEYS)
