"""Container scenario for the published manifests: bootstraps a cluster, restores a backup and shares a table between
two HAProxys.

The StatefulSet lifecycle is tested by tests/unit/kubernetes and `make kubernetes`. `__main__` runs this module inside
the pod network, with an /etc/hosts that resolves the pod names."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rocinante.client import Client, RestClient
from rocinante.net.secret import create_secret
from tests.e2e.containers.balancers import check_shared_table
from tests.e2e.containers.network import GATEWAY, PodNetwork
from tests.e2e.containers.pods import FakeStatefulSet, build_manifests, find_object
from tests.e2e.containers.standalone import check_standalone_node
from tests.unit.kubernetes.fake_api import FakeKubernetesApi


def main() -> int:
    hub, directory = sys.argv[1], Path(sys.argv[2])
    network = PodNetwork(hub, directory / "hosts")
    subprocess.run(["mount", "--bind", str(network.hosts), "/etc/hosts"], check=True)
    objects = build_manifests("base")
    metadata = find_object(objects, "StatefulSet", "rocinante")["metadata"]
    with ExitStack() as stack:
        api = stack.enter_context(
            FakeKubernetesApi(
                directory / "api", metadata["name"], replicas=3, address=GATEWAY, namespace=metadata["namespace"]
            )
        )
        secret_data = {"rocinante": {"rocinante.secret": create_secret()}}
        pods = FakeStatefulSet(objects, network, api, directory, secret_data)
        stack.callback(network.close)
        stack.callback(pods.close)
        endpoints = [f"{pods.host_name(ordinal)}:35001" for ordinal in range(3)]

        def connect() -> Client:
            return Client(endpoints, timeout_s=30)

        with timed_step("three pods bootstrap a cluster"):
            pods.scale(3)
            pods.wait_ready()
            pods.wait(lambda: "begun" in api.config_map_data, "the ConfigMap records the bootstrap")
        os.environ["ROCINANTE_TOKEN"] = pods.execute(0, "rocinante", "secret", "token").strip()
        secret_data["rocinante-haproxy"] = {"token": add_agent_caller(pods)}
        urls = [f"https://{pods.host_name(ordinal)}:8001" for ordinal in range(3)]
        with (
            timed_step("a 1.3 MB value is written over REST, which spools it to a file"),
            RestClient(urls, timeout_s=30) as rest,
        ):
            rest.kv.put("large", bytes(1_300_000))
        check_restore(pods, connect)
        check_shared_table(pods)
    with timed_step("a node runs without Kubernetes"):
        check_standalone_node(directory)
    return 0


def add_agent_caller(pods: FakeStatefulSet) -> str:
    """Returns a token with the manual's permission for the agent. The nodes accept it after their next start."""
    entry = pods.execute(0, "rocinante", "access", "token", "haproxy", "--may", "sticks: write", "--save", "/tmp/token")
    find_object(pods.objects, "ConfigMap", "rocinante-config")["data"]["access.yaml"] = entry
    return pods.execute(0, "cat", "/tmp/token").strip()


def check_restore(pods: FakeStatefulSet, connect: Callable[[], Client]) -> None:
    """Restores a backup by following the steps in docs/kubernetes.md, and checks the result."""
    cluster, backup = pods.objects, "state.snap"
    with timed_step("a backup is restored"):
        pods.execute(0, "rocinante", "--timeout", "60s", "snapshot", "save", f"/var/lib/rocinante/{backup}")
        with connect() as client:
            client.kv.put("after the backup", "v")
        pods.scale(0)
        pods.apply(build_manifests("restore"))
        pods.scale(3)
        command = ["rocinante", "snapshot", "restore", f"/var/lib/rocinante/{backup}", "--lineage", "again", "--force"]
        for ordinal in range(3):
            pods.copy(backup, target=ordinal, source=0)
            pods.execute(
                ordinal, *command, "--config", "/etc/rocinante/rocinante.yaml", "--name", pods.pod_name(ordinal)
            )
        pods.scale(0)
        pods.apply(cluster)
        pods.scale(3)
        pods.wait_ready()
        with connect() as client:
            assert client.kv.get("large") is not None
            assert client.kv.get("after the backup") is None


@contextmanager
def timed_step(description: str) -> Iterator[None]:
    started_s = time.monotonic()
    print(f"{description} …", end=" ", flush=True)
    yield
    print(f"{time.monotonic() - started_s:.0f} s", flush=True)


if __name__ == "__main__":
    raise SystemExit(main())
