"""Exit hooks that finish pending work, such as flushing writers and cleaning up the files of a shared mirror.

The `finish` method of every registered object is called when the process exits: at the end of the script, on
`sys.exit`, at the end of a `multiprocessing` worker, and on SIGTERM. The call has no time limit. It logs any work that
it cannot finish, to standard error if the program has not configured logging.

By default, SIGTERM kills a Python program immediately, so this module installs a handler unless the application has its
own. The handler runs the hooks in a separate thread, because the main thread may hold any lock at that moment, and then
terminates the process with SIGTERM. A second SIGTERM terminates it immediately.

If the application installs a handler later and calls this one from it, nothing happens: the application decides when to
exit, and the hooks run then."""

import atexit
import multiprocessing.process
import os
import signal
import sys
import threading
from typing import Any, Final, Protocol
from weakref import WeakSet
lazy from multiprocessing.util import Finalize

_FORCE_EXIT_DELAY_S: Final = 5.0
"""Time after which the process exits by force if its main thread does not handle the re-sent signal."""
_FLUSH_FAILED_STATUS: Final = 120
"""Python's own exit status for buffered data that could not be flushed at exit."""


class ExitHook(Protocol):
    """An object with pending work to finish before the process exits."""

    def finish(self) -> None:
        """Finishes the object's pending work at process exit. Must not raise."""


_hooks: Final[WeakSet[ExitHook]] = WeakSet()
_worker_pids: Final[set[int]] = set()
"""PIDs of the `multiprocessing` children that have registered `_run_exit_hooks` as a finalizer, because they do not run
`atexit` functions."""
_is_exiting = False


def register_exit_hook(hook: ExitHook, *, handles_sigterm: bool = True) -> None:
    """Registers an object to be finished when the process exits. Only a weak reference is kept. Without
    `handles_sigterm`, no signal handler is installed for it."""
    _hooks.add(hook)
    if multiprocessing.process.parent_process() is not None and os.getpid() not in _worker_pids:
        _worker_pids.add(os.getpid())
        Finalize(None, _run_exit_hooks, exitpriority=10)
    is_main_thread = threading.current_thread() is threading.main_thread()
    if handles_sigterm and is_main_thread and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle_sigterm)


class _FailingStream:
    """Wraps standard error, and fails the interpreter's final flush of it."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        self._stream.flush()
        if sys.is_finalizing():
            raise OSError("an exit hook has lost data")


def fail_exit() -> None:
    """Makes the exiting process end with `_FLUSH_FAILED_STATUS`. Call it from an exit hook that has lost data.

    Python ignores `sys.exit` in an `atexit` function, and `os._exit` would skip the application's own cleanup and lose
    its buffered files. A failed final flush of standard error changes only the exit status. A `multiprocessing` worker
    can end without that flush, so its last finalizer exits instead."""
    if os.getpid() in _worker_pids:
        Finalize(None, _exit_worker, exitpriority=-sys.maxsize)
    else:
        sys.stderr = _FailingStream(sys.stderr)


def _exit_worker() -> None:
    try:
        sys.stdout.flush()
    finally:
        os._exit(_FLUSH_FAILED_STATUS)


@atexit.register
def _run_exit_hooks() -> None:
    for hook in list(_hooks):
        hook.finish()


def _handle_sigterm(signum: int, _frame: Any) -> None:
    """Handles SIGTERM in the main thread by starting a thread that runs the exit hooks."""
    global _is_exiting
    if signal.getsignal(signum) is not _handle_sigterm:
        return
    if _is_exiting or not _hooks:
        signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)
        return
    _is_exiting = True
    threading.Thread(target=_run_hooks_and_exit, args=(signum,), name="at-sigterm", daemon=True).start()


def _run_hooks_and_exit(signum: int) -> None:
    try:
        _run_exit_hooks()
    finally:
        sys.stderr.flush()
        os.kill(os.getpid(), signum)
        threading.Event().wait(_FORCE_EXIT_DELAY_S)
        os._exit(128 + signum)


def _reset_after_fork() -> None:
    """Resets the exit hook state in a forked child process, which inherits no threads and must handle SIGTERM
    itself."""
    global _is_exiting
    _is_exiting = False


os.register_at_fork(after_in_child=_reset_after_fork)
