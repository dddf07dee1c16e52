"""Runs the real affinity agent in virtual time.

Only its edges are replaced: clocks, threads, randomness, the host's name, the connections to the nodes, the listening
sockets, the socket table, DNS lookups and the health check. Its file and its state directory are real."""

import asyncio
import logging
import os
import random
import secrets
import select
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any, Final

import pytest
from greenlet import getcurrent

import rocinante.agents.affinity.agent
import rocinante.client.backends.tracker  # noqa: F401  # the modules must be loaded before they are patched
from rocinante.agents.balancer.synchronizer import DataPlaneSynchronizer
from rocinante.agents.services import constants as agent_constants
from rocinante.client import Client, blocking_primitives
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.client.aio.bridge import ClientGreenlet
from rocinante.client.backends.identity import derive_identity
from rocinante.runtime_env import RuntimeEnv
from tests.sim.affinity.fleet import SimConnection
from tests.sim.affinity.process import SimThread, sleep
from tests.sim.affinity.transport import SimTransport
from tests.sim.cluster.loop import VirtualLoop
from tests.sim.scheduler import EPOCH_NS, EventHandle, Scheduler, current_host

_PATCHED_PACKAGES: Final = (
    "rocinante.client.",
    *(f"rocinante.agents.{name}" for name in ("affinity.", "balancer.", "haproxy.", "services.")),
)
_TICK_S: Final = 1.0
"""Replaces the interval at which an agent looks at its file, to save CPU time."""
_TIMER_MARGIN_S: Final = 1e-6
"""Keeps a rounding error from stopping the clock."""


class AgentThread(SimThread):
    """A thread of the current host's process. The event loop can start one, too."""

    def __init__(self, target: Callable[..., Any], args: tuple[Any, ...] = (), **_: object) -> None:
        super().__init__(target, args, current_host().process)
        while self.parent.parent is not None:
            self.parent = self.parent.parent

    def is_alive(self) -> bool:
        return not self.dead

    def join(self, timeout_s: float | None = None) -> None:
        getcurrent().wait_for(self.finished, timeout_s)


class ClearableEvent(blocking_primitives.TaskAwareEvent):
    def clear(self) -> None:
        self._is_set = False


class AgentLoop(VirtualLoop):
    """An event loop with worker threads, on which an exception that no task retrieves fails the run."""

    def add_reader(self, descriptor: int, callback: Callable[[], object]) -> None:
        """Polls a real descriptor, which is that of inotify, until it is readable."""

        def poll() -> None:
            if select.select([descriptor], [], [], 0)[0]:
                callback()
            else:
                self.add_reader(descriptor, callback)

        self._reader = self.call_later(_TICK_S, poll)

    def remove_reader(self, _descriptor: int) -> None:
        self._reader.cancel()

    def call_later(
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: object = None
    ) -> EventHandle:
        return super().call_later(delay + _TIMER_MARGIN_S, callback, *arguments)

    def run_in_executor(self, _executor: None, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        result: Future[Any] = Future()
        result.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result.set_result(function(*arguments))
            except Exception as error:  # noqa: BLE001  # top of a thread: the future raises the error again
                result.set_exception(error)

        AgentThread(run).start()
        return asyncio.wrap_future(result)

    def close_pending_tasks(self) -> None:
        while self._tasks:
            with suppress(BaseExceptionGroup):  # a task group wraps the GeneratorExit
                super().close_pending_tasks()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._host.generation == self._generation and "exception" in context:
            self._scheduler.fail(context["exception"])


class SimClient(Client):
    def __init__(self, network: SimTransport) -> None:
        self._connection = SimConnection(network)

    def close(self) -> None:
        """Does nothing, because it would block the event loop, and the process exits next."""


class _HostResolver:
    async def resolve(self, name: str) -> tuple[str, ...]:
        addresses: tuple[str, ...] = await current_host().resolve(name)
        return addresses


class LogHandler(logging.Handler):
    """Fails the run if a thread logs an unexpected exception, and shows the agents' warnings in a full trace."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__(logging.WARNING)
        self._scheduler = scheduler

    def emit(self, record: logging.LogRecord) -> None:
        host = self._scheduler.current_host
        if record.exc_info and record.exc_info[1] and host is not None:
            self._scheduler.fail(record.exc_info[1])
        elif self._scheduler.verbose and host is not None:
            print(f"{self._scheduler.now:10.4f} {host.name:8} log: {record.getMessage()}")


def override(module: ModuleType, **replacements: object) -> ModuleType:
    """Returns a copy of a module with some names replaced."""
    copy = ModuleType(module.__name__)
    vars(copy).update(vars(module), **replacements)
    return copy


def _build_replacements(scheduler: Scheduler) -> dict[str, object]:
    """Returns the replacement of each global name of the agent's and the client's modules."""
    rng = random.Random(scheduler.seed)
    env = RuntimeEnv(scheduler.monotonic, scheduler.wall_ms, scheduler.random)
    return {
        "time": override(
            time,
            monotonic=scheduler.monotonic,
            time=lambda: EPOCH_NS / 1e9 + scheduler.now,
            time_ns=lambda: scheduler.wall_ms() * 1_000_000,
            thread_time=lambda: 0.0,
            sleep=lambda seconds: seconds and sleep(seconds),
        ),
        "threading": override(threading, Thread=AgentThread, Event=ClearableEvent, current_thread=getcurrent),
        "random": override(random, Random=lambda: scheduler.random),
        "secrets": override(secrets, token_bytes=lambda count=32: rng.randbytes(count), randbits=rng.getrandbits),
        "socket": override(socket, gethostname=lambda: current_host().facts.name),
        "os": override(os, getpid=lambda: getattr(scheduler.current_host, "pid", 0)),
        "AgentAffinity": partial(AgentAffinity, env=env),
        "ProxySocketTable": lambda: current_host().sockets,
        "read_host_facts": lambda: current_host().facts,
        "ProcessSlot": lambda service: SimpleNamespace(identity=derive_identity([service]), release=list),
        "DataPlaneSynchronizer": partial(DataPlaneSynchronizer, clock=scheduler.monotonic),
        "uvloop": SimpleNamespace(new_event_loop=asyncio.get_running_loop),
        "HostResolver": _HostResolver,
        "check_backend": lambda backend, check, *_: current_host().check_backend(str(backend), check),
        "open_listeners": lambda _addresses, cleanup: current_host().listen(cleanup),
    }


def _get_current_task() -> blocking_primitives.AsyncioTaskBridge | None:
    task = getcurrent()
    return task if isinstance(task, SimThread | ClientGreenlet) else None


@contextmanager
def simulated_agents(scheduler: Scheduler) -> Iterator[None]:
    """Connects the edges of each agent to the `ProxyHost` whose event is running."""
    replacements = _build_replacements(scheduler)
    logger = logging.getLogger("rocinante")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logger, "handlers", [LogHandler(scheduler)])
        patch.setattr(logger, "propagate", False)
        patch.setattr(agent_constants, "TICK_S", _TICK_S)
        patch.setattr(blocking_primitives, "current_task", _get_current_task)
        patch.setattr(blocking_primitives, "is_plain_thread", lambda: isinstance(getcurrent(), SimThread))
        for module_name, module in list(sys.modules.items()):
            if module_name.startswith(_PATCHED_PACKAGES):
                for name in replacements.keys() & vars(module).keys():
                    patch.setattr(module, name, replacements[name])
        yield
