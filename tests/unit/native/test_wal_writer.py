"""Tests of `NativeWalWriter`, with which the WAL writer thread executes writes without holding the GIL."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from threading import Thread

import pytest

from rocinante.errors import StorageError
from rocinante.server.node.persistence.wal_writer import WalWriteHandoff
from rocinante.storage.wal import PreparedWalWrite
from rocinante.storage.wal_files import SegmentFile, WalHighWaterMark
from tests.support.polling import wait_until

pytestmark = pytest.mark.usefixtures("compiled")


class WriterThread:
    """A thread that waits for handed-off writes in a loop until it is stopped, and queues each result."""

    def __init__(self, handoff: WalWriteHandoff) -> None:
        self.handoff = handoff
        self.results: SimpleQueue[float | OSError | None] = SimpleQueue()
        self.stopping = False
        self._thread = Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self.stopping:
            try:
                self.results.put(self.handoff.wait())
            except OSError as error:
                self.results.put(error)

    def claim(self) -> None:
        wait_until(lambda: self.handoff.claim() is not None)

    def stop(self) -> None:
        self.stopping = True
        self.handoff.wake()
        self._thread.join()


@pytest.fixture
def writer() -> Iterator[WriterThread]:
    thread = WriterThread(WalWriteHandoff())
    yield thread
    thread.stop()


@pytest.fixture
def prepare_write(tmp_path: Path) -> Iterator[Callable[..., PreparedWalWrite]]:
    file, mark = SegmentFile(tmp_path / "log", create=True), WalHighWaterMark(tmp_path / "mark", create=True)
    yield lambda offset, frame, sequence: PreparedWalWrite(
        file, offset, [frame], mark, sequence, lambda error: StorageError(str(error))
    )
    file.close()
    mark.close()


def test_write_updates_file_and_high_water_mark(
    writer: WriterThread, prepare_write: Callable[..., PreparedWalWrite]
) -> None:
    for sequence, offset in ((1, 0), (2, 5), (3, 9_000)):
        writer.claim()
        write = prepare_write(offset, b"frame%d" % sequence, sequence)
        writer.handoff.submit(write)
        elapsed_s = writer.results.get()
        assert isinstance(elapsed_s, float)
        assert elapsed_s >= 0
        assert os.pread(write.file.descriptor, 6, offset) == b"frame%d" % sequence
        assert write.mark.read() == sequence


def test_failed_write_leaves_high_water_mark_unchanged(
    writer: WriterThread, prepare_write: Callable[..., PreparedWalWrite]
) -> None:
    write = prepare_write(0, b"frame", 7)
    read_only_fd = os.open(f"/proc/self/fd/{write.file.descriptor}", os.O_RDONLY)
    writer.claim()
    writer.handoff.submit(write._replace(file=_FakeFile(read_only_fd)))  # type: ignore[arg-type]
    assert isinstance(writer.results.get(), OSError)
    assert write.mark.read() == 0
    os.close(read_only_fd)


class _FakeFile:
    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor


def test_claimed_thread_ignores_wakeup(writer: WriterThread, prepare_write: Callable[..., PreparedWalWrite]) -> None:
    writer.claim()
    assert writer.handoff.claim() is None
    writer.handoff.wake()
    writer.handoff.submit(prepare_write(0, b"frame", 1))
    assert isinstance(writer.results.get(), float)
    writer.claim()
    writer.handoff.release()
    assert writer.results.get() is None


def test_submit_requires_claimed_thread(prepare_write: Callable[..., PreparedWalWrite]) -> None:
    handoff = WalWriteHandoff()
    assert handoff.claim() is None
    with pytest.raises(RuntimeError, match="not claimed"):
        handoff.submit(prepare_write(0, b"frame", 1))
