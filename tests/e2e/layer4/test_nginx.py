"""Serves the services of docs/tcp-udp.md with nginx. A connection ends with its proxy, but the client keeps its
backend."""

import shlex
from pathlib import Path

import pytest

from tests.e2e.layer4.example_services import ExampleServices
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.sites import Gateway
from tests.integration.agents.affinity.generated import PATIENT_S, generate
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
SERVICES_PATH = "/etc/rocinante/services.yaml"


def test_clients_keep_backend_when_datacenter_is_lost(tmp_path_factory: pytest.TempPathFactory) -> None:
    with PairLab(tmp_path_factory.mktemp("lab"), datacenters=2) as lab:
        example = ExampleServices(lab)
        first, second = start_proxy(example, 1), start_proxy(example, 2)
        first.start_keepalived(110, is_tracking=False)
        example.wait_for("the agents are ready", lambda: first.is_ready and second.is_ready)
        example.wait_for_backends()
        lab.wait_for_active(first)
        example.clients.join(8)

        # After these changes, a hash would send the clients of one backend elsewhere, and some of the others too.
        example.add_backend("198.51.100.23")
        drained = example.backends[0].address
        example.node.set_backend_state(drained, "draining")
        example.wait_for_status([drained], state="draining")
        assert {name[:4] for name in example.clients.list_clients_of(drained)} == {"mqtt", "turn"}
        assert set(example.clients.join(6).values()) == {backend.address for backend in example.backends[1:]}
        assert example.clients.read_errors() == {}

        before, backends = example.clients.read(), example.clients.read_backends()
        example.wait_for("dc2 has all sessions", lambda: count_sessions(example) == len(backends))
        second.start_keepalived(100, is_tracking=False)  # only now, because it would take over if the first one stalls
        lab.lose_dc1()
        example.clients.wait_for_new_sessions(before, backends)
        assert {name: set(state.backends) for name, state in example.clients.read().items()} == {
            name: {backend} for name, backend in backends.items()
        }


def start_proxy(example: ExampleServices, number: int) -> Gateway:
    """Starts the affinity agent, and nginx with two workers."""
    proxy = example.add_balancer(number)
    proxy.host.run("nft", "flush", "ruleset")
    host, directory = proxy.host, proxy.directory
    command = ["-m", "rocinante", "-c", proxy.node.endpoint, "agent", "affinity", "--timeout=20", "--wait=60"]
    command += [f"--services={proxy.services_file}", f"--control={proxy.control}", f"--listen={directory}/http"]
    host.start_python(*command, log=directory / "agent.log")
    sockets = f"--agent={directory}/http", f"--relay={directory}/relay"
    for line in read_commands("on each proxy", "tcp-udp-proxies.md").splitlines():
        words = shlex.split(line.replace(SERVICES_PATH, str(proxy.services_file)).replace("/etc/nginx", str(directory)))
        if words[0] == "rocinante":
            assert words[1:3] == ["proxy", "config"]
            Path(words[-1]).write_text(generate(proxy.services_file, *words[3:-2], *sockets, wait_s=PATIENT_S))
        else:
            host.run(*words)
    modules = "".join(f"load_module {NGINX_MODULES}/ngx_{name}_module.so;\n" for name in ("stream", "stream_js"))
    main = f"user root; daemon off; worker_processes 2; pid {directory}/nginx.pid; error_log stderr warn; events {{}}\n"
    config = directory / "nginx.conf"
    stream = read_example("nginx/stream.conf")
    config.write_text(modules + main + stream.replace("/etc/nginx", str(directory)))
    host.start("nginx", "-p", str(directory), "-e", "stderr", "-c", str(config), log=directory / "nginx.log")
    return proxy


def count_sessions(example: ExampleServices) -> int:
    return sum(backend["sessions"] or 0 for service in example.node.read_services() for backend in service["backends"])
