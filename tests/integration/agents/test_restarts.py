"""Tests what agents find in their directories when they start."""

import pytest

from tests.integration.agents.affinity.harness import web_service
from tests.integration.client.servers import in_process_cluster
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


def test_agents_restart_after_all_configured_nodes_are_gone(site):
    with in_process_cluster(2) as cluster:
        old, new = cluster.endpoints
        affinity = site.start_agent([old], web_service(site.start_apps(1)), is_managed=True)
        haproxy, _ = site.start_haproxy_agent([old])
        for path in (affinity.directory / "state" / "members.json", haproxy.directory / "control-members.json"):
            wait_until(lambda path=path: path.exists() and new in path.read_text())
        affinity.kill()
        haproxy.kill()
        reporters = {view.instance for view in cluster.node.agents.list_reports()}
        cluster.remove_node(0)

        affinity.start()
        haproxy.start()
        assert affinity.call("assign", "user").status == 200
        affinity.wait_status(ready=True, waiting=0)
        wait_until(
            lambda: any(view.ready and view.instance not in reporters for view in cluster.node.agents.list_reports()),
            "the HAProxy agent reports that it is ready",
        )


def test_two_agents_inherit_one_state_directory(site, tmp_path, monkeypatch):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    with in_process_cluster() as cluster:
        services = web_service(site.start_apps(1))
        for agent in [site.start_agent(cluster.endpoints, services) for _ in range(2)]:
            agent.wait_status(ready=True)
    assert len(list(tmp_path.glob("**/sessions"))) == 2
