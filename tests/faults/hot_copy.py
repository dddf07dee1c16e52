"""Scenarios with hot copies of a data directory and truncated files. The node must either start with all its data or
refuse to start.

A hot copy is taken like a file-level backup: file by file, in arbitrary order, while the node is running. It must
contain the state at some point in time after the copy started."""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Final

from rocinante.errors import EXIT_DATA, EXIT_OK, EXIT_STORAGE
from rocinante.storage.directory import CORRUPTION_ADVICE
from tests.faults.syscall_faults import NodeSandbox, check_recovered_state, last_error_lines

BLOCK_BYTES: Final = 4096
_IGNORED_FILES: Final = {"LOCK", "LOG", "LOG.old"}
_COPY_STARTED_ENTRY: Final = b'["copied", {}]\n'

Truncation = Callable[[bytes], int]
TRUNCATIONS: Final[dict[str, Truncation]] = {
    "last byte removed": lambda content: max(0, len(content.rstrip(b"\0")) - 1),
    "last block removed": lambda content: (max(0, len(content.rstrip(b"\0")) - 1)) // BLOCK_BYTES * BLOCK_BYTES,
    "empty": lambda _content: 0,
}
"""Ways to truncate a file, each returning the new length. Preallocated zeros at the end do not count as content."""


def copy_slowly(source: Path, target: Path, rng: Random, pause: Callable[[], None]) -> None:
    target.mkdir(exist_ok=True)
    for path in rng.sample(paths := list(source.iterdir()), len(paths)):
        pause()
        try:
            if path.is_dir():
                copy_slowly(path, target / path.name, rng, pause)
            else:
                shutil.copy2(path, target)
        except FileNotFoundError:
            continue  # the node has deleted the file


def check_hot_copy(sandbox: NodeSandbox, rng: Random) -> Iterator[str]:
    """Copies the data directory of a running node, starts a node from the copy, and yields any violations."""
    sandbox.reset()
    sandbox.run(1, "stop")
    copy = sandbox.data.with_name("copy")
    shutil.rmtree(copy, ignore_errors=True)
    process = sandbox.start(2, "kill")

    def pause() -> None:
        """Waits until the node has completed a random number of requests, possibly zero."""
        target_count = sandbox.journal_length() + rng.choice((0, 0, 0, 0, 1, 3))
        while sandbox.journal_length() < target_count and process.poll() is None:
            time.sleep(0.001)

    start_count = sandbox.journal_length() + 2 * rng.randrange(16)  # each request adds two journal entries
    while sandbox.journal_length() < start_count and process.poll() is None:
        time.sleep(0.001)
    sandbox.append_journal(_COPY_STARTED_ENTRY)
    copy_slowly(sandbox.data, copy, rng, pause)
    process.kill()
    process.wait()
    shutil.rmtree(sandbox.data)
    copy.rename(sandbox.data)
    status, output = run_inspection(sandbox)
    if status == EXIT_OK:
        yield from check_point_in_time(sandbox)
    else:
        yield from check_startup_failure(status, output)


def run_inspection(sandbox: NodeSandbox) -> tuple[int, str]:
    offset = len(sandbox.log)
    status = sandbox.run(3, "look")
    return status, last_error_lines(sandbox.log[offset:])


def check_startup_failure(status: int, output: str) -> Iterator[str]:
    if status not in (EXIT_DATA, EXIT_STORAGE) or CORRUPTION_ADVICE not in output:
        yield f"exited with status {status}: {output}"


def check_point_in_time(sandbox: NodeSandbox) -> Iterator[str]:
    """Yields a violation unless the recovered state is one that existed at some point after the copy started."""
    state: dict[str, str | None] = {}
    candidates = [state]
    has_started = False
    pending: dict[str, str | None] = {}
    for event, changes in sandbox.read_journal():
        if event == "copied":
            has_started, candidates = True, [state, state | pending]
        elif event == "asked":
            pending = changes
            candidates.append(state | pending)
        elif event == "done":
            state, pending = state | changes, {}
            candidates = [*candidates, state] if has_started else [state]
        elif event == "found":
            valid_states = [
                {name: value for name, value in candidate.items() if value is not None} for candidate in candidates
            ]
            if changes not in valid_states:
                yield (
                    f"recovered state {changes} never existed after the copy started; "
                    f"the first valid state was {valid_states[0]}"
                )
            return
    yield "the node did not report its recovered state"


def check_truncated_files(sandbox: NodeSandbox, rng: Random, count: int | None = None) -> Iterator[str]:
    """Truncates each file of a killed node in turn, restarts the node, and yields any violations. `count` limits this
    to a random sample of cases."""
    sandbox.reset()
    sandbox.run(1, "stop")
    sandbox.run(2, "kill")
    intact = sandbox.data.with_name("whole")
    shutil.rmtree(intact, ignore_errors=True)
    sandbox.data.rename(intact)
    journal = sandbox.journal_bytes()
    files = [path.relative_to(intact) for path in sorted(intact.rglob("*")) if path.is_file()]
    files = [path for path in files if path.name not in _IGNORED_FILES and path.parts[0] != "monitoring"]
    cases = [(path, truncation) for path in files for truncation in TRUNCATIONS]
    for path, truncation in cases if count is None else rng.sample(cases, count):
        sandbox.reset()
        sandbox.append_journal(journal)
        shutil.copytree(intact, sandbox.data)
        os.truncate(sandbox.data / path, TRUNCATIONS[truncation]((sandbox.data / path).read_bytes()))
        status, output = run_inspection(sandbox)
        violations = (
            check_recovered_state(sandbox.read_journal())
            if status == EXIT_OK
            else check_startup_failure(status, output)
        )
        yield from (f"{path} {truncation}: {violation}" for violation in violations)
