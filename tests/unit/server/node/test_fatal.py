"""Tests that a node exits after a disk failure, regardless of what its failure callbacks do."""

from __future__ import annotations

import logging
import os
import threading

import pytest

from rocinante.errors import EXIT_STORAGE, StorageError
from rocinante.server.node import bounds, fatal
from rocinante.server.node.fatal import die


class Ended(BaseException):
    """Raised instead of exiting the process."""


@pytest.fixture(autouse=True)
def stays(monkeypatch: pytest.MonkeyPatch) -> None:
    def end(status: int) -> None:
        raise Ended(status)

    monkeypatch.setattr(os, "_exit", end)
    monkeypatch.setattr(logging, "shutdown", lambda: None)
    monkeypatch.setattr(fatal, "_speakers", [])


def test_the_peers_are_told_why() -> None:
    said: list[str] = []
    fatal.at_failure(lambda error: said.append(str(error)))
    with pytest.raises(Ended, match=str(EXIT_STORAGE)):
        die(StorageError("disk is unavailable"))
    assert said == ["disk is unavailable"]


def test_a_hanging_disk_does_not_hold_the_end_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LAST_WORDS_S", 0.01)
    hangs = threading.Event()

    def wait(_error: Exception) -> None:
        hangs.wait()

    fatal.at_failure(wait)
    with pytest.raises(Ended, match=str(EXIT_STORAGE)):
        die(StorageError("disk is hanging"))
    hangs.set()


def test_the_node_ends_also_where_the_system_gives_no_more_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    fatal.at_failure(lambda _error: None)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(Ended, match=str(EXIT_STORAGE)):
        die(StorageError("disk is unavailable"))
