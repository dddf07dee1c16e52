"""`make installed`: smoke-tests a three-node cluster installed outside the checkout from the wheel, git or the image.

A client writes, the leader is killed, the client writes again, and finally all three nodes must have both keys. The
nodes run in their own network namespace."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import delete_namespace, run_command
from tests.e2e.containers.pods import IMAGE, PODMAN
from tests.support.leaks import netns_name

ROOT: Final = Path(__file__).resolve().parents[3]
READY_TIMEOUT_S: Final = 120.0
NODES: Final = ("node1", "node2", "node3")
FLOW: Final = ("tcp", "192.0.2.1:41234", "198.51.100.7:443")


class Installation:
    """The `rocinante` command in a virtual environment outside the checkout, installed with pip from `requirement`."""

    def __init__(self, directory: Path, namespace: str, requirement: str, *variables: str) -> None:
        uv, path = run_command(ROOT / "packaging" / "uv.sh").strip(), directory / "venv"
        run_command(uv, "venv", "--quiet", "--python", sys.executable, path)
        # The cache may have a wheel of this commit that was built with another compiler.
        run_command("env", *variables, uv, "pip", "install", "--quiet", "--no-cache", "--python", path, requirement)
        self._command: tuple[str, ...] = ("nsenter", f"--net=/run/netns/{namespace}", str(path / "bin" / "rocinante"))

    def build_command(self, _name: str, options: Sequence[str]) -> Sequence[str]:
        """Returns the command line that runs `rocinante` with `options` as the process `name`."""
        return (*self._command, *options)

    def kill(self, _name: str, process: subprocess.Popen[bytes]) -> None:
        process.kill()


class ImageInstallation(Installation):
    """The `rocinante` command in the image built by `make image`, run as the image's user."""

    def __init__(self, directory: Path, namespace: str) -> None:
        self._command: tuple[str, ...] = (
            *(*PODMAN, "run", "--rm", "--ulimit", "nofile=4096:4096", "--ulimit", "nproc=4096:4096"),
            *("--network", f"ns:/run/netns/{namespace}", "--volume", f"{directory}:{directory}"),
        )

    def build_command(self, name: str, options: Sequence[str]) -> Sequence[str]:
        return (*self._command, "--name", f"{name}-{os.getpid()}", IMAGE, *options)

    def kill(self, name: str, _process: subprocess.Popen[bytes]) -> None:
        run_command(*PODMAN, "kill", f"{name}-{os.getpid()}")


def install_from_wheel(directory: Path, namespace: str) -> Installation:
    """Installs the newest wheel built by `make wheel`."""
    wheels = sorted((ROOT / "dist").glob("rocinante-*.whl"), key=lambda path: path.stat().st_mtime)
    if not wheels:
        raise SystemExit("no wheel found in dist/: run `make wheel`")
    return Installation(directory, namespace, str(wheels[-1]))


def install_from_git(directory: Path, namespace: str) -> Installation:
    """Installs the latest commit of this checkout."""
    return Installation(directory, namespace, f"rocinante @ git+file://{ROOT}")


def install_without_compiler(directory: Path, namespace: str) -> Installation:
    return Installation(directory, namespace, f"rocinante @ git+file://{ROOT}", "CC=no-such-compiler")


INSTALL_METHODS: Final = {
    "wheel": install_from_wheel,
    "git": install_from_git,
    "no-compiler": install_without_compiler,
    "image": ImageInstallation,
}


class InstalledCluster:
    """A three-node cluster that runs an installed `rocinante`, with access to its CLI."""

    def __init__(self, directory: Path, installation: Installation) -> None:
        self._directory, self._installation = directory, installation
        self._config_file = directory / "rocinante.yaml"
        nodes = [
            {"name": name, "address": "127.0.0.1", "port": 35001 + index, "rest": 8001 + index}
            for index, name in enumerate(NODES)
        ]
        cluster = {"name": "shop", "controllers": nodes, "storage": {"dataDir": str(directory / "data")}}
        self._config_file.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
        (directory / "data").mkdir()
        (directory / "data").chmod(0o777)
        self._endpoints = ",".join(f"127.0.0.1:{node['port']}" for node in nodes)
        self._last_output = ""
        """Output of the most recent CLI command, for failure messages."""
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        command = self._installation.build_command(name, ["node", "--config", str(self._config_file), "--name", name])
        with (self._directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(command, cwd="/", stdout=log, stderr=subprocess.STDOUT)

    def kill(self, name: str) -> None:
        process = self._running.pop(name)
        self._installation.kill(name, process)
        process.wait()

    def run_cli(self, *options: str) -> str:
        command = self._installation.build_command(
            "client", ["--cluster", self._endpoints, "--timeout", "60s", *options]
        )
        process = subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)
        self._last_output = f"{' '.join(options)}: {process.returncode}\n{process.stdout}{process.stderr}"
        return process.stdout if process.returncode == 0 else ""

    def node_statuses(self) -> list[dict[str, Any]]:
        """Returns the status of each node, or an empty list if no node responds."""
        statuses: list[dict[str, Any]] = json.loads(self.run_cli("status", "-o", "json") or '{"nodes": []}')["nodes"]
        return statuses

    def wait(self, predicate: Callable[[], object], description: str) -> None:
        def format_logs() -> str:
            texts = ((self._directory / f"{name}.log").read_text()[-4_000:] for name in NODES)
            return "\n".join([description, self._last_output, *texts])

        wait_until(predicate, format_logs, timeout_s=READY_TIMEOUT_S)

    def close(self) -> None:
        for name in list(self._running):
            self.kill(name)


def check_failover(cluster: InstalledCluster) -> None:
    """Checks that the cluster keeps its data and accepts writes when the leader is killed and restarted."""
    for name in NODES:
        cluster.start(name)
    cluster.wait(lambda: cluster.run_cli("kv", "put", "first", "1"), "the first write")
    leader = next(node["name"] for node in cluster.node_statuses() if node.get("role") == "leader")
    cluster.kill(leader)
    cluster.wait(lambda: cluster.run_cli("kv", "put", "second", "2"), "a write after the leader was killed")
    cluster.start(leader)
    cluster.wait(
        lambda: [node.get("keys") for node in cluster.node_statuses()] == [2, 2, 2], "all nodes have both keys"
    )
    cluster.wait(lambda: cluster.run_cli("kv", "get", "--raw", "second").strip() == "2", "the second key is readable")
    cluster.wait(lambda: cluster.run_cli("flow", "put", *FLOW, "--backend", "10.0.0.5:8443"), "a flow is written")
    cluster.wait(lambda: "10.0.0.5:8443" in cluster.run_cli("flow", "get", *FLOW), "the flow is readable")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "ways", nargs="*", metavar="WAY", help=f"installation methods: {', '.join(INSTALL_METHODS)} (default: all)"
    )
    for method in parser.parse_args().ways or INSTALL_METHODS:
        if method not in INSTALL_METHODS:
            parser.error(f"{method!r} is not one of {', '.join(INSTALL_METHODS)}")
        started_s, namespace = time.monotonic(), netns_name()
        with tempfile.TemporaryDirectory(prefix="rocinante-installed-") as path:
            directory = Path(path)
            directory.chmod(0o755)
            run_command("ip", "netns", "add", namespace)
            try:
                run_command("ip", "-netns", namespace, "link", "set", "lo", "up")
                cluster = InstalledCluster(directory, INSTALL_METHODS[method](directory, namespace))
                try:
                    version = json.loads(cluster.run_cli("version", "-o", "json"))
                    assert version["compiled"] == (method != "no-compiler"), version
                    check_failover(cluster)
                finally:
                    cluster.close()
            finally:
                delete_namespace(namespace)
        print(f"{method}: installed, and a three-node cluster works ({time.monotonic() - started_s:.0f} s)", flush=True)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
