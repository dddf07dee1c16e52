"""Tests when snapshots are taken, and that each one reflects the entries applied when the state was frozen
(server/node/persistence/snapshotter.py)."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

import pytest

from rocinante.config import Controller, StorageOptions
from rocinante.errors import Unavailable
from rocinante.limits import MIB
from rocinante.raft.types import Config, SnapshotMeta
from rocinante.runtime_env import Surroundings
from rocinante.server.interfaces import Member
from rocinante.server.node import bounds
from rocinante.server.node.bootstrap import own_member
from rocinante.server.node.persistence.apply import Act
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.server.node.persistence.snapshot_stream import split_snapshot
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.server.node.requests.admission import Admission
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from rocinante.storage import Engine, open_disk
from rocinante.storage.engine import SnapshotSink
from rocinante.storage.types import SnapshotFile
from tests.fuzz.manual_node import CONFIG
from tests.support.memory_store import MemoryStores
from tests.unit.state.harness import Driver
from tests.unit.state.two_stores import begun
from tests.unit.storage.helpers import ME


class Applied:
    """A fake apply worker without a thread. It runs callbacks immediately, so their timing is deterministic."""

    def __init__(self, config: Config, members: dict[int, Member]) -> None:
        self.state = StateMachine()
        self.applied, self.applied_term = 7, 3
        self.config, self.members = config, members
        self.on_entries: Callable[[int, int], None] = lambda _entries, _bytes: None

    def put(self, act: Act) -> None:
        act.run()
        # Entries applied after this point must not be in the snapshot, whose file is written later.
        self.applied, self.applied_term, self.config, self.members = 9, 4, Config(), {}


@contextmanager
def running(
    applied: Applied,
    directory: Path,
    *,
    compact_entries: int,
    compact_bytes: int,
    log_share: float = 2.0,
    head_start: float = 0.0,
    on_snapshot: Callable[[SnapshotFile, Callable[[bool], None]], None] = lambda _file, dropped: dropped(True),
) -> Iterator[tuple[Engine, Snapshotter]]:
    engine = open_disk(directory, ME)
    try:
        engine.log.load()
        storage = StorageOptions(compact_entries=compact_entries, compact_bytes=compact_bytes)
        snapshotter = Snapshotter(
            applied,  # type: ignore[arg-type]  # a fake apply worker
            engine.snapshots,
            Admission(replace(CONFIG, storage=storage)),
            log_share=lambda _size: log_share,
            head_start=head_start,
            on_snapshot=on_snapshot,
        )
        snapshotter.start()
        yield engine, snapshotter
        snapshotter.stop(60)
    finally:
        engine.close()


@pytest.mark.parametrize("joint", [False, True])
def test_its_configuration_is_that_of_its_index_with_learners_and_both_halves(tmp_path: Path, joint: bool) -> None:
    controllers = [Controller(f"node{n}", "127.0.0.1", 35000 + n, 8000 + n) for n in range(1, 5)]
    members = {controller.id: own_member(controller) for controller in controllers}
    first, second, third, fourth = members
    config = Config(
        voters=frozenset({first, second}),
        voters_outgoing=frozenset({first, third}) if joint else frozenset(),
        learners=frozenset({fourth}),
        learners_next=frozenset({third}) if joint else frozenset(),
        auto_leave=joint,
    )
    applied = Applied(config, members)
    with running(applied, tmp_path / "data", compact_entries=100, compact_bytes=MIB) as (engine, snapshotter):
        file = snapshotter.take_file().result(60)
        assert file.meta == (7, 3, config)
        assert len(file.digest) == 32, "a requested snapshot must have a digest"
        described, _ = split_snapshot(engine.snapshots.read(file, 1 << 16))
        assert described == {identifier: members[identifier] for identifier in config.members}


def test_who_asks_while_one_is_written_gets_what_is_applied_by_then(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup must contain every write that was acknowledged before it was requested."""
    applied = Applied(Config(), {})
    with running(applied, tmp_path / "data", compact_entries=100, compact_bytes=MIB) as (engine, snapshotter):
        create, asked = engine.snapshots.create, threading.Event()

        def late(meta: SnapshotMeta, *, digested: bool = True) -> SnapshotSink:
            assert asked.wait(60)
            return create(meta, compute_digest=digested)

        monkeypatch.setattr(engine.snapshots, "create", late)
        under_way = snapshotter.take_file()
        assert applied.applied == 9
        following, same = snapshotter.take_file(), snapshotter.take_file()
        asked.set()
        assert [future.result(60).meta.index for future in (under_way, following, same)] == [7, 9, 9]


def test_who_asked_hears_of_it_when_the_log_behind_it_is_dropped(tmp_path: Path) -> None:
    """A node that crashes after the response restarts from this snapshot. A node that stops earlier fails the
    request."""
    written: SimpleQueue[Callable[[bool], None]] = SimpleQueue()
    applied = Applied(Config(), {})
    with running(
        applied,
        tmp_path / "data",
        compact_entries=100,
        compact_bytes=MIB,
        on_snapshot=lambda _file, dropped: written.put(dropped),
    ) as (_, snapshotter):
        first, second = snapshotter.take(), snapshotter.take()
        drop_first = written.get(timeout=60)
        drop_second = written.get(timeout=60)
        assert not first.done()
        drop_first(True)
        assert first.result(60).index == 7
        assert not second.done()
        drop_second(True)
        assert second.result(60).index == 9
        last = snapshotter.take()
        written.get(timeout=60)
    with pytest.raises(Unavailable):
        last.result(60)


@pytest.mark.parametrize("share", [0.5, 2.0])
def test_a_large_table_is_written_when_the_log_has_a_share_of_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, share: float
) -> None:
    """This holds both for a table that has grown since the last snapshot and for one that was already large."""
    applied = Applied(Config(), {})
    flows_bytes = freezes = 0
    freeze = applied.state.freeze

    def counted() -> FrozenState:
        nonlocal freezes
        freezes += 1
        return freeze()

    monkeypatch.setattr(applied.state, "flows_bytes", lambda: flows_bytes)
    monkeypatch.setattr(applied.state, "freeze", counted)
    with running(applied, tmp_path / "data", compact_entries=1000, compact_bytes=8 * MIB, log_share=share) as (
        _,
        snapshotter,
    ):
        for flows_mib, log_mib, taken in (
            (64, 7, False),
            (64, 1, True),
            (65, int(65 * share) - 1, False),
            (80, int(80 * share) - int(65 * share), False),
            (80, 1, True),
            (200, int(200 * share) - 1, False),
            (200, 1, True),
            (10, 8, True),
        ):
            flows_bytes, before = flows_mib * MIB, freezes
            applied.applied += 1
            applied.on_entries(0, log_mib * MIB)
            assert freezes - before == taken, f"{log_mib} MiB of log, {flows_mib} MiB of flows"
            if (under_way := snapshotter._under_way) is not None:
                under_way.written.result(60)
            assert snapshotter.taken == freezes


def test_a_small_snapshot_without_keys_is_due_earlier(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unsaved: Applied
) -> None:
    keys = unsaved.state.stored_keys
    assert keys is not None
    keys.is_saved = True
    flows_bytes = 0
    monkeypatch.setattr(unsaved.state, "flows_bytes", lambda: flows_bytes)
    enough = bounds.COMPACT_KEYS_BYTES
    with running(unsaved, tmp_path / "data", compact_entries=1000, compact_bytes=10 * enough) as (_, snapshotter):
        for flows, written, taken in ((0, enough - 1, 0), (0, 1, 1), (enough, enough, 1), (enough, enough, 2)):
            flows_bytes = flows
            keys.backlog.added_bytes += written
            unsaved.applied += 1
            unsaved.on_entries(0, written)
            if (under_way := snapshotter._under_way) is not None:
                under_way.written.result(60)
            assert snapshotter.taken == taken


def test_a_node_with_a_head_start_is_that_much_ahead_of_the_others_from_then_on(
    tmp_path: Path, unsaved: Applied
) -> None:
    assert unsaved.state.stored_keys is not None
    unsaved.state.stored_keys.is_saved = True
    with running(unsaved, tmp_path / "data", compact_entries=100, compact_bytes=1000 * MIB, head_start=0.25) as (
        _,
        snapshotter,
    ):
        for entries, taken in ((74, 0), (1, 1), (99, 1), (1, 2)):
            unsaved.applied += entries
            unsaved.on_entries(entries, entries)
            if (under_way := snapshotter._under_way) is not None:
                under_way.written.result(60)
            assert snapshotter.taken == taken


def test_who_writes_a_snapshot_rests_as_long_as_it_worked_within_a_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pauses let client writes proceed during the snapshot."""
    rests: list[float] = []
    now_s = 0.0

    def rest(timeout: float | None = None) -> bool:
        rests.append(timeout or 0.0)
        return False

    with running(Applied(Config(), {}), tmp_path / "data", compact_entries=100, compact_bytes=MIB) as (_, snapshotter):
        snapshotter._around = Surroundings(monotonic=lambda: now_s)
        monkeypatch.setattr(snapshotter._stopped, "wait", rest)
        since = snapshotter._rest(0.0)
        now_s = bounds.SNAPSHOT_WORK_S / 2
        assert snapshotter._rest(since) == since == 0.0
        now_s = bounds.SNAPSHOT_WORK_S * 2
        assert snapshotter._rest(since) == now_s
        now_s = 60.0
        assert snapshotter._rest(since) == now_s
    assert rests == [bounds.SNAPSHOT_WORK_S * 2, bounds.SNAPSHOT_REST_MAX_S]


@pytest.fixture
def unsaved() -> Applied:
    """Returns the state of a node that received its keys from the leader, so none of its own snapshots references them
    yet."""
    applied = Applied(Config(), {})
    applied.state = begun(DiskSource(MemoryStores(), 0))
    assert applied.state.stored_keys is not None
    applied.state.stored_keys.is_saved = False
    return applied


def test_keys_that_no_snapshot_names_are_due_for_a_single_one(tmp_path: Path, unsaved: Applied) -> None:
    """A snapshot can hold a gigabyte of flows, so no second one starts until the log has been compacted."""
    written: SimpleQueue[Callable[[bool], None]] = SimpleQueue()
    keys = unsaved.state.stored_keys
    assert keys is not None
    with running(
        unsaved,
        tmp_path / "data",
        compact_entries=100,
        compact_bytes=MIB,
        on_snapshot=lambda _file, dropped: written.put(dropped),
    ) as (_, snapshotter):
        unsaved.on_entries(1, 1)
        drop = written.get(timeout=60)
        unsaved.applied += 1
        unsaved.on_entries(1, 1)
        assert snapshotter._under_way is None
        assert not keys.is_saved
        drop(True)
        assert keys.is_saved


def test_the_snapshot_of_the_leader_does_not_name_the_keys_of_this_node(tmp_path: Path, unsaved: Applied) -> None:
    """A snapshot request is served by the leader's snapshot, but the node must still take its own."""
    written: SimpleQueue[Callable[[bool], None]] = SimpleQueue()
    keys = unsaved.state.stored_keys
    assert keys is not None
    with running(
        unsaved,
        tmp_path / "data",
        compact_entries=100,
        compact_bytes=MIB,
        on_snapshot=lambda _file, dropped: written.put(dropped),
    ) as (engine, snapshotter):
        engine.snapshots.create(SnapshotMeta(unsaved.applied, unsaved.applied_term, unsaved.config)).finish()
        snapshotter.take_file()
        written.get(timeout=60)(True)
        assert not keys.is_saved
        unsaved.on_entries(1, 1)
        written.get(timeout=60)(True)
        assert keys.is_saved


@pytest.mark.parametrize(
    ("near", "puts", "value_bytes", "entries", "is_taken"),
    [
        (0, 5, 500_000, 5, True),
        (0, 5000, 1, 5, True),
        (0, 1, 500_000, 1, False),
        (1 << 30, 5, 500_000, 5, False),
        (1 << 30, 1, 1, 5000, True),
    ],
)
def test_a_node_takes_a_last_snapshot_if_its_next_start_would_take_longer(
    tmp_path: Path, near: int, puts: int, value_bytes: int, entries: int, is_taken: bool
) -> None:
    """Without it, the node would have to reapply every entry since the previous snapshot and look up the keys that are
    not in memory."""
    applied = Applied(Config(), {})
    applied.applied = entries
    applied.state = begun(DiskSource(MemoryStores(), near))
    driver = Driver(applied.state)
    for _ in range(10):
        driver.put(b"before", bytes(500_000))
    with running(applied, tmp_path / "data", compact_entries=100, compact_bytes=MIB) as (engine, snapshotter):
        for _ in range(puts):
            driver.put(b"key", bytes(value_bytes))
        snapshotter.take_last(60)
        assert len(engine.snapshots.list()) == is_taken
        snapshotter.take_last(60)
        assert snapshotter.taken == is_taken
