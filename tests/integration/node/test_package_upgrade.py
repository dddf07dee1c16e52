"""Tests that a running node imports nothing, because an upgrade replaces its libraries and Python itself."""

import httpx
import pytest

from rocinante.client import Client
from rocinante.net.secret import create_secret
from rocinante.server.api.rest.routing import all_routes
from tests.compatibility.record import write_keys_and_flows, write_sticks_leases_and_users
from tests.integration.node.helpers import FAST_TIMERS, install_secret, reload_config
from tests.support.cluster import Cluster
from tests.support.late_imports import LateImports

pytestmark = pytest.mark.slow


def test_running_node_imports_nothing(tmp_path):
    imports = LateImports(tmp_path / "hook")
    with Cluster(tmp_path, 1, timers=FAST_TIMERS, environment=imports.environment) as cluster:
        node = cluster.nodes[1]
        node.wrapper = ["env"]  # a forked node would inherit the modules of the fork server
        install_secret(cluster, secret := create_secret(allows_anonymous=True))
        cluster.start()
        cluster.wait_leader()
        imports.begin()
        with Client(node.endpoint) as client:
            write_keys_and_flows(client)
            write_sticks_leases_and_users(cluster, client)
            client.admin.snapshot()
            client.backends.set_state("10.0.0.1:8443", "draining", service="web", force=True)
            assert client.backends.list()
        paths = {route.path for route in all_routes() if route.method == "GET" and "{" not in route.path}
        with httpx.Client(base_url=node.url, trust_env=False) as http:
            for path in sorted(paths | {"/", "/docs/alerts.md", "/v1/flows?format=csv", "/missing"}):
                with http.stream("GET", path, headers={"Accept": "text/html, */*"}) as response:
                    assert response.status_code < 500, path
        cluster.config.write_text(cluster.config.read_text(), encoding="utf-16")
        install_secret(cluster, create_secret() + secret)
        reload_config(cluster, 1, "configuration reloaded")
        cluster.stop(1)
    assert imports.read() == []
