"""The example with two HAProxys: the agents are containers with the command of the manifests, HAProxy is the host's."""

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
    """A client that one HAProxy has sent to a server is sent to the same server by the other."""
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
        # Each HAProxy gives its first client to `blue`. So the second client of `here`, which gets `green`, tells them
        # apart.
        assert (_ask(here, OTHER_CLIENT), _ask(here, GATEWAY)) == ("blue", "green")
        until(lambda: _has_entry(pods.directory / f"{NAMES[1]}.sock", GATEWAY), "the other has learnt the client")
        assert _ask(there, GATEWAY) == "green", "it would have been `blue` without the other's table"
        print("two HAProxys share a table: both send a client to the same server", flush=True)
    finally:
        for process in balancers:
            process.terminate()
            process.wait()
        for name in NAMES:
            subprocess.run([*PODMAN, "rm", "--force", "--volumes", pods.label(name)], capture_output=True, check=False)


def _has_entry(control: Path, client: str) -> bool:
    """Whether this HAProxy has been taught the client."""
    with socket.socket(socket.AF_UNIX) as asking, suppress(OSError):  # it may still be starting
        asking.connect(str(control))
        asking.sendall(b"show table app\n")
        return f"key={client} " in asking.makefile().read()
    return False


def _ask(address: str, client: str) -> str:
    """The server that answers a client with this address."""
    transport = httpx.HTTPTransport(local_address=client, retries=7)  # for half a minute: HAProxy may still be starting
    with httpx.Client(transport=transport, timeout=WAIT_S) as asking:
        return asking.get(f"http://{address}:8080/").text
