"""Tests the example with two HAProxys. The agents run in containers with the command from the manifests, and HAProxy
runs from the host."""

import os
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import httpx

from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import GATEWAY, OTHER_CLIENT, run_command
from tests.e2e.containers.pods import PODMAN, FakeStatefulSet, build_manifests, find_object

BALANCER_NAMES: Final = ("haproxy-a", "haproxy-b")
WAIT_S: Final = 60.0


def check_shared_table(pods: FakeStatefulSet) -> None:
    """Checks that both HAProxys route a client to the server that the first one chose."""
    objects = build_manifests("haproxy")
    network, config = pods.network, pods.directory / "haproxy.cfg"
    config.write_text(find_object(objects, "ConfigMap", "haproxy")["data"]["haproxy.cfg"])
    pod = find_object(objects, "Deployment", "haproxy")["spec"]["template"]["spec"]
    agent = pod["initContainers"][0]
    (run_path,) = (mount["mountPath"] for mount in agent["volumeMounts"])
    network.names["rocinante-clients.rocinante.svc"] = network.addresses[pods.host_name(0)]
    balancers: list[subprocess.Popen[bytes]] = []
    try:
        for name in BALANCER_NAMES:
            namespace = network.attach(name)
            options = ["--read-only", f"--mount=type=tmpfs,destination={run_path},tmpfs-mode=1777"]
            options += [f"--volume={network.hosts}:/etc/hosts:ro"]
            pods.run_container(name, namespace, agent, options)
            run_command(*PODMAN, "exec", pods.container_name(name), *agent["lifecycle"]["postStart"]["exec"]["command"])
            extra_config = pods.directory / f"{name}.cfg"
            extra_config.write_text(f"global\n    stats socket {extra_config.with_suffix('.sock')}\n")
            with (pods.directory / f"{name}.log").open("wb") as log:
                balancers.append(
                    subprocess.Popen(
                        ["nsenter", f"--net={namespace}", "haproxy", "-db", "-f", str(config), "-f", str(extra_config)],
                        env={**os.environ, "HOSTNAME": name},
                        stdout=log,
                        stderr=subprocess.STDOUT,
                    )
                )
        first, second = (network.addresses[name] for name in BALANCER_NAMES)
        # Each HAProxy routes its first client to `blue`. The second client of the first HAProxy gets `green`, so it
        # shows whether the table is shared.
        assert (_request_server_name(first, OTHER_CLIENT), _request_server_name(first, GATEWAY)) == ("blue", "green")
        wait_until(
            lambda: _has_entry(pods.directory / f"{BALANCER_NAMES[1]}.sock", GATEWAY),
            "the second HAProxy has the client's entry",
        )
        assert _request_server_name(second, GATEWAY) == "green", "the second HAProxy ignored the shared entry"
        print("two HAProxys share a table: both send a client to the same server", flush=True)
    finally:
        for process in balancers:
            process.terminate()
            process.wait()
        for name in BALANCER_NAMES:
            subprocess.run(
                [*PODMAN, "rm", "--force", "--volumes", pods.container_name(name)], capture_output=True, check=False
            )


def _has_entry(control: Path, client: str) -> bool:
    """Returns whether the stick table of the HAProxy at `control` has an entry for `client`."""
    with socket.socket(socket.AF_UNIX) as sock, suppress(OSError):  # HAProxy may still be starting.
        sock.connect(str(control))
        sock.sendall(b"show table app\n")
        return f"key=::ffff:{client} " in sock.makefile().read()
    return False


def _request_server_name(address: str, client: str) -> str:
    """Sends an HTTP request from the address `client` and returns the name of the server that responds."""
    transport = httpx.HTTPTransport(local_address=client, retries=7)  # Retry for 30 s while HAProxy starts.
    with httpx.Client(transport=transport, timeout=WAIT_S) as http:
        return http.get(f"http://{address}:8080/").text
