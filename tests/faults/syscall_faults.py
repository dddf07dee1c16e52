"""Short lives of one node (workload.py) in which one call to the disk fails, or ends the process.

A life is a first start, work, and a restart with more work. The calls are counted over both. Then the disk is sound
again, and the node has to start with everything that it has acknowledged, and with nothing that was never asked for.
What it says on the way has to be right, too: see `_complaints`.
"""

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
"""The errors that each kind of call can have."""
KILLS: Final = (Act.KILL_BEFORE, Act.KILL_PARTIAL, Act.KILL_AFTER)
_WIPE: Final = re.compile(r"wipe|move its directory away|join again")
_REPLACE: Final = re.compile(r"replace it|is repaired")
_FLAWS: Final = re.compile(r"Traceback|AssertionError|terminate called")


class Life(NamedTuple):
    calls: Operation
    number: int
    """The fault hits the call of this number, from 0 on."""
    error: int
    act: Act = Act.FAIL
    lasts: bool = False
    """All later calls fail, too, until the disk is sound again."""
    power: bool = False
    """Afterwards the power goes, and takes what was never synced."""

    def __str__(self) -> str:
        what = errno.errorcode[self.error] if self.error else self.act.name
        more = [word for word, holds in (("lasts", self.lasts), ("power", self.power)) if holds]
        return " ".join([self.calls.name if self.error else "ANY", str(self.number), what, *more])  # type: ignore[list-item]


def named(name: str) -> Life:
    """The life with this name (`Life.__str__`)."""
    calls, number, what, *more = name.split()
    if calls == "ANY":
        return Life(CHANGES, int(number), 0, Act[what], power="power" in more)
    return Life(Operation[calls], int(number), getattr(errno, what), lasts="lasts" in more, power="power" in more)


class Place:
    """A directory in which one life follows the other."""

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
        """Forgets the last life."""
        shutil.rmtree(self.data, ignore_errors=True)
        self.disk.all_is_synced()
        self._notes.write_bytes(b"")
        self._log.write_bytes(b"")

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def keep(self, name: str) -> None:
        """Copies the log, the notes and the data of the last life into a directory beside them."""
        where = self.data.parent / "failed" / name.replace(" ", "-")
        where.mkdir(parents=True)
        for file in (self._log, self._notes):
            shutil.copy(file, where)
        if self.data.exists():
            shutil.copytree(self.data, where / self.data.name)

    def start(self, number: int, end: str) -> Forked:
        """Begins one run."""
        with self._log.open("ab") as log, self._forking:
            arguments = [str(self.data), str(self._notes), str(number), end]
            return self._nursery.fork(arguments, os.environ, log, module="tests.faults.workload")

    def run(self, number: int, end: str) -> int:
        """The exit status of one run."""
        process = self.start(number, end)
        try:
            return process.wait(RUN_S)
        finally:
            process.kill()
            process.wait()

    def note(self, lines: bytes) -> None:
        """Adds lines to the notes, which the node may be writing, too."""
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
        """The faults found in these lives. The data of a failed life is kept."""
        for life in lives:
            if complaints := list(self.live(life)):
                self.keep(str(life))
            yield from (f"{life}: {complaint}" for complaint in complaints)

    def live(self, life: Life) -> Iterator[str]:
        """One complaint for each thing that was not right in this life."""
        self.begin()
        if life.error:
            times = -1 if life.lasts else 1
            rule = self.disk.fail(life.calls, life.error, skip=life.number, times=times)
        else:
            rule = self.disk.die(life.act, life.calls, skip=life.number)
        for number, end in ((1, "stop"), (2, "kill")):
            if rule.hits and not life.lasts:
                break  # the rest of the life would only be another one's beginning
            at = len(self.log)
            yield from _complaints(life, rule, end, self.run(number, end), self.log[at:])
        self.disk.clear()
        if life.power:
            self.disk.power_cut(Random(str(life)))
        at = len(self.log)
        status = self.run(3, "look")
        if status != EXIT_OK or _FLAWS.search(self.log[at:]):
            yield f"on a sound disk it ends with {status}: {last_words(self.log[at:])}"
        yield from lost(self.notes())


def last_words(log: str) -> str:
    lines = [line for line in log.splitlines() if "INFO" not in line]
    return " / ".join(lines[-2:])


def _complaints(life: Life, rule: Rule, end: str, status: int, log: str) -> Iterator[str]:
    """What was not right in a run whose disk may have failed. It may end, with a status by which it is started again if
    that can help, and with the cause. It never says that the data is to be removed, unless the disk is broken."""
    if flaw := _FLAWS.search(log):
        yield f"{flaw[0]}: {last_words(log)}"
    if status == -signal.SIGKILL and (end == "kill" or life.act in KILLS):
        return
    if status == -signal.SIGBUS and life.calls is Operation.READ:
        return  # LevelDB reads its tables as memory
    if status == EXIT_OK:
        return
    said = last_words(log)
    if not rule.hits or status not in (EXIT_STORAGE, EXIT_TEMPORARY):
        yield f"ends with {status}: {said}"
    elif os.strerror(life.error) not in said:
        yield f"ends with {status}, and does not say why: {said}"
    elif life.error != errno.EIO and _WIPE.search(said):
        yield f"says that the data is to be removed, which is whole: {said}"
    elif life.calls is Operation.READ and not _REPLACE.search(said):
        yield f"does not say that the disk is broken: {said}"
    elif life.error in NO_DESCRIPTOR and status != EXIT_TEMPORARY:
        yield f"ends with {status}, by which nobody starts it again: {said}"


def lost(notes: Iterator[tuple[str, dict[str, str | None]]]) -> Iterator[str]:
    """What was found after a life and cannot be, after all that was asked and acknowledged."""
    possible: dict[str, set[str | None]] = {}
    before: dict[str, set[str | None]] = {}
    for what, changes in notes:
        if what == "found":
            for name in sorted(possible.keys() | changes.keys()):
                found, right = changes.get(name), possible.get(name, {None})
                if found not in right:
                    yield f"{name} is {found!r}, not {' or '.join(map(repr, right))}"
            return
        for name, value in changes.items():
            if what == "asked":
                before[name] = possible.get(name, {None})
                possible[name] = before[name] | {value}
            elif what == "refused":
                possible[name] = before[name]
            elif what == "done":
                possible[name] = {value}
    yield "nothing was found"


def all_lives(place: Place) -> list[Life]:
    """Every call of a life on a sound disk, with every error; and the process's death at every call that writes."""
    place.begin()
    counts = {calls: place.disk.count(calls) for calls in (*ERRORS, CHANGES)}
    for number, end, expected in ((1, "stop", EXIT_OK), (2, "kill", -signal.SIGKILL)):
        status = place.run(number, end)
        if status != expected:
            raise RuntimeError(f"on a sound disk the life ends with {status}: {place.log}")
    chance = Random(1)  # a life that failed can be repeated by its name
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
    """A choice in which each kind of call has each of its errors."""
    kinds: dict[object, list[Life]] = {}
    for life in lives:
        kinds.setdefault((life.calls, life.error, life.act), []).append(life)
    return [random.choice(some) for some in kinds.values()]
