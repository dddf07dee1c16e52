"""Tests the WAL with power losses, process kills and failed syncs at every disk call.

Recovery must return all acknowledged writes and nothing else, except possibly the one write that was in progress. The
files are in memory (crash_fs.py), so thousands of crashes take about a second."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from random import Random
from typing import Final, NamedTuple

import pytest

from rocinante.errors import DataDirectoryError, StorageError
from rocinante.raft.types import Entry, HardState, SnapshotMeta
from rocinante.storage import SnapshotFile, Write, bounds, whole
from rocinante.storage.wal import SegmentLog
from rocinante.storage.wal_format import HEADER_BYTES
from tests.support.seeds import SEED
from tests.unit.storage.crash_fs import MemoryFolder, MemoryMark, PowerCut
from tests.unit.storage.helpers import ME, entry, meta

SEGMENT_BYTES: Final = 8192
"""Fits a header and a few writes, so that most scenarios span several segments."""
HELD_BYTES: Final = 2000
"""Size of the entry cache. It is small, so that most payloads must be read from disk."""


@pytest.fixture(autouse=True)
def short_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LOG_RUN_BYTES", 1500)


class Snapshots:
    """A snapshot store in which every snapshot that the log checks is intact."""

    recorded_index = 0

    def list(self) -> list[SnapshotFile]:
        return []

    def problem(self, _meta: SnapshotMeta) -> str | None:
        return None

    def remove_newer(self, _index: int) -> None:
        return


class Model(NamedTuple):
    """The expected contents of a log."""

    hard: HardState = HardState(1, 0, 0)
    snapshot: SnapshotMeta = SnapshotMeta()
    first: int = 1
    entries: tuple[Entry, ...] = ()

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1

    def written(self, write: Write) -> Model:
        first, entries = self.first, self.entries
        if write.snapshot is not None:
            first, entries = write.snapshot.index + 1, ()
        if write.entries:
            entries = (*entries[: write.entries[0].index - first], *write.entries)
        return Model(write.hard_state or self.hard, write.snapshot or self.snapshot, first, entries)

    def compacted(self, snapshot: SnapshotMeta, keep_from: int) -> Model:
        first = max(self.first, keep_from)
        return Model(self.hard, snapshot, first, self.entries[first - self.first :])


class Step(NamedTuple):
    """An operation on the log, and the expected contents afterward."""

    call: Callable[[SegmentLog], None]
    after: Model


def persist(model: Model, *writes: Write) -> Step:
    for write in writes:
        model = model.written(write)
    return Step(lambda log: log.persist(writes), model)


def compact(model: Model, snapshot: SnapshotMeta, keep_from: int) -> Step:
    return Step(lambda log: log.compact(snapshot, keep_from), model.compacted(snapshot, keep_from))


def some_step(model: Model, random: Random) -> Step:
    """Returns a random operation that a node could perform: append and commit, vote, overwrite uncommitted entries,
    compact, or install a snapshot."""
    term, vote, commit = model.hard
    kind = random.random()
    if kind < 0.15 and commit > model.snapshot.index:
        at = random.randint(model.snapshot.index + 1, commit)
        term_at = model.entries[at - model.first].term
        return compact(model, meta(at, term_at), random.randint(max(model.first, at - 20), at + 1))
    if kind < 0.2:
        term += 1
        ahead = meta(max(commit, model.snapshot.index) + random.randint(1, 40), term)
        hard = HardState(term, vote, ahead.index)
        return persist(model, Write(hard, (), ahead), Write(None, [entry(ahead.index + 1, term)]))
    if kind < 0.3:
        return persist(model, Write(HardState(term + 1, random.randint(1, 3), commit)))
    start = model.last + 1
    if kind < 0.5:
        start, term = random.randint(max(commit + 1, model.first), model.last + 1), term + 1
    writes = []
    for _ in range(random.choice((1, 1, 2, 3))):
        count = random.randint(1, 6)
        data = random.choice((10, 10, 300, 3000))
        entries = [entry(index, term, b"%d/%d " % (index, term) * (data // 5)) for index in range(start, start + count)]
        writes.append(Write(HardState(term, vote, random.randint(commit, start - 1)), entries))
        commit = writes[-1].hard_state.commit if writes[-1].hard_state else commit
        start = random.randint(max(commit + 1, start), start + count)
    return persist(model, *writes)


class Machine:
    """A log on an in-memory disk, with fault injection and the most recently recovered contents."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._countdown = -1
        self._fault: BaseException = PowerCut()
        self.folder = MemoryFolder(self._called)
        self.mark = MemoryMark()
        self.log = self._new()
        self.log.initialize()
        self.found = self.load()

    def _new(self) -> SegmentLog:
        log = SegmentLog(self.folder, self.mark, Snapshots(), ME, segment_bytes=SEGMENT_BYTES)
        log.held_bytes = HELD_BYTES
        return log

    def _called(self, _kind: str) -> None:
        self._countdown -= 1
        if self._countdown == 0:
            raise self._fault

    def fail_at(self, call: int, fault: BaseException) -> None:
        """Raises `fault` at disk call number `call`, counted from now. 0 disables the fault."""
        self._countdown, self._fault = call or -1, fault

    def power_cut(self, share: float) -> None:
        self.folder.power_cut(self._random, share)
        self.mark.power_cut(self._random, share)

    def load(self) -> Model:
        """Loads the log as a restarted process would, and returns its contents."""
        self._countdown = -1
        self.log = self._new()
        loaded = self.log.load()
        state = self.log._state
        assert state is not None
        committed = [entry for entry in loaded.entries if entry.index <= loaded.hard_state.commit]
        assert sum(len(entry.data) for entry in committed) <= HELD_BYTES
        entries = tuple(whole(self.log, loaded.entries))
        # `load` does not return the entries retained before the snapshot, so the model covers only those after it.
        self.found = Model(loaded.hard_state, loaded.snapshot, loaded.snapshot.index + 1, entries)
        return self.found


def seen(model: Model) -> Model:
    """Returns the part of the model that loading the log reports."""
    behind = model.snapshot.index + 1
    hard = model.hard._replace(commit=max(model.hard.commit, model.snapshot.index))
    return Model(hard, model.snapshot, behind, model.entries[behind - model.first :])


def test_the_log_is_what_a_simple_model_says() -> None:
    random = Random(SEED)
    machine, model = Machine(random), Model()
    machine.log.persist([Write(model.hard)])
    most_bytes = 0
    for number in range(300):
        step = some_step(model, random)
        step.call(machine.log)
        model = step.after
        most_bytes = max(most_bytes, sum(len(entry.data) for entry in model.entries))
        if model.entries:
            some = sorted(random.choices(model.entries, k=2), key=attrgetter("index"))
            read = machine.log.read(some[0].index, some[1].index)
            assert tuple(read) == model.entries[some[0].index - model.first :][: len(read)], (
                f"seed {SEED}, step {number}"
            )
            assert read[-1] == some[1]
        if random.random() < 0.2:
            assert machine.load() == seen(model), f"seed {SEED}, step {number}"
    room = 5 * (most_bytes + SEGMENT_BYTES)
    assert machine.folder.size_bytes() < room, f"seed {SEED}: spare segments must be limited by the size of the log"


CUTS = {"lost": 0.0, "partly kept": 0.5, "kept": 1.0}


@pytest.mark.parametrize("end", ["power", "kill, then power", "failed call, then power"])
@pytest.mark.parametrize("cut", CUTS)
def test_an_end_at_any_call_loses_nothing_acknowledged(cut: str, end: str) -> None:
    """Crashes repeatedly on the same disk, so that each run starts from the state that the previous crash left."""
    random = Random(SEED)
    machine, model = Machine(random), Model()
    machine.log.persist([Write(model.hard)])
    for life in range(120):
        where = f"seed {SEED}, run {life}"
        under_way = model
        machine.fail_at(random.randint(1, 25), PowerCut() if "failed" not in end else OSError(5, "Input/output error"))
        try:
            while True:
                step = some_step(model, random)
                under_way = step.after
                step.call(machine.log)
                model = step.after
        except (PowerCut, StorageError):
            pass
        if end == "power":
            machine.power_cut(CUTS[cut])
        else:
            # The next process reads unsynced data from the page cache, and its peers rely on that data, so loading must
            # make it durable.
            found = machine.load()
            assert found in (seen(model), seen(under_way)), where
            model = under_way if found == seen(under_way) else model
            under_way = model
            machine.power_cut(CUTS[cut])
        found = machine.load()
        assert found in (seen(model), seen(under_way)), where
        model = under_way if found == seen(under_way) else model


@pytest.mark.parametrize("cut", CUTS)
def test_an_end_at_each_call_of_a_start(cut: str) -> None:
    """Recovery also writes to the disk."""
    for call in range(1, 12):
        random = Random(SEED)
        machine, model = Machine(random), Model()
        for _ in range(12):
            step = some_step(model, random)
            step.call(machine.log)
            model = step.after
        machine.fail_at(call, PowerCut())
        machine.log = machine._new()
        try:
            machine.log.load()
        except PowerCut:
            pass
        machine.power_cut(CUTS[cut])
        assert machine.load() == seen(model), f"seed {SEED}, call {call}"


def test_a_flipped_bit_in_what_was_acknowledged_is_refused() -> None:
    """This also holds with a stale high-water mark: every write except the last is then protected by the writes after
    it."""
    random = Random(SEED)
    refused = 0
    for trial in range(150):
        machine, model = Machine(random), Model()
        for _ in range(random.randint(2, 20)):
            step = some_step(model, random)
            step.call(machine.log)
            before, model = model, step.after
        old_mark = trial % 2
        if old_mark:
            machine.mark.sequence = 0
        segment = random.choice(list(machine.log._segments))
        data = machine.folder.files[segment.name].data
        end = machine.log._end if segment is machine.log._segments[-1] else len(data)
        at = random.randrange(HEADER_BYTES, end) if random.random() < 0.8 else random.randrange(64)
        data[at] ^= 1 << random.randrange(8)
        try:
            found = machine.load()
        except DataDirectoryError:
            refused += 1
        else:
            # The flip hit the padding after a header, the unused space after the last write, or, with a stale mark, the
            # last write itself.
            possible = (seen(before), seen(model)) if old_mark else (seen(model),)
            assert found in possible, f"seed {SEED}, trial {trial}"
    assert refused > 60


def test_what_cannot_be_read_again_is_said() -> None:
    machine = Machine(Random(1))
    machine.log.persist([Write(HardState(1, 0, 0), [entry(index, 1, b"x" * 500) for index in range(1, 9)])])
    assert [each.index for each in machine.log.read(2, 7)] == [2, 3, 4, 5, 6, 7]
    (file,) = machine.folder.files.values()
    file.data[machine.log._end - 1] ^= 1
    with pytest.raises(StorageError, match=r"cannot read entry 2: WAL segment .* is corrupt"):
        machine.log.read(2, 7)
    with pytest.raises(StorageError, match="entry 9 is no longer in the log"):
        machine.log.read(9, 9)
