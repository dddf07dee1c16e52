"""Runs benchmark jobs, such as load generators and watchers, in worker processes.

`WorkerPool` uses separate processes so that the load, the progress bar and the cluster under test do not block each
other. A job is a `partial` of a function, optionally async, whose last argument is a `WorkerJobControl`. It connects,
calls `control.wait_for_start()`, which returns when all jobs are ready, works until it is finished or
`control.stopping` is set, and returns its statistics.

Times come from `time.monotonic()`, which all processes on a host share, so the parent can select the measured interval
afterward. Workers are spawned because gRPC must not be forked after its first use. Large pools are forked from a fork
server that has only imported the modules."""

import itertools
import multiprocessing
import signal
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, SpawnContext
from multiprocessing.process import BaseProcess
from typing import Any, Final, Self

import uvloop

from rocinante.errors import RocinanteError, Unavailable
from rocinante.tools.bench import constants

PROGRESS_INTERVAL_S: Final = 0.1
_FORKSERVER_JOBS_MIN: Final = 16


class ChildProcessContext(ABC):
    """Base class for context managers that start child processes on entry and stop them on exit.

    `close` must stop all processes that have started so far. It is always called, even if startup fails partway."""

    @abstractmethod
    def start_processes(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        try:
            self.start_processes()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def wait_until(
    condition: Callable[[], object],
    description: str | Callable[[], str],
    pause_s: float = constants.BENCH_POLL_S,
    timeout_s: float = constants.BENCH_READY_TIMEOUT_S,
) -> float:
    """Polls until `condition` is true and returns the monotonic time at that point.

    Raises `Unavailable` after `timeout_s`. `description` is the text of the condition for that error."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            raise Unavailable(
                f"timed out after {timeout_s:g} s waiting until "
                f"{description if isinstance(description, str) else description()}"
            )
        time.sleep(pause_s)
    return time.monotonic()


class ParentExited(Exception):
    """Raised in a worker process if the parent has exited or no longer needs the load."""


class WorkerJobControl:
    """A worker job's channel to the parent process, for the start signal, progress reports and the stop message."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._last_report_s = 0.0
        self.stopping = threading.Event()
        """Set when the parent asks the job to stop."""
        self.stop_value: Any = None
        """The value that the parent sent with its stop request."""
        self.started_s = 0.0
        """Time at which the jobs were started."""

    def wait_for_start(self) -> None:
        """Reports that this job is ready and blocks until the parent starts all jobs. Raises `ParentExited` if the
        parent closes the pipe."""
        self._pipe.send(("ready", None))
        try:
            self._pipe.recv()
        except EOFError, OSError:
            raise ParentExited from None
        self.started_s = time.monotonic()
        threading.Thread(target=self._wait_for_stop, name="bench-control", daemon=True).start()

    def iter_until_stopped(self, numbers: Iterable[int]) -> Iterator[int]:
        """Returns an iterator over `numbers` that ends when the parent asks the job to stop."""
        return itertools.takewhile(lambda _: not self.stopping.is_set(), numbers)

    def report_progress(self, done: int, unit_size: int = 1) -> None:
        """Reports the amount of completed work to the parent, at most ten times per second. More frequent reports are
        dropped."""
        now_s = time.monotonic()
        if now_s - self._last_report_s >= PROGRESS_INTERVAL_S:
            self._last_report_s = now_s
            self._pipe.send(("note", done * unit_size))

    def _wait_for_stop(self) -> None:
        """Sets `stopping` when the parent sends any message or exits. Runs in the `bench-control` thread."""
        try:
            self.stop_value = self._pipe.recv()
        except EOFError, OSError:
            pass
        self.stopping.set()


Job = partial[Any]
"""The work of one worker process: a function that takes a `WorkerJobControl` as its last argument."""
ProgressListener = Callable[[int], None]
"""A callback that receives the amount of completed work several times per second."""


@dataclass(slots=True)
class _WorkerProcess:
    process: BaseProcess
    pipe: Connection
    ready: bool = False
    progress: int = 0
    done: bool = False
    result: Any = None


class WorkerPool(ChildProcessContext):
    """Runs benchmark jobs in one process each. Entering the context starts the processes and waits until all are ready.
    Leaving it terminates them.

    Every method raises `Unavailable` if a process failed to connect or has died. `name` identifies the processes in
    these errors."""

    def __init__(self, name: str, jobs: Sequence[Job]) -> None:
        self._name, self._jobs = name, jobs
        self._workers: list[_WorkerProcess] = []

    def start_processes(self) -> None:
        context: SpawnContext | ForkServerContext = multiprocessing.get_context("spawn")
        if len(self._jobs) >= _FORKSERVER_JOBS_MIN:
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload([self._jobs[0].func.__module__])
        for number, job in enumerate(self._jobs, 1):
            parent_end, child_end = context.Pipe()
            name = f"{self._name} {number}" if len(self._jobs) > 1 else self._name
            process = context.Process(target=_run_job, args=(child_end, job), name=name, daemon=True)
            process.start()
            child_end.close()
            self._workers.append(_WorkerProcess(process, parent_end))
        deadline_s = time.monotonic() + constants.BENCH_START_TIMEOUT_S
        while not all(worker.ready for worker in self._workers):
            if time.monotonic() > deadline_s:
                raise Unavailable("timed out waiting for a load process to connect")
            self._receive_messages()

    def close(self) -> None:
        for worker in self._workers:
            worker.process.terminate()
        for worker in self._workers:
            worker.process.join()
            worker.pipe.close()
        self._workers.clear()

    def start_jobs(self) -> None:
        for worker in self._workers:
            worker.pipe.send("go")

    def poll_progress(self) -> int:
        """Returns the total amount of work that the workers have reported. Blocks for at most 0.1 s."""
        self._receive_messages()
        return sum(worker.progress for worker in self._workers)

    def run_for(self, seconds: float, on_progress: ProgressListener = lambda _: None) -> None:
        """Lets the workers run for `seconds` and passes their progress to `on_progress`."""
        deadline_s = time.monotonic() + seconds
        while time.monotonic() < deadline_s:
            on_progress(self.poll_progress())

    def stop(self, stop_value: Any = None) -> None:
        """Asks the workers to finish, without waiting for them. Use `results` to wait."""
        for worker in self._workers:
            if not worker.done:
                try:
                    worker.pipe.send(stop_value)
                except OSError:
                    pass  # `results` reports how the process exited

    def results(self, on_progress: ProgressListener = lambda _: None, timeout_s: float | None = None) -> list[Any]:
        """Waits for all jobs to finish and returns their results."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        while not all(worker.done for worker in self._workers):
            on_progress(self.poll_progress())
            if deadline_s is not None and time.monotonic() > deadline_s:
                raise Unavailable(f"a load process did not finish within {timeout_s:g} s")
        return [worker.result for worker in self._workers]

    def merged_result(self, on_progress: ProgressListener = lambda _: None, timeout_s: float | None = None) -> Any:
        """Waits for all jobs to finish and returns their merged result."""
        return merge_results(self.results(on_progress, timeout_s))

    def finish(self, timeout_s: float) -> Any:
        """Stops the workers and returns their merged result. `timeout_s` is the timeout of the load's calls."""
        self.stop()
        return self.merged_result(timeout_s=timeout_s + constants.BENCH_START_TIMEOUT_S)

    def _receive_messages(self) -> None:
        waiting = {worker.pipe: worker for worker in self._workers if not worker.done}
        if not waiting:
            time.sleep(PROGRESS_INTERVAL_S)
        for pipe in wait(list(waiting), PROGRESS_INTERVAL_S):
            assert isinstance(pipe, Connection)
            worker = waiting[pipe]
            try:
                kind, value = pipe.recv()
            except EOFError, ConnectionResetError:
                worker.process.join()
                raise Unavailable(f"{worker.process.name} exited with status {worker.process.exitcode}") from None
            if kind == "failed":
                raise Unavailable(f"{worker.process.name}: {value}")
            worker.ready = True
            if kind == "note":
                worker.progress = value
            elif kind == "result":
                worker.done, worker.result = True, value


def _run_job(pipe: Connection, job: Job) -> None:
    """Runs a job in a worker process and sends its result to the parent. Ignores Ctrl-C, which the parent handles by
    terminating the worker."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        result = job(WorkerJobControl(pipe))
        pipe.send(("result", uvloop.run(result) if isinstance(result, Coroutine) else result))
    except ParentExited:
        return
    except RocinanteError as error:
        pipe.send(("failed", error.message))
    except TimeoutError:
        pipe.send(("failed", "timed out connecting to the cluster"))


def merge_results(results: Sequence[Any]) -> Any:
    """Merges results into the first one with its `add` method, and returns it."""
    first, *others = results
    for other in others:
        first.add(other)
    return first


def split_evenly(total: int, number: int, parts: int) -> int:
    """Returns the share of `total` for process `number` when it is split evenly among `parts` processes."""
    return total // parts + (number < total % parts)
