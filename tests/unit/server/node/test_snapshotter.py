"""Tests when snapshots are taken, and that each one reflects the entries applied when the state was frozen
(server/node/persistence/snapshotter.py)."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue

import pytest

from rocinante.config import NodeConfig, StorageOptions
from rocinante.errors import Unavailable
from rocinante.limits import MIB
from rocinante.raft.types import MembershipConfig, SnapshotMeta
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node import constants
from rocinante.server.node.bootstrap import member_from_config
from rocinante.server.node.persistence.apply import ApplyCallback
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory
from rocinante.server.node.persistence.snapshot_stream import split_snapshot
from rocinante.server.node.persistence.snapshotter import Snapshotter
from rocinante.server.node.requests.admission import AdmissionControl
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.encode import FrozenState
from rocinante.storage import NodeStorage, open_disk_engine
from rocinante.storage.engine import SnapshotWriter
from tests.fuzz.manual_node import CONFIG
from tests.support.memory_store import MemoryKeyStoreManager
from tests.unit.state.harness import Driver
from tests.unit.state.two_stores import new_disk_machine
from tests.unit.storage.helpers import NODE_IDENTITY


class FakeApplyWorker:
    """A fake apply worker without a thread. It runs callbacks immediately, so their timing is deterministic."""

    def __init__(self, config: MembershipConfig, members: dict[int, ClusterMember]) -> None:
        self.state = StateMachine()
        self.applied, self.applied_term = 7, 3
        self.config, self.members = config, members
        self.on_entries: Callable[[int, int], None] = lambda _entries, _bytes: None

    def enqueue(self, callback: ApplyCallback) -> None:
        callback.run()
        # Entries applied after this point must not be in the snapshot, whose file is written later.
        self.applied, self.applied_term, self.config, self.members = 9, 4, MembershipConfig(), {}


@contextmanager
def run_snapshotter(
    applied: FakeApplyWorker,
    directory: Path,
    *,
    compact_entries: int = 100,
    compact_bytes: int = MIB,
    max_log_ratio: float = 2.0,
    head_start: float = 0.0,
    written: SimpleQueue[Callable[[bool], None]] | None = None,
) -> Iterator[tuple[NodeStorage, Snapshotter]]:
    """`written` receives the callback that reports each log compaction. Without it, a compaction ends at once."""
    engine = open_disk_engine(directory, NODE_IDENTITY)
    try:
        engine.log.load()
        storage = StorageOptions(compact_entries=compact_entries, compact_bytes=compact_bytes)
        snapshotter = Snapshotter(
            applied,  # type: ignore[arg-type]  # a fake apply worker
            engine.snapshots,
            AdmissionControl(replace(CONFIG, storage=storage)),
            max_log_ratio=lambda _size: max_log_ratio,
            head_start=head_start,
            on_snapshot=lambda _file, on_done: written.put(on_done) if written else on_done(True),
        )
        snapshotter.start()
        yield engine, snapshotter
        snapshotter.stop(60)
    finally:
        engine.close()


@pytest.mark.parametrize("joint", [False, True])
def test_snapshot_records_membership_at_its_index(tmp_path: Path, joint: bool) -> None:
    controllers = [NodeConfig(f"node{n}", "127.0.0.1", 35000 + n, 8000 + n) for n in range(1, 5)]
    members = {controller.id: member_from_config(controller) for controller in controllers}
    first, second, third, fourth = members
    config = MembershipConfig(
        voters=frozenset({first, second}),
        voters_outgoing=frozenset({first, third}) if joint else frozenset(),
        learners=frozenset({fourth}),
        learners_next=frozenset({third}) if joint else frozenset(),
        auto_leave=joint,
    )
    applied = FakeApplyWorker(config, members)
    with run_snapshotter(applied, tmp_path / "data") as (engine, snapshotter):
        file = snapshotter.take_snapshot_file().result(60)
        assert file.meta == (7, 3, config)
        assert len(file.digest) == 32, "a requested snapshot must have a digest"
        saved_members, _ = split_snapshot(engine.snapshots.read(file, 1 << 16))
        assert saved_members == {member_id: members[member_id] for member_id in config.members}


def test_request_during_snapshot_gets_newer_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup must contain every write that was acknowledged before it was requested."""
    applied = FakeApplyWorker(MembershipConfig(), {})
    with run_snapshotter(applied, tmp_path / "data") as (engine, snapshotter):
        create, requested = engine.snapshots.create, threading.Event()

        def delayed_create(meta: SnapshotMeta, *, compute_digest: bool = True) -> SnapshotWriter:
            assert requested.wait(60)
            return create(meta, compute_digest=compute_digest)

        monkeypatch.setattr(engine.snapshots, "create", delayed_create)
        in_progress = snapshotter.take_snapshot_file()
        assert applied.applied == 9
        queued, coalesced = snapshotter.take_snapshot_file(), snapshotter.take_snapshot_file()
        requested.set()
        assert [future.result(60).meta.index for future in (in_progress, queued, coalesced)] == [7, 9, 9]


def test_snapshot_request_completes_only_after_log_compaction(tmp_path: Path) -> None:
    """A node that crashes after the response restarts from this snapshot. A node that stops earlier fails the
    request."""
    written: SimpleQueue[Callable[[bool], None]] = SimpleQueue()
    applied = FakeApplyWorker(MembershipConfig(), {})
    with run_snapshotter(applied, tmp_path / "data", written=written) as (_, snapshotter):
        first, second = snapshotter.take_snapshot(), snapshotter.take_snapshot()
        drop_first = written.get(timeout=60)
        drop_second = written.get(timeout=60)
        assert not first.done()
        drop_first(True)
        assert first.result(60).index == 7
        assert not second.done()
        drop_second(True)
        assert second.result(60).index == 9
        last = snapshotter.take_snapshot()
        written.get(timeout=60)
    with pytest.raises(Unavailable):
        last.result(60)


@pytest.mark.parametrize("ratio", [0.5, 2.0])
def test_snapshot_threshold_scales_with_flow_table_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ratio: float
) -> None:
    """This holds both for a table that has grown since the last snapshot and for one that was already large."""
    applied = FakeApplyWorker(MembershipConfig(), {})
    flows_bytes = freezes = 0
    freeze = applied.state.freeze

    def counting_freeze() -> FrozenState:
        nonlocal freezes
        freezes += 1
        return freeze()

    monkeypatch.setattr(applied.state, "get_flow_size_bytes", lambda: flows_bytes)
    monkeypatch.setattr(applied.state, "freeze", counting_freeze)
    with run_snapshotter(
        applied, tmp_path / "data", compact_entries=1000, compact_bytes=8 * MIB, max_log_ratio=ratio
    ) as (_, snapshotter):
        for flows_mib, log_mib, taken in (
            (64, 7, False),
            (64, 1, True),
            (65, int(65 * ratio) - 1, False),
            (80, int(80 * ratio) - int(65 * ratio), False),
            (80, 1, True),
            (200, int(200 * ratio) - 1, False),
            (200, 1, True),
            (10, 8, True),
        ):
            flows_bytes, before = flows_mib * MIB, freezes
            applied.applied += 1
            applied.on_entries(0, log_mib * MIB)
            assert freezes - before == taken, f"{log_mib} MiB of log, {flows_mib} MiB of flows"
            if (in_progress := snapshotter._active_request) is not None:
                in_progress.written.result(60)
            assert snapshotter.snapshots_taken == freezes


def test_key_writes_trigger_snapshot_sooner_if_flow_table_is_small(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unsaved: FakeApplyWorker
) -> None:
    keys = unsaved.state.disk_keys
    assert keys is not None
    keys.is_in_snapshot = True
    flows_bytes = 0
    monkeypatch.setattr(unsaved.state, "get_flow_size_bytes", lambda: flows_bytes)
    threshold = constants.SNAPSHOT_AFTER_KEY_BYTES
    with run_snapshotter(unsaved, tmp_path / "data", compact_entries=1000, compact_bytes=10 * threshold) as (
        _,
        snapshotter,
    ):
        for flows, written, taken in (
            (0, threshold - 1, 0),
            (0, 1, 1),
            (threshold, threshold, 1),
            (threshold, threshold, 2),
        ):
            flows_bytes = flows
            keys.flush_queue.added_bytes += written
            unsaved.applied += 1
            unsaved.on_entries(0, written)
            if (in_progress := snapshotter._active_request) is not None:
                in_progress.written.result(60)
            assert snapshotter.snapshots_taken == taken


def test_schedule_offset_advances_first_snapshot_and_keeps_interval(tmp_path: Path, unsaved: FakeApplyWorker) -> None:
    assert unsaved.state.disk_keys is not None
    unsaved.state.disk_keys.is_in_snapshot = True
    with run_snapshotter(
        unsaved, tmp_path / "data", compact_entries=100, compact_bytes=1000 * MIB, head_start=0.25
    ) as (_, snapshotter):
        for entries, taken in ((74, 0), (1, 1), (99, 1), (1, 2)):
            unsaved.applied += entries
            unsaved.on_entries(entries, entries)
            if (in_progress := snapshotter._active_request) is not None:
                in_progress.written.result(60)
            assert snapshotter.snapshots_taken == taken


def test_snapshot_throttle_sleeps_as_long_as_it_worked_up_to_maximum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pauses let client writes proceed during the snapshot."""
    pauses: list[float] = []
    now_s = 0.0

    def record_pause(timeout: float | None = None) -> bool:
        pauses.append(timeout or 0.0)
        return False

    with run_snapshotter(FakeApplyWorker(MembershipConfig(), {}), tmp_path / "data") as (_, snapshotter):
        snapshotter._env = RuntimeEnv(monotonic=lambda: now_s)
        monkeypatch.setattr(snapshotter._stopped, "wait", record_pause)
        since = snapshotter._throttle(0.0)
        now_s = constants.SNAPSHOT_TIME_SLICE_S / 2
        assert snapshotter._throttle(since) == since == 0.0
        now_s = constants.SNAPSHOT_TIME_SLICE_S * 2
        assert snapshotter._throttle(since) == now_s
        now_s = 60.0
        assert snapshotter._throttle(since) == now_s
    assert pauses == [constants.SNAPSHOT_TIME_SLICE_S * 2, constants.SNAPSHOT_PAUSE_MAX_S]


@pytest.fixture
def unsaved() -> FakeApplyWorker:
    """Returns the state of a node that received its keys from the leader, so none of its own snapshots references them
    yet."""
    applied = FakeApplyWorker(MembershipConfig(), {})
    applied.state = new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), 0))
    assert applied.state.disk_keys is not None
    applied.state.disk_keys.is_in_snapshot = False
    return applied


def test_key_store_not_covered_by_snapshot_triggers_exactly_one_snapshot(
    tmp_path: Path, unsaved: FakeApplyWorker
) -> None:
    """A snapshot can hold a gigabyte of flows, so no second one starts until the log has been compacted."""
    written: SimpleQueue[Callable[[bool], None]] = SimpleQueue()
    keys = unsaved.state.disk_keys
    assert keys is not None
    with run_snapshotter(unsaved, tmp_path / "data", written=written) as (_, snapshotter):
        unsaved.on_entries(1, 1)
        drop = written.get(timeout=60)
        unsaved.applied += 1
        unsaved.on_entries(1, 1)
        assert snapshotter._active_request is None
        assert not keys.is_in_snapshot
        drop(True)
        assert keys.is_in_snapshot


def test_node_takes_own_snapshot_after_receiving_one_from_leader(tmp_path: Path, unsaved: FakeApplyWorker) -> None:
    """A snapshot request is served by the leader's snapshot, but the node must still take its own."""
    written: SimpleQueue[Callable[[bool], None]] = SimpleQueue()
    keys = unsaved.state.disk_keys
    assert keys is not None
    with run_snapshotter(unsaved, tmp_path / "data", written=written) as (engine, snapshotter):
        engine.snapshots.create(SnapshotMeta(unsaved.applied, unsaved.applied_term, unsaved.config)).finish()
        snapshotter.take_snapshot_file()
        written.get(timeout=60)(True)
        assert not keys.is_in_snapshot
        unsaved.on_entries(1, 1)
        written.get(timeout=60)(True)
        assert keys.is_in_snapshot


@pytest.mark.parametrize(
    ("cache_bytes", "puts", "value_bytes", "entries", "is_taken"),
    [
        (0, 5, 500_000, 5, True),
        (0, 5000, 1, 5, True),
        (0, 1, 500_000, 1, False),
        (1 << 30, 5, 500_000, 5, False),
        (1 << 30, 1, 1, 5000, True),
    ],
)
def test_final_snapshot_is_taken_if_replay_is_slow(
    tmp_path: Path, cache_bytes: int, puts: int, value_bytes: int, entries: int, is_taken: bool
) -> None:
    """Without it, the node would have to reapply every entry since the previous snapshot and look up the keys that are
    not in memory."""
    applied = FakeApplyWorker(MembershipConfig(), {})
    applied.applied = entries
    applied.state = new_disk_machine(DiskKeyStoreFactory(MemoryKeyStoreManager(), cache_bytes))
    driver = Driver(applied.state)
    for _ in range(10):
        driver.put(b"before", bytes(500_000))
    with run_snapshotter(applied, tmp_path / "data") as (engine, snapshotter):
        for _ in range(puts):
            driver.put(b"key", bytes(value_bytes))
        snapshotter.take_shutdown_snapshot(60)
        assert len(engine.snapshots.list()) == is_taken
        snapshotter.take_shutdown_snapshot(60)
        assert snapshotter.snapshots_taken == is_taken
