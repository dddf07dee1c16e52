"""Runs the deployment script of the previous release's manual, with that release's files for HAProxy and nginx."""

import json
import os
import re
import subprocess
import sys
from contextlib import chdir
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
import pytest

from rocinante.client import Client
from tests.compatibility.released import PREVIOUS_RELEASE, export_release, extract_release
from tests.integration.agents.affinity import generated, harness
from tests.integration.agents.affinity.harness import Site, load_recipe, send, web_service
from tests.support.cluster import Cluster
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("nginx", "haproxy"), pytest.mark.timeout(400)]


@pytest.fixture
def release(tmp_path, monkeypatch):
    """Makes the harness use the manual and the generator of the previous release, and returns its source."""
    export_release(PREVIOUS_RELEASE, tmp_path, "docs/examples")
    monkeypatch.setattr(harness, "read_example", lambda name: (tmp_path / "docs/examples" / name).read_text())
    monkeypatch.setattr(generated, "generate", partial(generated.generate_with_release, PREVIOUS_RELEASE))
    return extract_release(PREVIOUS_RELEASE)


def start_released_haproxy(site, agent, peer_port, services):
    (file := site.allocate()[0] / "services.yaml").write_text(json.dumps({"services": services}))
    text = generated.generate_with_release(PREVIOUS_RELEASE, file, "haproxy").replace(":35012", ":25012")
    with mock.patch.object(harness, "render_backends", return_value=text):
        return site.start_haproxy(agent, peer_port, services)


def has_connections(pid, ports):
    processes = psutil.Process(pid), *psutil.Process(pid).children()
    return any(item.raddr and item.raddr.port in ports for each in processes for item in each.net_connections())


def test_deployment_ends_after_an_upgrade_and_the_replacement_of_proxy_hosts(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("nodes"), 1) as cluster, Site(tmp_path_factory.mktemp("site")) as site:
        cluster.start()
        cluster.wait_leader()
        client = site.enter_context(Client(cluster.endpoints()))
        apps = site.start_apps(3)
        services = web_service(apps, cookie="route", issued=True, ttl="5s")

        def add_hosts():
            agent = site.start_agent(client.endpoints, services, is_managed=True)
            checks, peer_port = site.start_haproxy_agent(client.endpoints)
            haproxy = start_released_haproxy(site, checks, peer_port, services)
            return generated.start_generated(site, "nginx", agent), agent, haproxy, checks

        with chdir(release):
            nginx, agent, haproxy, checks = add_hosts()
        wait_until(lambda: [item.balancers for item in client.backends.list()] == [2])
        first = send(nginx.port).headers
        cookie = {"Cookie": first["Set-Cookie"].partition(";")[0]}
        for process in agent, checks:  # they crash, and return as this release
            process.kill()
            process.start()
        new_nginx, *_ = add_hosts()
        for proxy in nginx, new_nginx:
            assert send(proxy.port, "/", cookie).headers["X-Served-By"] == first["X-Served-By"]
        wait_until(lambda: client.backends.list()[0].balancers == 4, poll_s=0.5)

        # The hosts share a kernel, so the retired agent would take the other proxy's idle connections for its own.
        wait_until(lambda: not has_connections(new_nginx.process.pid, {app.port for app in apps}), poll_s=0.2)
        nginx.kill()
        haproxy.stop()
        for process in agent, checks:
            process.process.terminate()

        script = load_recipe("services/deploy.sh", backend_ports=[app.port for app in apps])
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"ROCINANTE_CLUSTER": cluster.endpoint(1), "PATH": path}
        command = ["timeout", "180", "sh", "-c", f"restart_app() {{ :; }}\n{script}"]
        output = subprocess.check_output(command, env=environment, text=True)
        assert re.findall(r"(\S+) is draining in web, and safe to stop", output) == [app.address for app in apps]
        assert send(new_nginx.port).status == 200
