"""Tests of deletes that request the previous values of many keys. The node reads the values outside the state machine's
apply path, and a retry in the same session returns them again."""

from collections.abc import Callable
from typing import Any

import pytest

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.pb.v1 import cluster_pb2
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.state import constants
from rocinante.state.command import AppliedEntry
from rocinante.state.kv.prev_kv import PrevKvReader
from rocinante.state.machine import StateMachine
from tests.integration.grpc.kv_calls import COMPACT, DELETE, TXN, get, put, put_op
from tests.integration.grpc.raw_client import Metadata, RawGrpcClient, RpcFailure
from tests.support.local_node import LocalNode
from tests.support.memory_store import MemoryKeyStoreManager

DELETE_PREFIX = pb.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)
DELETE_IN_TXN = pb.TxnRequest(success=[pb.RequestOp(request_delete_range=DELETE_PREFIX), put_op(b"other")])
KEYS = [b"k%d" % number for number in range(5)]
DeleteFunction = Callable[[RawGrpcClient, Metadata], pb.DeleteRangeResponse]


def delete(grpc_client: RawGrpcClient, metadata: Metadata = ()) -> pb.DeleteRangeResponse:
    return grpc_client.call(DELETE, DELETE_PREFIX, pb.DeleteRangeResponse, metadata=metadata)


def delete_in_txn(grpc_client: RawGrpcClient, metadata: Metadata = ()) -> pb.DeleteRangeResponse:
    return grpc_client.call(TXN, DELETE_IN_TXN, pb.TxnResponse, metadata=metadata).responses[0].response_delete_range


def expect_delete_error(grpc_client: RawGrpcClient, send_delete: DeleteFunction, metadata: Metadata = ()) -> RpcFailure:
    return (
        grpc_client.expect_error(DELETE, DELETE_PREFIX, metadata=metadata)
        if send_delete is delete
        else grpc_client.expect_error(TXN, DELETE_IN_TXN, metadata=metadata)
    )


for_each_delete_form = pytest.mark.parametrize("send_delete", [delete, delete_in_txn])


@pytest.fixture(autouse=True)
def low_key_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "KV_SYNC_PREV_KV_KEYS_MAX", 2)
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 2)
    monkeypatch.setattr(constants, "KV_DELETE_STEP_KEYS", 1)


@pytest.fixture(params=["memory", "disk"])
def populated_state(request: pytest.FixtureRequest, grpc_client: RawGrpcClient, node: LocalNode) -> StateMachine:
    """The state machine of a node that has the test keys, in memory or on disk."""
    for key in KEYS:
        put(grpc_client, key, b"value of " + key)
    if request.param == "disk":
        node.state_machine._key_source = DiskKeyStoreFactory(MemoryKeyStoreManager(), 0)
        restart(node.state_machine)
    return node.state_machine


def restart(machine: StateMachine) -> None:
    with machine.freeze() as frozen:
        machine.restore(frozen.chunks())


@pytest.fixture
def session(grpc_client: RawGrpcClient) -> Metadata:
    """The metadata that identifies one write in a client session."""
    path = "/rocinante.v1.Cluster/OpenSession"
    opened = grpc_client.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse)
    return [("rocinante-session", f"{opened.session:016x}"), ("rocinante-seq", "1")]


def get_prev_values(deleted: pb.DeleteRangeResponse) -> list[bytes]:
    assert deleted.deleted == len(deleted.prev_kvs)
    return [kv.value for kv in deleted.prev_kvs]


ALL_VALUES = [b"value of " + key for key in KEYS]


@for_each_delete_form
def test_prev_kvs_are_not_read_during_apply(
    grpc_client: RawGrpcClient,
    populated_state: StateMachine,
    session: Metadata,
    send_delete: DeleteFunction,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Reading them during apply would block all other writers."""
    apply, results = populated_state.apply, list[Any]()

    def recording_apply(index: int, term: int, data: bytes) -> AppliedEntry:
        applied = apply(index, term, data)
        results.extend(outcome.result for outcome in applied.outcomes)
        return applied

    monkeypatch.setattr(populated_state, "apply", recording_apply)
    assert get_prev_values(send_delete(grpc_client, session)) == ALL_VALUES
    (result,) = results
    delete_response = result if send_delete is delete else result.responses[0].response_delete_range
    assert delete_response.deleted == len(KEYS)
    assert not delete_response.prev_kvs


@for_each_delete_form
def test_session_retry_returns_same_prev_kvs(
    grpc_client: RawGrpcClient, populated_state: StateMachine, session: Metadata, send_delete: DeleteFunction
) -> None:
    """Retries while the delete is in progress, after a snapshot (which completes it), and after a restart."""
    first = send_delete(grpc_client, session)
    assert get_prev_values(first) == ALL_VALUES
    assert populated_state.is_deleting
    put(grpc_client, KEYS[0], b"new")
    assert send_delete(grpc_client, session) == first
    populated_state.run_deletion_step()
    assert send_delete(grpc_client, session) == first
    populated_state.freeze().close()
    assert not populated_state.is_deleting
    assert send_delete(grpc_client, session) == first
    restart(populated_state)
    assert send_delete(grpc_client, session) == first
    assert [kv.value for kv in get(grpc_client, b"k", range_end=b"l").kvs] == [b"new"]
    assert not populated_state._state.store.pins


@for_each_delete_form
def test_retry_after_compaction_returns_no_partial_response(
    grpc_client: RawGrpcClient, populated_state: StateMachine, session: Metadata, send_delete: DeleteFunction
) -> None:
    send_delete(grpc_client, session)
    grpc_client.call(COMPACT, pb.CompactionRequest(revision=populated_state.revision), pb.CompactionResponse)
    failure = expect_delete_error(grpc_client, send_delete, session)
    assert failure.code == "DEADLINE_EXCEEDED"
    assert "were deleted" in failure.text
    assert not populated_state._state.store.pins


def test_prev_kvs_reflect_revision_before_delete(
    grpc_client: RawGrpcClient, populated_state: StateMachine, session: Metadata, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other clients write and compact between the initial read of the values and the delete."""
    read_before_write = PrevKvReader.read_before_write

    def read_then_modify(self: PrevKvReader) -> bool:
        result = read_before_write(self)
        put(grpc_client, b"k1", b"second")
        put(grpc_client, b"k9", b"new")
        grpc_client.call(DELETE, pb.DeleteRangeRequest(key=b"k0"), pb.DeleteRangeResponse)
        grpc_client.call(COMPACT, pb.CompactionRequest(revision=populated_state.revision), pb.CompactionResponse)
        put(grpc_client, b"l", b"other")
        return result

    monkeypatch.setattr(PrevKvReader, "read_before_write", read_then_modify)
    deleted = delete(grpc_client, session)
    assert get_prev_values(deleted) == [b"second", *ALL_VALUES[2:], b"new"]
    assert [kv.version for kv in deleted.prev_kvs] == [2, 1, 1, 1, 1]
    assert deleted.header.revision == populated_state.revision
    assert not populated_state._state.store.pins


def test_txn_with_overlapping_deletes_returns_each_prev_kv_once(
    grpc_client: RawGrpcClient, populated_state: StateMachine, session: Metadata
) -> None:
    request = pb.TxnRequest()
    for start, end in ((b"k1", b"k3"), (b"k", b"\0")):
        deletion = request.success.add().request_delete_range
        deletion.key, deletion.range_end, deletion.prev_kv = start, end, True
    request.success.append(put_op(b"k3", b"again"))
    first = grpc_client.call(TXN, request, pb.TxnResponse, metadata=session)
    prev_values = [get_prev_values(response.response_delete_range) for response in first.responses[:2]]
    assert prev_values == [ALL_VALUES[1:3], [ALL_VALUES[0], *ALL_VALUES[3:]]]
    assert grpc_client.call(TXN, request, pb.TxnResponse, metadata=session) == first
    assert [(kv.key, kv.value) for kv in get(grpc_client, b"k", range_end=b"l").kvs] == [(b"k3", b"again")]


@for_each_delete_form
def test_delete_with_oversized_prev_kvs_is_rejected(
    grpc_client: RawGrpcClient,
    populated_state: StateMachine,
    session: Metadata,
    send_delete: DeleteFunction,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A retry gets the same error, so the delete is never applied after the client saw it rejected."""
    with monkeypatch.context() as patch:
        patch.setattr(constants, "RANGE_RESPONSE_BYTES_MAX", 100)
        assert expect_delete_error(grpc_client, send_delete, session).code == "RESOURCE_EXHAUSTED"
        assert expect_delete_error(grpc_client, send_delete).code == "RESOURCE_EXHAUSTED"
    assert expect_delete_error(grpc_client, send_delete, session).code == "RESOURCE_EXHAUSTED"
    assert get(grpc_client, b"k", range_end=b"l", count_only=True).count == len(KEYS)
    assert not populated_state._state.store.pins


@for_each_delete_form
def test_retried_delete_ignores_keys_written_after_first_attempt(
    grpc_client: RawGrpcClient,
    populated_state: StateMachine,
    session: Metadata,
    send_delete: DeleteFunction,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = send_delete(grpc_client, session)
    for key in KEYS:
        put(grpc_client, key, bytes(1000))
    assert send_delete(grpc_client, session) == first
    monkeypatch.setattr(constants, "RANGE_RESPONSE_BYTES_MAX", 1000)
    assert send_delete(grpc_client, session) == first
    assert get(grpc_client, b"k", range_end=b"l", count_only=True).count == len(KEYS)
