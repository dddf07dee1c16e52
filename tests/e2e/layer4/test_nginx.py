"""Serves the services of docs/tcp-udp.md with nginx. A connection ends with its proxy, but the client keeps its
backend."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from rocinante.tools.netns.gateway import LabGateway
from rocinante.tools.netns.topology import is_agent_ready
from tests.e2e.layer4.lab import SERVICES_PATH, ServiceLab
from tests.integration.agents.affinity.generated import generate
from tests.integration.agents.affinity.harness import NGINX_MODULES
from tests.support.doc_examples import read_commands, read_example
from tests.support.tools import requires

pytestmark = [
    pytest.mark.root,
    requires(
        "ip",
        "nft",
        "keepalived",
        "curl",
        "mosquitto",
        "turnserver",
        "nginx",
        f"{NGINX_MODULES}/ngx_stream_js_module.so",
    ),
]


def test_clients_keep_backend_when_datacenter_is_lost(tmp_path: Path) -> None:
    with ServiceLab(tmp_path) as lab:
        first, second = start_proxy(lab, 1), start_proxy(lab, 2)
        first.start_keepalived()
        lab.wait_for("the agents are ready", lambda: is_agent_ready(first) and is_agent_ready(second))
        lab.wait_for_backends()
        lab.wait_for_active(first)
        lab.clients.join(8)

        # After these changes, a hash would send the clients of one backend elsewhere, and some of the others too.
        lab.add_backend("10.2.0.23")
        drained = lab.backends[0].address
        lab.set_backend_state("dc2", drained, "draining")
        lab.wait_for_status([drained], state="draining")
        assert {name[:4] for name in lab.clients.list_clients_of(drained)} == {"mqtt", "turn"}
        assert set(lab.clients.join(6).values()) == {backend.address for backend in lab.backends[1:]}
        assert lab.clients.read_errors() == {}

        before, backends = lab.clients.read(), lab.clients.read_backends()
        lab.wait_for("dc2 has all sessions", lambda: count_sessions(lab) == len(backends))
        second.start_keepalived()  # only now, because it takes the address if the first one stalls for 0.4 s
        lab.lose_dc1()
        lab.clients.wait_for_new_sessions(before, backends)
        assert {name: set(state.backends) for name, state in lab.clients.read().items()} == {
            name: {backend} for name, backend in backends.items()
        }


def start_proxy(lab: ServiceLab, number: int) -> LabGateway:
    """Starts the affinity agent, and nginx with two workers."""
    proxy = lab.add_balancer_host(number)
    host, directory = proxy.host, proxy.directory
    command = ["-m", "rocinante", "-c", lab.endpoint(f"dc{number}"), "agent", "affinity", "--timeout=20", "--wait=60"]
    command += [f"--services={lab.services_file}", f"--control={proxy.control_socket}"]
    host.start_python(*command, log=directory / "agent.log")
    for line in read_commands("on each proxy", "tcp-udp-proxies.md").splitlines():
        words = shlex.split(line.replace(SERVICES_PATH, str(lab.services_file)).replace("/etc/nginx", str(directory)))
        if words[0] == "rocinante":
            assert words[1:3] == ["proxy", "config"]  # it implies these options, but has no timeout
            implied = ("--fallback", "--no-guess") if "stream" in words else ()
            Path(words[-1]).write_text(generate(lab.services_file, *words[3:-2], *implied, "--agent-timeout=60"))
        else:
            host.run(*words)
    modules = "".join(f"load_module {NGINX_MODULES}/ngx_{name}_module.so;\n" for name in ("stream", "stream_js"))
    main = f"user root; daemon off; worker_processes 2; pid {directory}/nginx.pid; error_log stderr warn; events {{}}\n"
    config = directory / "nginx.conf"
    stream = read_example("nginx/stream.conf")
    config.write_text(modules + main + stream.replace("/etc/nginx", str(directory)))
    host.start("nginx", "-p", str(directory), "-e", "stderr", "-c", str(config), log=directory / "nginx.log")
    return proxy


def count_sessions(lab: ServiceLab) -> int:
    return sum(backend["sessions"] or 0 for service in lab.read_services("dc2") for backend in service["backends"])
