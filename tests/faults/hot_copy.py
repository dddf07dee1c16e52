"""Scenarios with hot copies of a data directory and truncated files. The node must either start with all its data or
refuse to start.

A hot copy is taken like a file-level backup: file by file, in arbitrary order, while the node is running. It must
contain the state at some point in time after the copy started."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Final

from rocinante.errors import EXIT_DATA, EXIT_OK, EXIT_STORAGE
from rocinante.storage.directory import ADVICE
from tests.faults.syscall_faults import Place, last_words, lost

BLOCK_BYTES: Final = 4096
_HARMLESS: Final = {"LOCK", "LOG", "LOG.old"}
_BEGUN: Final = b'["copied", {}]\n'

Cut = Callable[[bytes], int]
CUTS: Final[dict[str, Cut]] = {
    "last byte removed": lambda content: max(0, len(content.rstrip(b"\0")) - 1),
    "last block removed": lambda content: (max(0, len(content.rstrip(b"\0")) - 1)) // BLOCK_BYTES * BLOCK_BYTES,
    "empty": lambda _content: 0,
}
"""Ways to truncate a file, each returning the new length. Preallocated zeros at the end do not count as content."""


def copy_slowly(source: Path, target: Path, chance: Random, pause: Callable[[], None]) -> None:
    target.mkdir(exist_ok=True)
    for each in chance.sample(found := list(source.iterdir()), len(found)):
        pause()
        try:
            if each.is_dir():
                copy_slowly(each, target / each.name, chance, pause)
            else:
                shutil.copy2(each, target)
        except FileNotFoundError:
            continue  # the node has deleted the file


def copied(place: Place, chance: Random) -> Iterator[str]:
    """Copies the data directory of a running node, starts a node from the copy, and yields any violations."""
    place.begin()
    place.run(1, "stop")
    copy = place.data.with_name("copy")
    shutil.rmtree(copy, ignore_errors=True)
    process = place.start(2, "kill")

    def pause() -> None:
        """Waits until the node has completed a random number of requests, possibly zero."""
        wanted = place.notes_count() + chance.choice((0, 0, 0, 0, 1, 3))
        while place.notes_count() < wanted and process.poll() is None:
            time.sleep(0.001)

    first = place.notes_count() + 2 * chance.randrange(16)  # each request adds two journal entries
    while place.notes_count() < first and process.poll() is None:
        time.sleep(0.001)
    place.note(_BEGUN)
    copy_slowly(place.data, copy, chance, pause)
    process.kill()
    process.wait()
    shutil.rmtree(place.data)
    copy.rename(place.data)
    status, said = look(place)
    if status == EXIT_OK:
        yield from at_some_moment(place)
    else:
        yield from badly_refused(status, said)


def look(place: Place) -> tuple[int, str]:
    at = len(place.log)
    status = place.run(3, "look")
    return status, last_words(place.log[at:])


def badly_refused(status: int, said: str) -> Iterator[str]:
    if status not in (EXIT_DATA, EXIT_STORAGE) or ADVICE not in said:
        yield f"exited with status {status}: {said}"


def at_some_moment(place: Place) -> Iterator[str]:
    """Yields a violation unless the recovered state is one that existed at some point after the copy started."""
    state: dict[str, str | None] = {}
    later = [state]
    has_begun = False
    asked: dict[str, str | None] = {}
    for what, changes in place.notes():
        if what == "copied":
            has_begun, later = True, [state, state | asked]
        elif what == "asked":
            asked = changes
            later.append(state | asked)
        elif what == "done":
            state, asked = state | changes, {}
            later = [*later, state] if has_begun else [state]
        elif what == "found":
            there = [{name: value for name, value in each.items() if value is not None} for each in later]
            if changes not in there:
                yield f"recovered state {changes} never existed after the copy started; the first valid state was {there[0]}"
            return
    yield "the node did not report its recovered state"


def cut_files(place: Place, chance: Random, count: int | None = None) -> Iterator[str]:
    """Truncates each file of a killed node in turn, restarts the node, and yields any violations. `count` limits this
    to a random sample of cases."""
    place.begin()
    place.run(1, "stop")
    place.run(2, "kill")
    whole = place.data.with_name("whole")
    shutil.rmtree(whole, ignore_errors=True)
    place.data.rename(whole)
    notes = place.notes_bytes()
    files = [path.relative_to(whole) for path in sorted(whole.rglob("*")) if path.is_file()]
    files = [path for path in files if path.name not in _HARMLESS and path.parts[0] != "monitoring"]
    cases = [(path, how) for path in files for how in CUTS]
    for path, how in cases if count is None else chance.sample(cases, count):
        place.begin()
        place.note(notes)
        shutil.copytree(whole, place.data)
        os.truncate(place.data / path, CUTS[how]((place.data / path).read_bytes()))
        status, said = look(place)
        complaints = lost(place.notes()) if status == EXIT_OK else badly_refused(status, said)
        yield from (f"{path} {how}: {complaint}" for complaint in complaints)
