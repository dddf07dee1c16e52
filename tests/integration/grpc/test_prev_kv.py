"""Tests of deletes that request the previous values of many keys. The node reads the values outside the state machine's
apply path, and a retry in the same session returns them again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.pb.v1 import cluster_pb2
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.state import bounds
from rocinante.state.command import Applied
from rocinante.state.kv.prev_kv import DeletedValues
from rocinante.state.machine import StateMachine
from rocinante.state.versions import rules_of
from tests.integration.grpc.kv_calls import COMPACT, DELETE, TXN, get, put, put_op
from tests.integration.grpc.raw_client import Failure, Metadata, Wire
from tests.support.local_node import LocalNode
from tests.support.memory_store import MemoryStores

PREFIX = pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
IN_TXN = pb.TxnRequest(success=[pb.RequestOp(request_delete_range=PREFIX), put_op(b"other")])
KEYS = [b"k%d" % number for number in range(5)]
Ask = Callable[[Wire, Metadata], pb.DeleteRangeResponse]


def delete(wire: Wire, metadata: Metadata = ()) -> pb.DeleteRangeResponse:
    return wire.call(DELETE, PREFIX, pb.DeleteRangeResponse, metadata=metadata)


def transact(wire: Wire, metadata: Metadata = ()) -> pb.DeleteRangeResponse:
    return wire.call(TXN, IN_TXN, pb.TxnResponse, metadata=metadata).responses[0].response_delete_range


def refusal(wire: Wire, send_delete: Ask, metadata: Metadata = ()) -> Failure:
    return wire.fail(DELETE, PREFIX, metadata=metadata) if send_delete is delete else wire.fail(TXN, IN_TXN, metadata=metadata)


WAYS = pytest.mark.parametrize("send_delete", [delete, transact])


@pytest.fixture(autouse=True)
def few_are_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "KV_VALUES_AT_ONCE_KEYS", 2)
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 2)
    monkeypatch.setattr(bounds, "KV_DELETE_STEP_KEYS", 1)


@pytest.fixture(params=["memory", "disk"])
def full(request: pytest.FixtureRequest, wire: Wire, node: LocalNode) -> StateMachine:
    """The state machine of a node that has the test keys, in memory or on disk."""
    for key in KEYS:
        put(wire, key, b"value of " + key)
    if request.param == "disk":
        node.state_machine._source = DiskSource(MemoryStores(), 0)
        restart(node.state_machine)
    return node.state_machine


def restart(machine: StateMachine) -> None:
    with machine.freeze() as frozen:
        machine.restore(frozen.chunks())


@pytest.fixture
def session(wire: Wire) -> Metadata:
    """The metadata that identifies one write in a client session."""
    path = "/rocinante.v1.Cluster/OpenSession"
    opened = wire.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse)
    return [("rocinante-session", f"{opened.session:016x}"), ("rocinante-seq", "1")]


def values(deleted: pb.DeleteRangeResponse) -> list[bytes]:
    assert deleted.deleted == len(deleted.prev_kvs)
    return [kv.value for kv in deleted.prev_kvs]


ALL = [b"value of " + key for key in KEYS]


@WAYS
def test_the_state_machine_does_not_read_them(
    wire: Wire, full: StateMachine, session: Metadata, send_delete: Ask, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading them during apply would block all other writers."""
    apply, results = full.apply, list[Any]()

    def noted(index: int, term: int, data: bytes) -> Applied:
        applied = apply(index, term, data)
        results.extend(outcome.result for outcome in applied.outcomes)
        return applied

    monkeypatch.setattr(full, "apply", noted)
    assert values(send_delete(wire, session)) == ALL
    (result,) = results
    made = result if send_delete is delete else result.responses[0].response_delete_range
    assert made.deleted == len(KEYS)
    assert not made.prev_kvs


@WAYS
def test_a_session_gets_them_again(wire: Wire, full: StateMachine, session: Metadata, send_delete: Ask) -> None:
    """Retries while the delete is in progress, after a snapshot (which completes it), and after a restart."""
    first = send_delete(wire, session)
    assert values(first) == ALL
    assert full.is_deleting
    put(wire, KEYS[0], b"new")
    assert send_delete(wire, session) == first
    full.delete_some()
    assert send_delete(wire, session) == first
    full.freeze().close()
    assert not full.is_deleting
    assert send_delete(wire, session) == first
    restart(full)
    assert send_delete(wire, session) == first
    assert [kv.value for kv in get(wire, b"k", range_end=b"l").kvs] == [b"new"]
    assert not full._state.store.pins


@WAYS
def test_a_retry_after_a_compaction_does_not_get_half_an_answer(
    wire: Wire, full: StateMachine, session: Metadata, send_delete: Ask
) -> None:
    send_delete(wire, session)
    wire.call(COMPACT, pb.CompactionRequest(revision=full.revision), pb.CompactionResponse)
    failure = refusal(wire, send_delete, session)
    assert failure.code == "DEADLINE_EXCEEDED"
    assert "were deleted" in failure.text
    assert not full._state.store.pins


def test_they_are_those_of_the_revision_before_it(
    wire: Wire, full: StateMachine, session: Metadata, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other clients write and compact between the initial read of the values and the delete."""
    look = DeletedValues.look

    def overtaken(self: DeletedValues) -> bool:
        found = look(self)
        put(wire, b"k1", b"second")
        put(wire, b"k9", b"new")
        wire.call(DELETE, pb.DeleteRangeRequest(key=b"k0"), pb.DeleteRangeResponse)
        wire.call(COMPACT, pb.CompactionRequest(revision=full.revision), pb.CompactionResponse)
        put(wire, b"l", b"other")
        return found

    monkeypatch.setattr(DeletedValues, "look", overtaken)
    deleted = delete(wire, session)
    assert values(deleted) == [b"second", *ALL[2:], b"new"]
    assert [kv.version for kv in deleted.prev_kvs] == [2, 1, 1, 1, 1]
    assert deleted.header.revision == full.revision
    assert not full._state.store.pins


def test_a_transaction_with_several_deletions_and_later_puts(wire: Wire, full: StateMachine, session: Metadata) -> None:
    request = pb.TxnRequest()
    for start, end in ((b"k1", b"k3"), (b"k", b"\0")):
        deletion = request.success.add().request_delete_range
        deletion.key, deletion.range_end, deletion.prev_kv = start, end, True
    request.success.append(put_op(b"k3", b"again"))
    first = wire.call(TXN, request, pb.TxnResponse, metadata=session)
    found = [values(each.response_delete_range) for each in first.responses[:2]]
    assert found == [ALL[1:3], [ALL[0], *ALL[3:]]]
    assert wire.call(TXN, request, pb.TxnResponse, metadata=session) == first
    assert [(kv.key, kv.value) for kv in get(wire, b"k", range_end=b"l").kvs] == [(b"k3", b"again")]


@WAYS
def test_values_that_do_not_fit_into_an_answer_are_refused(
    wire: Wire, full: StateMachine, session: Metadata, send_delete: Ask, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry gets the same error, so the delete is never applied after the client saw it rejected."""
    with monkeypatch.context() as patch:
        patch.setattr(bounds, "RANGE_RESPONSE_BYTES_MAX", 100)
        assert refusal(wire, send_delete, session).code == "RESOURCE_EXHAUSTED"
        assert refusal(wire, send_delete).code == "RESOURCE_EXHAUSTED"
    assert refusal(wire, send_delete, session).code == "RESOURCE_EXHAUSTED"
    assert get(wire, b"k", range_end=b"l", count_only=True).count == len(KEYS)
    assert not full._state.store.pins


@WAYS
def test_a_retry_gets_nothing_of_later_keys(
    wire: Wire, full: StateMachine, session: Metadata, send_delete: Ask, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = send_delete(wire, session)
    for key in KEYS:
        put(wire, key, bytes(1000))
    assert send_delete(wire, session) == first
    monkeypatch.setattr(bounds, "RANGE_RESPONSE_BYTES_MAX", 1000)
    assert send_delete(wire, session) == first
    assert get(wire, b"k", range_end=b"l", count_only=True).count == len(KEYS)


@WAYS
def test_half_way_through_an_upgrade_the_outcome_has_them(
    wire: Wire, full: StateMachine, session: Metadata, send_delete: Ask
) -> None:
    """The retry may go to a node of version 0.2.0, which only returns the stored result."""
    rules = rules_of(2)
    full._state.rules = full._applier._writer.rules = rules
    assert values(send_delete(wire, session)) == ALL
    wire.call(COMPACT, pb.CompactionRequest(revision=full.revision), pb.CompactionResponse)
    assert values(send_delete(wire, session)) == ALL
