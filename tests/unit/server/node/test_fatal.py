"""Tests that a node exits after a disk failure, regardless of what its failure callbacks do."""

import logging
import os
import threading

import pytest

from rocinante.errors import EXIT_STORAGE, StorageError
from rocinante.server.node import constants, fatal
from rocinante.server.node.fatal import abort_process


class ProcessExit(BaseException):
    """Raised instead of exiting the process."""


@pytest.fixture(autouse=True)
def intercept_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    def fake_exit(status: int) -> None:
        raise ProcessExit(status)

    monkeypatch.setattr(os, "_exit", fake_exit)
    monkeypatch.setattr(logging, "shutdown", lambda: None)
    monkeypatch.setattr(fatal, "_failure_callbacks", [])


def test_failure_callbacks_receive_error() -> None:
    messages: list[str] = []
    fatal.register_failure_callback(lambda error: messages.append(str(error)))
    with pytest.raises(ProcessExit, match=str(EXIT_STORAGE)):
        abort_process(StorageError("disk is unavailable"))
    assert messages == ["disk is unavailable"]


def test_hanging_callback_does_not_block_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FAILURE_NOTIFY_TIMEOUT_S", 0.01)
    release = threading.Event()

    def wait(_error: Exception) -> None:
        release.wait()

    fatal.register_failure_callback(wait)
    with pytest.raises(ProcessExit, match=str(EXIT_STORAGE)):
        abort_process(StorageError("disk is hanging"))
    release.set()


def test_node_exits_when_thread_creation_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_start(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    fatal.register_failure_callback(lambda _error: None)
    monkeypatch.setattr(threading.Thread, "start", fail_start)
    with pytest.raises(ProcessExit, match=str(EXIT_STORAGE)):
        abort_process(StorageError("disk is unavailable"))
