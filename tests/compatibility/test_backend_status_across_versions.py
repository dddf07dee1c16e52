"""Tests drains with an agent of 0.6.0, and across a rollback of the nodes."""

from __future__ import annotations

import pytest

from rocinante.client import Client
from tests.compatibility.released import extract_release
from tests.integration.agents.affinity.harness import Site, web_service
from tests.support.cluster import Cluster
from tests.support.node_versions import select_version
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


def test_drain_survives_rollback_and_previous_agent_is_named(tmp_path_factory, monkeypatch):
    previous = extract_release("0.6.0")
    with (
        Cluster(tmp_path_factory.mktemp("cluster"), 1, environment={"ROCINANTE_HOLD_UPGRADES": "yes"}) as cluster,
        Client(cluster.endpoints(), timeout_s=60) as client,
        Site(tmp_path_factory.mktemp("site")) as site,
    ):

        def restart(tree):
            select_version(cluster, 1, tree)
            cluster.restart(1)
            cluster.wait_cluster_version(6)

        restart(previous)
        drained, other = apps = site.start_apps(2)
        new = site.start_agent(cluster.endpoints(), web_service(apps))
        with monkeypatch.context() as patch:
            patch.chdir(previous)
            old = site.start_agent(cluster.endpoints(), web_service(apps))
        restart(None)
        client.backends.set_state(drained.address, "draining")

        def list_unconfirmed():
            return [cause.partition("): ")[2].replace(".dev0", "") for cause in client.backends.list()[0].unconfirmed]

        wait_until(lambda: list_unconfirmed() == ["does not follow drains (version 0.6.0)"], list_unconfirmed)
        restart(previous)
        new.stop()
        new.start()
        sessions = new.backends(map(str, range(20)))
        assert set(sessions.values()) == {other.address}
        wait_until(lambda: old.backends(sessions, "lookup") == sessions)
