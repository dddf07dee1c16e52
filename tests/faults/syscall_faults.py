"""Short single-node scenarios (workload.py) in which one disk system call fails or kills the process.

A scenario consists of a first start with some writes, and a restart with more writes. System calls are counted across
both runs. The fault is then cleared, and the node must start with every acknowledged write and without any data that
was never written. Its exit statuses and error messages must be correct too; see `_check_exit`."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import signal
import threading
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from rocinante.errors import EXIT_OK, EXIT_STORAGE, EXIT_TEMPORARY
from tests.faults.preload import Act, FaultyDisk, Operation, Rule
from tests.support.forkserver import Forked, Nursery

RUN_S: Final = 120.0
FULL: Final = (errno.ENOSPC, errno.EDQUOT)
NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
CHANGES: Final = (
    Operation.WRITE | Operation.SYNC | Operation.RENAME | Operation.OPEN | Operation.UNLINK | Operation.MAKE
)
ERRORS: Final = {
    Operation.DESCRIPTOR: NO_DESCRIPTOR,
    Operation.OPEN: (*FULL, errno.EIO, errno.EROFS),
    Operation.WRITE: (*FULL, errno.EIO, errno.EROFS),
    Operation.SYNC: (*FULL, errno.EIO, errno.EROFS),
    Operation.RENAME: (*FULL, errno.EIO, errno.EROFS),
    Operation.UNLINK: (errno.EIO, errno.EROFS),
    Operation.MAKE: (*FULL, errno.EIO, errno.EROFS),
    Operation.ROOM: (*FULL, errno.EIO, errno.EROFS),
    Operation.MAP: (errno.ENFILE, errno.ENOMEM),
    Operation.READ: (errno.EIO,),
}
"""The errno values that each kind of system call can fail with."""
KILLS: Final = (Act.KILL_BEFORE, Act.KILL_PARTIAL, Act.KILL_AFTER)
_WIPE: Final = re.compile(r"wipe|move its directory away|join again|rejoin")
_REPLACE: Final = re.compile(r"replace it|is repaired")
_FLAWS: Final = re.compile(r"Traceback|AssertionError|terminate called")


class Life(NamedTuple):
    calls: Operation
    number: int
    """Zero-based index of the system call at which the fault is injected."""
    error: int
    act: Act = Act.FAIL
    lasts: bool = False
    """Whether all later calls fail too, until the fault is cleared."""
    power: bool = False
    """Whether a power failure follows and discards unsynced data."""

    def __str__(self) -> str:
        what = errno.errorcode[self.error] if self.error else self.act.name
        more = [word for word, holds in (("lasts", self.lasts), ("power", self.power)) if holds]
        return " ".join([self.calls.name if self.error else "ANY", str(self.number), what, *more])  # type: ignore[list-item]


def named(name: str) -> Life:
    """Parses a scenario from its name, as produced by `SyscallScenario.__str__`."""
    calls, number, what, *more = name.split()
    if calls == "ANY":
        return Life(CHANGES, int(number), 0, Act[what], power="power" in more)
    return Life(Operation[calls], int(number), getattr(errno, what), lasts="lasts" in more, power="power" in more)


class Place:
    """A working directory with a faulty disk, in which single-node scenarios run one after another."""

    _forking = threading.Lock()

    def __init__(self, place: Path) -> None:
        self.data = place / "node1"
        self._notes, self._log = place / "notes", place / "log"
        self.disk = FaultyDisk(self.data, place / "control")
        self._nursery = Nursery(self.disk.environment())

    def close(self) -> None:
        self._nursery.close()
        self.disk.close()

    def begin(self) -> None:
        """Removes the data, journal and log of the previous scenario."""
        shutil.rmtree(self.data, ignore_errors=True)
        self.disk.all_is_synced()
        self._notes.write_bytes(b"")
        self._log.write_bytes(b"")

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def keep(self, name: str) -> None:
        """Copies the log, journal and data of the last scenario to `failed/NAME` for debugging."""
        where = self.data.parent / "failed" / name.replace(" ", "-")
        where.mkdir(parents=True)
        for file in (self._log, self._notes):
            shutil.copy(file, where)
        if self.data.exists():
            shutil.copytree(self.data, where / self.data.name)

    def start(self, number: int, end: str) -> Forked:
        """Starts one run of the workload and returns its process."""
        with self._log.open("ab") as log, self._forking:
            arguments = [str(self.data), str(self._notes), str(number), end]
            return self._nursery.fork(arguments, os.environ, log, module="tests.faults.workload")

    def run(self, number: int, end: str) -> int:
        """Runs the workload once and returns its exit status."""
        process = self.start(number, end)
        try:
            return process.wait(RUN_S)
        finally:
            process.kill()
            process.wait()

    def note(self, lines: bytes) -> None:
        """Appends lines to the journal, which the node may be writing concurrently."""
        with self._notes.open("ab", buffering=0) as file:
            file.write(lines)

    def notes_bytes(self) -> bytes:
        return self._notes.read_bytes()

    def notes_count(self) -> int:
        return self.notes_bytes().count(b"\n")

    def notes(self) -> Iterator[tuple[str, dict[str, str | None]]]:
        for line in self.notes_bytes().splitlines():
            what, changes, *_ = json.loads(line)
            yield what, changes

    def failures(self, lives: Iterable[Life]) -> Iterator[str]:
        """Runs the scenarios and yields their violations. The files of failed scenarios are kept."""
        for life in lives:
            if complaints := list(self.live(life)):
                self.keep(str(life))
            yield from (f"{life}: {complaint}" for complaint in complaints)

    def live(self, life: Life) -> Iterator[str]:
        """Runs one scenario and yields its violations."""
        self.begin()
        if life.error:
            times = -1 if life.lasts else 1
            rule = self.disk.fail(life.calls, life.error, skip=life.number, times=times)
        else:
            rule = self.disk.die(life.act, life.calls, skip=life.number)
        for number, end in ((1, "stop"), (2, "kill")):
            if rule.hits and not life.lasts:
                break  # the remaining run would only repeat the start of another scenario
            at = len(self.log)
            yield from _complaints(life, rule, end, self.run(number, end), self.log[at:])
        self.disk.clear()
        if life.power:
            self.disk.power_cut(Random(str(life)))
        at = len(self.log)
        status = self.run(3, "look")
        if status != EXIT_OK or _FLAWS.search(self.log[at:]):
            yield f"exited with status {status} on a healthy disk: {last_words(self.log[at:])}"
        yield from lost(self.notes())


def last_words(log: str) -> str:
    lines = [line for line in log.splitlines() if "INFO" not in line]
    return " / ".join(lines[-2:])


def _complaints(life: Life, rule: Rule, end: str, status: int, log: str) -> Iterator[str]:
    """Yields violations in how a run ended after a possible disk fault.

    The node may exit, but it must report the cause, and its exit status must request a restart if that can help. It
    must not advise wiping the data unless the disk is broken."""
    if flaw := _FLAWS.search(log):
        yield f"{flaw[0]}: {last_words(log)}"
    if status == -signal.SIGKILL and (end == "kill" or life.act in KILLS):
        return
    if status == -signal.SIGBUS and life.calls is Operation.READ:
        return  # LevelDB memory-maps its SSTables
    if status == EXIT_OK:
        return
    said = last_words(log)
    if not rule.hits or status not in (EXIT_STORAGE, EXIT_TEMPORARY):
        yield f"exited with status {status}: {said}"
    elif os.strerror(life.error) not in said:
        yield f"exited with status {status} without reporting the cause: {said}"
    elif life.error != errno.EIO and _WIPE.search(said):
        yield f"advised wiping the data although it is intact: {said}"
    elif life.calls is Operation.READ and not _REPLACE.search(said):
        yield f"did not report that the disk is broken: {said}"
    elif life.error in NO_DESCRIPTOR and status != EXIT_TEMPORARY:
        yield f"exited with status {status}, which does not trigger a restart: {said}"


def lost(notes: Iterator[tuple[str, dict[str, str | None]]]) -> Iterator[str]:
    """Yields a violation for each recovered value that is inconsistent with the requested and acknowledged writes."""
    possible: dict[str, set[str | None]] = {}
    before: dict[str, set[str | None]] = {}
    for what, changes in notes:
        if what == "found":
            for name in sorted(possible.keys() | changes.keys()):
                found, right = changes.get(name), possible.get(name, {None})
                if found not in right:
                    yield f"{name} is {found!r}, expected {' or '.join(map(repr, right))}"
            return
        for name, value in changes.items():
            if what == "asked":
                before[name] = possible.get(name, {None})
                possible[name] = before[name] | {value}
            elif what == "refused":
                possible[name] = before[name]
            elif what == "done":
                possible[name] = {value}
    yield "the node did not report its recovered state"


def all_lives(place: Place) -> list[Life]:
    """Generates all scenarios: each system call of a fault-free run combined with each of its errors, and a kill at
    each call that modifies the disk."""
    place.begin()
    counts = {calls: place.disk.count(calls) for calls in (*ERRORS, CHANGES)}
    for number, end, expected in ((1, "stop", EXIT_OK), (2, "kill", -signal.SIGKILL)):
        status = place.run(number, end)
        if status != expected:
            raise RuntimeError(f"the fault-free workload exited with status {status}: {place.log}")
    chance = Random(1)  # fixed seed, so that a failed scenario can be reproduced by name
    found = [
        Life(calls, number, error, lasts=chance.random() < 0.5)
        for calls, errors in ERRORS.items()
        for number in range(counts[calls].seen)
        for error in errors
    ]
    found += [Life(CHANGES, number, 0, act) for number in range(counts[CHANGES].seen) for act in KILLS]
    place.disk.clear()
    return [life._replace(power=chance.random() < 0.3) for life in found]


def one_of_each(lives: Sequence[Life], random: Random) -> list[Life]:
    """Picks one random scenario for each combination of system call, error and action."""
    kinds: dict[object, list[Life]] = {}
    for life in lives:
        kinds.setdefault((life.calls, life.error, life.act), []).append(life)
    return [random.choice(some) for some in kinds.values()]
