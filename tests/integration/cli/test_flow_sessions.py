"""Tests that the `flow` commands find sessions by their keys, and do not show hashes as addresses."""

import io

import pytest

from rocinante.client import Client
from rocinante.flows import service_address, session_flow
from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster

pytestmark = pytest.mark.slow
KEY = "Bearer a > b"
SESSION = ("session", "web", KEY)


def test_commands_and_affinity_share_sessions(
    cluster_cli: RunCli, cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster_cli("flow", "put", *SESSION, "--backend", "10.0.0.5:80").status == 0
    assert cluster_cli("flow", "put", "session shop ann", "--backend", "10.0.0.7:80", "--if-absent").status == 0
    assert cluster_cli("flow", "update", *SESSION, "--backend", "10.0.0.6:80").status == 0
    with Client(cluster.endpoints) as client, client.flows.affinity(address=service_address("web")) as affinity:
        assert affinity.wait(WAIT_TIMEOUT_S)
        assert affinity.get(session_flow("web", KEY)) == "10.0.0.6:80"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{KEY}\n".encode())))
    for command in (
        ("get", "session", "web", "-"),
        ("renew", *SESSION, "--ttl", "1h"),
        ("list", "--service", "web"),
        ("list", "--service", "web", "-o", "csv"),
        ("count", "--service", "web", "--by", "source"),
        ("watch", "--service", "web", "--snapshot", "-n", "2"),
    ):
        text = cluster_cli("flow", *command).text
        assert [word in text for word in ("session", "web", "shop", "::")] == [True, True, False, False], text
    assert cluster_cli("flow", "del", *SESSION).text == "deleted 1\n"
    result = cluster_cli("flow", "get", *SESSION)
    assert (result.status, "session #" in result.err, KEY in result.err) == (1, True, False)
    assert cluster_cli("flow", "del", "--service", "shop").text == "deleted 1\n"


@pytest.mark.parametrize("command", ["get session web", "del --service=", "list --service web 10.0.0.1"])
def test_invalid_session_arguments_are_usage_errors(cli: RunCli, command: str) -> None:
    assert cli("flow", *command.split()).status == 2
