"""The end of a node that cannot go on: its disk has failed, or a thread without which it is none. Its last words tell
the peers why, so that their pages can say so."""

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
    """Calls `speak` with the error when the disk has failed, before the process ends."""
    _speakers.append(speak)


def say(error: Exception) -> None:
    """Returns after LAST_WORDS_S at most. The thread that failed may hold a lock that is needed for this, and the disk
    may hang, so another thread does it."""

    def speak() -> None:
        for each in _speakers:
            each(error)

    if _speakers:
        thread = threading.Thread(target=speak, name="last-words", daemon=True)
        thread.start()
        thread.join(bounds.LAST_WORDS_S)


def die(error: Exception) -> None:
    """Ends the process after a failure of the disk. It logs the error and tells the peers of it. Nothing that the disk
    should have kept is promised to anybody.

    The status asks for a new start where that may help: a new process has free descriptors, and LevelDB takes writes
    again once it was opened anew.
    """
    is_worth_a_start = is_scarce(error) or (isinstance(error, KeysError) and is_passing(error))
    if isinstance(error, LostEntries):
        logger.critical(
            "FATAL: this node has lost entries that it had acknowledged (%s): its data directory is an old copy, or "
            "its disk lost synced writes. Move the directory away and start the node again.",
            error,
        )
    elif is_worth_a_start:
        logger.critical(
            "FATAL: the data directory cannot be used now: %s. The node stops, and can be started again at once; "
            "nothing that it acknowledged is lost.",
            error,
        )
    else:
        logger.critical(
            "FATAL: the data directory can no longer be written or trusted: %s. The node stops and must not be "
            "restarted before %s",
            error,
            _remedy(error),
        )
    try:
        say(error)
        logging.shutdown()
    finally:  # the system may give no more threads, for example
        log_queue.drain()
        os._exit(EXIT_TEMPORARY if is_worth_a_start else EXIT_STORAGE)


def _remedy(error: Exception) -> str:
    if is_passing(error):
        return f"{'there is room' if is_full(error) else 'that is mended'}; nothing that it acknowledged is lost."
    return "the disk is repaired; if data was lost, wipe the directory and let the node join again."


def or_die(work: Callable[[], None], what: str, end: Callable[[Exception], None] = die) -> Callable[[], None]:
    """The top of a thread whose failure nobody else would notice. An error that `work` does not handle ends the
    node."""

    def run() -> None:
        try:
            work()
        except (StorageError, LostEntries) as error:
            end(error)
        except Exception as error:  # others would wait for this thread for ever, or the replicas would differ
            logger.exception("%s failed", what)
            end(error)

    return run
