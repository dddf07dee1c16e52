"""Tests which part of the log is retained after a snapshot."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.config import StorageOptions
from rocinante.raft.leader import LeaderState
from rocinante.server.node import constants
from rocinante.server.node.persistence.compaction import LogCompactor
from rocinante.server.node.requests.admission import AdmissionControl
from tests.fuzz.manual_node import CONFIG
from tests.unit.raft.harness import InMemoryCluster, InMemoryNode

ENTRIES, ENTRY_BYTES = 100, 1000


@pytest.fixture
def leader() -> InMemoryNode:
    """Returns a leader whose follower, node 3, is catching up and has only the first ten entries."""
    cluster = InMemoryCluster([1, 2, 3])
    node = cluster.elect(1)
    for number in range(ENTRIES):
        if number == 9:
            cluster.network.isolate(3, [1, 2])
        node.raft.propose(bytes(ENTRY_BYTES))
        cluster.stabilize([1, 2] if number >= 9 else None)
    return node


def compact_log(leader: InMemoryNode, snapshot_bytes: int, keep_entries: int = 0) -> int:
    """Compacts the log after a snapshot of `snapshot_bytes`, and returns the first index that is retained on disk."""
    first_indexes: list[int] = []
    disk: Any = SimpleNamespace(
        compact=lambda _snapshot, keep_from: first_indexes.append(keep_from),
        enqueue_callback=lambda callback: callback(),
    )
    ingress: Any = SimpleNamespace(put_callback=lambda callback: callback())
    quotas: Any = SimpleNamespace(max_log_to_state_ratio=lambda _bytes: 2.0)
    state: Any = SimpleNamespace(disk_keys=None)
    admission = AdmissionControl(replace(CONFIG, storage=StorageOptions(keep_entries=keep_entries)))
    file: Any = SimpleNamespace(meta=leader.machine.snapshot()[0], size_bytes=snapshot_bytes)
    compaction = LogCompactor(leader.raft, disk, ingress, admission, quotas, state)
    compaction.compact(file, lambda _is_recorded: None)
    assert leader.raft.log.first_index == first_indexes[0]
    return first_indexes[0]


def test_compaction_keeps_entries_for_lagging_follower(leader: InMemoryNode) -> None:
    assert compact_log(leader, 2 * ENTRIES * ENTRY_BYTES) == 11


def test_retained_entries_are_limited_to_snapshot_size(leader: InMemoryNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "COMPACT_CATCH_UP_BYTES_MIN", 0)
    assert compact_log(leader, 20 * (ENTRY_BYTES + 24)) == leader.raft.log.last_index - 19


def test_compaction_keeps_no_extra_entries_for_inactive_follower(leader: InMemoryNode) -> None:
    assert isinstance(leader.raft.role_state, LeaderState)
    for _ in range(2):  # no contact between two quorum checks
        leader.raft.role_state.replication.set_all_peers_active(False)
    assert compact_log(leader, 2 * ENTRIES * ENTRY_BYTES, keep_entries=5) == leader.raft.log.last_index - 4


def test_small_snapshot_still_allows_follower_catch_up(leader: InMemoryNode) -> None:
    """The log that the follower needs is larger than the next snapshot."""
    assert compact_log(leader, ENTRY_BYTES) == 11
