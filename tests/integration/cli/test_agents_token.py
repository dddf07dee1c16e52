"""Tests which credentials root's commands present on a host that runs only agents."""

import os

import pytest
import yaml

from rocinante.cli import common, credentials
from rocinante.errors import PermissionDenied, Unauthenticated
from rocinante.server.auth.policy import hash_token
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

TOKEN = "agents-0123456789abcdef"
AGENTS = {"name": "proxy", "token": hash_token(TOKEN), "may": "sessions: write web"}


@pytest.fixture
def start_cluster(monkeypatch, tmp_path):
    """Starts a node with the given callers, and gives this process the files of an agent's host."""
    for name in ("ROCINANTE_CLUSTER", "ROCINANTE_TOKEN", "ROCINANTE_CERT"):
        monkeypatch.setenv(name, "")  # so that the test's own changes are undone
        monkeypatch.delenv(name)
    for name in ("LOCAL_CONFIG_FILE", "LOCAL_TOKEN_FILE", "LOCAL_CA_FILE", "LOCAL_AGENTS_FILE"):
        monkeypatch.setattr(credentials, name, tmp_path / name)
    lines = ["ROCINANTE_TOKEN=older-0123456789abcdef", f'ROCINANTE_TOKEN="{TOKEN}"', "#ROCINANTE_TOKEN=x"]
    credentials.LOCAL_AGENTS_FILE.write_text("\n".join(lines))
    access_file = tmp_path / "access.yaml"
    with Cluster(tmp_path, 1, storage={"engine": "memory"}, auth={"accessFile": str(access_file)}) as cluster:
        node = cluster.nodes[1]
        node.headers = {"Authorization": f"Bearer {TOKEN}"}
        local = {"name": "test", "controllers": [cluster.node_config(node)]}
        credentials.LOCAL_CONFIG_FILE.write_text(yaml.safe_dump({"artifact": {"cluster": local}}))

        def start(*callers):
            access_file.write_text(yaml.safe_dump({"callers": list(callers)}))
            cluster.start()
            return node.endpoint

        yield start


def test_closed_cluster_gets_agents_token_unless_another_is_chosen(start_cluster):
    endpoint = start_cluster(AGENTS)
    with common.CliSettings(cluster=endpoint).connect() as client, pytest.raises(Unauthenticated):
        client.cluster.status()
    with common.CliSettings().connect() as client:
        assert client.cluster.status().name == "node1"
        with pytest.raises(PermissionDenied):
            client.kv.put("a", "1")
    os.environ["ROCINANTE_TOKEN"] = ""
    with common.CliSettings().connect() as client, pytest.raises(Unauthenticated):
        client.cluster.status()


def test_anonymous_caller_keeps_its_wider_permissions(start_cluster):
    start_cluster(AGENTS, {"name": "anonymous", "may": "keys: write"})
    with common.CliSettings().connect() as client:
        client.kv.put("a", "1")
        assert client.kv.get("a").value == b"1"
