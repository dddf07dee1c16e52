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
from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import create_hub, delete_namespace, run_command
from tests.e2e.containers.scenario import timed_step
from tests.e2e.containers.writers import BackgroundWriters, assert_no_lost_writes, count_voters
from tests.e2e.kubernetes import kustomize
from tests.e2e.kubernetes.hosts import HOSTS, KubernetesCluster

IMAGE: Final = "registry.example.net/rocinante"
PAUSE_IMAGE: Final = "localhost/pause:1"
READY_TIMEOUT_S: Final = 300.0


def run_in_hub(module: str, programs: Path, directory: Path) -> int:
    """Runs a module of this package in a new hub namespace and returns its exit status."""
    directory.mkdir()
    hub = create_hub()
    try:
        command = ["unshare", "--mount", "--propagation", "slave", "nsenter", f"--net=/run/netns/{hub}"]
        command += [sys.executable, "-m", f"tests.e2e.kubernetes.{module}", hub, str(directory), str(programs)]
        with subprocess.Popen(command) as process:
            try:
                return process.wait()
            except KeyboardInterrupt:  # The child also receives the signal and cleans up.
                return process.wait()
    finally:
        delete_namespace(hub)


def connect() -> Client:
    return Client([f"rocinante-{ordinal}.rocinante.rocinante.svc:35001" for ordinal in range(3)], timeout_s=30)


def build_images() -> None:
    """Tags the image from `make image` with two versions, and builds a pause image for pod sandboxes."""
    for version in ("1", "2"):
        run_command("podman", "tag", "rocinante:latest", f"{IMAGE}:{version}")
    with tempfile.TemporaryDirectory() as context:
        (Path(context) / "Containerfile").write_text(f'FROM {IMAGE}:1\nENTRYPOINT ["sleep", "infinity"]\n')
        run_command("podman", "build", "--quiet", "--tag", PAUSE_IMAGE, context)


class LifecycleScenario:
    def __init__(self, kubernetes: KubernetesCluster) -> None:
        self._kubernetes = kubernetes
        self._overlay_dir = kubernetes.directory / "own"
        self._overlay_dir.mkdir()

    def apply(self, version: str, count: int) -> None:
        """Applies the kustomization from the manual with the given image version and node count, and waits until all
        nodes are ready."""
        kustomization = {
            "apiVersion": "kustomize.config.k8s.io/v1beta1",
            "kind": "Kustomization",
            "resources": [os.path.relpath(kustomize.MANIFESTS_DIR / "base", self._overlay_dir)],
            "images": [{"name": "rocinante", "newName": IMAGE, "newTag": version}],
            "replicas": [{"name": "rocinante", "count": count}],
        }
        (self._overlay_dir / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
        self._kubernetes.kubectl("apply", "-k", str(self._overlay_dir))
        self.wait_ready(count)

    def kubectl(self, *args: str) -> str:
        return self._kubernetes.kubectl("--namespace", "rocinante", *args)

    def wait_ready(self, count: int) -> None:
        """Waits until `count` pods, including any that were just replaced, are ready and are voters."""
        self.kubectl("rollout", "status", "statefulset", "rocinante", f"--timeout={READY_TIMEOUT_S:.0f}s")
        wait_until(
            lambda: self._count_ready() >= count,
            lambda: f"{count} pods are ready\n{self._list_pods()}",
            timeout_s=READY_TIMEOUT_S,
        )
        wait_until(
            lambda: count_voters(connect) == count,
            lambda: f"{count} voters\n{self._list_pods()}",
            timeout_s=READY_TIMEOUT_S,
        )

    def _list_pods(self) -> str:
        return self.kubectl("get", "pods", "--output=wide")

    def _count_ready(self) -> int:
        """Counts the ready pods that are not terminating.

        The rollout status may predate the deletion of a pod, and a terminating pod is still shown as ready."""
        return sum(" 1/1 " in line and "Terminating" not in line for line in self._list_pods().splitlines())

    def replace_pod(self, pod: str) -> None:
        """Deletes a pod together with its volume."""
        self.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
        self.kubectl("delete", "pod", pod)

    def fail_host(self, pod: str) -> None:
        """Kills the host of `pod`, replaces the pod and its volume, and then restarts the host."""
        host = self.kubectl("get", "pod", pod, "--output=jsonpath={.spec.nodeName}")
        self._kubernetes.kill_host(host)
        self.kubectl("delete", "pod", pod, "--force")
        self.replace_pod(pod)
        self.wait_ready(3)
        self._kubernetes.restart_host(host)

    def run_steps(self) -> None:
        with timed_step("deploy three nodes"):
            self.apply("1", 3)
        assert "leader" in self.kubectl("exec", "rocinante-0", "--", "rocinante", "status")
        writers = BackgroundWriters(connect)
        try:
            wait_until(lambda: writers.count > 100, "clients write", timeout_s=READY_TIMEOUT_S)
            with timed_step("rolling update to another image"):
                self.apply("2", 3)
            with timed_step("scale up to five nodes"):
                self.apply("2", 5)
            with timed_step("scale down to three nodes"):
                self.apply("2", 3)
            with timed_step("replace a lost volume"):
                self.replace_pod("rocinante-1")
                self.wait_ready(3)
            with timed_step("recover from a host failure"):
                self.fail_host("rocinante-2")
        finally:
            writers.stop()
        assert_no_lost_writes(writers, "final check")


def main() -> int:
    hub, directory, programs = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    with timed_step("build images"):
        build_images()
    with KubernetesCluster(programs, directory, hub) as kubernetes:
        run_command("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")
        with timed_step(f"load the images on {len(HOSTS)} hosts"):
            kubernetes.load_images(f"{IMAGE}:1", f"{IMAGE}:2", PAUSE_IMAGE)
        LifecycleScenario(kubernetes).run_steps()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
