"""The two places of a run: an etcd, and a cluster of ours."""

from __future__ import annotations

import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, Self

import grpc

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.failure_errors import Waiting, without_a_leader
from tests.differential.etcd.runner import Differs, Pair
from tests.differential.etcd.steps import Life
from tests.differential.etcd.target import Place
from tests.support.cluster import Cluster
from tests.support.etcd import EtcdProcess

IN_MEMORY: Final = Path("/dev/shm")
"""A directory where an etcd's writes take no time."""
ENDED: Final = "etcd ends itself by a transaction that fails half-way"
ENDS_S: Final = 1.0
"""A process that has begun to end takes no longer."""
START_S: Final = 600.0
"""Until a node is ready, on a busy machine with little time for it."""
UNHURRIED: Final = {"heartbeatMs": 500, "electionMs": 5_000, "requestTimeoutMs": 10_000}
"""Timers of a cluster that keeps its leader on a busy machine."""


def version_of(program: str) -> tuple[int, ...]:
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"etcd Version: (\d+)\.(\d+)\.(\d+)", said)
    assert found, said
    return tuple(map(int, found.groups()))


class Servers:
    """Leave it to end both."""

    def __init__(self, directory: Path, program: str = "etcd", **options: Any) -> None:
        """Of our two nodes the one that follows is asked. `options`: of the cluster, as `tests.support.cluster` has
        them."""
        self._open = ExitStack()
        self._directory, self._program, self._options = directory, program, options

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._open.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def play(self, life: Life, *, verbose: bool = False) -> Differs | None:
        """Play a life, and start another etcd where the life was the end of this one."""
        try:
            found = self.pair.play(life, verbose=verbose)
            if found is None or not self._etcd.ended(ENDS_S):
                return found
        except grpc.RpcError:
            if not self._etcd.ended(ENDS_S):
                raise
        seen = self.pair.seen
        self._open.close()
        self._start()
        self.pair.seen = seen
        seen[ENDED] = seen.get(ENDED, 0) + 1
        return None

    def _start(self) -> None:
        place = TemporaryDirectory(prefix="alike-", dir=IN_MEMORY if IN_MEMORY.is_dir() else None)
        fast = Path(self._open.enter_context(place))
        self._etcd = EtcdProcess(fast, self._program, "--bcrypt-cost=4")
        self._open.callback(self._etcd.close)
        options: dict[str, Any] = {"storage": {"engine": "memory"}, **self._options}
        home = Path(self._open.enter_context(TemporaryDirectory(dir=self._directory)))
        self._cluster = self._open.enter_context(Cluster(home, 2, **options))
        self._cluster.start(wait=False)
        for number in self._cluster.nodes:
            self._cluster.wait_ready(number, START_S)
        leader = self._cluster.wait_leader()
        self._asked = 3 - leader
        self.ours = Place("ours", self._cluster.endpoint(self._asked), keeps_tokens=True)
        self.theirs = Place("etcd", self._etcd.endpoint)
        self.pair = Pair(self.ours, self.theirs, version_of(self._program))
        self._open.callback(self.pair.close)

    def lose_the_leaders(self) -> None:
        """For good. The etcd is told of a second member, which never comes."""
        self._cluster.kill(3 - self._asked)
        self.theirs.do("cluster/member/add", pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]))
        for place in (self.ours, self.theirs):
            while place.do("maintenance/status", pb.StatusRequest()).leader:
                time.sleep(0.05)

    def end(self) -> None:
        """Both are told to stop."""
        self._cluster.terminate(self._asked)
        self._etcd.terminate()

    def without_a_leader(self, *, at_once: bool) -> dict[str, tuple[Any, Any]]:
        """The answers that differ while there is no leader, and while the servers end."""
        places = (self.ours, self.theirs)
        self.pair.clear()
        waiting = [Waiting(place) for place in places]
        self.lose_the_leaders()
        with ThreadPoolExecutor(2) as pool:
            found = list(pool.map(lambda place: without_a_leader(place, at_once=at_once), places))
        self.end()
        ours, theirs = (codes | waited.codes() for codes, waited in zip(found, waiting, strict=True))
        return {name: (ours[name], theirs[name]) for name in ours if ours[name] != theirs[name]}
