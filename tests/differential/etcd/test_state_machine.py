"""Sends the same seeded requests to a real etcd and to the state machine. All responses must match field by field, and
so must all errors.

Skipped if etcd (Debian package `etcd-server`) is not installed. A failure reports the seed and the request number."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from random import Random
from threading import Event

import grpc
import pytest
from google.protobuf.message import Message

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import kv_pb2, rpc_pb2
from rocinante.server.api.grpc.etcd.snapshot_db import EtcdSnapshotStream, compute_keys_hash
from rocinante.state.kv.validation import txn_is_readonly
from tests.support.etcd import EtcdProcess
from tests.support.tools import requires
from tests.unit.state.harness import Driver
from tests.unit.state.requests import KINDS, Request, RequestGenerator

pytestmark = [pytest.mark.slow, requires("etcd", "etcdctl")]

METHODS: dict[type[Message], tuple[str, type[Message]]] = {
    rpc_pb2.RangeRequest: ("Range", rpc_pb2.RangeResponse),
    rpc_pb2.PutRequest: ("Put", rpc_pb2.PutResponse),
    rpc_pb2.DeleteRangeRequest: ("DeleteRange", rpc_pb2.DeleteRangeResponse),
    rpc_pb2.TxnRequest: ("Txn", rpc_pb2.TxnResponse),
    rpc_pb2.CompactionRequest: ("Compact", rpc_pb2.CompactionResponse),
}


class EtcdServer:
    """An etcd process with a raw gRPC client that uses our protobuf messages."""

    def __init__(self, directory: Path) -> None:
        self._process = EtcdProcess(directory)
        self._channel = grpc.insecure_channel(self._process.endpoint)
        self._calls = {
            request: self._channel.unary_unary(
                f"/etcdserverpb.KV/{method}",
                request_serializer=request.SerializeToString,
                response_deserializer=response.FromString,
            )
            for request, (method, response) in METHODS.items()
        }

    def call(self, request: Request) -> object:
        """Sends a request and returns the response without the IDs in its header, or (code, message) on failure."""
        try:
            response = self._calls[type(request)](request, timeout=60)
        except grpc.RpcError as error:
            return error.code().name, error.details()
        _strip_header_ids(response)
        return response

    def hash(self, revision: int = 0) -> object:
        """Returns etcd's hash of all key versions with the compacted revision, or (code, message) on failure."""
        call_hash_kv = self._channel.unary_unary(
            "/etcdserverpb.Maintenance/HashKV",
            request_serializer=rpc_pb2.HashKVRequest.SerializeToString,
            response_deserializer=rpc_pb2.HashKVResponse.FromString,
        )
        try:
            response = call_hash_kv(rpc_pb2.HashKVRequest(revision=revision), timeout=60)
        except grpc.RpcError as error:
            return error.code().name, error.details()
        return response.hash, response.compact_revision

    def close(self) -> None:
        self._channel.close()
        self._process.close()


def _strip_header_ids(response: object) -> None:
    header = response.header  # type: ignore[attr-defined]
    header.CopyFrom(rpc_pb2.ResponseHeader(revision=header.revision))


def call_state_machine(driver: Driver, request: Request) -> object:
    try:
        if isinstance(request, rpc_pb2.RangeRequest):
            return driver.machine.kv_range(request)
        if isinstance(request, rpc_pb2.TxnRequest) and txn_is_readonly(request):
            response = driver.machine.kv_txn_read(request)
            proposed = driver.txn(request)
            assert proposed == response, "a read-only transaction must return the same response when it is proposed"
            return response
        return driver.do(KINDS[type(request)], request.SerializeToString())
    except RocinanteError as error:
        return error.code.value, error.message


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path)
    yield server
    server.close()


@pytest.mark.parametrize("seed", [1, 2])
def test_random_requests_match_etcd(etcd: EtcdServer, seed: int) -> None:
    driver, requests = Driver(), RequestGenerator(Random(seed))
    for number in range(1000):
        request = requests.next()
        expected, actual = etcd.call(request), call_state_machine(driver, request)
        context = f"seed {seed}, request {number}: {type(request).__name__} {{{request}}}"
        assert actual == expected, context
        requests.revision = driver.machine.revision


def _make_op(**fields: object) -> rpc_pb2.RequestOp:
    return rpc_pb2.RequestOp(**fields)  # type: ignore[arg-type]


def _put(key: bytes, **fields: object) -> rpc_pb2.RequestOp:
    return _make_op(request_put=rpc_pb2.PutRequest(key=key, **fields))  # type: ignore[arg-type]


def _delete(key: bytes, range_end: bytes = b"") -> rpc_pb2.RequestOp:
    return _make_op(request_delete_range=rpc_pb2.DeleteRangeRequest(key=key, range_end=range_end))


def _nested(*success: rpc_pb2.RequestOp, failure: tuple[rpc_pb2.RequestOp, ...] = ()) -> rpc_pb2.RequestOp:
    return _make_op(request_txn=rpc_pb2.TxnRequest(success=success, failure=failure))


EDGE_CASES: dict[str, Request] = {
    "empty operation": rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp()]),
    "128 operations are allowed": rpc_pb2.TxnRequest(success=[_put(b"k%d" % n) for n in range(128)]),
    "129 operations are rejected": rpc_pb2.TxnRequest(success=[_put(b"k%d" % n) for n in range(129)]),
    "127 operations plus 2 nested ones are rejected": rpc_pb2.TxnRequest(
        success=[*(_put(b"k%d" % n) for n in range(127)), _nested(_put(b"x"), _put(b"y"))]
    ),
    "the same key twice": rpc_pb2.TxnRequest(success=[_put(b"a"), _put(b"a")]),
    "the same key in either branch": rpc_pb2.TxnRequest(success=[_put(b"a")], failure=[_put(b"a")]),
    "the same key in a nested transaction": rpc_pb2.TxnRequest(success=[_put(b"a"), _nested(_put(b"a"))]),
    "the same key in nested branches": rpc_pb2.TxnRequest(success=[_nested(_put(b"a"), failure=(_put(b"a"),))]),
    "the same key in nested siblings": rpc_pb2.TxnRequest(success=[_nested(_put(b"a")), _nested(_put(b"a"))]),
    "put and delete": rpc_pb2.TxnRequest(success=[_put(b"a"), _delete(b"a")]),
    "put within a deleted range": rpc_pb2.TxnRequest(success=[_delete(b"a", b"c"), _put(b"b")]),
    "put at a deleted range's end": rpc_pb2.TxnRequest(success=[_delete(b"a", b"c"), _put(b"c")]),
    "put inside an open-ended delete": rpc_pb2.TxnRequest(success=[_put(b"z"), _delete(b"a", b"\0"), _put(b"zz")]),
    "put of the first key of an open-ended delete": rpc_pb2.TxnRequest(success=[_put(b"a"), _delete(b"a", b"\0")]),
    "nested put, then nested delete of it": rpc_pb2.TxnRequest(success=[_nested(_put(b"q")), _nested(_delete(b"q"))]),
    "nested delete, then nested put": rpc_pb2.TxnRequest(success=[_nested(_delete(b"q")), _nested(_put(b"q"))]),
    "two deletes of one key": rpc_pb2.TxnRequest(success=[_delete(b"a"), _delete(b"a")]),
    "empty key in a compare": rpc_pb2.TxnRequest(compare=[rpc_pb2.Compare()]),
    "an empty transaction": rpc_pb2.TxnRequest(),
    "value and ignore_value": rpc_pb2.PutRequest(key=b"a", value=b"1", ignore_value=True),
    "lease and ignore_lease": rpc_pb2.PutRequest(key=b"a", lease=1, ignore_lease=True),
    "unknown lease": rpc_pb2.PutRequest(key=b"a", lease=1),
    "ignore_value with a missing key": rpc_pb2.PutRequest(key=b"none", ignore_value=True),
    "lease and ignore_value with a missing key": rpc_pb2.PutRequest(key=b"none", ignore_value=True, lease=1),
    "compact at 0": rpc_pb2.CompactionRequest(revision=0),
    "compact at -1": rpc_pb2.CompactionRequest(revision=-1),
    "compact in the future": rpc_pb2.CompactionRequest(revision=1_000_000),
    "compact at revision 1": rpc_pb2.CompactionRequest(revision=1),
    "compact again": rpc_pb2.CompactionRequest(revision=1),
    "range at a negative revision": rpc_pb2.RangeRequest(key=b"a", revision=-1),
}


def test_edge_cases_match_etcd(etcd: EtcdServer) -> None:
    driver = Driver()
    for put in (rpc_pb2.PutRequest(key=b"a", value=b"1"), rpc_pb2.PutRequest(key=b"b", value=b"2")):
        assert call_state_machine(driver, put) == etcd.call(put)
    all_keys = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
    for name, request in EDGE_CASES.items():
        assert (name, call_state_machine(driver, request)) == (name, etcd.call(request))
        assert (name, call_state_machine(driver, all_keys)) == (name, etcd.call(all_keys))


def test_watch_events_match_etcd(etcd: EtcdServer) -> None:
    driver, requests = Driver(), RequestGenerator(Random(99))
    for _ in range(400):
        request = requests.next()
        if not isinstance(request, rpc_pb2.CompactionRequest):
            assert call_state_machine(driver, request) == etcd.call(request)
            requests.revision = driver.machine.revision
    last = driver.machine.revision
    page = driver.machine.kv_events_since(1)
    events = [event for changes in page.changes for event in changes.events]
    assert events == _read_watch_events(etcd, last)
    assert page.next_revision == last + 1


def _read_watch_events(etcd: EtcdServer, last: int) -> list[kv_pb2.Event]:
    watch = etcd._channel.stream_stream(
        "/etcdserverpb.Watch/Watch",
        request_serializer=rpc_pb2.WatchRequest.SerializeToString,
        response_deserializer=rpc_pb2.WatchResponse.FromString,
    )
    create = rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=1, prev_kv=True)
    responses = watch(iter([rpc_pb2.WatchRequest(create_request=create)]), timeout=60)
    events: list[kv_pb2.Event] = []
    for response in responses:
        events += response.events
        if events and events[-1].kv.mod_revision >= last:
            responses.cancel()
            break
    return events


def _restore_snapshot(driver: Driver, directory: Path) -> str:
    """Saves a snapshot and restores it into a data directory with etcdctl. Returns the output of `etcdctl snapshot
    status`."""
    file, stream = directory / "etcd.db", EtcdSnapshotStream()
    stream.prepare(driver.machine)
    with file.open("wb") as out:
        while chunk := stream.next_response():
            out.write(rpc_pb2.SnapshotResponse.FromString(chunk).blob)
    stream.close()
    commands = (
        ("etcdctl", "snapshot", "status", str(file)),
        ("etcdctl", "snapshot", "restore", str(file), "--data-dir", str(directory / "etcd")),
    )
    results = [
        subprocess.run(command, env={"ETCDCTL_API": "3"}, capture_output=True, text=True, timeout=60, check=False)
        for command in commands
    ]
    assert [result.returncode for result in results] == [0, 0], results
    return results[0].stdout


def test_key_hashes_match_etcd(etcd: EtcdServer) -> None:
    driver, requests = Driver(), RequestGenerator(Random(11))

    def hash_at(revision: int) -> object:
        try:
            return tuple(compute_keys_hash(driver.machine, revision, Event()))
        except RocinanteError as error:
            return error.code.value, error.message

    assert hash_at(0) == etcd.hash()
    for number in range(1, 301):
        request = requests.next()
        if isinstance(request, rpc_pb2.CompactionRequest):
            request.physical = True  # otherwise etcd's hash may include versions that it has not removed yet
        assert call_state_machine(driver, request) == etcd.call(request)
        current, compacted = driver.machine.revision, driver.machine.compacted_revision
        requests.revision = current
        if number % 10 == 0:
            for revision in (0, compacted - 1, compacted + 1, (compacted + current) // 2, current, current + 1):
                assert (number, revision, hash_at(revision)) == (number, revision, etcd.hash(revision))
    all_keys = rpc_pb2.DeleteRangeRequest(key=b"\0", range_end=b"\0")
    assert call_state_machine(driver, all_keys) == etcd.call(all_keys)
    assert hash_at(0) == etcd.hash()


def test_etcd_restores_our_snapshot(etcd: EtcdServer, tmp_path: Path) -> None:
    """The restored etcd has all versions of all keys, byte-identical to those of an etcd with the same history."""
    driver, requests = Driver(), RequestGenerator(Random(7))
    for _ in range(300):
        request = requests.next()
        assert call_state_machine(driver, request) == etcd.call(request)
        requests.revision = driver.machine.revision
    # Enough data for a three-level B+ tree, and a value that spans many pages.
    values = [b"x" * 500_000, *(b"%d" % number * 100 for number in range(1200))]
    for first in range(0, len(values), 100):
        puts = [_put(b"many/%d" % index, value=values[index]) for index in range(first, min(first + 100, len(values)))]
        request = rpc_pb2.TxnRequest(success=puts)
        assert call_state_machine(driver, request) == etcd.call(request)
    directory = tmp_path / "restored"
    directory.mkdir()
    status_output = _restore_snapshot(driver, directory)
    assert re.match(rf"\w+, {driver.machine.revision}, \d+, ", status_output), status_output
    restored = EtcdServer(directory)
    try:
        assert restored.hash() == etcd.hash()
        for revision in (driver.machine.compacted_revision, driver.machine.revision - 5, 0):
            all_keys = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0", revision=revision)
            assert restored.call(all_keys) == call_state_machine(driver, all_keys)
        put = rpc_pb2.PutRequest(key=b"a", prev_kv=True)
        assert restored.call(put) == call_state_machine(driver, put)
    finally:
        restored.close()
