"""Tests which part of the log is retained after a snapshot."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from rocinante.config import StorageOptions
from rocinante.raft.leader import Leader
from rocinante.server.node import bounds
from rocinante.server.node.persistence.compaction import Compaction
from rocinante.server.node.requests.admission import Admission
from tests.fuzz.manual_node import CONFIG
from tests.unit.raft.harness import Cluster, Node

ENTRIES, ENTRY_BYTES = 100, 1000


@pytest.fixture
def leader() -> Node:
    """Returns a leader whose follower, node 3, is catching up and has only the first ten entries."""
    cluster = Cluster([1, 2, 3])
    made = cluster.elect(1)
    for number in range(ENTRIES):
        if number == 9:
            cluster.network.isolate(3, [1, 2])
        made.raft.propose(bytes(ENTRY_BYTES))
        cluster.stabilize([1, 2] if number >= 9 else None)
    return made


def kept_from(leader: Node, wait_bytes: int, keep_entries: int = 0) -> int:
    """Compacts the log after a snapshot of `snapshot_bytes`, and returns the first index that is retained on disk."""
    made: list[int] = []
    disk: Any = SimpleNamespace(compact=lambda _snapshot, keep_from: made.append(keep_from), enqueue_callback=lambda act: act())
    ingress: Any = SimpleNamespace(put_callback=lambda act: act())
    quotas: Any = SimpleNamespace(max_log_ratio=lambda _bytes: 2.0)
    state: Any = SimpleNamespace(disk_keys=None)
    admission = Admission(replace(CONFIG, storage=StorageOptions(keep_entries=keep_entries)))
    file: Any = SimpleNamespace(meta=leader.machine.snapshot()[0], size_bytes=wait_bytes)
    compaction = Compaction(leader.raft, disk, ingress, admission, quotas, state)
    compaction.drop_behind(file, lambda _is_recorded: None)
    assert leader.raft.log.first_index == made[0]
    return made[0]


def test_what_a_follower_needs_that_is_on_its_way_stays(leader: Node) -> None:
    assert kept_from(leader, 2 * ENTRIES * ENTRY_BYTES) == 11


def test_it_stays_only_while_it_is_less_than_another_snapshot(leader: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "COMPACT_WAIT_BYTES_MIN", 0)
    assert kept_from(leader, 20 * (ENTRY_BYTES + 24)) == leader.raft.log.last_index - 19


def test_the_last_entries_stay_for_who_is_not_there(leader: Node) -> None:
    assert isinstance(leader.raft.behaviour, Leader)
    for _ in range(2):  # no contact between two quorum checks
        leader.raft.behaviour.replication.set_active(False)
    assert kept_from(leader, 2 * ENTRIES * ENTRY_BYTES, keep_entries=5) == leader.raft.log.last_index - 4


def test_a_follower_can_catch_up_with_a_small_state_that_changes_much(leader: Node) -> None:
    """The log that the follower needs is larger than the next snapshot."""
    assert kept_from(leader, ENTRY_BYTES) == 11
