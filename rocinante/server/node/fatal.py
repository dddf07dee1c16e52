"""Terminates a node after a fatal error, such as a disk failure or the crash of an essential thread. The node first
sends the reason to its peers, so that their web UIs can display it."""

import logging
import os
import threading
from collections.abc import Callable
from typing import Final

from rocinante import log_queue
from rocinante.errors import EXIT_STORAGE, EXIT_TEMPORARY, StorageError
from rocinante.raft.types import LostEntries
from rocinante.server.node import constants
from rocinante.storage import is_disk_full, is_resource_exhausted, is_transient_error
from rocinante.storage.directory import CORRUPTION_ADVICE
from rocinante.storage.types import KeyStoreError

logger = logging.getLogger(__name__)

_failure_callbacks: Final[list[Callable[[Exception], None]]] = []


def register_failure_callback(callback: Callable[[Exception], None]) -> None:
    """Registers a callback that receives the error after a disk failure, before the process exits."""
    _failure_callbacks.append(callback)


def run_failure_callbacks(error: Exception) -> None:
    """Runs the registered failure callbacks and waits at most `FAILURE_NOTIFY_TIMEOUT_S` for them. They run on a
    separate thread, because the failing thread may hold a lock that they need and the disk may hang."""

    def run_callbacks() -> None:
        for callback in _failure_callbacks:
            callback(error)

    if _failure_callbacks:
        thread = threading.Thread(target=run_callbacks, name="disk-failure-notice", daemon=True)
        thread.start()
        thread.join(constants.FAILURE_NOTIFY_TIMEOUT_S)


def abort_process(error: Exception) -> None:
    """Logs a disk failure, notifies the peers and exits the process. No write that failed to persist is acknowledged.

    The exit status requests a restart if that may help: a new process has free file descriptors, and LevelDB accepts
    writes again after it is reopened."""
    is_restartable = is_resource_exhausted(error) or (isinstance(error, KeyStoreError) and is_transient_error(error))
    if isinstance(error, LostEntries):
        logger.critical(
            "FATAL: this node has lost entries that it had acknowledged (%s): its data directory is an outdated copy, "
            "or its disk lost synced writes; %s",
            error,
            CORRUPTION_ADVICE,
        )
    elif is_restartable:
        logger.critical(
            "FATAL: the data directory is temporarily unusable: %s. The node is stopping and can be restarted "
            "immediately; no acknowledged writes were lost.",
            error,
        )
    else:
        logger.critical(
            "FATAL: the data directory can no longer be written or trusted: %s. The node is stopping. "
            "Do not restart it until %s",
            error,
            _describe_disk_error_remedy(error),
        )
    try:
        run_failure_callbacks(error)
        logging.shutdown()
    finally:  # exit even if notification fails, for example at the thread limit
        log_queue.drain_log_queues()
        os._exit(EXIT_TEMPORARY if is_restartable else EXIT_STORAGE)


def _describe_disk_error_remedy(error: Exception) -> str:
    if is_transient_error(error):
        return f"{'space is freed' if is_disk_full(error) else 'the cause is fixed'}; no acknowledged writes were lost."
    return "the disk is repaired; if data was lost, wipe the directory and let the node rejoin the cluster."


def abort_on_error(
    target: Callable[[], None], description: str, on_error: Callable[[Exception], None] = abort_process
) -> Callable[[], None]:
    """Wraps a thread's target so that an unhandled exception terminates the node. Use it for threads whose failure
    would otherwise go unnoticed."""

    def run_guarded_target() -> None:
        try:
            target()
        except (StorageError, LostEntries) as error:
            on_error(error)
        # Otherwise other threads would block on this one indefinitely, or the replicas would diverge.
        except Exception as error:
            logger.exception("%s failed", description)
            on_error(error)

    return run_guarded_target
