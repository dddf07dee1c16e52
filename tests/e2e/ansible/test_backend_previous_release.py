"""Tests the modules `backend` and `backend_info` with a node of the previous release, and during a held upgrade."""

from __future__ import annotations

import pytest

from rocinante.client import Client
from tests.compatibility.released import CLUSTER_VERSIONS, extract_release
from tests.e2e.ansible.modules import run_module
from tests.integration.agents.affinity.drains import get_backend
from tests.integration.agents.affinity.harness import Site, web_service
from tests.support.cluster import Cluster
from tests.support.node_versions import HOLD_UPGRADES, restart_with_version, select_version
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, 1, environment=HOLD_UPGRADES) as cluster:
        select_version(cluster, 1, extract_release("0.7.0"))
        cluster.start()
        cluster.wait_cluster_version(CLUSTER_VERSIONS["0.7.0"])
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints(), timeout_s=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def addresses(client, tmp_path_factory):
    """Yields the backends of an agent."""
    with Site(tmp_path_factory.mktemp("site")) as site:
        apps = site.start_apps(2)
        site.start_agent(client.endpoints, web_service(apps))
        wait_until(lambda: get_backend(client, "web", apps[1].address), poll_s=0.1)
        yield [app.address for app in apps]


def test_modules_name_what_previous_nodes_lack(cluster, client, addresses):
    def change(**options):
        return run_module("backend", **{"endpoints": [cluster.url(1)], "host": addresses[1]} | options)

    def check_refusal(cause, **options):
        result = change(**options)
        assert cause in result["msg"]
        assert result["error_reason"] == "UPGRADE_INCOMPLETE"
        assert get_backend(client, "web", addresses[1]).state == "draining"

    result = change(state="draining", wait=True, wait_timeout=60)
    assert result["changed"], result
    assert result["safe_to_stop"]
    assert "nodes of 0.7.0 do not count open connections" in result["warnings"]
    assert [change(state="draining", reason="upgrade")["changed"] for _ in range(2)] == [True, False]
    (service,) = run_module("backend_info", endpoints=[cluster.url(1)], address=addresses[1])["services"]
    assert service["backends"][0]["reason"] == "upgrade"
    check_refusal("not support owner", state="enabled", owner="ci")
    check_refusal("not support deadline", state="draining", deadline=1)
    check_refusal("not support exclude", state="disabled", wait=True, exclude=["lb1"])
    check_refusal("not support wait", state="enabled", wait=True)
    check_refusal("not support check mode", state="enabled", _ansible_check_mode=True)
    check_refusal("not support several backends", state="enabled", host=addresses)
    check_refusal("an IP address and a port", state="enabled", host="127.0.0.1")

    restart_with_version(cluster, 1, None)
    check_refusal("rocinante upgrade finalize", state="enabled", owner="ci")
    assert change(state="enabled", wait=True, wait_timeout=60)["backends"][0]["status"]["gets_new_sessions"]
