"""Starts and stops the two servers of a differential run: an etcd and a Rocinante cluster."""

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
from tests.differential.etcd.failure_errors import PendingCalls, collect_leaderless_codes
from tests.differential.etcd.runner import Mismatch, TargetPair
from tests.differential.etcd.steps import Scenario
from tests.differential.etcd.target import Target
from tests.support.cluster import Cluster
from tests.support.etcd import EtcdProcess

TMPFS_DIRECTORY: Final = Path("/dev/shm")
"""A tmpfs directory, which keeps etcd's writes fast."""
ETCD_CRASHED: Final = "etcd crashes on a transaction that fails partway through"
EXIT_TIMEOUT_S: Final = 1.0
"""Maximum time for a crashing etcd process to exit."""
START_TIMEOUT_S: Final = 600.0
"""Maximum time for a node to become ready, allowing for an overloaded host."""
RELAXED_TIMERS: Final = {"heartbeatMs": 500, "electionMs": 5_000, "requestTimeoutMs": 10_000}
"""Timers that let a cluster keep its leader on an overloaded host."""


def get_etcd_version(program: str) -> tuple[int, ...]:
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    match = re.search(r"etcd Version: (\d+)\.(\d+)\.(\d+)", output)
    assert match, output
    return tuple(map(int, match.groups()))


class Servers:
    """A context manager that runs an etcd process and a two-node Rocinante cluster."""

    def __init__(self, directory: Path, program: str = "etcd", **options: Any) -> None:
        """Prepares the servers. Requests to Rocinante go to the follower. `options` are passed to the cluster of
        `tests.support.cluster`."""
        self._exit_stack = ExitStack()
        self._directory, self._program, self._options = directory, program, options

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._exit_stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    def run_scenario(self, scenario: Scenario, *, verbose: bool = False) -> Mismatch | None:
        """Runs a scenario and returns the first unexplained mismatch, if any. Restarts the servers if the scenario
        crashed etcd."""
        try:
            mismatch = self.pair.run_scenario(scenario, verbose=verbose)
            if mismatch is None or not self._etcd.has_exited(EXIT_TIMEOUT_S):
                return mismatch
        except grpc.RpcError:
            if not self._etcd.has_exited(EXIT_TIMEOUT_S):
                raise
        difference_counts = self.pair.difference_counts
        self._exit_stack.close()
        self._start()
        self.pair.difference_counts = difference_counts
        difference_counts[ETCD_CRASHED] = difference_counts.get(ETCD_CRASHED, 0) + 1
        return None

    def _start(self) -> None:
        temporary = TemporaryDirectory(prefix="alike-", dir=TMPFS_DIRECTORY if TMPFS_DIRECTORY.is_dir() else None)
        etcd_directory = Path(self._exit_stack.enter_context(temporary))
        self._etcd = EtcdProcess(etcd_directory, self._program, "--bcrypt-cost=4")
        self._exit_stack.callback(self._etcd.close)
        options: dict[str, Any] = {"storage": {"engine": "memory"}, **self._options}
        cluster_directory = Path(self._exit_stack.enter_context(TemporaryDirectory(dir=self._directory)))
        self._cluster = self._exit_stack.enter_context(Cluster(cluster_directory, 2, **options))
        self._cluster.start(wait=False)
        for number in self._cluster.nodes:
            self._cluster.wait_ready(number, START_TIMEOUT_S)
        leader = self._cluster.wait_leader()
        self._follower = 3 - leader
        self.ours = Target("ours", self._cluster.endpoint(self._follower), keeps_tokens=True)
        self.theirs = Target("etcd", self._etcd.endpoint)
        self.pair = TargetPair(self.ours, self.theirs, get_etcd_version(self._program))
        self._exit_stack.callback(self.pair.close)

    def break_quorum(self) -> None:
        """Makes both servers lose their leader permanently. Kills our leader, and adds a second etcd member that never
        starts."""
        self._cluster.kill(3 - self._follower)
        self.theirs.call_raw("cluster/member/add", pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]))
        for target in (self.ours, self.theirs):
            while target.call_raw("maintenance/status", pb.StatusRequest()).leader:
                time.sleep(0.05)

    def end(self) -> None:
        """Terminates our follower and etcd."""
        self._cluster.terminate(self._follower)
        self._etcd.terminate()

    def compare_leaderless_errors(self, *, immediate_only: bool) -> dict[str, tuple[Any, Any]]:
        """Returns the status codes that differ while there is no leader and during shutdown. Leaves both servers
        stopped."""
        targets = (self.ours, self.theirs)
        self.pair.clear()
        pending = [PendingCalls(target) for target in targets]
        self.break_quorum()
        with ThreadPoolExecutor(2) as pool:
            leaderless_codes = list(
                pool.map(lambda target: collect_leaderless_codes(target, immediate_only=immediate_only), targets)
            )
        self.end()
        ours, theirs = (codes | calls.collect_codes() for codes, calls in zip(leaderless_codes, pending, strict=True))
        return {name: (ours[name], theirs[name]) for name in ours if ours[name] != theirs[name]}
