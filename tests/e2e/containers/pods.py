"""A minimal fake of the Kubernetes StatefulSet controller and kubelet that runs real containers.

It takes the command, environment, volumes, user and probes from the published manifests. Pods keep their name and
volume but get a new address at each start. Pods start and stop concurrently, as with `podManagementPolicy:
Parallel`."""

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import httpx

from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import PodNetwork, run_command
from tests.e2e.kubernetes import kustomize
from tests.unit.kubernetes.fake_api import FakeKubernetesApi

READY_TIMEOUT_S: Final = 240.0
IMAGE: Final = "rocinante:latest"
SERVICE_ACCOUNT_DIR: Final = "/var/run/secrets/kubernetes.io/serviceaccount"
PODMAN: Final = ("podman", "--runtime", "runc", "--cgroup-manager", "cgroupfs")


def build_manifests(overlay: str) -> list[dict[str, Any]]:
    """Returns the objects that `kubectl apply -k` would send for `overlay`."""
    return list(kustomize.build_overlay(overlay))


def find_object(objects: list[dict[str, Any]], kind: str, name: str) -> dict[str, Any]:
    """Returns the object with the given kind and name, ignoring the hash suffix of generated names."""
    return next(
        obj
        for obj in objects
        if obj["kind"] == kind and re.fullmatch(rf"{name}(-[0-9a-z]{{10}})?", obj["metadata"]["name"])
    )


class FakeStatefulSet:
    """Runs the pods of the StatefulSet in `objects` with podman."""

    def __init__(
        self,
        objects: list[dict[str, Any]],
        network: PodNetwork,
        api: FakeKubernetesApi,
        directory: Path,
        secrets: Mapping[str, dict[str, str]],
    ) -> None:
        """Creates the controller. `secrets` holds the data of the Secrets that the manifests refer to."""
        self.network = network
        self.directory = directory
        self._api = api
        self._secrets = secrets
        self.running: set[int] = set()
        self.apply(objects)

    # --- Kubernetes operations

    def apply(self, objects: list[dict[str, Any]]) -> None:
        """Replaces the manifests. The change affects only pods that start afterwards."""
        self.objects = objects
        self._stateful_set = find_object(objects, "StatefulSet", "rocinante")
        self.name: str = self._stateful_set["metadata"]["name"]
        self.namespace: str = self._stateful_set["metadata"]["namespace"]
        self.spec: dict[str, Any] = self._stateful_set["spec"]["template"]["spec"]

    def scale(self, replicas: int) -> None:
        """Scales the StatefulSet. Waits for removed pods to exit, but not for new pods to become ready."""
        self._api.replicas = replicas
        self._run_concurrently(self.end, [ordinal for ordinal in self.running if ordinal >= replicas])
        self._run_concurrently(self.start, [ordinal for ordinal in range(replicas) if ordinal not in self.running])

    def start(self, ordinal: int) -> None:
        name = self.pod_name(ordinal)
        container = self.spec["containers"][0]
        security = self.spec["securityContext"]
        command = ["--user", f"{security['runAsUser']}:{security['runAsGroup']}"]
        if container["securityContext"]["readOnlyRootFilesystem"]:
            command += ["--read-only", "--read-only-tmpfs=false"]
        for mount in self._mounts(ordinal, container):
            command += ["--volume", mount]
        if "command" in container:
            command += ["--entrypoint", json.dumps(container["command"])]
        self.run_container(name, self.network.attach(self.host_name(ordinal)), container, command)
        self.running.add(ordinal)

    def run_container(self, name: str, namespace: str, container: dict[str, Any], options: list[str]) -> None:
        """Starts a container from the manifests in the network namespace `namespace`."""
        command = [*PODMAN, "run", "--detach", "--log-driver", "k8s-file", "--name", self.container_name(name)]
        command += ["--hostname", name, "--network", f"ns:{namespace}", "--no-hosts", "--cap-drop", "ALL"]
        command += ["--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096", "--security-opt=no-new-privileges"]
        command += [f"--env={key}={value}" for key, value in self._environment(name, container).items()]
        run_command(*command, *options, IMAGE, *container.get("args", ()))

    def end(self, ordinal: int) -> None:
        """Stops a pod with SIGTERM, and asserts that it exits before the grace period ends with SIGKILL."""
        name, grace_s = self.pod_name(ordinal), self.spec["terminationGracePeriodSeconds"]
        started_s = time.monotonic()
        run_command(*PODMAN, "stop", "--time", str(grace_s), self.container_name(name))
        if "args" in self.spec["containers"][0]:
            assert time.monotonic() - started_s < grace_s, (
                f"{name} did not exit within the grace period\n{self.log(ordinal)}"
            )
        self._remove(ordinal)

    def execute(self, ordinal: int, *command: str) -> str:
        """Runs a command in a pod and returns its output, like `kubectl exec`."""
        return run_command(*PODMAN, "exec", self.container_name(self.pod_name(ordinal)), *command)

    def copy(self, file: str, *, target: int, source: int) -> None:
        """Copies a file from one pod's volume to another's, like `kubectl cp`."""
        if target != source:
            copied = shutil.copy(self._claim_dir(source) / file, self._claim_dir(target) / file)
            os.chown(copied, self.spec["securityContext"]["runAsUser"], self.spec["securityContext"]["fsGroup"])

    def is_ready(self, ordinal: int) -> bool:
        """Returns whether a pod passes the readiness probe from the manifests."""
        probe = self.spec["containers"][0]["readinessProbe"]["httpGet"]
        address = f"{self.network.addresses[self.host_name(ordinal)]}:8001{probe['path']}"
        try:  # The kubelet does not verify the certificate either.
            url = f"{probe.get('scheme', 'HTTP').lower()}://{address}"
            return httpx.get(url, verify=False, timeout=5, trust_env=False).is_success
        except httpx.HTTPError:
            return False

    # --- Queries for tests

    def pod_name(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def host_name(self, ordinal: int) -> str:
        return f"{self.pod_name(ordinal)}.{self._stateful_set['spec']['serviceName']}.{self.namespace}.svc"

    def log(self, ordinal: int) -> str:
        return run_command(*PODMAN, "logs", "--tail", "60", self.container_name(self.pod_name(ordinal)))

    def wait_ready(self) -> None:
        self.wait(lambda: all(map(self.is_ready, self.running)), "every pod is ready")

    def wait(self, predicate: Callable[[], bool], description: str) -> None:
        def format_logs() -> str:
            return "\n".join(
                [
                    description,
                    *(f"--- {self.pod_name(ordinal)}\n{self.log(ordinal)}" for ordinal in sorted(self.running)),
                ]
            )

        wait_until(predicate, format_logs, timeout_s=READY_TIMEOUT_S)

    def close(self) -> None:
        for ordinal in list(self.running):
            subprocess.run(
                [*PODMAN, "kill", self.container_name(self.pod_name(ordinal))], capture_output=True, check=False
            )
            self._remove(ordinal)

    # --- Pod internals

    def _run_concurrently(self, action: Callable[[int], None], ordinals: list[int]) -> None:
        if ordinals:
            with ThreadPoolExecutor(len(ordinals)) as pool:
                list(pool.map(action, ordinals))

    def container_name(self, name: str) -> str:
        return f"{name}-{os.getpid()}"

    def _remove(self, ordinal: int) -> None:
        logs = subprocess.run(
            [*PODMAN, "logs", self.container_name(self.pod_name(ordinal))], capture_output=True, text=True, check=False
        )
        with (self.directory / f"{self.pod_name(ordinal)}.log").open("a") as file:
            file.write(logs.stdout + logs.stderr)
        run_command(*PODMAN, "rm", "--force", "--volumes", self.container_name(self.pod_name(ordinal)))
        self.network.detach(self.host_name(ordinal))
        self.running.discard(ordinal)

    def _environment(self, name: str, container: dict[str, Any]) -> dict[str, str]:
        """Returns the environment variables of `container` in the pod `name`."""
        fields = {"metadata.name": name, "metadata.namespace": self.namespace}
        variables = dict(self._api.environment)
        for variable in container["env"]:
            if secret := variable.get("valueFrom", {}).get("secretKeyRef"):
                value = self._secrets[secret["name"]][secret["key"]]
            else:
                value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], value)
        return variables

    def _claim_dir(self, ordinal: int) -> Path:
        return (
            self.directory
            / f"{self._stateful_set['spec']['volumeClaimTemplates'][0]['metadata']['name']}-{self.pod_name(ordinal)}"
        )

    def _mounts(self, ordinal: int, container: dict[str, Any]) -> list[str]:
        """Returns SOURCE:TARGET[:ro] for each volume mount and for the files that Kubernetes adds to every pod."""
        claim = self._claim_dir(ordinal)
        if not claim.exists():
            claim.mkdir()
            os.chown(claim, 0, self.spec["securityContext"]["fsGroup"])
            claim.chmod(0o2775)
        sources = {item["name"]: self._volume_source(ordinal, item) for item in self.spec["volumes"]}
        sources[self._stateful_set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]] = claim
        mounts = [
            f"{sources[item['name']]}:{item['mountPath']}{':ro' if item.get('readOnly') else ''}"
            for item in container["volumeMounts"]
        ]
        return [*mounts, f"{self.network.hosts}:/etc/hosts:ro", f"{self._api.account_dir}:{SERVICE_ACCOUNT_DIR}:ro"]

    def _volume_source(self, ordinal: int, volume: dict[str, Any]) -> Path:
        if "projected" in volume:
            return self._write_projected_volume(volume["name"], volume["projected"])
        assert "emptyDir" in volume, volume
        empty = self.directory / f"{volume['name']}-{self.pod_name(ordinal)}"
        shutil.rmtree(empty, ignore_errors=True)
        empty.mkdir()
        empty.chmod(0o777)
        return empty

    def _write_projected_volume(self, name: str, volume: dict[str, Any]) -> Path:
        """Creates the directory `name` with the files of a projected volume, readable only by the pod's group."""
        directory = self.directory / name
        directory.mkdir(exist_ok=True)
        group = self.spec["securityContext"]["fsGroup"]
        for source in volume["sources"]:
            if "configMap" in source:
                files = find_object(self.objects, "ConfigMap", source["configMap"]["name"])["data"]
            else:
                secret = source["secret"]
                files = {item["path"]: self._secrets[secret["name"]][item["key"]] for item in secret["items"]}
            for file, text in files.items():
                path = directory / file
                if not path.exists():
                    path.write_text(text)
                    os.chown(path, 0, group)
                    path.chmod(volume["defaultMode"])
        return directory
