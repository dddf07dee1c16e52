"""Tests of `NativeWalWriter`, with which the WAL writer thread executes writes without holding the GIL."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from threading import Thread

import pytest

from rocinante.errors import StorageError
from rocinante.server.node.persistence.wal_writer import Handover
from rocinante.storage.wal import Placed
from rocinante.storage.wal_files import File, Mark
from tests.support.polling import wait_until

pytestmark = pytest.mark.usefixtures("compiled")


class Waiting:
    """A thread that waits for handed-off writes in a loop until it is stopped, and queues each result."""

    def __init__(self, handover: Handover) -> None:
        self.handover = handover
        self.seen: SimpleQueue[float | OSError | None] = SimpleQueue()
        self.stops = False
        self._thread = Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self.stops:
            try:
                self.seen.put(self.handover.wait())
            except OSError as error:
                self.seen.put(error)

    def claim(self) -> None:
        wait_until(lambda: self.handover.claim() is not None)

    def stop(self) -> None:
        self.stops = True
        self.handover.ring()
        self._thread.join()


@pytest.fixture
def waiting() -> Iterator[Waiting]:
    thread = Waiting(Handover())
    yield thread
    thread.stop()


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Callable[..., Placed]]:
    file, mark = File(tmp_path / "log", create=True), Mark(tmp_path / "mark", create=True)
    yield lambda at, frame, sequence: Placed(file, at, [frame], mark, sequence, lambda error: StorageError(str(error)))
    file.close()
    mark.close()


def test_a_write_is_in_the_file_and_then_in_the_mark(waiting: Waiting, place: Callable[..., Placed]) -> None:
    for sequence, at in ((1, 0), (2, 5), (3, 9_000)):
        waiting.claim()
        write = place(at, b"frame%d" % sequence, sequence)
        waiting.handover.hand(write)
        took_s = waiting.seen.get()
        assert isinstance(took_s, float)
        assert took_s >= 0
        assert os.pread(write.file.descriptor, 6, at) == b"frame%d" % sequence
        assert write.mark.read() == sequence


def test_a_failed_write_is_reported_and_leaves_the_mark(waiting: Waiting, place: Callable[..., Placed]) -> None:
    write = place(0, b"frame", 7)
    reading = os.open(f"/proc/self/fd/{write.file.descriptor}", os.O_RDONLY)
    waiting.claim()
    waiting.handover.hand(write._replace(file=_Descriptor(reading)))  # type: ignore[arg-type]
    assert isinstance(waiting.seen.get(), OSError)
    assert write.mark.read() == 0
    os.close(reading)


class _Descriptor:
    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor


def test_a_claimed_thread_goes_on_resting_when_somebody_rings(waiting: Waiting, place: Callable[..., Placed]) -> None:
    waiting.claim()
    assert waiting.handover.claim() is None
    waiting.handover.ring()
    waiting.handover.hand(place(0, b"frame", 1))
    assert isinstance(waiting.seen.get(), float)
    waiting.claim()
    waiting.handover.let_go()
    assert waiting.seen.get() is None


def test_nothing_is_handed_to_a_thread_that_works(place: Callable[..., Placed]) -> None:
    handover = Handover()
    assert handover.claim() is None
    with pytest.raises(RuntimeError, match="not claimed"):
        handover.hand(place(0, b"frame", 1))
