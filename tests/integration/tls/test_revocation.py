"""Follows "Revoke a token" in docs/access.md, with nodes that each have their own files."""

import shutil

import pytest

from rocinante.client import Client
from rocinante.errors import Unauthenticated
from rocinante.net.secret import create_secret
from tests.integration.node.helpers import FAST_TIMERS, install_secret, reload_config
from tests.integration.tls.helpers import issue_token, run_command
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


def test_token_that_a_majority_has_revoked_works_on_no_node(tmp_path):
    def check_status():
        return run_command("--config", cluster.config, "status", "--check")

    def can_write(number):
        with Client(cluster.endpoint(number), token=token) as client:
            try:
                client.kv.put("a", "b")
            except Unauthenticated:
                return False
            return True

    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        install_secret(cluster, create_secret())
        token = issue_token(cluster, "app", "keys: write")
        (outdated := tmp_path / "outdated").mkdir()
        for name in "cluster.yaml", "cluster.secret", "access.yaml":
            shutil.copy(tmp_path / name, outdated)
        cluster.nodes[3].config = outdated / "cluster.yaml"
        cluster.start()
        assert can_write(3)

        cluster.stop(3)
        (tmp_path / "access.yaml").write_text("")  # it was the only caller
        for number in 1, 2:
            reload_config(cluster, number, "configuration reloaded")
        cluster.start(3)
        assert not any(map(can_write, cluster.nodes))
        difference = "the access file of node3 differs from that of node1, node2: only it lists app"
        cluster.wait_until(lambda: difference in " ".join(check_status().stdout.split()), "the status names node3")
        assert check_status().returncode != 0

        shutil.copy(tmp_path / "access.yaml", outdated)
        reload_config(cluster, 3, "configuration reloaded")
        cluster.wait_until(lambda: check_status().returncode == 0, "the cluster is healthy")
