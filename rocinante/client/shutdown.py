"""Finishes work when a program ends: records in its writers, the files of a shared mirror.

Contract. Each object that was given to `keep` gets a call of `finish` when the process ends: after the last line of a
script, at `sys.exit`, at the end of a worker of `multiprocessing`, and at SIGTERM. The call takes as long as it needs.
It logs the work that it cannot finish, to standard error where the program has set up no logging.

SIGTERM ends a Python program at once. So if the application has no handler of its own, this module sets one. It
finishes in a thread, because the main thread may hold any lock at that moment; then the process ends by SIGTERM, as
before. A second SIGTERM ends it at once.
"""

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
"""After this time the process ends even if its main thread handles no signal."""


class Holder(Protocol):
    def finish(self) -> None:
        """Called when the process ends. Must not raise."""


_holders: Final[WeakSet[Holder]] = WeakSet()
_workers: Final[set[int]] = set()
"""The ids of `multiprocessing` children that call `_finish` at their end, since they run no `atexit` functions."""
_is_ending = False


def keep(holder: Holder) -> None:
    """Registers an object to be finished when the process ends. Only a weak reference is kept."""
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
    """The handler of SIGTERM, in the main thread."""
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
    """Called in a forked child. Its threads are gone, so a signal may end it again."""
    global _is_ending
    _is_ending = False


os.register_at_fork(after_in_child=_begin_anew)
