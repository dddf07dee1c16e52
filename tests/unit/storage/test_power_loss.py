"""Tests the WAL with power losses, process kills and failed syncs at every disk call.

Recovery must return all acknowledged writes and nothing else, except possibly the one write that was in progress. The
files are in memory (crash_fs.py), so thousands of crashes take about a second."""

from collections.abc import Callable
from operator import attrgetter
from random import Random
from typing import Final, NamedTuple

import pytest

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import HardState, RaftEntry, SnapshotMeta
from rocinante.storage import LogWrite, SnapshotFile, constants, load_payloads
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES
from tests.support.seeds import SEED
from tests.unit.storage.crash_fs import MemoryDirectory, MemoryHighWaterMark, PowerLoss
from tests.unit.storage.helpers import NODE_IDENTITY, make_entry, make_snapshot_meta

SEGMENT_BYTES: Final = 8192
"""Fits a header and a few writes, so that most scenarios span several segments."""
ENTRY_CACHE_BYTES: Final = 2000
"""Size of the entry cache. It is small, so that most payloads must be read from disk."""


@pytest.fixture(autouse=True)
def small_extents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "LOG_EXTENT_BYTES", 1500)


class FakeSnapshotStore:
    """A snapshot store in which every snapshot that the log checks is intact."""

    recorded_index = 0

    def list(self) -> list[SnapshotFile]:
        return []

    def check_integrity(self, _meta: SnapshotMeta) -> str | None:
        return None

    def remove_newer(self, _index: int) -> None:
        return


class LogModel(NamedTuple):
    """The expected contents of a log."""

    hard: HardState = HardState(1, 0, 0)
    snapshot: SnapshotMeta = SnapshotMeta()
    first: int = 1
    entries: tuple[RaftEntry, ...] = ()

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1

    def after_write(self, write: LogWrite) -> LogModel:
        first, entries = self.first, self.entries
        if write.snapshot is not None:
            first, entries = write.snapshot.index + 1, ()
        if write.entries:
            entries = (*entries[: write.entries[0].index - first], *write.entries)
        return LogModel(write.hard_state or self.hard, write.snapshot or self.snapshot, first, entries)

    def after_compaction(self, snapshot: SnapshotMeta, keep_from: int) -> LogModel:
        first = max(self.first, keep_from)
        return LogModel(self.hard, snapshot, first, self.entries[first - self.first :])


class Step(NamedTuple):
    """An operation on the log, and the expected contents afterward."""

    call: Callable[[SegmentLog], None]
    after: LogModel


def persist_step(model: LogModel, *writes: LogWrite) -> Step:
    for write in writes:
        model = model.after_write(write)
    return Step(lambda log: log.persist(writes), model)


def compact_step(model: LogModel, snapshot: SnapshotMeta, keep_from: int) -> Step:
    return Step(lambda log: log.compact(snapshot, keep_from), model.after_compaction(snapshot, keep_from))


def random_step(model: LogModel, rng: Random) -> Step:
    """Returns a random operation that a node could perform: append and commit, vote, overwrite uncommitted entries,
    compact, or install a snapshot."""
    term, vote, commit = model.hard
    kind = rng.random()
    if kind < 0.15 and commit > model.snapshot.index:
        snapshot_index = rng.randint(model.snapshot.index + 1, commit)
        snapshot_term = model.entries[snapshot_index - model.first].term
        return compact_step(
            model,
            make_snapshot_meta(snapshot_index, snapshot_term),
            rng.randint(max(model.first, snapshot_index - 20), snapshot_index + 1),
        )
    if kind < 0.2:
        term += 1
        received_snapshot = make_snapshot_meta(max(commit, model.snapshot.index) + rng.randint(1, 40), term)
        hard = HardState(term, vote, received_snapshot.index)
        return persist_step(
            model,
            LogWrite(hard, (), received_snapshot),
            LogWrite(None, [make_entry(received_snapshot.index + 1, term)]),
        )
    if kind < 0.3:
        return persist_step(model, LogWrite(HardState(term + 1, rng.randint(1, 3), commit)))
    start = model.last + 1
    if kind < 0.5:
        start, term = rng.randint(max(commit + 1, model.first), model.last + 1), term + 1
    writes = []
    for _ in range(rng.choice((1, 1, 2, 3))):
        count = rng.randint(1, 6)
        payload_bytes = rng.choice((10, 10, 300, 3000))
        entries = [
            make_entry(index, term, b"%d/%d " % (index, term) * (payload_bytes // 5))
            for index in range(start, start + count)
        ]
        writes.append(LogWrite(HardState(term, vote, rng.randint(commit, start - 1)), entries))
        commit = writes[-1].hard_state.commit if writes[-1].hard_state else commit
        start = rng.randint(max(commit + 1, start), start + count)
    return persist_step(model, *writes)


class SimulatedHost:
    """A log on an in-memory disk, with fault injection and the most recently recovered contents."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._countdown = -1
        self._fault: BaseException = PowerLoss()
        self.folder = MemoryDirectory(self._before_io)
        self.mark = MemoryHighWaterMark()
        self.log = self._open_log()
        self.log.initialize()
        self.recovered = self.load()

    def _open_log(self) -> SegmentLog:
        log = SegmentLog(self.folder, self.mark, FakeSnapshotStore(), NODE_IDENTITY, segment_bytes=SEGMENT_BYTES)
        log.entry_cache_bytes = ENTRY_CACHE_BYTES
        return log

    def _before_io(self, _kind: str) -> None:
        self._countdown -= 1
        if self._countdown == 0:
            raise self._fault

    def fail_at(self, call: int, fault: BaseException) -> None:
        """Raises `fault` at disk call number `call`, counted from now. 0 disables the fault."""
        self._countdown, self._fault = call or -1, fault

    def lose_power(self, persisted_fraction: float) -> None:
        self.folder.lose_power(self._rng, persisted_fraction)
        self.mark.lose_power(self._rng, persisted_fraction)

    def load(self) -> LogModel:
        """Loads the log as a restarted process would, and returns its contents."""
        self._countdown = -1
        self.log = self._open_log()
        loaded = self.log.load()
        state = self.log._state
        assert state is not None
        committed = [entry for entry in loaded.entries if entry.index <= loaded.hard_state.commit]
        assert sum(len(entry.data) for entry in committed) <= ENTRY_CACHE_BYTES
        entries = tuple(load_payloads(self.log, loaded.entries))
        # `load` does not return the entries retained before the snapshot, so the model covers only those after it.
        self.recovered = LogModel(loaded.hard_state, loaded.snapshot, loaded.snapshot.index + 1, entries)
        return self.recovered


def as_loaded(model: LogModel) -> LogModel:
    """Returns the part of the model that loading the log reports."""
    after_snapshot = model.snapshot.index + 1
    hard = model.hard._replace(commit=max(model.hard.commit, model.snapshot.index))
    return LogModel(hard, model.snapshot, after_snapshot, model.entries[after_snapshot - model.first :])


def test_log_matches_model() -> None:
    rng = Random(SEED)
    host, model = SimulatedHost(rng), LogModel()
    host.log.persist([LogWrite(model.hard)])
    peak_bytes = 0
    for number in range(300):
        step = random_step(model, rng)
        step.call(host.log)
        model = step.after
        peak_bytes = max(peak_bytes, sum(len(entry.data) for entry in model.entries))
        if model.entries:
            endpoints = sorted(rng.choices(model.entries, k=2), key=attrgetter("index"))
            read = host.log.read(endpoints[0].index, endpoints[1].index)
            assert tuple(read) == model.entries[endpoints[0].index - model.first :][: len(read)], (
                f"seed {SEED}, step {number}"
            )
            assert read[-1] == endpoints[1]
        if rng.random() < 0.2:
            assert host.load() == as_loaded(model), f"seed {SEED}, step {number}"
    limit_bytes = 5 * (peak_bytes + SEGMENT_BYTES)
    assert host.folder.size_bytes() < limit_bytes, f"seed {SEED}: spare segments must be limited by the size of the log"


PERSISTED_FRACTIONS = {"lost": 0.0, "partly kept": 0.5, "kept": 1.0}


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["power", "kill, then power", "failed call, then power"])
@pytest.mark.parametrize("unsynced", PERSISTED_FRACTIONS)
def test_crash_at_any_call_keeps_acknowledged_writes(unsynced: str, failure: str) -> None:
    """Crashes repeatedly on the same disk, so that each run starts from the state that the previous crash left."""
    rng = Random(SEED)
    host, model = SimulatedHost(rng), LogModel()
    host.log.persist([LogWrite(model.hard)])
    for run in range(120):
        context = f"seed {SEED}, run {run}"
        in_flight = model
        host.fail_at(rng.randint(1, 25), PowerLoss() if "failed" not in failure else OSError(5, "Input/output error"))
        try:
            while True:
                step = random_step(model, rng)
                in_flight = step.after
                step.call(host.log)
                model = step.after
        except PowerLoss, StorageError:
            pass
        if failure == "power":
            host.lose_power(PERSISTED_FRACTIONS[unsynced])
        else:
            # The next process reads unsynced data from the page cache, and its peers rely on that data, so loading must
            # make it durable.
            recovered = host.load()
            assert recovered in (as_loaded(model), as_loaded(in_flight)), context
            model = in_flight if recovered == as_loaded(in_flight) else model
            in_flight = model
            host.lose_power(PERSISTED_FRACTIONS[unsynced])
        recovered = host.load()
        assert recovered in (as_loaded(model), as_loaded(in_flight)), context
        model = in_flight if recovered == as_loaded(in_flight) else model


@pytest.mark.parametrize("unsynced", PERSISTED_FRACTIONS)
def test_crash_during_recovery_loses_nothing(unsynced: str) -> None:
    """Recovery also writes to the disk."""
    for call in range(1, 12):
        rng = Random(SEED)
        host, model = SimulatedHost(rng), LogModel()
        for _ in range(12):
            step = random_step(model, rng)
            step.call(host.log)
            model = step.after
        host.fail_at(call, PowerLoss())
        host.log = host._open_log()
        try:
            host.log.load()
        except PowerLoss:
            pass
        host.lose_power(PERSISTED_FRACTIONS[unsynced])
        assert host.load() == as_loaded(model), f"seed {SEED}, call {call}"


def test_bit_flip_in_acknowledged_write_is_detected() -> None:
    """This also holds with a stale high-water mark: every write except the last is then protected by the writes after
    it."""
    rng = Random(SEED)
    rejected = 0
    for trial in range(150):
        host, model = SimulatedHost(rng), LogModel()
        for _ in range(rng.randint(2, 20)):
            step = random_step(model, rng)
            step.call(host.log)
            before, model = model, step.after
        stale_mark = trial % 2
        if stale_mark:
            host.mark.sequence = 0
        segment = rng.choice(list(host.log._segments))
        data = host.folder.files[segment.name].data
        end = host.log._write_offset if segment is host.log._segments[-1] else len(data)
        offset = rng.randrange(HEADER_BYTES, end) if rng.random() < 0.8 else rng.randrange(64)
        data[offset] ^= 1 << rng.randrange(8)
        try:
            recovered = host.load()
        except DataDirectoryError:
            rejected += 1
        else:
            # The flip hit the padding after a header, the unused space after the last write, or, with a stale mark, the
            # last write itself.
            possible = (as_loaded(before), as_loaded(model)) if stale_mark else (as_loaded(model),)
            assert recovered in possible, f"seed {SEED}, trial {trial}"
    assert rejected > 60


def test_unreadable_entry_raises_storage_error() -> None:
    host = SimulatedHost(Random(1))
    host.log.persist([LogWrite(HardState(1, 0, 0), [make_entry(index, 1, b"x" * 500) for index in range(1, 9)])])
    assert [log_entry.index for log_entry in host.log.read(2, 7)] == [2, 3, 4, 5, 6, 7]
    (file,) = host.folder.files.values()
    file.data[host.log._write_offset - 1] ^= 1
    with pytest.raises(StorageError, match=r"cannot read entry 2: WAL segment .* is corrupt"):
        host.log.read(2, 7)
    with pytest.raises(StorageError, match="entry 9 is no longer in the log"):
        host.log.read(9, 9)
