"""Exit hooks that finish pending work, such as flushing writers and cleaning up the files of a shared mirror.

The `finish` method of every object passed to `register` is called when the process exits: at the end of the script, on
`sys.exit`, at the end of a `multiprocessing` worker, and on SIGTERM. The call has no time limit. It logs any work that
it cannot finish, to standard error if the program has not configured logging.

By default, SIGTERM kills a Python program immediately, so this module installs a handler unless the application has its
own. The handler runs the hooks in a separate thread, because the main thread may hold any lock at that moment, and then
terminates the process with SIGTERM. A second SIGTERM terminates it immediately."""

from __future__ import annotations

import atexit
import multiprocessing.process
import os
import signal
import sys
import threading
from typing import Any, Final, Protocol
from weakref import WeakSet

_AT_ONCE_S: Final = 5.0
"""Time after which the process exits by force if its main thread does not handle the re-sent signal."""


class Holder(Protocol):
    """An object with pending work to finish before the process exits."""
    def finish(self) -> None:
        """Finishes the object's pending work at process exit. Must not raise."""


_holders: Final[WeakSet[Holder]] = WeakSet()
_workers: Final[set[int]] = set()
"""PIDs of the `multiprocessing` children that have registered `_run_exit_hooks` as a finalizer, because they do not run
`atexit` functions."""
_is_ending = False


def keep(holder: Holder) -> None:
    """Registers an object to be finished when the process exits. Only a weak reference is kept."""
    _holders.add(holder)
    if multiprocessing.process.parent_process() is not None and os.getpid() not in _workers:
        from multiprocessing.util import Finalize

        _workers.add(os.getpid())
        Finalize(None, _finish, exitpriority=10)
    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _told_to_end)


@atexit.register
def _finish() -> None:
    for holder in list(_holders):
        holder.finish()


def _told_to_end(number: int, _frame: Any) -> None:
    """Handles SIGTERM in the main thread by starting a thread that runs the exit hooks."""
    global _is_ending
    if _is_ending or not _holders:
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
        return
    _is_ending = True
    threading.Thread(target=_finish_and_end, args=(number,), name="at-sigterm", daemon=True).start()


def _finish_and_end(number: int) -> None:
    try:
        _finish()
    finally:
        sys.stderr.flush()
        os.kill(os.getpid(), number)
        threading.Event().wait(_AT_ONCE_S)
        os._exit(128 + number)


def _begin_anew() -> None:
    """Resets the exit state in a forked child, which has none of the parent's threads and must handle SIGTERM
    itself."""
    global _is_ending
    _is_ending = False


os.register_at_fork(after_in_child=_begin_anew)
