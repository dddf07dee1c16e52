"""Tests real nodes with an access file: error messages, permission changes at run time, and the absence of secret
leaks."""

import base64
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import PermissionDenied, RocinanteError, Unauthenticated
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.tokens import TOKEN_ENV_VAR, bearer_header, generate_token
from rocinante.server.auth.policy import hash_token
from tests.integration.node.helpers import FAST_TIMERS, reload_config
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN

pytestmark = pytest.mark.slow

READER, WRITER, EXPIRED, UNKNOWN = (generate_token() for _ in range(4))


def write_access_file(path: Path, writer_permission: str) -> None:
    path.write_text(
        f"""\
callers:
  - {{name: reader, token: {hash_token(READER)}, may: ["keys: read"]}}
  - {{name: writer, token: {hash_token(WRITER)}, may: ["{writer_permission}"]}}
  - {{name: left, token: {hash_token(EXPIRED)}, may: admin, until: 2020-01-01}}
"""
    )


@pytest.fixture
def secured_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.delenv(TOKEN_ENV_VAR, raising=False)
    (tmp_path / "tokens").touch(mode=0o600)
    (tmp_path / "tokens").write_text(f"{OLD_TOKEN}\n")
    write_access_file(tmp_path / "access.yaml", "keys: write /w/")
    files = {"tokenFile": "tokens", "accessFile": "access.yaml", "auditFile": "audit"}
    auth = {key: str(tmp_path / name) for key, name in files.items()} | {"audit": "log"}
    with Cluster(tmp_path / "cluster", nodes=2, timers=FAST_TIMERS, auth=auth) as cluster:
        for node in cluster.nodes.values():
            node.headers = bearer_header(OLD_TOKEN)
        cluster.start()
        cluster.wait_leader()
        yield cluster


def test_reloaded_permissions_apply_and_close_streams(secured_cluster: Cluster, tmp_path: Path) -> None:
    with (
        Client(secured_cluster.endpoints(), token=WRITER) as writer,
        Client(secured_cluster.endpoints(), token=READER) as reader,
    ):
        writer.kv.put("/w/k", b"1")
        item = reader.kv.get("/w/k")
        assert item is not None
        with pytest.raises(PermissionDenied, match="reader lacks the required permission `"):
            reader.kv.put("/w/k", b"2")
        with pytest.raises(PermissionDenied, match=r"lacks the required permission `keys: write /x`"):
            writer.kv.put("/x", b"2")
        errors: list[RocinanteError] = []

        def run_watch() -> None:
            try:
                list(writer.kv.watch("/w/k"))
            except RocinanteError as error:
                errors.append(error)

        watcher = threading.Thread(target=run_watch)
        watcher.start()
        write_access_file(tmp_path / "access.yaml", "flows: write")
        reloaded = "the access tokens (1 accepted; sends the first token to peers; 3 callers in the access file"
        for number in secured_cluster.nodes:
            reload_config(secured_cluster, number, f"configuration reloaded: {reloaded}")
        watcher.join(30)
        assert not watcher.is_alive()
        assert "lacks the required permission `keys: read" in str(errors[0])
        with pytest.raises(PermissionDenied):
            writer.kv.get("/w/k")
        assert reader.kv.get("/w/k") is not None, "the reader's permissions must be unchanged"


def test_auth_failures_are_specific_and_leak_no_secrets(secured_cluster: Cluster, tmp_path: Path) -> None:
    url, outputs = secured_cluster.nodes[1].url, []
    for token, message in (
        ("", "no token was presented"),
        (UNKNOWN, "the presented token is unknown"),
        (EXPIRED, "access for left expired: it was valid until 2020-01-01"),
    ):
        for client in (Client([secured_cluster.endpoint(1)], token=token), RestClient(url, token=token)):
            with client, pytest.raises(Unauthenticated, match=message) as raised:
                client.kv.put("/w/k", b"")
            outputs.append(str(raised.value))
        response = httpx.post(f"{url}/v1/login", json={"token": token or "x"})
        assert response.status_code == 401
        outputs.append(response.text)
    for token in (READER, WRITER, OLD_TOKEN, UNKNOWN):
        basic = base64.b64encode(f"me:{token}".encode()).decode()
        outputs.append(httpx.put(f"{url}/v1/kv//w/k", content=b"v", headers={"Authorization": f"Basic {basic}"}).text)
        logged_in = httpx.post(f"{url}/v1/login", json={"token": token})
        outputs += [
            logged_in.text,
            str(logged_in.headers),
            httpx.get(f"{url}/v1/login", cookies=logged_in.cookies).text,
        ]
        outputs.append(
            httpx.get(f"{url}/v1/status", params={"token": token}, headers=bearer_header(OLD_TOKEN)).text.replace(
                token, ""
            )
        )
    (tmp_path / "access.yaml").write_text(f"callers: [{{name: x, token: {UNKNOWN}, may: admin}}]")
    for number in secured_cluster.nodes:
        reload_config(secured_cluster, number, "callers[0].token: expected a token hash")
    outputs.append(httpx.get(f"{url}/metrics", headers=bearer_header(OLD_TOKEN)).text)
    outputs += [Path(f"/proc/{secured_cluster.pid(number)}/cmdline").read_text() for number in secured_cluster.nodes]
    outputs += [node.log.read_text() for node in secured_cluster.nodes.values()]
    outputs.append((tmp_path / "audit").read_text())
    assert '"by": "writer"' in outputs[-1]
    for secret in (READER, WRITER, EXPIRED, UNKNOWN, OLD_TOKEN):
        assert not [text for text in outputs if secret in text]


def test_link_permission_allows_only_replication(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each datacenter has its own token, which lets it replicate flows from the other one and do nothing else."""
    monkeypatch.delenv(TOKEN_ENV_VAR, raising=False)
    overrides = {}
    for name, token, other, other_token in (("dc1", OLD_TOKEN, "dc2", NEW_TOKEN), ("dc2", NEW_TOKEN, "dc1", OLD_TOKEN)):
        tokens, access = tmp_path / f"{name}.tokens", tmp_path / f"{name}.yaml"
        tokens.touch(mode=0o600)
        tokens.write_text(token)
        access.write_text(f"callers: [{{name: {other}, token: {hash_token(other_token)}, may: 'link: {other}'}}]")
        overrides[name] = {"auth": {"tokenFile": str(tokens), "accessFile": str(access)}}
    with Datacenters(tmp_path / "clusters", nodes=1, own=overrides) as datacenters:
        for name, token in (("dc1", OLD_TOKEN), ("dc2", NEW_TOKEN)):
            datacenters[name].nodes[1].headers = bearer_header(token)
        datacenters.start()
        datacenters.wait_links()
        flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "198.51.100.7:443")
        with Client(datacenters["dc1"].endpoints(), token=OLD_TOKEN, timeout_s=60) as client:
            client.flows.put(FlowRecord(flow), until="applied:dc2")
        with Client(datacenters["dc2"].endpoints(), token=NEW_TOKEN) as client:
            assert client.flows.get(flow) is not None
        with Client(datacenters["dc1"].endpoints(), token=NEW_TOKEN) as client, pytest.raises(PermissionDenied):
            client.flows.get(flow)
