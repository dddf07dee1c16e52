"""Container scenario for the published manifests: bootstraps a cluster, restores a backup and shares a table between
two HAProxys.

The StatefulSet lifecycle is tested by tests/unit/kubernetes and `make kubernetes`. `__main__` runs this module inside
the pod network, with an /etc/hosts that resolves the pod names."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rocinante.client import Client, RestClient
from rocinante.net.ca import make_authority, make_certificate
from tests.e2e.containers.balancers import share_a_table
from tests.e2e.containers.network import GATEWAY, Network
from tests.e2e.containers.pods import Pods, find, manifests
from tests.unit.kubernetes.fake_api import Api


def main() -> int:
    hub, directory, overlay = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
    network = Network(hub, directory / "hosts")
    subprocess.run(["mount", "--bind", str(network.hosts), "/etc/hosts"], check=True)
    objects = manifests(overlay)
    named = find(objects, "StatefulSet", "rocinante")["metadata"]
    with ExitStack() as stack:
        api = stack.enter_context(
            Api(directory / "api", named["name"], replicas=3, address=GATEWAY, namespace=named["namespace"])
        )
        made = secrets_of(directory, named["namespace"]) if overlay == "secured" else {}
        pods = Pods(objects, network, api, directory, made)
        stack.callback(network.close)
        stack.callback(pods.close)
        if made:
            os.environ["ROCINANTE_CACERT"] = str(directory / "certificates" / "authority.crt")
            os.environ["ROCINANTE_TOKEN"] = made["rocinante-tokens"]["tokens"].strip()
        endpoints = [f"{pods.host(ordinal)}:35001" for ordinal in range(3)]

        def connect() -> Client:
            return Client(endpoints, timeout_s=30)

        with step("three pods bootstrap a cluster"):
            pods.scale(3)
            pods.wait_ready()
            pods.wait(lambda: "begun" in api.record, "the ConfigMap records the bootstrap")
        with step("a 1.3 MB value is written over REST, which spools it to a file"):
            scheme = "https" if made else "http"
            with RestClient([f"{scheme}://{pods.host(ordinal)}:8001" for ordinal in range(3)], timeout_s=30) as rest:
                rest.kv.put("large", bytes(1_300_000))
        restore(pods, connect)
        share_a_table(pods)
    return 0


def secrets_of(directory: Path, namespace: str) -> dict[str, dict[str, str]]:
    """Creates the Secrets described in docs/kubernetes.md: one certificate for all pods, and a token."""
    authority = make_authority(directory / "certificates", "pods")
    names = [f"*.rocinante.{namespace}.svc", f"rocinante-clients.{namespace}.svc"]
    certificate = make_certificate(authority.parent, "node", names)
    return {
        "rocinante-tls": {
            "ca.crt": authority.read_text(),
            "tls.crt": certificate.read_text(),
            "tls.key": certificate.with_suffix(".key").read_text(),
        },
        "rocinante-tokens": {"tokens": f"{secrets.token_urlsafe(32)}\n"},
    }


def restore(pods: Pods, connect: Callable[[], Client]) -> None:
    """Restores a backup by following the steps in docs/kubernetes.md, and checks the result."""
    cluster, backup = pods.objects, "state.snap"
    with step("a backup is restored"):
        pods.execute(0, "rocinante", "--timeout", "60s", "snapshot", "save", f"/var/lib/rocinante/{backup}")
        with connect() as client:
            client.kv.put("after the backup", "v")
        pods.scale(0)
        pods.apply(manifests("restore"))
        pods.scale(3)
        command = ["rocinante", "snapshot", "restore", f"/var/lib/rocinante/{backup}", "--lineage", "again", "--force"]
        for ordinal in range(3):
            pods.copy(backup, to=ordinal, of=0)
            pods.execute(ordinal, *command, "--config", "/etc/rocinante/rocinante.yaml", "--name", pods.pod(ordinal))
        pods.scale(0)
        pods.apply(cluster)
        pods.scale(3)
        pods.wait_ready()
        with connect() as client:
            assert client.kv.get("large") is not None
            assert client.kv.get("after the backup") is None


@contextmanager
def step(what: str) -> Iterator[None]:
    began_s = time.monotonic()
    print(f"{what} …", end=" ", flush=True)
    yield
    print(f"{time.monotonic() - began_s:.0f} s", flush=True)


if __name__ == "__main__":
    raise SystemExit(main())
