"""Starts and stops the two servers of a differential run: an etcd and a Rocinante cluster."""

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
"""A tmpfs directory, which keeps etcd's writes fast."""
ENDED: Final = "etcd crashes on a transaction that fails partway through"
ENDS_S: Final = 1.0
"""Maximum time for a crashing etcd process to exit."""
START_S: Final = 600.0
"""Maximum time for a node to become ready, allowing for an overloaded host."""
UNHURRIED: Final = {"heartbeatMs": 500, "electionMs": 5_000, "requestTimeoutMs": 10_000}
"""Timers that let a cluster keep its leader on an overloaded host."""


def version_of(program: str) -> tuple[int, ...]:
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"etcd Version: (\d+)\.(\d+)\.(\d+)", said)
    assert found, said
    return tuple(map(int, found.groups()))


class Servers:
    """A context manager that runs an etcd process and a two-node Rocinante cluster."""

    def __init__(self, directory: Path, program: str = "etcd", **options: Any) -> None:
        """Prepares the servers. Requests to Rocinante go to the follower. `options` are passed to the cluster of
        `tests.support.cluster`."""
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
        """Runs a scenario and returns the first unexplained mismatch, if any. Restarts the servers if the scenario
        crashed etcd."""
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
        """Makes both servers lose their leader permanently. Kills our leader, and adds a second etcd member that never
        starts."""
        self._cluster.kill(3 - self._asked)
        self.theirs.do("cluster/member/add", pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]))
        for place in (self.ours, self.theirs):
            while place.do("maintenance/status", pb.StatusRequest()).leader:
                time.sleep(0.05)

    def end(self) -> None:
        """Terminates our follower and etcd."""
        self._cluster.terminate(self._asked)
        self._etcd.terminate()

    def without_a_leader(self, *, at_once: bool) -> dict[str, tuple[Any, Any]]:
        """Returns the status codes that differ while there is no leader and during shutdown. Leaves both servers
        stopped."""
        places = (self.ours, self.theirs)
        self.pair.clear()
        waiting = [Waiting(place) for place in places]
        self.lose_the_leaders()
        with ThreadPoolExecutor(2) as pool:
            found = list(pool.map(lambda place: without_a_leader(place, at_once=at_once), places))
        self.end()
        ours, theirs = (codes | waited.codes() for codes, waited in zip(found, waiting, strict=True))
        return {name: (ours[name], theirs[name]) for name in ours if ours[name] != theirs[name]}
