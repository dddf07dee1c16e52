"""Tests for snapshot transfers. An aborted transfer notifies the peer and is logged without a traceback."""

import asyncio
import logging
import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from rocinante.errors import StorageError
from rocinante.identity import server_id
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import MembershipConfig, SnapshotMeta
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node.consensus.peer_service import PeerService
from rocinante.server.peers.transport import SnapshotTransfer
from rocinante.storage.engine import MemorySnapshotStore
from rocinante.storage.types import SnapshotFile

HOST = "127.0.0.1"
WAIT_S = 60.0
CHUNK = b"x" * 1_000
SNAPSHOT_BYTES = 3 * len(CHUNK)


class FakePeer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A peer that receives a snapshot stream and responds with its size. `ended` reports how the stream ended."""

    def __init__(self) -> None:
        self.chunk_received = threading.Event()
        self.ended: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.time_remaining_s = 0.0

    def service(self, details: Any) -> Any:
        return grpc.stream_unary_rpc_method_handler(self._install) if "InstallSnapshot" in details.method else None

    def _install(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        size, self.time_remaining_s = 0, context.time_remaining()
        try:
            for raw in requests:
                size += len(pb.SnapshotChunk.FromString(raw).data)
                self.chunk_received.set()
        except grpc.RpcError:
            self.ended.put("cancelled")
            raise
        # A grpcio server may see a canceled stream as one that ended normally.
        self.ended.put("whole" if size == SNAPSHOT_BYTES else "cancelled")
        return pb.SnapshotInstalled(accepted=True, reason=str(size)).SerializeToString()


def run_transfer(
    content: Callable[[FakePeer], Iterator[bytes]], during_transfer: Callable[[FakePeer, SnapshotTransfer], None]
) -> tuple[bool, str]:
    """Transfers a snapshot and returns whether it succeeded and how the stream ended at the peer."""
    peer, done = FakePeer(), queue.SimpleQueue[bool]()
    server = grpc.server(ThreadPoolExecutor(1))
    server.add_generic_rpc_handlers((peer,))
    port = server.add_insecure_port(f"{HOST}:0")
    server.start()
    try:
        member = ClusterMember(server_id(HOST, port), "node2", HOST, port, 0)
        file = SnapshotFile(
            SnapshotMeta(7, 1, MembershipConfig(voters=frozenset({1, member.id}))), SNAPSHOT_BYTES, bytes(32)
        )
        hello = pb.Hello(sender=1, to=member.id)
        store = MemorySnapshotStore()
        store.read = lambda *_: content(peer)  # type: ignore[method-assign]
        sender = SnapshotTransfer(member, hello, 1, file, store, done.put)
        sender.start()
        during_transfer(peer, sender)
        return done.get(timeout=WAIT_S), peer.ended.get(timeout=WAIT_S)
    finally:
        server.stop(None).wait(WAIT_S)


def complete_snapshot(_peer: FakePeer) -> Iterator[bytes]:
    yield from (CHUNK, CHUNK, CHUNK)


def unreadable_snapshot(_peer: FakePeer) -> Iterator[bytes]:
    yield CHUNK * 1_000  # large enough to be sent before the next read
    raise StorageError("cannot read the snapshot 7.snap: Input/output error")


def endless_snapshot(_peer: FakePeer) -> Iterator[bytes]:
    while True:
        yield CHUNK


def stop_transfer(peer: FakePeer, sender: SnapshotTransfer) -> None:
    assert peer.chunk_received.wait(WAIT_S)
    sender.stop()


@pytest.mark.parametrize(
    ("content", "during_transfer", "outcome", "expected_logs"),
    [
        (complete_snapshot, lambda *_: None, (True, "whole"), [("INFO", "sent snapshot 7 to node2")]),
        (
            unreadable_snapshot,
            lambda *_: None,
            (False, "cancelled"),
            [
                (
                    "ERROR",
                    "cannot read snapshot 7 to send it to node2: cannot read the snapshot 7.snap: Input/output error",
                ),
                ("WARNING", "failed to send snapshot 7 to node2: cannot read the snapshot"),
            ],
        ),
        (
            endless_snapshot,
            stop_transfer,
            (False, "cancelled"),
            [("WARNING", "failed to send snapshot 7 to node2: this node is stopping")],
        ),
    ],
)
def test_transfer_outcome_is_reported_and_logged(
    content: Callable[[FakePeer], Iterator[bytes]],
    during_transfer: Callable[[FakePeer, SnapshotTransfer], None],
    outcome: tuple[bool, str],
    expected_logs: list[tuple[str, str]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    assert run_transfer(content, during_transfer) == outcome
    lines = [
        (record.levelname, record.getMessage()) for record in caplog.records if not record.name.startswith("asyncio")
    ]
    assert lines == [("INFO", "sending snapshot 7 (3000 bytes) to node2"), *expected_logs]


def test_transfer_has_no_deadline() -> None:
    """No fixed deadline suits every snapshot size and link speed, so a transfer runs for as long as it makes
    progress."""
    peers: list[FakePeer] = []
    assert run_transfer(complete_snapshot, lambda peer, _: peers.append(peer)) == (True, "whole")
    assert peers[0].time_remaining_s > 1e9, "the call must have no deadline"


class FakeReceiver(PeerService):
    """A peer service that accepts any snapshot and also acts as the writer for the incoming snapshot."""

    def __init__(self) -> None:
        self._snapshot_executor = ThreadPoolExecutor(1)
        self.ended = threading.Event()

    def _check_hello(self, _hello: pb.Hello) -> None:
        return

    def receive_snapshot(self, *_: object) -> Any:
        return self

    def write(self, _chunk: bytes) -> None:
        return

    def finish(self) -> None:
        self.ended.set()

    abort = finish


def test_snapshot_receive_is_cleaned_up_if_canceled_before_writer_finishes() -> None:
    """The stream is canceled before the writer thread has finished. A node receives only one snapshot at a time."""
    receiver, busy = FakeReceiver(), threading.Event()

    async def receive() -> None:
        async def requests() -> AsyncIterator[bytes]:
            first = pb.SnapshotChunk(hello=pb.Hello(sender=1), index=7, index_term=1, config=pb.ConfigFrame(voters=[1]))
            yield first.SerializeToString()
            receiver._snapshot_executor.submit(busy.wait, WAIT_S)
            asyncio.get_running_loop().call_soon(read_task.cancel)

        read_task = asyncio.create_task(receiver._read_snapshot(requests()))
        with pytest.raises(asyncio.CancelledError):
            await read_task

    try:
        asyncio.run(receive())
        busy.set()
        assert receiver.ended.wait(10)
    finally:
        busy.set()
        receiver.close()
