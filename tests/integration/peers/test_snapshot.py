"""Tests for snapshot transfers. An aborted transfer notifies the peer and is logged without a traceback."""

from __future__ import annotations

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
from rocinante.raft.types import Config, SnapshotMeta
from rocinante.server.interfaces import Member
from rocinante.server.node.consensus.peer_service import Receiver
from rocinante.server.peers.transport import SnapshotTransfer
from rocinante.storage.engine import MemorySnapshots
from rocinante.storage.types import SnapshotFile

HOST = "127.0.0.1"
WAIT_S = 60.0
CHUNK = b"x" * 1_000
WHOLE_BYTES = 3 * len(CHUNK)


class Peer(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A peer that receives a snapshot stream and responds with its size. `ended` reports how the stream ended."""

    def __init__(self) -> None:
        self.came = threading.Event()
        self.ended: queue.SimpleQueue[str] = queue.SimpleQueue()
        self.left_s = 0.0

    def service(self, details: Any) -> Any:
        return grpc.stream_unary_rpc_method_handler(self._install) if "InstallSnapshot" in details.method else None

    def _install(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        size, self.left_s = 0, context.time_remaining()
        try:
            for raw in requests:
                size += len(pb.SnapshotChunk.FromString(raw).data)
                self.came.set()
        except grpc.RpcError:
            self.ended.put("cancelled")
            raise
        # A grpcio server may see a canceled stream as one that ended normally.
        self.ended.put("whole" if size == WHOLE_BYTES else "cancelled")
        return pb.SnapshotInstalled(accepted=True, reason=str(size)).SerializeToString()


def transfer(
    content: Callable[[Peer], Iterator[bytes]], meanwhile: Callable[[Peer, SnapshotTransfer], None]
) -> tuple[bool, str]:
    """Transfers a snapshot and returns whether it succeeded and how the stream ended at the peer."""
    peer, done = Peer(), queue.SimpleQueue[bool]()
    server = grpc.server(ThreadPoolExecutor(1))
    server.add_generic_rpc_handlers((peer,))
    port = server.add_insecure_port(f"{HOST}:0")
    server.start()
    try:
        member = Member(server_id(HOST, port), "node2", HOST, port, 0)
        file = SnapshotFile(SnapshotMeta(7, 1, Config(voters=frozenset({1, member.id}))), WHOLE_BYTES, bytes(32))
        hello = pb.Hello(sender=1, to=member.id)
        store = MemorySnapshots()
        store.read = lambda *_: content(peer)  # type: ignore[method-assign]
        one = SnapshotTransfer(member, hello, 1, file, store, done.put)
        one.start()
        meanwhile(peer, one)
        return done.get(timeout=WAIT_S), peer.ended.get(timeout=WAIT_S)
    finally:
        server.stop(None).wait(WAIT_S)


def whole(_peer: Peer) -> Iterator[bytes]:
    yield from (CHUNK, CHUNK, CHUNK)


def unreadable(_peer: Peer) -> Iterator[bytes]:
    yield CHUNK * 1_000  # large enough to be sent before the next read
    raise StorageError("cannot read the snapshot 7.snap: Input/output error")


def endless(_peer: Peer) -> Iterator[bytes]:
    while True:
        yield CHUNK


def stop(peer: Peer, one: SnapshotTransfer) -> None:
    assert peer.came.wait(WAIT_S)
    one.stop()


@pytest.mark.parametrize(
    ("content", "meanwhile", "outcome", "said"),
    [
        (whole, lambda *_: None, (True, "whole"), [("INFO", "sent snapshot 7 to node2")]),
        (
            unreadable,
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
        (endless, stop, (False, "cancelled"), [("WARNING", "failed to send snapshot 7 to node2: this node is stopping")]),
    ],
)
def test_how_a_transfer_ends(
    content: Callable[[Peer], Iterator[bytes]],
    meanwhile: Callable[[Peer, SnapshotTransfer], None],
    outcome: tuple[bool, str],
    said: list[tuple[str, str]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    assert transfer(content, meanwhile) == outcome
    lines = [
        (record.levelname, record.getMessage()) for record in caplog.records if not record.name.startswith("asyncio")
    ]
    assert lines == [("INFO", "sending snapshot 7 (3000 bytes) to node2"), *said]


def test_it_may_last_as_long_as_the_peer_takes_parts_of_it() -> None:
    """No fixed deadline suits every snapshot size and link speed, so a transfer runs for as long as it makes
    progress."""
    peers: list[Peer] = []
    assert transfer(whole, lambda peer, _: peers.append(peer)) == (True, "whole")
    assert peers[0].left_s > 1e9, "the call must have no deadline"


class Taken(Receiver):
    """A peer service that accepts any snapshot and also acts as the writer for the incoming snapshot."""

    def __init__(self) -> None:
        self._disk = ThreadPoolExecutor(1)
        self.ended = threading.Event()

    def greet(self, _hello: pb.Hello) -> str:
        return ""

    def stranger_at(self, _sender: int) -> int:
        return 0

    def receive_snapshot(self, *_: object) -> Any:
        return self

    def write(self, _chunk: bytes) -> None:
        return

    def finish(self) -> None:
        self.ended.set()

    abort = finish


def test_a_snapshot_whose_stream_breaks_at_the_very_end_does_not_keep_its_place() -> None:
    """The stream is canceled before the writer thread has finished. A node receives only one snapshot at a time."""
    taken, busy = Taken(), threading.Event()

    async def come() -> None:
        async def requests() -> AsyncIterator[bytes]:
            first = pb.SnapshotChunk(hello=pb.Hello(sender=1), index=7, index_term=1, config=pb.ConfigFrame(voters=[1]))
            yield first.SerializeToString()
            taken._disk.submit(busy.wait, WAIT_S)
            asyncio.get_running_loop().call_soon(reading.cancel)

        reading = asyncio.create_task(taken._read_snapshot(requests()))
        with pytest.raises(asyncio.CancelledError):
            await reading

    try:
        asyncio.run(come())
        busy.set()
        assert taken.ended.wait(10)
    finally:
        busy.set()
        taken.close()
