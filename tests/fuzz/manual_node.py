"""A real node whose threads are not started: the test acts as its event loop, WAL writer thread and clock.

A peer's bytes pass through production code only (the bodies of the gRPC handlers, `Receiver`, `IngressQueue`, `Driver`,
the Raft core, `WalWriter`, `ApplyWorker` and the state machine). Nothing runs in the background, so thousands of
scenarios fit into a second, and an exception reaches the test instead of terminating the process. Storage uses the
memory engine; `check_durable` encodes and decodes what the LevelDB engine would write."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from random import Random
from typing import Final, Self

from google.protobuf.message import DecodeError

from rocinante.config import ClusterConfig, NodeConfig, StorageEngine, StorageOptions
from rocinante.net.client import CallFailed
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import MessageType, RaftRole
from rocinante.server.node.bootstrap import StartupState, create_raft_core, load_node_storage
from rocinante.server.node.consensus.history import UNNAMED_HISTORY, HistoryFile, HistoryGuard
from rocinante.server.node.consensus.recovery import CatchUpMarker
from rocinante.server.node.consensus.ticker import build_raft_options
from rocinante.server.node.node import Node
from rocinante.server.peers import MalformedPeerMessage
from rocinante.storage import record_format
from rocinante.storage.migration import leveldb_log_format
from rocinante.storage.types import LoadedLog
from tests.fuzz.samples import NODE, PEER, THIRD, make_hello, raft_message
from tests.support.local_node import with_latest_cluster_version
from tests.unit.storage.legacy_directory import encode_entry, encode_numbers

NODE_CONFIGS: Final = tuple(NodeConfig(f"node{n}", "127.0.0.1", 35000 + n, 8000 + n) for n in (1, 2, 3))
CONFIG: Final = ClusterConfig("test", NODE_CONFIGS, storage=StorageOptions(engine=StorageEngine.MEMORY))
ELECTION_TICKS: Final = build_raft_options(CONFIG).election_ticks
ITERATIONS_MAX: Final = 10_000
"""Maximum number of loop iterations until a node without new input becomes idle."""


class StreamRejected(Exception):
    """A peer stream ended with an error status, which is the expected result of invalid input."""


class ManualNode:
    """A node that the test drives step by step.

    Use it as `with ManualNode.leader() as node: node.receive(batch)`, and call `settle` after changing it directly."""

    def __init__(self) -> None:
        opened = load_node_storage(CONFIG, NODE_CONFIGS[0], Path(), join=False, progress=lambda *_: None)
        with_latest_cluster_version(opened.state)  # Avoids the log entry that raises it.
        self.node = Node(CONFIG, NODE_CONFIGS[0], opened)
        # Avoids the log entry that opens the node's own session.
        self.node.replica.proposer.node_session.is_open = True
        self.now = 1000.0
        driver = self.node.replica.driver
        driver._clock = driver.ticker.clock = lambda: self.now
        driver.ticker.next_tick_at = self.now
        driver._running = True
        driver._iterate = driver._run_iteration  # Otherwise a failure would terminate the test process.
        self.node.replica.wal_writer.on_written = driver.on_wal_written
        # Channels need a running event loop. Without them, every send fails and no network connection is made.
        self.node.replica.transport.pause()
        self.node.replica.transport.send_snapshot = lambda *_: False  # type: ignore[method-assign]
        self.tick()
        for peer in (PEER, THIRD):  # All three nodes are new, so the cluster is new and this node may vote.
            self.receive(pb.PeerBatch(hello=make_hello(sender=peer), messages=[_new_node_info()]).SerializeToString())
        assert not self.node.replica.recovery.active
        assert self.core.role is RaftRole.FOLLOWER

    @property
    def core(self) -> Raft:
        return self.node.replica.driver.core

    @classmethod
    def follower(cls) -> Self:
        """Returns a follower of `PEER` in term 2 with two entries, the first of which is committed."""
        node = cls()
        entries = [pb.LogEntryFrame(index=2, term=2), pb.LogEntryFrame(index=3, term=2)]
        node.feed(raft_message(MessageType.APPEND, log_index=1, log_term=1, entries=entries, commit=2))
        assert (node.core.role, node.core.leader, node.core.log.commit) == (RaftRole.FOLLOWER, PEER, 2)
        return node

    @classmethod
    def leader(cls) -> Self:
        """Returns a leader in term 2 whose first entry is committed."""
        node = cls()
        node.core.campaign()
        node.settle()
        node.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=2))
        node.feed(raft_message(MessageType.VOTE_RESPONSE, term=2))
        assert node.core.role is RaftRole.LEADER
        node.feed(raft_message(MessageType.APPEND_RESPONSE, term=2, log_index=2))
        assert node.core.log.commit >= 2
        return node

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.node.replica.receiver.close()
        self.node.engine.close()

    def feed(self, *messages: pb.PeerMessage) -> None:
        """Delivers well-formed messages from `PEER`."""
        self.receive(pb.PeerBatch(hello=make_hello(), messages=messages).SerializeToString())

    def receive(self, *batches: bytes) -> None:
        """Delivers the batches as one Exchange stream.

        Raises `StreamRejected` if the handler responds with an error status. Any other exception would be fatal to a
        real driver."""
        rejection: StreamRejected | None = None
        try:
            _run_without_loop(self.node.replica.receiver._read_message_batches(_stream(batches)))
        except (CallFailed, DecodeError, MalformedPeerMessage) as error:
            rejection = StreamRejected(str(error))
        self.settle()
        if rejection:
            raise rejection

    def receive_snapshot(self, *chunks: bytes) -> pb.SnapshotInstalled:
        """Delivers the chunks as one InstallSnapshot stream. Raises the same exceptions as `receive`."""
        response, rejection = pb.SnapshotInstalled(), None
        with asyncio.Runner() as runner:  # The handler writes on a worker thread.
            try:
                response = runner.run(self.node.replica.receiver._read_snapshot(_stream(chunks)))
            except (CallFailed, DecodeError, ValueError) as error:
                rejection = StreamRejected(str(error))
        self.settle()
        if rejection:
            raise rejection
        return response

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.now += CONFIG.timers.tick_ms / 1000
            self.settle()

    def settle(self) -> None:
        """Runs the work of all node threads until they are idle."""
        node = self.node
        for _ in range(ITERATIONS_MAX):
            node.replica.driver._run_iteration()
            if node.replica.wal_writer.queue_length:
                node.replica.wal_writer._process_queue()
            elif not node.replica.apply_worker._queue.empty():
                item = node.replica.apply_worker._queue.get()
                assert item is not None
                node.replica.apply_worker._process_queue_item(item)
                with node.replica.apply_worker._lock:
                    node.replica.apply_worker._queue_length -= 1
            elif not (
                node.replica.driver.core.has_ready()
                or node.replica.driver._reported_applied < node.replica.apply_worker.applied
            ):
                return
        raise AssertionError(f"the node did not become idle within {ITERATIONS_MAX} iterations")

    def check_durable(self) -> None:
        """Checks that the persisted state survives encoding for disk, and that a node can start from it."""
        loaded = self.node.engine.log.load()
        assert leveldb_log_format.decode_hard_state(encode_numbers(loaded.hard_state)) == loaded.hard_state
        for entry in loaded.entries:
            assert leveldb_log_format.decode_entry(encode_entry(entry)) == entry
        meta = record_format.decode_snapshot_meta(record_format.encode_snapshot_meta(loaded.snapshot))
        assert meta == loaded.snapshot
        create_raft_core(_make_startup_state(self.node, loaded), NODE, build_raft_options(CONFIG), Random(0))

    def check_serves(self) -> None:
        """Checks that the node reports its status, metrics and log, and follows a new leader."""
        if self.node.replica.driver.core.log_conflict:  # A peer has contradicted a committed entry.
            assert "the committed log conflicts" in self.node.admission.rejection_reason
            return
        node = self.node
        status = node.status()
        assert status.applied <= status.commit <= status.last_index
        node.metrics()
        node.log(100)
        self.tick(3 * ELECTION_TICKS)  # Let elections and timeouts take it through every reachable role.
        core = self.core
        sender = PEER if PEER in core.config.members else min(core.config.members - {NODE}, default=0)
        if not sender or not node.replica.membership.is_known(sender):
            return
        term, commit = core.term + 1, core.log.commit
        heartbeat = raft_message(MessageType.HEARTBEAT, sender=sender, term=term, commit=0)
        self.receive(pb.PeerBatch(hello=make_hello(sender=sender), messages=[heartbeat]).SerializeToString())
        assert (core.role, core.leader, core.term) == (RaftRole.FOLLOWER, sender, term)
        assert core.log.commit == commit


def _new_node_info() -> pb.PeerMessage:
    info = pb.NodeInfo(role="follower", term=1, commit=1, applied=1, last_index=1, recovering=True)
    info.history = UNNAMED_HISTORY
    return pb.PeerMessage(info=info)


def _make_startup_state(node: Node, loaded: LoadedLog) -> StartupState:
    members = node.replica.membership.known_nodes
    return StartupState(
        node.engine,
        node.identity,
        loaded,
        node.state,
        members,
        CatchUpMarker(None),
        HistoryGuard(HistoryFile(None), UNNAMED_HISTORY),
        recovering=False,
    )


async def _stream(batches: Iterable[bytes]) -> AsyncIterator[bytes]:
    for batch in batches:
        yield batch


def _run_without_loop(coroutine: object) -> None:
    """Runs a coroutine that never suspends to completion, without an event loop."""
    send: Callable[[None], object] = coroutine.send  # type: ignore[attr-defined]
    try:
        send(None)
    except StopIteration:
        return
    raise AssertionError("the handler suspended unexpectedly")
