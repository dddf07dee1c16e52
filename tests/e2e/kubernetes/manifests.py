"""The manifests of packaging/kubernetes on real kubelets, by the steps of docs/kubernetes.md, while clients write.

Called by `__main__`, inside of the hub's network: `python -m tests.e2e.kubernetes.manifests HUB DIRECTORY PROGRAMS`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import yaml

from rocinante.client import Client
from rocinante.tools.bench.worker_pool import until
from tests.e2e.containers.network import make_hub, remove, run
from tests.e2e.containers.scenario import step
from tests.e2e.containers.writers import Writers, judge, voters
from tests.e2e.kubernetes import kustomize
from tests.e2e.kubernetes.hosts import HOSTS, Kubernetes

IMAGE: Final = "registry.example.net/rocinante"
READY_S: Final = 300.0


def run_in_hub(programs: Path, directory: Path) -> int:
    """Its exit status."""
    hub = make_hub()
    try:
        command = ["unshare", "--mount", "--propagation", "slave", "nsenter", f"--net=/run/netns/{hub}"]
        command += [sys.executable, "-m", "tests.e2e.kubernetes.manifests", hub, str(directory), str(programs)]
        with subprocess.Popen(command) as process:
            try:
                return process.wait()
            except KeyboardInterrupt:  # the story gets it, too, and clears up
                return process.wait()
    finally:
        remove(hub)


def connect() -> Client:
    return Client([f"rocinante-{ordinal}.rocinante.rocinante.svc:35001" for ordinal in range(3)], timeout_s=30)


def make_images() -> None:
    """The image of `make image` under two versions, and one for the sandboxes of pods."""
    for version in ("1", "2"):
        run("podman", "tag", "rocinante:latest", f"{IMAGE}:{version}")
    with tempfile.TemporaryDirectory() as context:
        (Path(context) / "Containerfile").write_text(f'FROM {IMAGE}:1\nENTRYPOINT ["sleep", "infinity"]\n')
        run("podman", "build", "--quiet", "--tag", "localhost/pause:1", context)


class Story:
    def __init__(self, kubernetes: Kubernetes) -> None:
        self._kubernetes = kubernetes
        self._own = kubernetes.directory / "own"
        self._own.mkdir()

    def apply(self, version: str, count: int) -> None:
        """The kustomization of the manual, with this image and so many nodes. Returns when all are ready."""
        wanted = {
            "apiVersion": "kustomize.config.k8s.io/v1beta1",
            "kind": "Kustomization",
            "resources": [os.path.relpath(kustomize.DIRECTORY / "base", self._own)],
            "images": [{"name": "rocinante", "newName": IMAGE, "newTag": version}],
            "replicas": [{"name": "rocinante", "count": count}],
        }
        (self._own / "kustomization.yaml").write_text(yaml.safe_dump(wanted))
        self._kubernetes.kubectl("apply", "-k", str(self._own))
        self.wait_ready(count)

    def ask(self, *words: str) -> str:
        return self._kubernetes.kubectl("--namespace", "rocinante", *words)

    def wait_ready(self, count: int) -> None:
        """All pods are ready, also those that were just replaced, and vote."""
        self.ask("rollout", "status", "statefulset", "rocinante", f"--timeout={READY_S:.0f}s")
        until(lambda: self._ready() >= count, lambda: f"{count} pods are ready\n{self._pods()}", timeout_s=READY_S)
        until(lambda: voters(connect) == count, lambda: f"{count} voters\n{self._pods()}", timeout_s=READY_S)

    def _pods(self) -> str:
        return self.ask("get", "pods", "--output=wide")

    def _ready(self) -> int:
        """The rollout's status may be older than the deletion of a pod. A pod that ends is still shown as ready."""
        return sum(" 1/1 " in line and "Terminating" not in line for line in self._pods().splitlines())

    def replace(self, pod: str) -> None:
        """A pod whose volume is gone."""
        self.ask("delete", "pvc", f"data-{pod}", "--wait=false")
        self.ask("delete", "pod", pod)

    def lose_host(self, pod: str) -> None:
        """The host of a pod dies with its volumes."""
        host = self.ask("get", "pod", pod, "--output=jsonpath={.spec.nodeName}")
        self._kubernetes.kill_host(host)
        self.ask("delete", "pod", pod, "--force")
        self.replace(pod)
        self.wait_ready(3)
        self._kubernetes.bring_back(host)

    def tell(self) -> None:
        with step("three nodes"):
            self.apply("1", 3)
        assert "leader" in self.ask("exec", "rocinante-0", "--", "rocinante", "status")
        writers = Writers(connect)
        try:
            until(lambda: writers.count > 100, "clients write", timeout_s=READY_S)
            with step("another image: one pod after the other"):
                self.apply("2", 3)
            with step("five nodes"):
                self.apply("2", 5)
            with step("three again"):
                self.apply("2", 3)
            with step("a volume is lost"):
                self.replace("rocinante-1")
                self.wait_ready(3)
            with step("a host dies"):
                self.lose_host("rocinante-2")
        finally:
            writers.stop()
        judge(writers, "at the end")


def main() -> int:
    hub, directory, programs = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    with step("images"):
        make_images()
    with Kubernetes(programs, directory, hub) as kubernetes:
        run("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")
        with step(f"the images on {len(HOSTS)} hosts"):
            kubernetes.load(f"{IMAGE}:1", f"{IMAGE}:2", "localhost/pause:1")
        Story(kubernetes).tell()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
