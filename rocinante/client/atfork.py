"""Fork safety for the client: resets client objects in a forked child process without affecting the parent process.

Every object that owns sessions, connections, threads, locks or random state is passed to `register`. In a forked child,
its `after_fork` method runs before any other code. The child never closes the parent's resources (see
`prevent_finalization`), because the close would be sent over the connection that both processes share.

A lock that another thread holds during the fork stays locked in the child, and a table that it is modifying stays half
modified. A fork therefore waits briefly for threads inside `fork_guard`, and threads that want to enter it wait for the
fork. The fork also waits for threads that are importing a module, because they hold its import lock.

A web server may load the application, fork, and only then let gevent replace threads with greenlets (`gunicorn -k
gevent --preload`). A lock created before that would block all greenlets of the child, so all objects are reset again
after gevent's monkey patching."""

import ctypes
import os
import sys
import threading
import time
import traceback
from importlib import import_module
from typing import Final, Protocol
from weakref import WeakSet

_FORK_WAIT_S_MAX: Final = 1.0
"""Maximum time that a fork waits for guarded sections and imports to finish."""
_IMPORT_POLL_INTERVAL_S: Final = 0.001


class ForkAware(Protocol):
    """An object that resets its state in a forked child."""

    def after_fork(self) -> None:
        """Resets the object in a forked child, where the caller is the only thread. Must not raise or acquire a lock
        that existed before the fork."""


class _ForkGuard:
    """A context manager for critical sections that a fork must not interrupt."""

    def __init__(self) -> None:
        self.after_fork()

    def after_fork(self) -> None:
        self._condition = threading.Condition(threading.Lock())
        self._active_sections = 0
        self._pending_forks = 0
        """Number of forks that are waiting for the guarded sections to finish."""
        self._forking_thread: int | None = None
        """ID of the thread that is forking. It holds the lock."""

    def __enter__(self) -> None:
        with self._condition:
            while self._pending_forks:
                self._condition.wait()
            self._active_sections += 1

    def __exit__(self, _exc_type: object, _error: object, _traceback: object) -> None:
        with self._condition:
            # A child may exit a section that its parent entered.
            self._active_sections = max(0, self._active_sections - 1)
            if self._pending_forks:
                self._condition.notify_all()

    def before_fork(self) -> None:
        """Waits for guarded sections and imports to finish. Returns with the lock held, so that no new section starts
        before the fork is complete."""
        deadline_s = time.monotonic() + _FORK_WAIT_S_MAX
        self._condition.acquire()
        self._pending_forks += 1
        try:
            while (self._active_sections or _is_other_thread_importing()) and (
                remaining_s := deadline_s - time.monotonic()
            ) > 0:
                self._condition.wait(remaining_s if self._active_sections else _IMPORT_POLL_INTERVAL_S)
        finally:  # Python forks even if this hook raises, for example on Ctrl-C
            self._forking_thread = threading.get_ident()

    def after_fork_in_parent(self) -> None:
        if self._forking_thread == threading.get_ident():
            self._forking_thread = None
            self._pending_forks -= 1
            self._condition.notify_all()
            self._condition.release()


def _is_other_thread_importing() -> bool:
    """Returns whether another thread is importing a module."""
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    return any(
        frame.f_code.co_filename == "<frozen importlib._bootstrap>"
        for top_frame in frames.values()
        for frame, _ in traceback.walk_stack(top_frame)
    )


fork_guard: Final = _ForkGuard()
_registered: Final[WeakSet[ForkAware]] = WeakSet()


def register_fork_reset(instance: ForkAware) -> None:
    """Registers an object to be reset in forked children. Only a weak reference is kept."""
    _registered.add(instance)


def prevent_finalization(instance: object) -> None:
    """Leaks a reference to an object inherited from the parent process, so that a forked child never finalizes it or
    anything it refers to."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(instance))


def _reset_registered_objects() -> None:
    fork_guard.after_fork()
    for instance in list(_registered):
        instance.after_fork()


def _after_fork_in_child() -> None:
    _reset_registered_objects()
    if "gevent" in sys.modules:
        subscribers = import_module("gevent.events").subscribers
        if _on_gevent_event not in subscribers:
            subscribers.append(_on_gevent_event)


def _on_gevent_event(event: object) -> None:
    if type(event).__name__ == "GeventDidPatchAllEvent":
        _reset_registered_objects()


os.register_at_fork(
    before=fork_guard.before_fork, after_in_parent=fork_guard.after_fork_in_parent, after_in_child=_after_fork_in_child
)
