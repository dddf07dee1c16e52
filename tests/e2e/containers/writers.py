"""Background clients that write continuously and record which writes were acknowledged."""

import threading
import time
from collections.abc import Callable
from typing import Final

from rocinante.client import Client
from rocinante.errors import RocinanteError

KEY_PREFIX: Final = "written/"


class BackgroundWriters:
    """Writer threads with one client each. After `stop`, `missing_keys` returns the acknowledged writes that were
    lost."""

    def __init__(self, connect: Callable[[], Client], thread_count: int = 2) -> None:
        self._connect = connect
        self._stopped = threading.Event()
        self.acknowledged: list[set[str]] = [set() for _ in range(thread_count)]
        self.failed = 0
        self.max_latency_s = 0.0
        """Maximum latency of one write, including its retries."""
        self._threads = [threading.Thread(target=self._write_loop, args=(index,)) for index in range(thread_count)]
        for thread in self._threads:
            thread.start()

    def _write_loop(self, writer: int) -> None:
        number = 0
        with self._connect() as client:
            while not self._stopped.is_set():
                number += 1
                key, started_s = f"{KEY_PREFIX}{writer}/{number:07}", time.monotonic()
                try:
                    client.kv.put(key, str(number))
                    self.acknowledged[writer].add(key)
                except RocinanteError:
                    self.failed += 1
                self.max_latency_s = max(self.max_latency_s, time.monotonic() - started_s)
                time.sleep(0.02)

    @property
    def count(self) -> int:
        return sum(map(len, self.acknowledged))

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def missing_keys(self) -> set[str]:
        with self._connect() as client:
            stored = {item.key.decode() for item in client.kv.prefix(KEY_PREFIX, keys_only=True)}
        return set().union(*self.acknowledged) - stored


def assert_no_lost_writes(writers: BackgroundWriters, phase: str) -> None:
    missing = writers.missing_keys()
    print(f"{phase}: {writers.count} writes acknowledged, {len(missing)} of them missing;", end=" ")
    print(f"{writers.failed} timed out after 30 s; max latency {writers.max_latency_s:.1f} s", flush=True)
    assert not missing, sorted(missing)[:10]


def count_voters(connect: Callable[[], Client]) -> int:
    """Returns the number of voters, or 0 if the cluster has no leader."""
    try:
        with connect() as client:
            members = client.cluster.members(timeout_s=5).members
    except RocinanteError:
        return 0
    return sum(not member.learner for member in members) if any(member.leader for member in members) else 0
