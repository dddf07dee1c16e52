"""The nodes of one side. This checkout's harness runs them, so that a baseline needs only its public interfaces."""

import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

from rocinante.tools.bench.worker_pool import wait_until
from rocinante.tools.dev.layout import config_path
from rocinante.tools.dev.process import process_cpu_s
from tests.benchmarks.systems import TOKEN, RocinanteCluster, create_tls_files


class Nodes:
    """Three nodes with TLS and tokens for one group of features, and a remote node for links and restores."""

    def __init__(self, stack: ExitStack, tree: Path, group: str) -> None:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="features-")))
        tls = create_tls_files(directory)
        self._local = RocinanteCluster(directory / "dc1", tree=tree, tls=tls)
        name = "dc2" if group == "links" else "dc1"  # a backup restores only its own datacenter
        self._remote = RocinanteCluster(directory / "dc2", 1, tree=tree, tls=tls, datacenter=name)
        stack.callback(self._remote.close)
        if group == "links":
            self._local.configure_links([self._remote])
            self._remote.configure_links([self._local])
            self._remote.start_processes()
        elif group == "uncached keys":
            config = yaml.safe_load((path := config_path(directory / "dc1")).read_text())
            config["artifact"]["cluster"]["storage"]["cacheBytes"] = 4 << 20
            path.write_text(yaml.safe_dump(config))
        leader = stack.enter_context(self._local).wait_for_leader()
        self._follower, node = leader - 1, self._local.nodes[leader]
        endpoints = (node.endpoint, node.rest_endpoint, self._remote.endpoints()[0])
        self.testbed_arguments = (directory, *endpoints, tls.authority, TOKEN)

    def read_cpu_s(self, *, when_idle: bool = False) -> dict[int, float]:
        """Returns the CPU time of each node. `when_idle` waits for followers, and for background work."""

        def is_idle() -> bool:
            before_s = sum(self.read_cpu_s().values())
            time.sleep(0.02)
            return sum(self.read_cpu_s().values()) - before_s < 0.002

        if when_idle:
            wait_until(is_idle, "the nodes are idle", 0.001)
        return {pid: process_cpu_s(pid) for pid in self._local.pids() + self._remote.pids()}

    def stop_follower(self) -> None:
        self._local.wait_until_applied()
        self._local.stop_node(self._follower)

    def start_follower(self) -> list[int]:
        """Returns the follower's number of flows once it has caught up."""
        self._local.start(self._follower)
        self._local.wait_ready(self._follower)
        self._local.wait_until_applied()
        return [self._local.status(self._follower)["flows"]]

    def wipe_remote(self) -> None:
        if self._remote.list_running():
            self._remote.kill(0)
            shutil.rmtree(self._remote.nodes[0].data_dir)

    def start_remote(self, *, is_linked: bool) -> None:
        self._remote.start_processes()
        if is_linked:
            self._remote.wait_for_live_link("dc1")
