"""`make installed`: smoke-tests a three-node cluster installed outside the checkout from the wheel, git or the image.

A client writes, the leader is killed, the client writes again, and finally all three nodes must have both keys. The
nodes run in their own network namespace."""

from __future__ import annotations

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

from rocinante.tools.bench.worker_pool import until
from tests.e2e.containers.network import remove, run
from tests.e2e.containers.pods import IMAGE, PODMAN
from tests.support.leaks import netns_name

ROOT: Final = Path(__file__).resolve().parents[3]
READY_S: Final = 120.0
NODES: Final = ("node1", "node2", "node3")


class Installed:
    """The `rocinante` command in a virtual environment outside the checkout, installed with pip from `requirement`."""

    def __init__(self, directory: Path, namespace: str, what: str) -> None:
        uv, place = run(ROOT / "packaging" / "uv.sh").strip(), directory / "venv"
        run(uv, "venv", "--quiet", "--python", sys.executable, place)
        run(uv, "pip", "install", "--quiet", "--python", place / "bin" / "python", what)
        self._command: tuple[str, ...] = ("nsenter", f"--net=/run/netns/{namespace}", str(place / "bin" / "rocinante"))

    def words(self, _name: str, options: Sequence[str]) -> Sequence[str]:
        """Returns the command line that runs `rocinante` with `options` as the process `name`."""
        return (*self._command, *options)

    def kill(self, _name: str, process: subprocess.Popen[bytes]) -> None:
        process.kill()


class InImage(Installed):
    """The `rocinante` command in the image built by `make image`, run as the image's user."""

    def __init__(self, directory: Path, namespace: str) -> None:
        self._command: tuple[str, ...] = (
            *(*PODMAN, "run", "--rm", "--ulimit", "nofile=4096:4096", "--ulimit", "nproc=4096:4096"),
            *("--network", f"ns:/run/netns/{namespace}", "--volume", f"{directory}:{directory}"),
        )

    def words(self, name: str, options: Sequence[str]) -> Sequence[str]:
        return (*self._command, "--name", f"{name}-{os.getpid()}", IMAGE, *options)

    def kill(self, name: str, _process: subprocess.Popen[bytes]) -> None:
        run(*PODMAN, "kill", f"{name}-{os.getpid()}")


def from_wheel(directory: Path, namespace: str) -> Installed:
    """Installs the newest wheel built by `make wheel`."""
    wheels = sorted((ROOT / "dist").glob("rocinante-*.whl"), key=lambda path: path.stat().st_mtime)
    if not wheels:
        raise SystemExit("no wheel found in dist/: run `make wheel`")
    return Installed(directory, namespace, str(wheels[-1]))


def from_git(directory: Path, namespace: str) -> Installed:
    """Installs the latest commit of this checkout."""
    return Installed(directory, namespace, f"rocinante @ git+file://{ROOT}")


WAYS: Final = {"wheel": from_wheel, "git": from_git, "image": InImage}


class Cluster:
    """A three-node cluster that runs an installed `rocinante`, with access to its CLI."""

    def __init__(self, directory: Path, program: Installed) -> None:
        self._directory, self._program = directory, program
        self._file = directory / "rocinante.yaml"
        controllers = [
            {"name": name, "address": "127.0.0.1", "port": 35001 + at, "rest": 8001 + at}
            for at, name in enumerate(NODES)
        ]
        cluster = {"name": "shop", "controllers": controllers, "storage": {"dataDir": str(directory / "data")}}
        self._file.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
        (directory / "data").mkdir()
        (directory / "data").chmod(0o777)
        self._endpoints = ",".join(f"127.0.0.1:{each['port']}" for each in controllers)
        self._said = ""
        """Output of the most recent CLI command, for failure messages."""
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        command = self._program.words(name, ["node", "--config", str(self._file), "--name", name])
        with (self._directory / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(command, cwd="/", stdout=log, stderr=subprocess.STDOUT)

    def kill(self, name: str) -> None:
        process = self._running.pop(name)
        self._program.kill(name, process)
        process.wait()

    def ask(self, *options: str) -> str:
        command = self._program.words("client", ["--cluster", self._endpoints, "--timeout", "60s", *options])
        done = subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)
        self._said = f"{' '.join(options)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout if done.returncode == 0 else ""

    def node_statuses(self) -> list[dict[str, Any]]:
        """Returns the status of each node, or an empty list if no node responds."""
        statuses: list[dict[str, Any]] = json.loads(self.ask("status", "-o", "json") or '{"nodes": []}')["nodes"]
        return statuses

    def wait(self, reached: Callable[[], object], what: str) -> None:
        def logs() -> str:
            texts = ((self._directory / f"{name}.log").read_text()[-4_000:] for name in NODES)
            return "\n".join([what, self._said, *texts])

        until(reached, logs, timeout_s=READY_S)

    def close(self) -> None:
        for name in list(self._running):
            self.kill(name)


def live(cluster: Cluster) -> None:
    """Checks that the cluster keeps its data and accepts writes when the leader is killed and restarted."""
    for name in NODES:
        cluster.start(name)
    cluster.wait(lambda: cluster.ask("kv", "put", "first", "1"), "the first write")
    leader = next(each["name"] for each in cluster.node_statuses() if each.get("role") == "leader")
    cluster.kill(leader)
    cluster.wait(lambda: cluster.ask("kv", "put", "second", "2"), "a write after the leader was killed")
    cluster.start(leader)
    cluster.wait(lambda: [each.get("keys") for each in cluster.node_statuses()] == [2, 2, 2], "all nodes have both keys")
    cluster.wait(lambda: cluster.ask("kv", "get", "--raw", "second").strip() == "2", "the second key is readable")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("ways", nargs="*", metavar="WAY", help=f"installation methods: {', '.join(WAYS)} (default: all)")
    for way in parser.parse_args().ways or WAYS:
        if way not in WAYS:
            parser.error(f"{way!r} is not one of {', '.join(WAYS)}")
        began_s, namespace = time.monotonic(), netns_name()
        with tempfile.TemporaryDirectory(prefix="rocinante-installed-") as place:
            directory = Path(place)
            directory.chmod(0o755)
            run("ip", "netns", "add", namespace)
            try:
                run("ip", "-netns", namespace, "link", "set", "lo", "up")
                cluster = Cluster(directory, WAYS[way](directory, namespace))
                try:
                    live(cluster)
                finally:
                    cluster.close()
            finally:
                remove(namespace)
        print(f"{way}: installed, and a three-node cluster works ({time.monotonic() - began_s:.0f} s)", flush=True)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
