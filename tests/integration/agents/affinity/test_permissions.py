"""Tests the manual's narrow permissions with real agents, HAProxy, a Python balancer and the deployment script."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import yaml

from rocinante.agents.control_client import send_control_request
from rocinante.backends.records import parse_backend_address
from rocinante.client import Client
from rocinante.errors import PermissionDenied
from rocinante.flows import FlowRecord, service_address, session_flow
from rocinante.flows.session import listing_flow
from rocinante.net.tokens import TOKEN_ENV_VAR, bearer_header
from rocinante.server.auth.policy import hash_token
from tests.integration.agents.affinity.drains import find_backend
from tests.integration.agents.affinity.harness import load_recipe, run_agent, send, web_service
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = pytest.mark.slow
CALLERS = {
    "operator": ["admin"],
    "proxy": ["sessions: write web", "sessions: write api"],
    "haproxy": ["sticks: write"],
    "reader": ["sessions: read web", "sticks: read"],
    "pipeline": ["backends: write web"],
}


def get_token(name):
    return f"token-of-the-{name}"


def write_access_file(cluster, callers):
    entries = [{"name": name, "token": hash_token(get_token(name)), "may": may} for name, may in callers.items()]
    (cluster.directory / "access.yaml").write_text(yaml.safe_dump({"callers": entries}))


def grant(cluster, **changes):
    write_access_file(cluster, CALLERS | changes)
    os.kill(cluster.pid(1), signal.SIGHUP)


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path / "nodes", 1, auth={"accessFile": str(tmp_path / "nodes/access.yaml")}) as cluster:
        write_access_file(cluster, CALLERS)
        cluster.nodes[1].headers = bearer_header(get_token("operator"))
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def connect(cluster, site, monkeypatch):
    """Returns a function that creates a caller's client, and gives its token to the processes that start next."""

    def connect(name):
        monkeypatch.setenv(TOKEN_ENV_VAR, get_token(name))
        return site.enter_context(Client(cluster.endpoints(), timeout_s=TIMEOUT_S))

    return connect


def wait_problem(agent, text):
    """Waits until an agent is not ready because of `text`, or is ready if that is empty."""

    def read_status():
        return send_control_request(agent.directory / "control", "GET", "/status", TIMEOUT_S)[1]

    def has_problem():
        status = read_status()
        return status["ready"] == (not text) and text in status["why"]

    wait_until(has_problem, lambda: str(read_status()), poll_s=0.1)


@requires("haproxy")
def test_balancers_and_pipeline_work_with_narrow_permissions(cluster, site, connect):
    apps = site.start_apps(3)
    addresses = [app.address for app in apps]
    operator = connect("operator")

    connect("haproxy")
    haproxy_agent, peer_port = site.start_haproxy_agent(cluster.endpoints())
    site.start_haproxy(haproxy_agent, peer_port, web_service(apps, cookie="route", issued=True, ttl="2s"))
    client = connect("proxy")
    services = web_service(apps, ttl="2s") | {
        name: {"cookie": "sid", "backends": addresses, "mirror": False, "failover": True} for name in ("api", "blog")
    }
    agent = site.start_agent(cluster.endpoints(), services, "--wait=1")
    wait_problem(haproxy_agent, "needs the permission `sessions: write web`")
    wait_problem(agent, "blog: a balancer needs the permission `sessions: write blog`")
    wait_until(lambda: "sessions: write web" in haproxy_agent.process.log.read_text(), poll_s=0.1)
    wait_until(lambda: "sessions: write blog" in str(operator.cluster.agents()), poll_s=0.2)

    grant(cluster, haproxy=["sticks: write", "sessions: write web"], proxy=[*CALLERS["proxy"], "sessions: write blog"])
    wait_problem(haproxy_agent, "")
    wait_problem(agent, "")

    def is_stored(name):
        """Repeats the request, because a session of `web` can expire before it is read."""
        assigned = agent.call("assign", "ann", service=name).headers["X-Affinity-Backend"]
        stored = find_backend(operator, name, "ann")
        return stored and stored == assigned == agent.call("lookup", "ann", service=name).headers["X-Affinity-Backend"]

    for name in services:
        wait_until(lambda name=name: is_stored(name), f"the session of {name}", poll_s=0.1)

    affinity = site.enter_context(client.flows.affinity(address=service_address("web"), name="web", ttl="2s"))
    tracker = site.enter_context(client.backends.track("web", addresses, counts_connections=True))
    assert affinity.wait()
    assert tracker.wait()
    affinity.get_or_assign(session_flow("web", "bob"), lambda: addresses[0])
    wait_until(lambda: [item.balancers for item in operator.backends.list("web")] == [3])

    def list_balancers():
        (service,) = operator.backends.check_failover("web").services
        return {(item.kind, item.state) for item in service.balancers}

    expected = {(kind, "active") for kind in ("HAProxy", "proxy", "Python balancer")}
    wait_until(lambda: list_balancers() == expected, lambda: str(list_balancers()), poll_s=0.2)

    pipeline = connect("pipeline")
    script = re.sub(r"in 10\.0\.0\.5:8000 .*;", f"in {addresses[0]};", load_recipe("services/deploy.sh"))
    script = 'restart_app() { echo "restarted $1"; }\n' + re.sub(r"--wait \w+", "--wait 2m", script)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"ROCINANTE_CLUSTER": cluster.endpoint(1), "PATH": path}
    refused = subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True, check=False)
    assert "also serves a service that this caller may not drain" in refused.stderr
    assert "restarted" not in refused.stdout
    script = script.replace("--deadline", "--service web --deadline")
    assert f"restarted {addresses[0]}" in subprocess.check_output(["sh", "-c", script], env=environment, text=True)
    changes = [event.text for event in operator.cluster.events() if event.kind == "backend-state"]
    assert changes[0].startswith(f"backend {addresses[0]} of web was drained by pipeline")
    with pytest.raises(PermissionDenied, match="sessions: read"):
        pipeline.flows.get([session_flow("web", "bob")])
    with pytest.raises(PermissionDenied, match="backends: write"):
        client.backends.set_state(addresses[0], "disabled")


def test_agent_follows_stolen_sessions_only_into_its_networks(site, connect, tmp_path):
    (app,) = site.start_apps(1)
    thief = connect("proxy")
    with run_agent(thief, tmp_path, web_service([app], networks=["127.0.0.0/24"], check=False)) as port:
        inside, outside = (parse_backend_address(f"{host}:{app.port}") for host in ("127.0.0.2", "127.0.1.2"))
        for key, backend in ("inside", inside), ("outside", outside):
            flows = listing_flow("web", backend), session_flow("web", key)
            thief.flows.put([FlowRecord(flow, backend=backend) for flow in flows], ttl="1h")
            response = send(port, "/route/web", {"Cookie": f"sid={key}"})
            assert response.headers["X-Affinity-Backend"] == (inside if key == "inside" else app.address)


def test_revoked_service_leaves_the_others_following_drains(cluster, site, connect):
    addresses = [app.address for app in site.start_apps(2)]
    operator = connect("operator")
    connect("proxy")
    services = {name: {"cookie": "sid", "backends": addresses} for name in ("web", "api")}
    agent = site.start_agent(cluster.endpoints(), services)
    headers = bearer_header(get_token("operator"))
    wait_until(
        lambda: re.search(r"watch_watchers\S* 2\b", httpx.get(f"{cluster.url(1)}/metrics", headers=headers).text),
        poll_s=0.2,
    )
    grant(cluster, proxy=["sessions: write web"])
    wait_problem(agent, "api: a balancer needs the permission `sessions: write api`")
    operator.backends.change_states(addresses[0], "draining", service="web")
    wait_until(lambda: operator.backends.list("web", addresses[0])[0].backends[0].safe_to_stop, poll_s=0.2)
