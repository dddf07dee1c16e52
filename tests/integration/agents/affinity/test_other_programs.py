"""Tests that only the proxy's users delay a drain, or count as load."""

import os
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import psutil
import pytest

from tests.integration.agents.affinity.drains import TTL_S, drain, get_backend, pass_ttls, wait_connections
from tests.integration.agents.affinity.harness import route, send, web_service
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

SCRAPER = """
import encodings.idna, os, pathlib, socket, sys
port, owner = sys.argv[1:]
os.setuid(int(owner)) if owner.isdigit() else pathlib.Path(owner, "cgroup.procs").write_text("0")
connection = socket.create_connection(("127.0.0.1", int(port)))
print(flush=True)
sys.stdin.read()
"""


def start_scraper(app, owner):
    scraper = subprocess.Popen(
        [sys.executable, "-c", SCRAPER, str(app.port), owner], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert scraper.stdout.readline()
    return scraper


def create_cgroup(site):
    mounts = [item.mountpoint for item in psutil.disk_partitions(all=True) if item.fstype == "cgroup2"]
    if not (mounts and os.access(mounts[0], os.W_OK)):
        pytest.skip("requires a writable cgroup2 hierarchy")
    (cgroup := Path(mounts[0], f"rocinante-test-{os.getpid()}")).mkdir()
    site.callback(cgroup.rmdir)
    return str(cgroup)


@pytest.mark.root
@pytest.mark.parametrize("kind", ["user", "cgroup"])
def test_scraper_counts_only_in_doubt_and_is_then_named(site, own_client, kind):
    owner, name = ("54321", "UID 54321") if kind == "user" else (create_cgroup(site), "root")
    app, _ = apps = site.start_apps(2)
    with start_scraper(app, owner):
        agent = site.start_agent(own_client.endpoints, web_service(apps), is_managed=True)
        route(agent, ["ann"])
        drain(own_client, "web", app.address)
        wait_connections(own_client, "web", app.address, 1)
        remaining = get_backend(own_client, "web", app.address).remaining
        assert [item.owners for item in remaining if item.connections] == [name]
    with start_scraper(app, owner):
        wait_connections(own_client, "web", app.address, 0)
        agent.stop()
        agent.start()
        with socket.create_connection(("127.0.0.1", app.port)):
            wait_connections(own_client, "web", app.address, 1)
        wait_connections(own_client, "web", app.address, 0)
        agent.call("assign", "ann")  # possibly on behalf of the other program
        wait_connections(own_client, "web", app.address, 1)


@pytest.mark.exclusive
def test_sessions_that_one_connection_holds_are_no_load(site, client):
    app, _, _ = apps = site.start_apps(3)
    agent = site.start_agent(client.endpoints, web_service(apps, learned=True, ttl=f"{TTL_S}s"))
    with socket.create_connection(("127.0.0.1", app.port)) as websocket:
        for number in range(77):
            assert agent.call("learn", f"user{number}", app.address).status == 200
            websocket.send(b"x")
        pass_ttls(client, 4)
        wait_until(lambda: get_backend(client, "web", app.address).sessions == 77)
        responses = (send(agent.port, "/route/web", {"X-Forwarded-For": f"192.0.2.{number}"}) for number in range(90))
        assert Counter(item.headers["X-Affinity-Backend"] for item in responses)[app.address] >= 20
