"""Runs one kind of background work for all services of a client on one thread."""

import logging
import math
import os
import threading
from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

from rocinante.client import constants

logger = logging.getLogger(__name__)


class SharedLoop[M]:
    """Calls `run_round` with all members, and again after the seconds that it returns or when it is woken. The thread
    exists while there are members. Thread-safe."""

    def __init__(self, name: str, run_round: Callable[[Sequence[M]], float]) -> None:
        self._name = name
        self._run_round = run_round
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._members: dict[M, None] = {}
        self._has_thread = False
        self._woken = threading.Event()

    def add(self, member: M) -> None:
        with self._lock:
            self._members[member] = None
            if not self._has_thread:
                threading.Thread(target=self._run, name=self._name, daemon=True).start()
                self._has_thread = True
        self.wake()

    def remove(self, member: M) -> None:
        with self._lock:
            self._members.pop(member, None)
            if not self._members:
                self.wake()

    def wake(self) -> None:
        self._woken.set()

    def _run(self) -> None:
        while members := self._begin_round():
            try:
                delay_s = self._run_round(members)
            except Exception:  # top of the thread: the other members still need it
                logger.exception("unexpected error in the thread %s, retrying", self._name)
                delay_s = constants.CLIENT_BACKOFF_S_MAX
            self._woken.wait(None if math.isinf(delay_s) else max(0.0, delay_s))

    def _begin_round(self) -> list[M]:
        if os.getpid() != self._pid:  # with gevent, a forked child inherits the thread
            return []
        with self._lock:
            self._woken.clear()
            self._has_thread = bool(self._members)
            return list(self._members)


class SharedLoops[M]:
    """One loop for each owner. That is usually a connection's `caller`, which a fork replaces."""

    def __init__(self, run_round: Callable[[Sequence[M]], float], *, thread_name: str) -> None:
        self._run_round = run_round
        self._thread_name = thread_name
        self._loops: WeakKeyDictionary[object, SharedLoop[M]] = WeakKeyDictionary()

    def get(self, owner: object) -> SharedLoop[M]:
        return self._loops.setdefault(owner, SharedLoop(self._thread_name, self._run_round))
