"""Tests that batches of key writes have the outcomes, events and state that earlier releases stored."""

import gc
import weakref
from collections.abc import Sequence
from typing import Final
from unittest.mock import Mock

import pytest

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state.command import CommandKind, encode_command
from rocinante.state.kv.versions import NO_LOCK, Version
from rocinante.state.machine import StateMachine
from tests.support.memory_store import MemoryKeyStoreManager
from tests.unit.state.harness import Driver
from tests.unit.state.key_writes import KEYS, hash_random_log
from tests.unit.state.two_stores import new_disk_machine

RELEASED_HASHES: Final = {
    (0, 1): "b5b2fa263bb85441",
    (3, 2): "e31a0bcfd73b54ce",
    (4, 3): "604c15a7c8c4f485",
    (7, 4): "9ff1f9e7a4c39be3",
    (8, 5): "09285dce7912e47a",
    (11, 6): "b9c1fc9a6f3e76e4",
    (13, 7): "e078a69b30becc13",
    (14, 8): "a3ba3eb919748e65",
    (15, 8): "8e0dde2353a2dfb2",
}
"""The results of `hash_random_log` with release 0.10.0, by seed and cluster version."""


@pytest.mark.parametrize("on_disk", [False, True])
@pytest.mark.parametrize(("seed", "cluster_version"), RELEASED_HASHES)
def test_random_log_has_released_results(
    seed: int, cluster_version: int, on_disk: bool, request: pytest.FixtureRequest
) -> None:
    machine = StateMachine()
    if on_disk:
        request.getfixturevalue("small_chunks")
        machine = new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0))
    assert hash_random_log(machine, seed, cluster_version) == RELEASED_HASHES[seed, cluster_version]


def test_writes_of_entry_share_one_lookup_and_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    driver, lookups = Driver(), list[Sequence[bytes]]()
    driver.do(CommandKind.SESSION_OPEN, session=1)
    keys = driver.machine._state.store.keys
    get_latest_many = keys.get_latest_many

    def record_lookup(names: Sequence[bytes], *, skip_values: bool) -> list[Version | None]:
        lookups.append(names)
        return get_latest_many(names, skip_values=skip_values)

    monkeypatch.setattr(keys, "get_latest_many", record_lookup)
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"b", b"c")]
    read = pb.RequestOp(request_range=pb.RangeRequest(key=b"b"))
    create = pb.TxnRequest(compare=[pb.Compare(key=b"b", version=0)], success=puts, failure=[read])
    requests = [
        (CommandKind.KV_PUT, pb.PutRequest(key=b"a")),
        (CommandKind.KV_TXN, create),
        (CommandKind.KV_TXN, create),
        (CommandKind.KV_DELETE, pb.DeleteRangeRequest(key=b"a", prev_kv=True)),
    ]
    events = driver.apply_entry(
        *[encode_command(kind, 1, seq, 0, body.SerializeToString()) for seq, (kind, body) in enumerate(requests, 1)]
    ).events
    assert lookups == [[b"a", b"b", b"c"]]
    assert events is not None
    assert len(events.kv_runs) == 1
    assert [changes.count for changes in events.kv] == [1, 2, 1]


def test_cycle_that_outlives_many_writes_is_freed() -> None:
    """A connection is such a cycle. It would leak if the writes froze the garbage collector's objects."""
    driver, cycle = Driver(), Mock()
    cycle.itself = cycle
    reference = weakref.ref(cycle)
    for number in range(10_000):
        driver.put(b"%d" % number)
    del cycle
    gc.collect()
    assert reference() is None


def test_numeric_comparison_reads_no_value_from_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0))
    driver = Driver(machine)
    driver.put(KEYS[0], b"value")
    keys = machine.disk_keys
    assert keys is not None
    keys.sync_to_disk(machine.revision)
    while keys.overlay.index.versions:
        driver.do(CommandKind.CLOCK, bytes(8))
    monkeypatch.setattr(keys._records, "load_values", lambda _pairs: pytest.fail("a value was read"))
    for extra_keys in ([], [KEYS[1]]):  # the second one also writes another key
        request = pb.TxnRequest(compare=[pb.Compare(key=KEYS[0], target="MOD", mod_revision=1)])
        for key in (KEYS[0], *extra_keys):
            request.success.add().request_put.key = key
        assert not driver.txn(request).succeeded
    assert keys.get_at(KEYS[0], machine.revision, NO_LOCK, skip_values=True)
