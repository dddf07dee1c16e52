"""A named pipe between a process and its log file. Its reader can be stalled to simulate a hung container runtime."""

import os
import select
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

POLL_S: Final = 0.02


class LogPipe:
    """Copies what is written to `path` into `log`, except between `stall` and `resume`."""

    def __init__(self, log: Path) -> None:
        self.path = log.with_suffix(".pipe")
        os.mkfifo(self.path)
        self._pipe = os.open(self.path, os.O_RDWR | os.O_NONBLOCK)
        self._log = log.open("ab", buffering=0)
        self._lock = threading.Lock()
        self._is_stalled = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._copy_loop, name="log-pipe")
        self._thread.start()

    def stall(self) -> None:
        """Stops reading, and fills the pipe with empty lines, so that the next write blocks."""
        with self._lock:
            self._is_stalled = True
        with suppress(BlockingIOError):
            while True:
                os.write(self._pipe, b"\n")

    def resume(self) -> None:
        self._is_stalled = False

    def _copy_loop(self) -> None:
        while not self._closed.is_set():
            if self._is_stalled:
                self._closed.wait(POLL_S)
            elif select.select([self._pipe], [], [], POLL_S)[0]:
                with self._lock:
                    if not self._is_stalled:
                        self._log.write(os.read(self._pipe, 1 << 20))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._thread.join()
        self._log.close()
        os.close(self._pipe)
