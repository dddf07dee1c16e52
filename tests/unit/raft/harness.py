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

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from random import Random

from rocinante.raft.core import Raft
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import (
    EntryKind,
    HardState,
    MembershipConfig,
    Message,
    MessageType,
    RaftEntry,
    RaftRole,
    ReadState,
    Ready,
    SnapshotMeta,
)


def checked_tick(raft: Raft) -> None:
    """Ticks `raft` once and checks that nothing changes if `idle_ticks` predicted an idle tick."""
    before = raft.role, raft.term, raft.leader, raft.has_ready()
    idle_ticks = raft.idle_ticks
    raft.tick()
    assert not idle_ticks or before == (raft.role, raft.term, raft.leader, raft.has_ready())


SnapshotContent = tuple[tuple[int, bytes], ...]
"""The (index, data) pairs of the state machine, as stored in a snapshot."""


@dataclass
class FakeDisk:
    """The state that survives a crash: the hard state, the snapshot with its content, and the log."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    content: SnapshotContent = ()
    entries: list[RaftEntry] = field(default_factory=list)

    def write(self, ready: Ready, content: SnapshotContent | None) -> None:
        """Performs one synced write. A snapshot replaces the log, and entries replace a conflicting suffix."""
        if ready.snapshot is not None:
            assert content is not None, "the snapshot has no content"
            self.snapshot, self.content, self.entries = ready.snapshot, content, []
        if ready.entries:
            first = ready.entries[0].index
            while self.entries and self.entries[-1].index >= first:
                self.entries.pop()
            assert first == (self.last_index + 1), (
                f"gap before entry {first}: the log on disk ends at index {self.last_index}"
            )
            self.entries.extend(ready.entries)
        if ready.hard_state is not None:
            assert ready.hard_state.term >= self.hard_state.term, "the stored term decreased"
            if ready.hard_state.term == self.hard_state.term:
                assert self.hard_state.vote in (0, ready.hard_state.vote), "the stored vote changed"
            self.hard_state = ready.hard_state

    def save_snapshot(self, meta: SnapshotMeta, content: SnapshotContent, keep_after: int) -> None:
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
class FakeStateMachine:
    """A state machine that records the data of applied entries. `config` is the membership as of the last applied
    entry."""

    index: int = 0
    term: int = 0
    config: MembershipConfig = field(default_factory=MembershipConfig)
    data: list[tuple[int, bytes]] = field(default_factory=list)

    def apply(self, entry: RaftEntry, config: MembershipConfig | None) -> None:
        assert entry.index == self.index + 1, f"entry {entry.index} was applied after {self.index}"
        self.index, self.term = entry.index, entry.term
        if config is not None:
            self.config = config
        elif entry.data:
            self.data.append((entry.index, entry.data))

    def load(self, meta: SnapshotMeta, content: SnapshotContent) -> None:
        self.index, self.term, self.config = meta.index, meta.term, meta.config
        self.data = list(content)

    def snapshot(self) -> tuple[SnapshotMeta, SnapshotContent]:
        return SnapshotMeta(self.index, self.term, self.config), tuple(self.data)


class SafetyOracle:
    """Checks all nodes against the Raft safety properties (Raft paper, figure 3)."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}
        self.committed: dict[int, RaftEntry] = {}
        self.commit_max = 0
        self._checked_index: dict[int, int] = {}

    def check_node(self, node: InMemoryNode) -> None:
        raft = node.raft
        if raft.role is RaftRole.LEADER:
            self._check_leader(node)
        log = raft.log
        for index in range(max(self._checked_index.get(node.id, 0) + 1, log.first_index), log.commit + 1):
            self._check_committed(node.id, log.entry(index))
        self._checked_index[node.id] = max(self._checked_index.get(node.id, 0), log.commit)
        self.commit_max = max(self.commit_max, log.commit)

    def reset_node(self, node: int) -> None:
        self._checked_index.pop(node, None)

    def _check_leader(self, node: InMemoryNode) -> None:
        term, raft = node.raft.term, node.raft
        if self.leaders.get(term) == node.id:
            return
        assert term not in self.leaders, f"term {term} has two leaders: {self.leaders[term]} and {node.id}"
        self.leaders[term] = node.id
        for index, entry in self.committed.items():  # leader completeness
            if index >= raft.log.first_index:
                assert raft.log.term(index) == entry.term, (
                    f"leader {node.id} of term {term} lacks committed entry {index}"
                )

    def _check_committed(self, node: int, entry: RaftEntry) -> None:
        first_committed = self.committed.setdefault(entry.index, entry)
        assert first_committed == entry, f"node {node} committed {entry}, but {first_committed} was committed before"


class InMemoryNode:
    """A cluster member: its Raft core, disk and state machine, and the pending writes and unapplied entries."""

    def __init__(
        self, cluster: InMemoryCluster, node_id: int, disk: FakeDisk, options: RaftOptions, *, ready: bool = True
    ) -> None:
        self.cluster = cluster
        self.id = node_id
        self.disk = disk
        self.options = options
        self.machine = FakeStateMachine()
        self.machine.load(disk.snapshot, disk.content)
        self.writes: deque[Ready] = deque()
        self.to_apply: deque[tuple[RaftEntry, MembershipConfig | None]] = deque()
        self.received_snapshots: dict[int, SnapshotContent] = {}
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
            assert self.disk.term(entry.index) == entry.term, (
                f"entry {entry.index} is being applied, but is not on the local disk"
            )
            config = self.raft.apply_config_change(entry) if entry.kind is EntryKind.CONFIG else None
            self.to_apply.append((entry, config))
        self.reads.extend(ready.reads)
        self.failed_reads.extend(ready.failed_reads)
        self.cluster.oracle.check_node(self)
        return ready

    def persist(self, count: int | None = None) -> int:
        """Completes the oldest `count` writes (default: all) and returns the number completed."""
        completed = 0
        while self.writes and completed != count:
            ready = self.writes.popleft()
            content = None
            if ready.snapshot is not None:
                content = self.received_snapshots.pop(ready.snapshot.index)
                self.to_apply.clear()
                self.machine.load(ready.snapshot, content)
            self.disk.write(ready, content)
            for message in ready.messages_after_persist:
                self.cluster.send(self, message)
            self.raft.report_persisted(ready.number)
            self.cluster.oracle.check_node(self)
            completed += 1
        return completed

    def apply(self, count: int | None = None) -> int:
        """Applies the next `count` entries (default: all) to the state machine and returns the number applied."""
        applied = 0
        while self.to_apply and applied != count:
            self.machine.apply(*self.to_apply.popleft())
            applied += 1
        if applied:
            self.raft.applied_to(self.machine.index)
        return applied

    def compact(self, keep: int = 0) -> None:
        """Creates a snapshot at the last applied entry and compacts the log, keeping `keep` entries up to that
        index."""
        meta, content = self.machine.snapshot()
        if meta.index <= self.disk.snapshot.index or self.writes or self.raft.log.pending_snapshot:
            return
        index = max(self.raft.log.first_index - 1, meta.index - keep)
        self.disk.save_snapshot(meta, content, index)
        self.raft.compact(index, meta)


class FakeNetwork:
    """Holds in-flight messages and partitioned links. The test controls reordering, loss and duplication."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.contents: dict[int, SnapshotContent] = {}
        self.blocked_links: set[tuple[int, int]] = set()
        self.dropped = 0

    def send(self, message: Message, content: SnapshotContent | None = None) -> bool:
        """Queues a message and returns True, or drops it and returns False if the link is partitioned."""
        if (message.sender, message.to) in self.blocked_links:
            self.dropped += 1
            return False
        self.messages.append(message)
        if content is not None:
            self.contents[id(message)] = content
        return True

    def pop_message(self, position: int) -> tuple[Message, SnapshotContent | None]:
        message = self.messages.pop(position)
        return message, self.contents.pop(id(message), None)

    def isolate(self, node: int, others: Iterable[int]) -> None:
        for other in others:
            self.blocked_links |= {(node, other), (other, node)}


class InMemoryCluster:
    """A set of in-memory Raft nodes connected by a `FakeNetwork`."""

    def __init__(
        self,
        ids: Iterable[int],
        *,
        config: MembershipConfig | None = None,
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
        self.network = FakeNetwork()
        self.oracle = SafetyOracle()
        self.nodes: dict[int, InMemoryNode] = {}
        self.on_ready: Callable[[InMemoryNode, Ready], None] | None = None
        self.on_deliver: Callable[[Message], None] | None = None
        start = SnapshotMeta(
            index, 1 if index else 0, config if config is not None else MembershipConfig(frozenset(ids))
        )
        for node_id in ids:
            disk = FakeDisk(HardState(start.term, 0, index), start)
            self.nodes[node_id] = InMemoryNode(self, node_id, disk, self.options, ready=ready)

    def add_node(self, node_id: int, options: RaftOptions | None = None) -> InMemoryNode:
        """Adds a node with an empty disk and no membership configuration."""
        node = self.nodes[node_id] = InMemoryNode(self, node_id, FakeDisk(), options or self.options)
        return node

    # --- single steps

    def send(self, sender: InMemoryNode, message: Message) -> None:
        check_persisted_before_send(sender, message)
        content = None
        if message.type is MessageType.SNAPSHOT:
            assert message.snapshot == sender.disk.snapshot, "the leader sent a snapshot that is not on its disk"
            content = sender.disk.content
        # Send a copy, as a real network would, so that the receiver does not see later changes by the sender.
        self.network.send(replace(message), content)

    def deliver(self, position: int = 0, *, duplicate: bool = False) -> Message:
        """Delivers the in-flight message at `position`. With `duplicate`, a copy stays in flight."""
        message, content = self.network.pop_message(position)
        if duplicate:
            self.network.send(replace(message), content)
        if self.on_deliver is not None:
            self.on_deliver(message)
        node = self.nodes.get(message.to)
        if node is not None:
            if message.snapshot is not None and content is not None and node.raft.role is not RaftRole.NOT_READY:
                node.received_snapshots[message.snapshot.index] = content
            node.raft.step(message)
            self.oracle.check_node(node)
        return message

    def restart(self, node_id: int, *, options: RaftOptions | None = None, ready: bool = True) -> InMemoryNode:
        """Crashes and restarts a node, which loses everything that it has not persisted."""
        old = self.nodes[node_id]
        self.oracle.reset_node(node_id)
        node = InMemoryNode(self, node_id, old.disk, options or old.options, ready=ready)
        self.nodes[node_id] = node
        return node

    # --- compound steps

    def run_until_idle(self, node: InMemoryNode) -> bool:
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
        node_ids = set(self.nodes if only is None else only)
        for _ in range(limit):
            busy = False
            for node_id in sorted(node_ids):
                busy |= self.run_until_idle(self.nodes[node_id])
            position = next((i for i, m in enumerate(self.network.messages) if m.to in node_ids), None)
            if position is not None:
                self.deliver(position)
            elif not busy:
                return
        raise AssertionError(f"not stable after {limit} messages")

    def tick(self, count: int = 1, only: Iterable[int] | None = None) -> None:
        """Ticks the nodes in `only` (default: all) `count` times, and stabilizes the cluster after each tick."""
        for _ in range(count):
            for node_id in sorted(self.nodes if only is None else only):
                checked_tick(self.nodes[node_id].raft)
            self.stabilize()

    # --- inspection

    @property
    def leader(self) -> InMemoryNode | None:
        """The leader with the highest term, or None if there is no leader."""
        leaders = [node for node in self.nodes.values() if node.raft.role is RaftRole.LEADER]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    def elect(self, node_id: int) -> InMemoryNode:
        """Elects `node_id` as the leader without advancing time."""
        node = self.nodes[node_id]
        node.raft.campaign()
        self.stabilize()
        assert node.raft.role is RaftRole.LEADER, f"{node_id} is {node.raft.role}"
        return node


def check_persisted_before_send(node: InMemoryNode, message: Message) -> None:
    """Checks that the state that a message promises is on the sender's disk (Raft dissertation, section 3.8)."""
    disk, kind = node.disk, message.type
    state = disk.hard_state
    if kind is MessageType.VOTE:
        assert state.term >= message.term, f"{message} was sent before its term was persisted"
        assert state.term > message.term or state.vote == node.id, (
            f"{message} was sent before the candidate's own vote was persisted"
        )
    elif kind is MessageType.VOTE_RESPONSE and not message.reject:
        assert state.term >= message.term, f"{message} was sent before its term was persisted"
        assert state.term > message.term or state.vote == message.to, (
            f"{message} was sent before the vote was persisted"
        )
    elif kind is MessageType.APPEND_RESPONSE:
        assert state.term >= message.term, f"{message} was sent before its term was persisted"
        if not message.reject and state.term == message.term:
            assert disk.last_index >= message.log_index, (
                f"{message} was sent, but the log on disk ends at index {disk.last_index}"
            )
    elif kind in (MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT, MessageType.TIMEOUT_NOW):
        assert state.term >= message.term, f"{message} was sent before the leader's term was persisted"
