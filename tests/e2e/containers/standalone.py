"""Runs the manual's commands for a node in a container without Kubernetes."""

import os
import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

import httpx
import yaml

from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import GATEWAY, run_command
from tests.e2e.containers.pods import PODMAN, READY_TIMEOUT_S
from tests.support.doc_examples import read_commands


def check_standalone_node(directory: Path) -> None:
    name = f"node{os.getpid()}"  # for the container, the volume and the secret, which all of podman's users share
    node = {"name": name, "address": GATEWAY, "port": 7400, "rest": 7401}
    config = {"artifact": {"cluster": {"name": "shop", "controllers": [node]}}}
    (directory / "rocinante.yaml").write_text(yaml.safe_dump(config))
    titles = ("create the secret with the image", "start a node")
    script = "".join(read_commands(title, "kubernetes.md") for title in titles)
    for old, new in {
        "podman run": f"{' '.join(PODMAN)} run --ulimit=nofile=4096:4096 --ulimit=nproc=4096:4096",
        "node1": name,
        "create rocinante ": f"create {name} ",
        "--secret rocinante": f"--secret {name}",
    }.items():
        script = script.replace(old, new)

    def run_cli(*arguments: str) -> str:
        return run_command(*PODMAN, "exec", name, "rocinante", *arguments).strip()

    try:
        subprocess.run(["bash", "-ec", script], cwd=directory, stdout=subprocess.DEVNULL, check=True)
        context = ssl.create_default_context(cadata=run_cli("secret", "ca"))
        with httpx.Client(base_url=f"https://{GATEWAY}:7401", verify=context, trust_env=False) as client:

            def is_ready() -> bool:
                with suppress(httpx.TransportError):
                    return client.get("/readyz").is_success
                return False

            wait_until(is_ready, "the node is ready", timeout_s=READY_TIMEOUT_S)
            assert client.get("/v1/snapshot").status_code == 401
            headers = {"Authorization": f"Bearer {run_cli('secret', 'token')}"}
            assert client.get("/v1/snapshot", headers=headers).is_success
    finally:
        for command in (("rm", "--force", "--volumes"), ("volume", "rm"), ("secret", "rm")):
            subprocess.run([*PODMAN, *command, name], capture_output=True, check=False)
