"""Tests that the previous values of a large deletion, which are read outside the state machine, match those that it
would have read."""

from collections.abc import Callable
from contextlib import closing, suppress
from random import Random

import pytest

from rocinante.errors import InvalidArgument, OutcomeUnknown, ResourceExhausted, RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state import constants
from rocinante.state.kv import mvcc
from rocinante.state.kv.backend import KeyBackend
from rocinante.state.kv.prev_kv import (
    DeletingRequest,
    DeletingResponse,
    encode_with_prev_kvs,
    is_missing_prev_kv,
    strip_range_prev_kv,
)
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryKeyStoreManager
from tests.unit.state.harness import Driver, copy_machine, state_digest
from tests.unit.state.requests import KINDS, RequestGenerator
from tests.unit.state.two_stores import new_disk_machine

KEY_COUNT = 40
NAMES = [b"%02d" % number for number in range(KEY_COUNT)]
EACH_STORE = pytest.mark.parametrize("cache_bytes", [None, 0, 3000, 1_000_000])
"""Cache size of an on-disk key store, in bytes. None selects an in-memory store."""


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("KV_CHUNK_KEYS", 3), ("KV_BLOCK_KEYS", 4), ("KV_DELETE_STEP_KEYS", 5)):
        monkeypatch.setattr(constants, name, value)
    monkeypatch.setattr(constants, "KV_SYNC_PREV_KV_KEYS_MAX", 2)
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 4)
    monkeypatch.setattr(mvcc, "_DELETE_STEP_KEYS_MIN", 5)


def new_machine(cache_bytes: int | None) -> StateMachine:
    return (
        StateMachine()
        if cache_bytes is None
        else new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), cache_bytes))
    )


class RangeDeletionGenerator(RequestGenerator):
    """Request generator whose deletions cover ranges and usually set `prev_kv`."""

    def delete(self) -> rpc_pb2.DeleteRangeRequest:
        rng = self._random
        start, end = sorted(rng.sample(NAMES, 2))
        return rpc_pb2.DeleteRangeRequest(
            key=start, range_end=rng.choice((end, end, b"\0")), prev_kv=rng.random() < 0.8
        )


def execute(driver: Driver, request: DeletingRequest) -> DeletingResponse:
    response = driver.do(KINDS[type(request)], request.SerializeToString())
    assert isinstance(response, rpc_pb2.DeleteRangeResponse | rpc_pb2.TxnResponse)
    return response


@pytest.mark.slow
@EACH_STORE
@pytest.mark.parametrize("is_txn", [False, True])
def test_prev_kvs_match_state_machine_result(cache_bytes: int | None, *, is_txn: bool) -> None:
    random = Random(f"{cache_bytes} {is_txn}")
    requests = RangeDeletionGenerator(random, NAMES, NAMES)
    reference, other = Driver(), Driver(new_machine(cache_bytes))
    external_reads = retries = 0
    for _ in range(400):
        request, machine = requests.txn() if is_txn else requests.delete(), other.machine
        is_large = machine.kv_has_large_prev_kvs(request)
        with closing(machine.kv_deleted_values(request)) as deleted:
            proposed = request
            with suppress(InvalidArgument):  # the state machine rejects it too
                proposed = strip_range_prev_kv(request) if is_large and deleted.read_before_write() else request
            for _ in range(random.choice((0, 3, 20))):
                name, value = random.choice(NAMES), random.randbytes(random.choice((0, 30)))
                for driver in (reference, other):
                    driver.put(name, value)
                if (keys := machine.disk_keys) is not None and random.random() < 0.5:
                    keys.flush_queue.flush_step()
                if random.random() < 0.3:
                    machine.run_deletion_step()
            if random.random() < 0.3 and machine.revision > machine.compacted_revision:
                for driver in (reference, other):
                    driver.compact(machine.revision)
            try:
                expected = execute(reference, request).SerializeToString()
            except RocinanteError as error:
                with pytest.raises(type(error)):
                    execute(other, proposed)
                continue
            response = execute(other, proposed)
            if not is_missing_prev_kv(request, response):
                assert response.SerializeToString() == expected
                continue
            external_reads += 1
            assert encode_with_prev_kvs(response, deleted.get_encoded_prev_kvs(response)) == expected
        for _ in range(random.choice((0, 1, 5))):
            machine.run_deletion_step()
        name = random.choice(NAMES)
        for driver in (reference, other):
            driver.put(name, b"later")
        with closing(machine.kv_deleted_values(request)) as retry:  # a retry gets the same outcome
            retries += 1
            assert encode_with_prev_kvs(response, retry.get_encoded_prev_kvs(response)) == expected
    assert external_reads == retries > 20
    assert not other.machine._state.store.pins
    assert state_digest(reference.machine) == state_digest(other.machine)


def driver_with_keys(cache_bytes: int | None, keys: int = KEY_COUNT) -> Driver:
    driver = Driver(new_machine(cache_bytes))
    for number in range(keys):
        driver.put(b"%02d" % number, bytes(100))
    return driver


DELETE_ALL = rpc_pb2.DeleteRangeRequest(key=b"0", range_end=b"\0", prev_kv=True)


@EACH_STORE
def test_retry_reads_prev_kvs_until_compaction(cache_bytes: int | None) -> None:
    driver = driver_with_keys(cache_bytes)
    response = execute(driver, strip_range_prev_kv(DELETE_ALL))
    assert isinstance(response, rpc_pb2.DeleteRangeResponse)
    for machine in (driver.machine, copy_machine(driver.machine)):
        with closing(machine.kv_deleted_values(DELETE_ALL)) as deleted:
            result = rpc_pb2.DeleteRangeResponse.FromString(
                encode_with_prev_kvs(response, deleted.get_encoded_prev_kvs(response))
            )
        assert len(result.prev_kvs) == result.deleted == KEY_COUNT
    driver.compact(driver.machine.revision)
    with closing(driver.machine.kv_deleted_values(DELETE_ALL)) as deleted, pytest.raises(OutcomeUnknown):
        deleted.get_encoded_prev_kvs(response)


@EACH_STORE
def test_oversized_prev_kvs_are_rejected(monkeypatch: pytest.MonkeyPatch, cache_bytes: int | None) -> None:
    driver = driver_with_keys(cache_bytes)
    with closing(driver.machine.kv_deleted_values(DELETE_ALL)) as deleted:
        assert deleted.read_before_write()
        monkeypatch.setattr(constants, "RANGE_RESPONSE_BYTES_MAX", 1000)
        driver.put(b"00", b"others")
        with pytest.raises(OutcomeUnknown):  # the values have become too large since the first read
            deleted.get_encoded_prev_kvs(execute(driver, strip_range_prev_kv(DELETE_ALL)))
    driver = driver_with_keys(cache_bytes)
    with closing(driver.machine.kv_deleted_values(DELETE_ALL)) as deleted, pytest.raises(ResourceExhausted):
        deleted.read_before_write()


@EACH_STORE
def test_deletion_scans_few_keys_per_step(monkeypatch: pytest.MonkeyPatch, cache_bytes: int | None) -> None:
    """This bounds how long a writer waits, however many keys are deleted."""
    driver = driver_with_keys(cache_bytes, 90)
    keys_scanned = 0

    def wrap_with_counter(original: Callable[..., object], size: Callable[[object], int]) -> Callable[..., object]:
        def count(*arguments: object, **kwargs: object) -> object:
            nonlocal keys_scanned
            result = original(*arguments, **kwargs)
            keys_scanned += size(result)
            return result

        return count

    monkeypatch.setattr(KeyBackend, "get_chunk", wrap_with_counter(KeyBackend.get_chunk, lambda result: len(result[0])))  # type: ignore[index]
    monkeypatch.setattr(KeyBackend, "get_latest_many", wrap_with_counter(KeyBackend.get_latest_many, len))  # type: ignore[arg-type]
    execute(driver, strip_range_prev_kv(DELETE_ALL))
    max_scanned, steps = keys_scanned, 0
    while driver.machine.is_deleting:
        keys_scanned = 0
        driver.machine.run_deletion_step()
        max_scanned, steps = max(max_scanned, keys_scanned), steps + 1
        driver.put(b"other")
    assert steps > 3
    assert max_scanned <= 2 * (constants.KV_BLOCK_KEYS + constants.KV_DELETE_STEP_KEYS)
