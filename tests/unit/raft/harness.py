"""A deterministic in-memory Raft cluster that tests advance one step at a time.

An `InMemoryCluster` consists of nodes and a `FakeNetwork`. Each node has the Raft core under test, a `FakeDisk` and a
`FakeStateMachine`. Every step is explicit:

- `process` takes a Ready and sends the messages that do not depend on a write.
- `persist` completes the oldest write and then sends the messages that were waiting for it.
- `apply` applies committed entries to the state machine.
- `deliver` delivers one message.

A test therefore controls the order of events and the disk contents at a crash. The harness uses no clock and no global
random state, so the same calls always produce the same run.

The harness checks these invariants wherever it can observe them: state is persisted before dependent messages are sent,
each term has at most one leader, and committed or applied entries are identical on all nodes and never change
(`SafetyOracle`)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from random import Random

from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import (
    Config,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    ReadState,
    Ready,
    Role,
    SnapshotMeta,
)


def one_tick(raft: Raft) -> None:
    """Ticks `raft` once and checks that nothing changes if `quiet_ticks` predicted an idle tick."""
    before = raft.role, raft.term, raft.leader, raft.has_ready()
    quiet = raft.quiet_ticks
    raft.tick()
    assert not quiet or before == (raft.role, raft.term, raft.leader, raft.has_ready())


Content = tuple[tuple[int, bytes], ...]
"""The (index, data) pairs of the state machine, as stored in a snapshot."""


@dataclass
class Disk:
    """The state that survives a crash: the hard state, the snapshot with its content, and the log."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    content: Content = ()
    entries: list[Entry] = field(default_factory=list)

    def write(self, ready: Ready, content: Content | None) -> None:
        """Performs one synced write. A snapshot replaces the log, and entries replace a conflicting suffix."""
        if ready.snapshot is not None:
            assert content is not None, "the snapshot has no content"
            self.snapshot, self.content, self.entries = ready.snapshot, content, []
        if ready.entries:
            first = ready.entries[0].index
            while self.entries and self.entries[-1].index >= first:
                self.entries.pop()
            assert first == (self.last_index + 1), f"gap before entry {first}: the log on disk ends at index {self.last_index}"
            self.entries.extend(ready.entries)
        if ready.hard_state is not None:
            assert ready.hard_state.term >= self.hard_state.term, "the stored term decreased"
            if ready.hard_state.term == self.hard_state.term:
                assert self.hard_state.vote in (0, ready.hard_state.vote), "the stored vote changed"
            self.hard_state = ready.hard_state

    def save_snapshot(self, meta: SnapshotMeta, content: Content, keep_after: int) -> None:
        self.snapshot, self.content = meta, content
        self.entries = [entry for entry in self.entries if entry.index > keep_after]

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.snapshot.index

    def term(self, index: int) -> int:
        if index == self.snapshot.index:
            return self.snapshot.term
        for entry in reversed(self.entries):
            if entry.index == index:
                return entry.term
        return 0


@dataclass
class Machine:
    """A state machine that records the data of applied entries. `config` is the membership as of the last applied
    entry."""

    index: int = 0
    term: int = 0
    config: Config = field(default_factory=Config)
    data: list[tuple[int, bytes]] = field(default_factory=list)

    def apply(self, entry: Entry, config: Config | None) -> None:
        assert entry.index == self.index + 1, f"entry {entry.index} was applied after {self.index}"
        self.index, self.term = entry.index, entry.term
        if config is not None:
            self.config = config
        elif entry.data:
            self.data.append((entry.index, entry.data))

    def load(self, meta: SnapshotMeta, content: Content) -> None:
        self.index, self.term, self.config = meta.index, meta.term, meta.config
        self.data = list(content)

    def snapshot(self) -> tuple[SnapshotMeta, Content]:
        return SnapshotMeta(self.index, self.term, self.config), tuple(self.data)


class Oracle:
    """Checks all nodes against the Raft safety properties (Raft paper, figure 3)."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}
        self.committed: dict[int, Entry] = {}
        self.commit_max = 0
        self._seen: dict[int, int] = {}

    def look(self, node: Node) -> None:
        raft = node.raft
        if raft.role is Role.LEADER:
            self._look_at_leader(node)
        log = raft.log
        for index in range(max(self._seen.get(node.id, 0) + 1, log.first_index), log.commit + 1):
            self._look_at_committed(node.id, log.entry(index))
        self._seen[node.id] = max(self._seen.get(node.id, 0), log.commit)
        self.commit_max = max(self.commit_max, log.commit)

    def restarted(self, node: int) -> None:
        self._seen.pop(node, None)

    def _look_at_leader(self, node: Node) -> None:
        term, raft = node.raft.term, node.raft
        if self.leaders.get(term) == node.id:
            return
        assert term not in self.leaders, f"term {term} has two leaders: {self.leaders[term]} and {node.id}"
        self.leaders[term] = node.id
        for index, entry in self.committed.items():  # leader completeness
            if index >= raft.log.first_index:
                assert raft.log.term(index) == entry.term, f"leader {node.id} of term {term} lacks committed entry {index}"

    def _look_at_committed(self, node: int, entry: Entry) -> None:
        known = self.committed.setdefault(entry.index, entry)
        assert known == entry, f"node {node} committed {entry}, but {known} was committed before"


class Node:
    """A cluster member: its Raft core, disk and state machine, and the pending writes and unapplied entries."""

    def __init__(self, cluster: Cluster, node_id: int, disk: Disk, options: RaftOptions, *, ready: bool = True) -> None:
        self.cluster = cluster
        self.id = node_id
        self.disk = disk
        self.options = options
        self.machine = Machine()
        self.machine.load(disk.snapshot, disk.content)
        self.writes: deque[Ready] = deque()
        self.to_apply: deque[tuple[Entry, Config | None]] = deque()
        self.arrived: dict[int, Content] = {}
        self.reads: list[ReadState] = []
        self.failed_reads: list[int] = []
        self.raft = Raft(
            node_id,
            options,
            hard_state=disk.hard_state,
            snapshot=disk.snapshot,
            entries=tuple(disk.entries),
            applied=disk.snapshot.index,
            random=Random(cluster.random.getrandbits(64)),
            ready=ready,
        )

    def process(self) -> Ready:
        """Takes a Ready, sends the messages that need no write, and queues the write and the committed entries."""
        ready = self.raft.ready()
        if self.cluster.on_ready is not None:
            self.cluster.on_ready(self, ready)
        for message in ready.messages:
            self.cluster.send(self, message)
        self.writes.append(ready)
        for entry in ready.committed:
            assert self.disk.term(entry.index) == entry.term, f"entry {entry.index} is being applied, but is not on the local disk"
            config = self.raft.apply_change(entry) if entry.kind is EntryKind.CONFIG else None
            self.to_apply.append((entry, config))
        self.reads.extend(ready.reads)
        self.failed_reads.extend(ready.failed_reads)
        self.cluster.oracle.look(self)
        return ready

    def persist(self, count: int | None = None) -> int:
        """Completes the oldest `count` writes (default: all) and returns the number completed."""
        done = 0
        while self.writes and done != count:
            ready = self.writes.popleft()
            content = None
            if ready.snapshot is not None:
                content = self.arrived.pop(ready.snapshot.index)
                self.to_apply.clear()
                self.machine.load(ready.snapshot, content)
            self.disk.write(ready, content)
            for message in ready.messages_after_persist:
                self.cluster.send(self, message)
            self.raft.persisted(ready.number)
            self.cluster.oracle.look(self)
            done += 1
        return done

    def apply(self, count: int | None = None) -> int:
        """Applies the next `count` entries (default: all) to the state machine and returns the number applied."""
        done = 0
        while self.to_apply and done != count:
            self.machine.apply(*self.to_apply.popleft())
            done += 1
        if done:
            self.raft.applied_to(self.machine.index)
        return done

    def compact(self, keep: int = 0) -> None:
        """Creates a snapshot at the last applied entry and compacts the log, keeping `keep` entries up to that
        index."""
        meta, content = self.machine.snapshot()
        if meta.index <= self.disk.snapshot.index or self.writes or self.raft.log.pending_snapshot:
            return
        index = max(self.raft.log.first_index - 1, meta.index - keep)
        self.disk.save_snapshot(meta, content, index)
        self.raft.compact(index, meta)


class Network:
    """Holds in-flight messages and partitioned links. The test controls reordering, loss and duplication."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.contents: dict[int, Content] = {}
        self.cut: set[tuple[int, int]] = set()
        self.dropped = 0

    def send(self, message: Message, content: Content | None = None) -> bool:
        """Queues a message and returns True, or drops it and returns False if the link is partitioned."""
        if (message.sender, message.to) in self.cut:
            self.dropped += 1
            return False
        self.messages.append(message)
        if content is not None:
            self.contents[id(message)] = content
        return True

    def take(self, position: int) -> tuple[Message, Content | None]:
        message = self.messages.pop(position)
        return message, self.contents.pop(id(message), None)

    def isolate(self, node: int, others: Iterable[int]) -> None:
        for other in others:
            self.cut |= {(node, other), (other, node)}


class Cluster:
    """A set of in-memory Raft nodes connected by a `FakeNetwork`."""

    def __init__(
        self,
        ids: Iterable[int],
        *,
        config: Config | None = None,
        options: RaftOptions | None = None,
        seed: int = 0,
        index: int = 0,
        ready: bool = True,
    ) -> None:
        """Creates the nodes `ids`, each starting from a snapshot at `index` with the membership `config`.

        By default, all nodes are voters."""
        ids = list(ids)
        self.random = Random(seed)
        self.options = options if options is not None else RaftOptions(election_ticks=10, heartbeat_ticks=1)
        self.network = Network()
        self.oracle = Oracle()
        self.nodes: dict[int, Node] = {}
        self.on_ready: Callable[[Node, Ready], None] | None = None
        self.on_deliver: Callable[[Message], None] | None = None
        start = SnapshotMeta(index, 1 if index else 0, config if config is not None else Config(frozenset(ids)))
        for node_id in ids:
            disk = Disk(HardState(start.term, 0, index), start)
            self.nodes[node_id] = Node(self, node_id, disk, self.options, ready=ready)

    def add_node(self, node_id: int, options: RaftOptions | None = None) -> Node:
        """Adds a node with an empty disk and no membership configuration."""
        node = self.nodes[node_id] = Node(self, node_id, Disk(), options or self.options)
        return node

    # --- single steps

    def send(self, sender: Node, message: Message) -> None:
        check_persisted_before_send(sender, message)
        content = None
        if message.type is MessageType.SNAPSHOT:
            assert message.snapshot == sender.disk.snapshot, "the leader sent a snapshot that is not on its disk"
            content = sender.disk.content
        # Send a copy, as a real network would, so that the receiver does not see later changes by the sender.
        self.network.send(replace(message), content)

    def deliver(self, position: int = 0, *, duplicate: bool = False) -> Message:
        """Delivers the in-flight message at `position`. With `duplicate`, a copy stays in flight."""
        message, content = self.network.take(position)
        if duplicate:
            self.network.send(replace(message), content)
        if self.on_deliver is not None:
            self.on_deliver(message)
        node = self.nodes.get(message.to)
        if node is not None:
            if message.snapshot is not None and content is not None and node.raft.role is not Role.NOT_READY:
                node.arrived[message.snapshot.index] = content
            node.raft.step(message)
            self.oracle.look(node)
        return message

    def restart(self, node_id: int, *, options: RaftOptions | None = None, ready: bool = True) -> Node:
        """Crashes and restarts a node, which loses everything that it has not persisted."""
        old = self.nodes[node_id]
        self.oracle.restarted(node_id)
        node = Node(self, node_id, old.disk, options or old.options, ready=ready)
        self.nodes[node_id] = node
        return node

    # --- compound steps

    def turn(self, node: Node) -> bool:
        """Processes Readys, writes and committed entries until the node is idle. Returns whether there was any work."""
        busy = False
        while node.raft.has_ready() or node.writes or node.to_apply:
            busy = True
            if node.raft.has_ready():
                node.process()
            node.persist()
            node.apply()
        return busy

    def stabilize(self, only: Iterable[int] | None = None, *, limit: int = 10_000) -> None:
        """Runs the nodes in `only` (default: all) and delivers their messages until they are idle."""
        chosen = set(self.nodes if only is None else only)
        for _ in range(limit):
            busy = False
            for node_id in sorted(chosen):
                busy |= self.turn(self.nodes[node_id])
            position = next((i for i, m in enumerate(self.network.messages) if m.to in chosen), None)
            if position is not None:
                self.deliver(position)
            elif not busy:
                return
        raise AssertionError(f"not stable after {limit} messages")

    def tick(self, count: int = 1, only: Iterable[int] | None = None) -> None:
        """Ticks the nodes in `only` (default: all) `count` times, and stabilizes the cluster after each tick."""
        for _ in range(count):
            for node_id in sorted(self.nodes if only is None else only):
                one_tick(self.nodes[node_id].raft)
            self.stabilize()

    # --- inspection

    @property
    def leader(self) -> Node | None:
        """The leader with the highest term, or None if there is no leader."""
        leaders = [node for node in self.nodes.values() if node.raft.role is Role.LEADER]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    def elect(self, node_id: int) -> Node:
        """Elects `node_id` as the leader without advancing time."""
        node = self.nodes[node_id]
        node.raft.campaign()
        self.stabilize()
        assert node.raft.role is Role.LEADER, f"{node_id} is {node.raft.role}"
        return node


def check_persisted_before_send(node: Node, message: Message) -> None:
    """Checks that the state that a message promises is on the sender's disk (Raft dissertation, section 3.8)."""
    disk, kind = node.disk, message.type
    state = disk.hard_state
    if kind is MessageType.VOTE:
        assert state.term >= message.term, f"{message} was sent before its term was persisted"
        assert state.term > message.term or state.vote == node.id, f"{message} was sent before the candidate's own vote was persisted"
    elif kind is MessageType.VOTE_RESPONSE and not message.reject:
        assert state.term >= message.term, f"{message} was sent before its term was persisted"
        assert state.term > message.term or state.vote == message.to, f"{message} was sent before the vote was persisted"
    elif kind is MessageType.APPEND_RESPONSE:
        assert state.term >= message.term, f"{message} was sent before its term was persisted"
        if not message.reject and state.term == message.term:
            assert disk.last_index >= message.log_index, f"{message} was sent, but the log on disk ends at index {disk.last_index}"
    elif kind in (MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT, MessageType.TIMEOUT_NOW):
        assert state.term >= message.term, f"{message} was sent before the leader's term was persisted"
