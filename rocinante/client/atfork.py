"""Forks of the client's process: each child begins anew, and the parent goes on.

Contract. Each object with sessions, connections, threads, locks or random state is given to `keep`. In a forked child
its `after_fork` is called before any other code runs. The child closes nothing of the parent's (`abandon`): the close
would be sent over the connection that both processes share.

A lock that another thread holds at the fork stays locked in the child, and a table that it changes stays half changed.
So a fork waits briefly for threads that do so (`busy`), and they wait for the fork. It also waits for threads that
import a module, which is locked meanwhile.

A web server may load the application, fork, and only then let gevent replace the threads by greenlets (`gunicorn -k
gevent --preload`). A lock from before that would stop all greenlets of the child, so everything begins anew once more.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
import traceback
from importlib import import_module
from typing import Final, Protocol
from weakref import WeakSet

_QUIET_S_MAX: Final = 1.0
"""How long a fork waits."""
_LOOK_EVERY_S: Final = 0.001


class Kept(Protocol):
    """An object that begins anew in a forked child."""

    def after_fork(self) -> None:
        """Called in the child, whose only thread this is. Must not raise, nor take a lock that existed before the
        fork."""


class _Busy:
    """A context manager for code that a fork must not interrupt."""

    def __init__(self) -> None:
        self.after_fork()

    def after_fork(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._under_way = 0
        self._forks = 0
        """Forks that wait for such code to end."""
        self._forking: int | None = None
        """The thread that forks; it holds the lock."""

    def __enter__(self) -> None:
        with self._changed:
            while self._forks:
                self._changed.wait()
            self._under_way += 1

    def __exit__(self, _kind: object, _error: object, _trace: object) -> None:
        with self._changed:
            self._under_way = max(0, self._under_way - 1)  # a child may leave code that its parent entered
            if self._forks:
                self._changed.notify_all()

    def before_fork(self) -> None:
        """Returns with the lock, so that nothing begins before the fork is done."""
        ends_s = time.monotonic() + _QUIET_S_MAX
        self._changed.acquire()
        self._forks += 1
        try:
            while (self._under_way or _is_importing()) and (remaining_s := ends_s - time.monotonic()) > 0:
                self._changed.wait(remaining_s if self._under_way else _LOOK_EVERY_S)
        finally:  # Python forks even after an exception here, such as a Ctrl-C
            self._forking = threading.get_ident()

    def after_fork_in_parent(self) -> None:
        if self._forking == threading.get_ident():
            self._forking = None
            self._forks -= 1
            self._changed.notify_all()
            self._changed.release()


def _is_importing() -> bool:
    """Whether another thread imports a module."""
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    return any(
        frame.f_code.co_filename == "<frozen importlib._bootstrap>"
        for newest in frames.values()
        for frame, _ in traceback.walk_stack(newest)
    )


busy: Final = _Busy()
_kept: Final[WeakSet[Kept]] = WeakSet()


def keep(thing: Kept) -> None:
    """Registers an object to begin anew in forked children. Only a weak reference is kept."""
    _kept.add(thing)


def abandon(thing: object) -> None:
    """Called in a child: `thing` belongs to the parent, and neither it nor anything that it refers to is ever finalized
    here."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


def _begin_anew() -> None:
    busy.after_fork()
    for thing in list(_kept):
        thing.after_fork()


def _in_child() -> None:
    _begin_anew()
    if "gevent" in sys.modules:
        subscribers = import_module("gevent.events").subscribers
        if _told_by_gevent not in subscribers:
            subscribers.append(_told_by_gevent)


def _told_by_gevent(event: object) -> None:
    if type(event).__name__ == "GeventDidPatchAllEvent":
        _begin_anew()


os.register_at_fork(before=busy.before_fork, after_in_parent=busy.after_fork_in_parent, after_in_child=_in_child)
