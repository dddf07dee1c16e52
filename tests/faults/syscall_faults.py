"""Short single-node scenarios (workload.py) in which one disk system call fails or kills the process.

A scenario consists of a first start with some writes, and a restart with more writes. System calls are counted across
both runs. The fault is then cleared, and the node must start with every acknowledged write and without any data that
was never written. Its exit statuses and error messages must be correct too; see `_check_exit`."""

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
from tests.faults.preload import FaultAction, FaultRule, FaultyDisk, Operation
from tests.support.forkserver import ForkedProcess, ForkServer

RUN_TIMEOUT_S: Final = 120.0
DISK_FULL_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT)
FD_LIMIT_ERRORS: Final = (errno.EMFILE, errno.ENFILE)
MODIFYING_OPERATIONS: Final = (
    Operation.WRITE | Operation.SYNC | Operation.RENAME | Operation.OPEN | Operation.UNLINK | Operation.MAKE
)
ERRORS_BY_OPERATION: Final = {
    Operation.DESCRIPTOR: FD_LIMIT_ERRORS,
    Operation.OPEN: (*DISK_FULL_ERRORS, errno.EIO, errno.EROFS),
    Operation.WRITE: (*DISK_FULL_ERRORS, errno.EIO, errno.EROFS),
    Operation.SYNC: (*DISK_FULL_ERRORS, errno.EIO, errno.EROFS),
    Operation.RENAME: (*DISK_FULL_ERRORS, errno.EIO, errno.EROFS),
    Operation.UNLINK: (errno.EIO, errno.EROFS),
    Operation.MAKE: (*DISK_FULL_ERRORS, errno.EIO, errno.EROFS),
    Operation.ROOM: (*DISK_FULL_ERRORS, errno.EIO, errno.EROFS),
    Operation.MAP: (errno.ENFILE, errno.ENOMEM),
    Operation.READ: (errno.EIO,),
}
"""The errno values that each kind of system call can fail with."""
KILL_ACTIONS: Final = (FaultAction.KILL_BEFORE, FaultAction.KILL_PARTIAL, FaultAction.KILL_AFTER)
_WIPE_ADVICE: Final = re.compile(r"wipe|move its directory away|join again|rejoin")
_REPLACE_DISK_ADVICE: Final = re.compile(r"replace it|is repaired")
_CRASH_PATTERN: Final = re.compile(r"Traceback|AssertionError|terminate called")


class SyscallScenario(NamedTuple):
    operations: Operation
    call_index: int
    """Zero-based index of the system call at which the fault is injected."""
    error: int
    action: FaultAction = FaultAction.FAIL
    is_persistent: bool = False
    """Whether all later calls fail too, until the fault is cleared."""
    has_power_cut: bool = False
    """Whether a power failure follows and discards unsynced data."""

    def __str__(self) -> str:
        effect = errno.errorcode[self.error] if self.error else self.action.name
        flags = [word for word, is_set in (("lasts", self.is_persistent), ("power", self.has_power_cut)) if is_set]
        return " ".join([self.operations.name if self.error else "ANY", str(self.call_index), effect, *flags])  # type: ignore[list-item]


def parse_scenario(name: str) -> SyscallScenario:
    """Parses a scenario from its name, as produced by `SyscallScenario.__str__`."""
    operation_name, number, effect, *flags = name.split()
    if operation_name == "ANY":
        return SyscallScenario(
            MODIFYING_OPERATIONS, int(number), 0, FaultAction[effect], has_power_cut="power" in flags
        )
    return SyscallScenario(
        Operation[operation_name],
        int(number),
        getattr(errno, effect),
        is_persistent="lasts" in flags,
        has_power_cut="power" in flags,
    )


class NodeSandbox:
    """A working directory with a faulty disk, in which single-node scenarios run one after another."""

    _fork_lock = threading.Lock()

    def __init__(self, directory: Path) -> None:
        self.data = directory / "node1"
        self._journal, self._log = directory / "notes", directory / "log"
        self.disk = FaultyDisk(self.data, directory / "control")
        self._nursery = ForkServer(self.disk.environment())

    def close(self) -> None:
        self._nursery.close()
        self.disk.close()

    def reset(self) -> None:
        """Removes the data, journal and log of the previous scenario."""
        shutil.rmtree(self.data, ignore_errors=True)
        self.disk.mark_all_synced()
        self._journal.write_bytes(b"")
        self._log.write_bytes(b"")

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def save_artifacts(self, name: str) -> None:
        """Copies the log, journal and data of the last scenario to `failed/NAME` for debugging."""
        target_dir = self.data.parent / "failed" / name.replace(" ", "-")
        target_dir.mkdir(parents=True)
        for file in (self._log, self._journal):
            shutil.copy(file, target_dir)
        if self.data.exists():
            shutil.copytree(self.data, target_dir / self.data.name)

    def start(self, number: int, mode: str) -> ForkedProcess:
        """Starts one run of the workload and returns its process."""
        with self._log.open("ab") as log, self._fork_lock:
            arguments = [str(self.data), str(self._journal), str(number), mode]
            return self._nursery.fork(arguments, os.environ, log, module="tests.faults.workload")

    def run(self, number: int, mode: str) -> int:
        """Runs the workload once and returns its exit status."""
        process = self.start(number, mode)
        try:
            return process.wait(RUN_TIMEOUT_S)
        finally:
            process.kill()
            process.wait()

    def append_journal(self, lines: bytes) -> None:
        """Appends lines to the journal, which the node may be writing concurrently."""
        with self._journal.open("ab", buffering=0) as file:
            file.write(lines)

    def journal_bytes(self) -> bytes:
        return self._journal.read_bytes()

    def journal_length(self) -> int:
        return self.journal_bytes().count(b"\n")

    def read_journal(self) -> Iterator[tuple[str, dict[str, str | None]]]:
        for line in self.journal_bytes().splitlines():
            event, changes, *_ = json.loads(line)
            yield event, changes

    def run_scenarios(self, scenarios: Iterable[SyscallScenario]) -> Iterator[str]:
        """Runs the scenarios and yields their violations. The files of failed scenarios are kept."""
        for scenario in scenarios:
            if violations := list(self.run_scenario(scenario)):
                self.save_artifacts(str(scenario))
            yield from (f"{scenario}: {violation}" for violation in violations)

    def run_scenario(self, scenario: SyscallScenario) -> Iterator[str]:
        """Runs one scenario and yields its violations."""
        self.reset()
        if scenario.error:
            times = -1 if scenario.is_persistent else 1
            rule = self.disk.fail(scenario.operations, scenario.error, skip=scenario.call_index, times=times)
        else:
            rule = self.disk.kill_at(scenario.action, scenario.operations, skip=scenario.call_index)
        for number, mode in ((1, "stop"), (2, "kill")):
            if rule.hits and not scenario.is_persistent:
                break  # the remaining run would only repeat the start of another scenario
            offset = len(self.log)
            yield from _check_exit(scenario, rule, mode, self.run(number, mode), self.log[offset:])
        self.disk.clear()
        if scenario.has_power_cut:
            self.disk.power_cut(Random(str(scenario)))
        offset = len(self.log)
        status = self.run(3, "look")
        if status != EXIT_OK or _CRASH_PATTERN.search(self.log[offset:]):
            yield f"exited with status {status} on a healthy disk: {last_error_lines(self.log[offset:])}"
        yield from check_recovered_state(self.read_journal())


def last_error_lines(log: str) -> str:
    lines = [line for line in log.splitlines() if "INFO" not in line]
    return " / ".join(lines[-2:])


def _check_exit(scenario: SyscallScenario, rule: FaultRule, mode: str, status: int, log: str) -> Iterator[str]:
    """Yields violations in how a run ended after a possible disk fault.

    The node may exit, but it must report the cause, and its exit status must request a restart if that can help. It
    must not advise wiping the data unless the disk is broken."""
    if crash := _CRASH_PATTERN.search(log):
        yield f"{crash[0]}: {last_error_lines(log)}"
    if status == -signal.SIGKILL and (mode == "kill" or scenario.action in KILL_ACTIONS):
        return
    if status == -signal.SIGBUS and scenario.operations is Operation.READ:
        return  # LevelDB memory-maps its SSTables
    if status == EXIT_OK:
        return
    output = last_error_lines(log)
    if not rule.hits or status not in (EXIT_STORAGE, EXIT_TEMPORARY):
        yield f"exited with status {status}: {output}"
    elif os.strerror(scenario.error) not in output:
        yield f"exited with status {status} without reporting the cause: {output}"
    elif scenario.error != errno.EIO and _WIPE_ADVICE.search(output):
        yield f"advised wiping the data although it is intact: {output}"
    elif scenario.operations is Operation.READ and not _REPLACE_DISK_ADVICE.search(output):
        yield f"did not report that the disk is broken: {output}"
    elif scenario.error in FD_LIMIT_ERRORS and status != EXIT_TEMPORARY:
        yield f"exited with status {status}, which does not trigger a restart: {output}"


def check_recovered_state(journal: Iterator[tuple[str, dict[str, str | None]]]) -> Iterator[str]:
    """Yields a violation for each recovered value that is inconsistent with the requested and acknowledged writes."""
    possible: dict[str, set[str | None]] = {}
    before: dict[str, set[str | None]] = {}
    for event, changes in journal:
        if event == "found":
            for name in sorted(possible.keys() | changes.keys()):
                actual, allowed = changes.get(name), possible.get(name, {None})
                if actual not in allowed:
                    yield f"{name} is {actual!r}, expected {' or '.join(map(repr, allowed))}"
            return
        for name, value in changes.items():
            if event == "asked":
                before[name] = possible.get(name, {None})
                possible[name] = before[name] | {value}
            elif event == "refused":
                possible[name] = before[name]
            elif event == "done":
                possible[name] = {value}
    yield "the node did not report its recovered state"


def generate_scenarios(sandbox: NodeSandbox) -> list[SyscallScenario]:
    """Generates all scenarios: each system call of a fault-free run combined with each of its errors, and a kill at
    each call that modifies the disk."""
    sandbox.reset()
    counts = {operations: sandbox.disk.count(operations) for operations in (*ERRORS_BY_OPERATION, MODIFYING_OPERATIONS)}
    for number, mode, expected in ((1, "stop", EXIT_OK), (2, "kill", -signal.SIGKILL)):
        status = sandbox.run(number, mode)
        if status != expected:
            raise RuntimeError(f"the fault-free workload exited with status {status}: {sandbox.log}")
    rng = Random(1)  # fixed seed, so that a failed scenario can be reproduced by name
    scenarios = [
        SyscallScenario(operations, number, error, is_persistent=rng.random() < 0.5)
        for operations, errors in ERRORS_BY_OPERATION.items()
        for number in range(counts[operations].matches)
        for error in errors
    ]
    scenarios += [
        SyscallScenario(MODIFYING_OPERATIONS, number, 0, action)
        for number in range(counts[MODIFYING_OPERATIONS].matches)
        for action in KILL_ACTIONS
    ]
    sandbox.disk.clear()
    return [scenario._replace(has_power_cut=rng.random() < 0.3) for scenario in scenarios]


def sample_scenarios(scenarios: Sequence[SyscallScenario], random: Random) -> list[SyscallScenario]:
    """Picks one random scenario for each combination of system call, error and action."""
    kinds: dict[object, list[SyscallScenario]] = {}
    for scenario in scenarios:
        kinds.setdefault((scenario.operations, scenario.error, scenario.action), []).append(scenario)
    return [random.choice(group) for group in kinds.values()]
