"""A real node whose threads are not started: the test acts as its event loop, WAL writer thread and clock.

A peer's bytes pass through production code only (the bodies of the gRPC handlers, `Receiver`, `Ingress`, `Driver`, the
Raft core, `WalWriter`, `Apply` and the state machine). Nothing runs in the background, so thousands of scenarios fit
into a second, and an exception reaches the test instead of terminating the process. Storage uses the memory engine;
`check_durable` encodes and decodes what the LevelDB engine would write."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from random import Random
from typing import Final, Self

from google.protobuf.message import DecodeError

from rocinante.config import ClusterConfig, Controller, StorageEngine, StorageOptions
from rocinante.net.client import CallFailed
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import MessageType, Role
from rocinante.server.node.bootstrap import Opened, make_core, open_node
from rocinante.server.node.consensus.recovery import Marker
from rocinante.server.node.consensus.ticker import core_options
from rocinante.server.node.node import Node
from rocinante.server.peers import MalformedMessage
from rocinante.storage import leveldb_log_format
from rocinante.storage.types import Loaded
from tests.fuzz.samples import NODE, PEER, THIRD, hello, raft_message
from tests.unit.storage.legacy_directory import encode_entry, encode_numbers

CONTROLLERS: Final = tuple(Controller(f"node{n}", "127.0.0.1", 35000 + n, 8000 + n) for n in (1, 2, 3))
CONFIG: Final = ClusterConfig("test", CONTROLLERS, storage=StorageOptions(engine=StorageEngine.MEMORY))
ELECTION_TICKS: Final = core_options(CONFIG).election_ticks
TURNS_MAX: Final = 10_000
"""Maximum number of loop iterations until a node without new input becomes idle."""


class Refused(Exception):
    """A peer stream ended with an error status, which is the expected result of invalid input."""


class HandDriven:
    """A node that the test drives step by step.

    Use it as `with ManualNode.leader() as node: node.receive(batch)`, and call `settle` after changing it directly."""

    def __init__(self) -> None:
        opened = open_node(CONFIG, CONTROLLERS[0], Path(), join=False, progress=lambda *_: None)
        self.node = Node(CONFIG, CONTROLLERS[0], opened)
        self.node.replica.proposer.gateway.is_open = True  # Avoids the log entry that opens the node's own session.
        self.now = 1000.0
        driver = self.node.replica.driver
        driver._clock = driver.ticker.clock = lambda: self.now
        driver.ticker.next_tick = self.now
        driver._running = True
        driver._turn = driver._one_turn  # Otherwise a failure would terminate the test process.
        driver._after = lambda act: act()
        self.node.replica.disk.on_written = driver.written
        # Channels need a running event loop. Without them, every send fails and no network connection is made.
        self.node.replica.transport.pause()
        self.node.replica.transport.send_snapshot = lambda *_: False  # type: ignore[method-assign]
        self.tick()
        for peer in (PEER, THIRD):  # All three nodes are new, so the cluster is new and this node may vote.
            self.receive(pb.PeerBatch(hello=hello(sender=peer), messages=[_fresh()]).SerializeToString())
        assert not self.node.replica.recovery.active
        assert self.core.role is Role.FOLLOWER

    @property
    def core(self) -> Raft:
        return self.node.replica.driver.core

    @classmethod
    def follower(cls) -> Self:
        """Returns a follower of `PEER` in term 2 with two entries, the first of which is committed."""
        made = cls()
        entries = [pb.LogEntryFrame(index=2, term=2), pb.LogEntryFrame(index=3, term=2)]
        made.feed(raft_message(MessageType.APPEND, log_index=1, log_term=1, entries=entries, commit=2))
        assert (made.core.role, made.core.leader, made.core.log.commit) == (Role.FOLLOWER, PEER, 2)
        return made

    @classmethod
    def leader(cls) -> Self:
        """Returns a leader in term 2 whose first entry is committed."""
        made = cls()
        made.core.campaign()
        made.settle()
        made.feed(raft_message(MessageType.PRE_VOTE_RESPONSE, term=2))
        made.feed(raft_message(MessageType.VOTE_RESPONSE, term=2))
        assert made.core.role is Role.LEADER
        made.feed(raft_message(MessageType.APPEND_RESPONSE, term=2, log_index=2))
        assert made.core.log.commit >= 2
        return made

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.node.replica.receiver.close()
        self.node.engine.close()

    def feed(self, *messages: pb.PeerMessage) -> None:
        """Delivers well-formed messages from `PEER`."""
        self.receive(pb.PeerBatch(hello=hello(), messages=messages).SerializeToString())

    def receive(self, *batches: bytes) -> None:
        """Delivers the batches as one Exchange stream.

        Raises `StreamRejected` if the handler responds with an error status. Any other exception would be fatal to a
        real driver."""
        refusal: Refused | None = None
        try:
            _run(self.node.replica.receiver._read_batches(_stream(batches)))
        except (CallFailed, DecodeError, MalformedMessage) as error:
            refusal = Refused(str(error))
        self.settle()
        if refusal:
            raise refusal

    def receive_snapshot(self, *chunks: bytes) -> pb.SnapshotInstalled:
        """Delivers the chunks as one InstallSnapshot stream. Raises the same exceptions as `receive`."""
        answer, refusal = pb.SnapshotInstalled(), None
        with asyncio.Runner() as runner:  # The handler writes on a worker thread.
            try:
                answer = runner.run(self.node.replica.receiver._read_snapshot(_stream(chunks)))
            except (CallFailed, DecodeError, ValueError) as error:
                refusal = Refused(str(error))
        self.settle()
        if refusal:
            raise refusal
        return answer

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.now += CONFIG.timers.tick_ms / 1000
            self.settle()

    def settle(self) -> None:
        """Runs the work of all node threads until they are idle."""
        node = self.node
        for _ in range(TURNS_MAX):
            node.replica.driver._one_turn()
            if node.replica.disk.waiting:
                node.replica.disk._turn()
            elif not node.replica.apply._queue.empty():
                item = node.replica.apply._queue.get()
                assert item is not None
                node.replica.apply._handle(item)
                with node.replica.apply._lock:
                    node.replica.apply._waiting -= 1
            elif not (
                node.replica.driver.core.has_ready() or node.replica.driver._told_applied < node.replica.apply.applied
            ):
                return
        raise AssertionError(f"the node did not become idle within {TURNS_MAX} iterations")

    def check_durable(self) -> None:
        """Checks that the persisted state survives encoding for disk, and that a node can start from it."""
        loaded = self.node.engine.log.load()
        assert leveldb_log_format.decode_hard(encode_numbers(loaded.hard_state)) == loaded.hard_state
        for entry in loaded.entries:
            assert leveldb_log_format.decode_entry(encode_entry(entry)) == entry
        meta = leveldb_log_format.decode_meta(leveldb_log_format.encode_meta(loaded.snapshot))
        assert meta == loaded.snapshot
        make_core(_reopened(self.node, loaded), NODE, core_options(CONFIG), Random(0))

    def check_serves(self) -> None:
        """Checks that the node reports its status, metrics and log, and follows a new leader."""
        if self.node.replica.driver.core.conflict:  # A peer has contradicted a committed entry.
            assert "the committed log conflicts" in self.node.admission.refusal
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
        call = raft_message(MessageType.HEARTBEAT, sender=sender, term=term, commit=0)
        self.receive(pb.PeerBatch(hello=hello(sender=sender), messages=[call]).SerializeToString())
        assert (core.role, core.leader, core.term) == (Role.FOLLOWER, sender, term)
        assert core.log.commit == commit


def _fresh() -> pb.PeerMessage:
    return pb.PeerMessage(info=pb.NodeInfo(role="follower", term=1, commit=1, applied=1, last_index=1, recovering=True))


def _reopened(node: Node, loaded: Loaded) -> Opened:
    members = node.replica.membership.described
    return Opened(node.engine, node.identity, loaded, node.state, members, Marker(None), recovering=False)


async def _stream(batches: Iterable[bytes]) -> AsyncIterator[bytes]:
    for batch in batches:
        yield batch


def _run(coroutine: object) -> None:
    """Runs a coroutine that never suspends to completion, without an event loop."""
    send: Callable[[None], object] = coroutine.send  # type: ignore[attr-defined]
    try:
        send(None)
    except StopIteration:
        return
    raise AssertionError("the handler suspended unexpectedly")
