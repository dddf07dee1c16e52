"""Follows "Revoke a token" in docs/access.md, with nodes that each have their own files."""

import shutil
from contextlib import ExitStack

import httpx
import pytest

from rocinante.client import Client
from rocinante.errors import Unauthenticated
from rocinante.net.secret import create_secret
from rocinante.net.tokens import bearer_header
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
        backup = run_command("--config", cluster.nodes[3].config, "snapshot", "backup", tmp_path / "backups")
        assert "files may be outdated" in " ".join(backup.stderr.split())
        assert not list(tmp_path.glob("backups/*.tar"))

        shutil.copy(tmp_path / "access.yaml", outdated)
        reload_config(cluster, 3, "configuration reloaded")
        cluster.wait_until(lambda: check_status().returncode == 0, "the cluster is healthy")


def test_revocation_ends_only_the_streams_of_its_caller(tmp_path):
    def open_stream(token):
        url = f"https://127.0.0.1:{cluster.nodes[1].rest}/v3/watch"
        request = {"create_request": {"key": "L2Ev", "range_end": "L2Ew"}}  # the prefix /a/
        stream = http.stream("POST", url, json=request, headers=bearer_header(token))
        lines = stack.enter_context(stream).iter_lines()
        assert "created" in next(lines)
        return lines

    with Cluster(tmp_path, 1) as cluster, ExitStack() as stack:
        admin = install_secret(cluster, create_secret())
        kept, narrowed = (
            issue_token(cluster, name, f"keys: read {scope}") for name, scope in (("a", "/a/"), ("b", "/"))
        )
        cluster.start()
        http = stack.enter_context(httpx.Client(verify=cluster.nodes[1].tls, trust_env=False, timeout=30))
        kept_lines, narrowed_lines = open_stream(kept), open_stream(narrowed)
        url = f"https://127.0.0.1:{cluster.nodes[1].rest}/v1/events?types=kv&prefix=/a/"
        events = stack.enter_context(http.stream("GET", url, headers=bearer_header(kept))).iter_lines()

        access = tmp_path / "access.yaml"
        access.write_text(access.read_text().replace('"keys: read /"', '"keys: read /b/"'))
        reload_config(cluster, 1, "configuration reloaded")
        assert "events" not in "".join(narrowed_lines)
        with Client(cluster.endpoints(), token=admin) as client:
            client.kv.put("/a/key", "1")
        assert "events" in next(kept_lines)
        assert "event: kv" in events


def test_status_names_a_node_that_has_missed_the_second_step_of_a_rotation(tmp_path):
    old, new = create_secret(), create_secret()
    with Cluster(tmp_path, 2, timers=FAST_TIMERS) as cluster:
        install_secret(cluster, old + new)
        shutil.copy(cluster.config, config := tmp_path / "second.yaml")
        cluster.nodes[2].config = config
        config.with_suffix(".secret").touch(0o600)
        config.with_suffix(".secret").write_text(new + old)
        cluster.start()
        cluster.wait_until(lambda: "order of its entries" in str(cluster.status(1)["headline"]), "the alert")
