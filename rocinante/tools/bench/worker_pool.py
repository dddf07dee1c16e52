"""The processes of a benchmark: its load, and what it measures.

`Crew` runs the load in processes of its own, so that neither the load, the progress bar nor the measured cluster waits
for the others. A job is a function with its arguments, as a `partial`; its last argument is the `Control`. It may be
asynchronous. It connects, calls `control.ready()`, which returns when all others are ready, works until it is done or
`control.stopping` is set, and returns its figures. Times are `time.monotonic()`, which all processes of a machine
share, so the parent can select the measured interval afterwards. Processes are spawned, because gRPC must not be forked
after its first use. Where there are many, they are forked from one that has only imported the modules.
"""

from __future__ import annotations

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
from rocinante.tools.bench import bounds

PROGRESS_S: Final = 0.1
_MANY: Final = 16


class Began(ABC):
    """Starts processes in `begin`. `close` must end all that have started so far; it is called in any case, also when
    the start fails half-way."""

    @abstractmethod
    def begin(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        try:
            self.begin()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def until(
    reached: Callable[[], object],
    what: str | Callable[[], str],
    pause_s: float = bounds.BENCH_POLL_S,
    timeout_s: float = bounds.BENCH_READY_TIMEOUT_S,
) -> float:
    """Polls, and returns the time when the condition held. Raises Unavailable after the timeout; `what` describes the
    condition then."""
    deadline_s = time.monotonic() + timeout_s
    while not reached():
        if time.monotonic() > deadline_s:
            raise Unavailable(f"not within {timeout_s:g} s: {what if isinstance(what, str) else what()}")
        time.sleep(pause_s)
    return time.monotonic()


class Gone(Exception):
    """Raised in a load process: the parent has ended, or needs no more load."""


class Control:
    """A job's connection to its parent."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._told_s = 0.0
        self.stopping = threading.Event()
        """Set when the parent needs no more load."""
        self.last_word: Any = None
        """The parent's message at that moment."""
        self.began_s = 0.0
        """When all jobs began."""

    def ready(self) -> None:
        """Reports that this job is ready, and waits for all others. Raises Gone."""
        self._pipe.send(("ready", None))
        try:
            self._pipe.recv()
        except (EOFError, OSError):
            raise Gone from None
        self.began_s = time.monotonic()
        threading.Thread(target=self._listen, name="bench-control", daemon=True).start()

    def while_needed(self, numbers: Iterable[int]) -> Iterator[int]:
        """These numbers, until the parent needs no more load."""
        return itertools.takewhile(lambda _: not self.stopping.is_set(), numbers)

    def note(self, done: int, each: int = 1) -> None:
        """Reports to the parent how much is done, at most ten times a second; reports in between are dropped."""
        now_s = time.monotonic()
        if now_s - self._told_s >= PROGRESS_S:
            self._told_s = now_s
            self._pipe.send(("note", done * each))

    def _listen(self) -> None:
        """Runs in the thread `bench-control`. Any message, and the parent's end, means: stop."""
        try:
            self.last_word = self._pipe.recv()
        except (EOFError, OSError):
            pass
        self.stopping.set()


Job = partial[Any]
"""The work of one process: a function that takes a `Control` as its last argument."""
Told = Callable[[int], None]
"""Gets how much is done, several times a second."""


@dataclass(slots=True)
class _Worker:
    process: BaseProcess
    pipe: Connection
    ready: bool = False
    note: int = 0
    done: bool = False
    result: Any = None


class Crew(Began):
    """`with Crew("watcher", jobs) as crew:` starts the processes and returns when all are ready; leaving ends them.

    Every method raises Unavailable when a process could not connect or has died. `name`: what the message calls it.
    """

    def __init__(self, name: str, jobs: Sequence[Job]) -> None:
        self._name, self._jobs = name, jobs
        self._workers: list[_Worker] = []

    def begin(self) -> None:
        context: SpawnContext | ForkServerContext = multiprocessing.get_context("spawn")
        if len(self._jobs) >= _MANY:
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload([self._jobs[0].func.__module__])
        for number, job in enumerate(self._jobs, 1):
            ours, theirs = context.Pipe()
            name = f"{self._name} {number}" if len(self._jobs) > 1 else self._name
            process = context.Process(target=_work, args=(theirs, job), name=name, daemon=True)
            process.start()
            theirs.close()
            self._workers.append(_Worker(process, ours))
        deadline_s = time.monotonic() + bounds.BENCH_START_TIMEOUT_S
        while not all(worker.ready for worker in self._workers):
            if time.monotonic() > deadline_s:
                raise Unavailable("a load process did not connect in time")
            self._receive()

    def close(self) -> None:
        for worker in self._workers:
            worker.process.terminate()
        for worker in self._workers:
            worker.process.join()
            worker.pipe.close()
        self._workers.clear()

    def go(self) -> None:
        for worker in self._workers:
            worker.pipe.send("go")

    def done(self) -> int:
        """How much the processes have done together. Returns after at most a tenth of a second."""
        self._receive()
        return sum(worker.note for worker in self._workers)

    def watch_for(self, seconds: float, told: Told = lambda _: None) -> None:
        """Lets the processes work for so long."""
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            told(self.done())

    def stop(self, last_word: Any = None) -> None:
        """Tells the processes to finish; `results` waits for them."""
        for worker in self._workers:
            if not worker.done:
                try:
                    worker.pipe.send(last_word)
                except OSError:
                    pass  # `results` reports how the process ended

    def results(self, told: Told = lambda _: None, timeout_s: float | None = None) -> list[Any]:
        """The results of the jobs."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        while not all(worker.done for worker in self._workers):
            told(self.done())
            if deadline_s is not None and time.monotonic() > deadline_s:
                raise Unavailable(f"a load process did not end within {timeout_s:g} s")
        return [worker.result for worker in self._workers]

    def total(self, told: Told = lambda _: None, timeout_s: float | None = None) -> Any:
        """The results of all jobs as one."""
        return together(self.results(told, timeout_s))

    def finish(self, timeout_s: float) -> Any:
        """Ends a load whose calls have this timeout, and returns its `total`."""
        self.stop()
        return self.total(timeout_s=timeout_s + bounds.BENCH_START_TIMEOUT_S)

    def _receive(self) -> None:
        waiting = {worker.pipe: worker for worker in self._workers if not worker.done}
        if not waiting:
            time.sleep(PROGRESS_S)
        for pipe in wait(list(waiting), PROGRESS_S):
            assert isinstance(pipe, Connection)
            worker = waiting[pipe]
            try:
                kind, value = pipe.recv()
            except (EOFError, ConnectionResetError):
                worker.process.join()
                raise Unavailable(f"{worker.process.name} ended with {worker.process.exitcode}") from None
            if kind == "failed":
                raise Unavailable(f"{worker.process.name}: {value}")
            worker.ready = True
            if kind == "note":
                worker.note = value
            elif kind == "result":
                worker.done, worker.result = True, value


def _work(pipe: Connection, job: Job) -> None:
    """Runs a load process. Ctrl-C goes to the parent, which then ends this process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        found = job(Control(pipe))
        pipe.send(("result", uvloop.run(found) if isinstance(found, Coroutine) else found))
    except Gone:
        return
    except RocinanteError as error:
        pipe.send(("failed", error.message))
    except TimeoutError:
        pipe.send(("failed", "cannot connect in time"))


def together(results: Sequence[Any]) -> Any:
    """Results as one. They have a method `add`."""
    first, *others = results
    for other in others:
        first.add(other)
    return first


def share(total: int, number: int, parts: int) -> int:
    """The share of `total` for one of `parts` processes."""
    return total // parts + (number < total % parts)
