"""Tests the manifests in packaging/kubernetes on real kubelets, following docs/kubernetes.md while clients write.

`__main__` runs this module inside the hub namespace: `python -m tests.e2e.kubernetes.manifests HUB DIRECTORY
PROGRAMS`."""

import os
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import httpx
import yaml

from rocinante.client import Client
from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import create_hub, delete_namespace, run_command
from tests.e2e.containers.scenario import timed_step
from tests.e2e.containers.writers import BackgroundWriters, assert_no_lost_writes, count_voters
from tests.e2e.kubernetes.hosts import HOSTS, KubernetesCluster
from tests.support.doc_examples import ROOT, read_commands, read_example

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


def connect(token: str = "", cacert: str | None = None) -> Client:
    endpoints = [f"rocinante-{ordinal}.rocinante.rocinante.svc:35001" for ordinal in range(3)]
    return Client(endpoints, timeout_s=30, token=token, cacert=cacert)


def create_clone(kubernetes: KubernetesCluster) -> Path:
    """Returns the operator's directory, with a link to this checkout as its clone."""
    directory = kubernetes.directory / "own"
    directory.mkdir()
    (directory / "rocinante").symlink_to(ROOT)
    return directory


def follow_manual(kubernetes: KubernetesCluster, *titles: str, page: str = "kubernetes.md") -> None:
    """Runs shell blocks of the manual in the operator's directory."""
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "KUBECONFIG": str(kubernetes.directory / "super-admin.conf"),
    }
    script = f'kubectl() {{ {kubernetes.programs}/kubectl "$@"; }}\n'
    script += "".join(read_commands(title, page) for title in titles)
    command = ["bash", "-eo", "pipefail", "-c", script]
    directory = kubernetes.directory / "own"
    subprocess.run(
        command, cwd=directory, env=environment, stdout=subprocess.DEVNULL, timeout=2 * READY_TIMEOUT_S, check=True
    )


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
        self._overlay_dir = create_clone(kubernetes)
        self._token = ""

    def write_kustomization(self, version: str, count: int, base: str = "rocinante/packaging/kubernetes/base") -> None:
        """Writes the kustomization from the manual with the given image version and node count."""
        kustomization = yaml.safe_load(read_example("cluster/kustomization.yaml")) | {"resources": [base]}
        kustomization["images"][0]["newTag"] = version
        kustomization["replicas"][0]["count"] = count
        (self._overlay_dir / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))

    def apply(self, version: str, count: int) -> None:
        self.write_kustomization(version, count)
        self._kubernetes.kubectl("apply", "-k", str(self._overlay_dir))
        self.wait_ready(count)

    def connect(self) -> Client:
        return connect(self._token)

    def read_token(self) -> None:
        self._token = self.kubectl("exec", "rocinante-0", "--", "rocinante", "secret", "token").strip()

    def assert_closed(self, count: int) -> None:
        """Checks that no pod serves a caller without a token, with or without TLS."""
        context = ssl.create_default_context(
            cadata=self.kubectl("exec", "rocinante-0", "--", "rocinante", "secret", "ca")
        )
        for ordinal in range(count):
            url = f"rocinante-{ordinal}.rocinante.rocinante.svc:8001/v1/snapshot"
            assert httpx.get(f"https://{url}", verify=context, trust_env=False).status_code == 401
            assert httpx.get(f"http://{url}", trust_env=False).status_code == 400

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
            lambda: count_voters(self.connect) == count,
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
            self.write_kustomization("1", 3)
            follow_manual(self._kubernetes, "deploy the cluster")
            self.read_token()
        writers = BackgroundWriters(self.connect)
        try:
            wait_until(lambda: writers.count > 100, "clients write", timeout_s=READY_TIMEOUT_S)
            with timed_step("rolling update to another image"):
                self.apply("2", 3)
            with timed_step("scale up to five nodes"):
                self.apply("2", 5)
                self.assert_closed(5)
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


def main(scenario: type[LifecycleScenario] = LifecycleScenario, versions: Sequence[str] = ("1", "2")) -> int:
    hub, directory, programs = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    with timed_step("build images"):
        build_images()
    with KubernetesCluster(programs, directory, hub) as kubernetes:
        run_command("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")
        with timed_step(f"load the images on {len(HOSTS)} hosts"):
            kubernetes.load_images(*(f"{IMAGE}:{version}" for version in versions), PAUSE_IMAGE)
        scenario(kubernetes).run_steps()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
