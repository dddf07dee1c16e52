"""Tests the example with two HAProxys. The agents run in containers with the command from the manifests, and HAProxy
runs from the host."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import httpx

from rocinante.tools.bench.worker_pool import until
from tests.e2e.containers.network import GATEWAY, OTHER_CLIENT, run
from tests.e2e.containers.pods import PODMAN, Pods, find, manifests

NAMES: Final = ("haproxy-a", "haproxy-b")
WAIT_S: Final = 60.0


def share_a_table(pods: Pods) -> None:
    """Checks that both HAProxys route a client to the server that the first one chose."""
    objects = manifests("haproxy")
    network, config = pods.network, pods.directory / "haproxy.cfg"
    config.write_text(find(objects, "ConfigMap", "haproxy")["data"]["haproxy.cfg"])
    pod = find(objects, "Deployment", "haproxy")["spec"]["template"]["spec"]
    agent = pod["initContainers"][0]
    (secrets,) = (pods.projected("secrets", each["projected"]) for each in pod["volumes"] if "projected" in each)
    run_at, secrets_at = (mount["mountPath"] for mount in agent["volumeMounts"])
    network.names["rocinante-clients.rocinante.svc"] = network.addresses[pods.host(0)]
    balancers: list[subprocess.Popen[bytes]] = []
    try:
        for name in NAMES:
            namespace = network.join(name)
            options = ["--read-only", f"--mount=type=tmpfs,destination={run_at},tmpfs-mode=1777"]
            options += [f"--volume={network.hosts}:/etc/hosts:ro", f"--volume={secrets}:{secrets_at}:ro"]
            pods.run(name, namespace, agent, options)
            run(*PODMAN, "exec", pods.label(name), *agent["lifecycle"]["postStart"]["exec"]["command"])
            more = pods.directory / f"{name}.cfg"
            more.write_text(f"global\n    stats socket {more.with_suffix('.sock')}\n")
            with (pods.directory / f"{name}.log").open("wb") as log:
                balancers.append(
                    subprocess.Popen(
                        ["nsenter", f"--net={namespace}", "haproxy", "-db", "-f", str(config), "-f", str(more)],
                        env={**os.environ, "HOSTNAME": name},
                        stdout=log,
                        stderr=subprocess.STDOUT,
                    )
                )
        here, there = (network.addresses[name] for name in NAMES)
        # Each HAProxy routes its first client to `blue`. The second client of the first HAProxy gets `green`, so it
        # shows whether the table is shared.
        assert (_ask(here, OTHER_CLIENT), _ask(here, GATEWAY)) == ("blue", "green")
        until(lambda: _has_entry(pods.directory / f"{NAMES[1]}.sock", GATEWAY), "the second HAProxy has the client's entry")
        assert _ask(there, GATEWAY) == "green", "the second HAProxy ignored the shared entry"
        print("two HAProxys share a table: both send a client to the same server", flush=True)
    finally:
        for process in balancers:
            process.terminate()
            process.wait()
        for name in NAMES:
            subprocess.run([*PODMAN, "rm", "--force", "--volumes", pods.label(name)], capture_output=True, check=False)


def _has_entry(control: Path, client: str) -> bool:
    """Returns whether the stick table of the HAProxy at `control` has an entry for `client`."""
    with socket.socket(socket.AF_UNIX) as asking, suppress(OSError):  # HAProxy may still be starting.
        asking.connect(str(control))
        asking.sendall(b"show table app\n")
        return f"key={client} " in asking.makefile().read()
    return False


def _ask(address: str, client: str) -> str:
    """Sends an HTTP request from the address `client` and returns the name of the server that responds."""
    transport = httpx.HTTPTransport(local_address=client, retries=7)  # Retry for 30 s while HAProxy starts.
    with httpx.Client(transport=transport, timeout=WAIT_S) as asking:
        return asking.get(f"http://{address}:8080/").text
