"""Tests the manifests in packaging/kubernetes on real kubelets, following docs/kubernetes.md while clients write.

`__main__` runs this module inside the hub namespace: `python -m tests.e2e.kubernetes.manifests HUB DIRECTORY
PROGRAMS`."""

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
    """Runs this module in a new hub namespace and returns its exit status."""
    hub = make_hub()
    try:
        command = ["unshare", "--mount", "--propagation", "slave", "nsenter", f"--net=/run/netns/{hub}"]
        command += [sys.executable, "-m", "tests.e2e.kubernetes.manifests", hub, str(directory), str(programs)]
        with subprocess.Popen(command) as process:
            try:
                return process.wait()
            except KeyboardInterrupt:  # The child also receives the signal and cleans up.
                return process.wait()
    finally:
        remove(hub)


def connect() -> Client:
    return Client([f"rocinante-{ordinal}.rocinante.rocinante.svc:35001" for ordinal in range(3)], timeout_s=30)


def make_images() -> None:
    """Tags the image from `make image` with two versions, and builds a pause image for pod sandboxes."""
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
        """Applies the kustomization from the manual with the given image version and node count, and waits until all
        nodes are ready."""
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
        """Waits until `count` pods, including any that were just replaced, are ready and are voters."""
        self.ask("rollout", "status", "statefulset", "rocinante", f"--timeout={READY_S:.0f}s")
        until(lambda: self._ready() >= count, lambda: f"{count} pods are ready\n{self._pods()}", timeout_s=READY_S)
        until(lambda: voters(connect) == count, lambda: f"{count} voters\n{self._pods()}", timeout_s=READY_S)

    def _pods(self) -> str:
        return self.ask("get", "pods", "--output=wide")

    def _ready(self) -> int:
        """Counts the ready pods that are not terminating.

        The rollout status may predate the deletion of a pod, and a terminating pod is still shown as ready."""
        return sum(" 1/1 " in line and "Terminating" not in line for line in self._pods().splitlines())

    def replace(self, pod: str) -> None:
        """Deletes a pod together with its volume."""
        self.ask("delete", "pvc", f"data-{pod}", "--wait=false")
        self.ask("delete", "pod", pod)

    def lose_host(self, pod: str) -> None:
        """Kills the host of `pod`, replaces the pod and its volume, and then restarts the host."""
        host = self.ask("get", "pod", pod, "--output=jsonpath={.spec.nodeName}")
        self._kubernetes.kill_host(host)
        self.ask("delete", "pod", pod, "--force")
        self.replace(pod)
        self.wait_ready(3)
        self._kubernetes.bring_back(host)

    def tell(self) -> None:
        with step("deploy three nodes"):
            self.apply("1", 3)
        assert "leader" in self.ask("exec", "rocinante-0", "--", "rocinante", "status")
        writers = Writers(connect)
        try:
            until(lambda: writers.count > 100, "clients write", timeout_s=READY_S)
            with step("rolling update to another image"):
                self.apply("2", 3)
            with step("scale up to five nodes"):
                self.apply("2", 5)
            with step("scale down to three nodes"):
                self.apply("2", 3)
            with step("replace a lost volume"):
                self.replace("rocinante-1")
                self.wait_ready(3)
            with step("recover from a host failure"):
                self.lose_host("rocinante-2")
        finally:
            writers.stop()
        judge(writers, "final check")


def main() -> int:
    hub, directory, programs = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    with step("build images"):
        make_images()
    with Kubernetes(programs, directory, hub) as kubernetes:
        run("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")
        with step(f"load the images on {len(HOSTS)} hosts"):
            kubernetes.load(f"{IMAGE}:1", f"{IMAGE}:2", "localhost/pause:1")
        Story(kubernetes).tell()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
