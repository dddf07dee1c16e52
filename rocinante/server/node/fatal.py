"""Terminates a node after a fatal error, such as a disk failure or the crash of an essential thread. The node first
sends the reason to its peers, so that their web UIs can display it."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from typing import Final

from rocinante import log_queue
from rocinante.errors import EXIT_STORAGE, EXIT_TEMPORARY, StorageError
from rocinante.raft.types import LostEntries
from rocinante.server.node import bounds
from rocinante.storage import is_full, is_passing, is_scarce
from rocinante.storage.types import KeysError

logger = logging.getLogger(__name__)

_speakers: Final[list[Callable[[Exception], None]]] = []


def at_failure(speak: Callable[[Exception], None]) -> None:
    """Registers a callback that receives the error after a disk failure, before the process exits."""
    _speakers.append(speak)


def say(error: Exception) -> None:
    """Runs the registered failure callbacks and waits at most `FAILURE_NOTIFY_TIMEOUT_S` for them. They run on a
    separate thread, because the failing thread may hold a lock that they need and the disk may hang."""

    def speak() -> None:
        for each in _speakers:
            each(error)

    if _speakers:
        thread = threading.Thread(target=speak, name="last-words", daemon=True)
        thread.start()
        thread.join(bounds.LAST_WORDS_S)


def die(error: Exception) -> None:
    """Logs a disk failure, notifies the peers and exits the process. No write that failed to persist is acknowledged.

    The exit status requests a restart if that may help: a new process has free file descriptors, and LevelDB accepts
    writes again after it is reopened."""
    is_worth_a_start = is_scarce(error) or (isinstance(error, KeysError) and is_passing(error))
    if isinstance(error, LostEntries):
        logger.critical(
            "FATAL: this node has lost entries that it had acknowledged (%s): its data directory is an outdated copy, or its disk lost synced writes. Move the directory away and restart the node.",
            error,
        )
    elif is_worth_a_start:
        logger.critical(
            "FATAL: the data directory is temporarily unusable: %s. The node is stopping and can be restarted immediately; no acknowledged writes were lost.",
            error,
        )
    else:
        logger.critical(
            "FATAL: the data directory can no longer be written or trusted: %s. The node is stopping. Do not restart it until %s",
            error,
            _remedy(error),
        )
    try:
        say(error)
        logging.shutdown()
    finally:  # exit even if notification fails, for example at the thread limit
        log_queue.drain()
        os._exit(EXIT_TEMPORARY if is_worth_a_start else EXIT_STORAGE)


def _remedy(error: Exception) -> str:
    if is_passing(error):
        return f"{'space is freed' if is_full(error) else 'the cause is fixed'}; no acknowledged writes were lost."
    return "the disk is repaired; if data was lost, wipe the directory and let the node rejoin the cluster."


def or_die(work: Callable[[], None], what: str, end: Callable[[Exception], None] = die) -> Callable[[], None]:
    """Wraps a thread's target so that an unhandled exception terminates the node. Use it for threads whose failure
    would otherwise go unnoticed."""

    def run() -> None:
        try:
            work()
        except (StorageError, LostEntries) as error:
            end(error)
        except Exception as error:  # otherwise other threads would block on this one indefinitely, or the replicas would diverge
            logger.exception("%s failed", what)
            end(error)

    return run
