"""Fork safety for the client: resets client objects in a forked child and leaves the parent's untouched.

Every object that owns sessions, connections, threads, locks or random state is passed to `register`. In a forked child,
its `after_fork` method runs before any other code. The child never closes the parent's resources (see
`prevent_finalization`), because the close would be sent over the connection that both processes share.

A lock that another thread holds during the fork stays locked in the child, and a table that it is modifying stays half
modified. A fork therefore waits briefly for threads inside `fork_guard`, and threads that want to enter it wait for the
fork. The fork also waits for threads that are importing a module, because they hold its import lock.

A web server may load the application, fork, and only then let gevent replace threads with greenlets (`gunicorn -k
gevent --preload`). A lock created before that would block all greenlets of the child, so all objects are reset again
after gevent's monkey patching."""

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
"""Maximum time that a fork waits for guarded sections and imports to finish."""
_LOOK_EVERY_S: Final = 0.001


class Kept(Protocol):
    """An object that resets its state in a forked child."""

    def after_fork(self) -> None:
        """Resets the object in a forked child, where the caller is the only thread. Must not raise or acquire a lock
        that existed before the fork."""


class _Busy:
    """A context manager for critical sections that a fork must not interrupt."""

    def __init__(self) -> None:
        self.after_fork()

    def after_fork(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._under_way = 0
        self._forks = 0
        """Number of forks that are waiting for the guarded sections to finish."""
        self._forking: int | None = None
        """ID of the thread that is forking. It holds the lock."""

    def __enter__(self) -> None:
        with self._changed:
            while self._forks:
                self._changed.wait()
            self._under_way += 1

    def __exit__(self, _kind: object, _error: object, _trace: object) -> None:
        with self._changed:
            self._under_way = max(0, self._under_way - 1)  # a child may exit a section that its parent entered
            if self._forks:
                self._changed.notify_all()

    def before_fork(self) -> None:
        """Waits for guarded sections and imports to finish. Returns with the lock held, so that no new section starts
        before the fork is complete."""
        ends_s = time.monotonic() + _QUIET_S_MAX
        self._changed.acquire()
        self._forks += 1
        try:
            while (self._under_way or _is_importing()) and (remaining_s := ends_s - time.monotonic()) > 0:
                self._changed.wait(remaining_s if self._under_way else _LOOK_EVERY_S)
        finally:  # Python forks even if this hook raises, for example on Ctrl-C
            self._forking = threading.get_ident()

    def after_fork_in_parent(self) -> None:
        if self._forking == threading.get_ident():
            self._forking = None
            self._forks -= 1
            self._changed.notify_all()
            self._changed.release()


def _is_importing() -> bool:
    """Returns whether another thread is importing a module."""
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
    """Registers an object to be reset in forked children. Only a weak reference is kept."""
    _kept.add(thing)


def abandon(thing: object) -> None:
    """Leaks a reference to an object of the parent process, so that a forked child never finalizes it or anything it
    refers to."""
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
