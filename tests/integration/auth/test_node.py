"""Tests real nodes with an access file: error messages, permission changes at run time, and the absence of secret
leaks."""

from __future__ import annotations

import base64
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.errors import PermissionDenied, RocinanteError, Unauthenticated
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.net.tokens import VARIABLE, bearer
from rocinante.server.auth.policy import hash_of, make_token
from tests.integration.node.helpers import FAST
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.policy_stores import NEW, OLD

READER, WRITER, EXPIRED, UNKNOWN = (make_token() for _ in range(4))


def write_access(path: Path, writer_may: str) -> None:
    path.write_text(
        f"""\
callers:
  - {{name: reader, token: {hash_of(READER)}, may: ["keys: read"]}}
  - {{name: writer, token: {hash_of(WRITER)}, may: ["{writer_may}"]}}
  - {{name: left, token: {hash_of(EXPIRED)}, may: admin, until: 2020-01-01}}
"""
    )


@pytest.fixture
def closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.delenv(VARIABLE, raising=False)
    (tmp_path / "tokens").touch(mode=0o600)
    (tmp_path / "tokens").write_text(f"{OLD}\n")
    write_access(tmp_path / "access.yaml", "keys: write /w/")
    files = {"tokenFile": "tokens", "accessFile": "access.yaml", "auditFile": "audit"}
    auth = {key: str(tmp_path / name) for key, name in files.items()} | {"audit": "log"}
    with Cluster(tmp_path / "cluster", nodes=2, timers=FAST, auth=auth) as cluster:
        for node in cluster.nodes.values():
            node.headers = bearer(OLD)
        cluster.start()
        cluster.wait_leader()
        yield cluster


def reload(cluster: Cluster, expected: str) -> None:
    for number, node in cluster.nodes.items():
        before = node.log.read_text().count(expected)
        os.kill(cluster.pid(number), signal.SIGHUP)
        cluster.wait_until(lambda node=node, before=before: node.log.read_text().count(expected) > before, expected)


def test_rights_hold_change_and_end_streams(closed: Cluster, tmp_path: Path) -> None:
    with Client(closed.endpoints(), token=WRITER) as writer, Client(closed.endpoints(), token=READER) as reader:
        writer.kv.put("/w/k", b"1")
        found = reader.kv.get("/w/k")
        assert found is not None
        with pytest.raises(PermissionDenied, match="reader lacks the required permission `"):
            reader.kv.put("/w/k", b"2")
        with pytest.raises(PermissionDenied, match=r"lacks the required permission `keys: write /x`"):
            writer.kv.put("/x", b"2")
        ended: list[RocinanteError] = []

        def follow() -> None:
            try:
                list(writer.kv.watch("/w/k"))
            except RocinanteError as error:
                ended.append(error)

        watcher = threading.Thread(target=follow)
        watcher.start()
        write_access(tmp_path / "access.yaml", "flows: write")
        reload(
            closed, "configuration reloaded: the access tokens (1 accepted; sends the first token to peers; 3 callers in the access file)"
        )
        watcher.join(30)
        assert not watcher.is_alive()
        assert "lacks the required permission `keys: read" in str(ended[0])
        with pytest.raises(PermissionDenied):
            writer.kv.get("/w/k")
        assert reader.kv.get("/w/k") is not None, "the reader's permissions must be unchanged"


def test_each_failure_says_what_it_is_and_no_secret_stands_anywhere(closed: Cluster, tmp_path: Path) -> None:
    url, said = closed.nodes[1].url, []
    for token, problem in (
        ("", "no token was presented"),
        (UNKNOWN, "the presented token is unknown"),
        (EXPIRED, "access for left expired: it was valid until 2020-01-01"),
    ):
        for client in (Client([closed.endpoint(1)], token=token), RestClient(url, token=token)):
            with client, pytest.raises(Unauthenticated, match=problem) as refused:
                client.kv.put("/w/k", b"")
            said.append(str(refused.value))
        answer = httpx.post(f"{url}/v1/login", json={"token": token or "x"})
        assert answer.status_code == 401
        said.append(answer.text)
    for token in (READER, WRITER, OLD, UNKNOWN):
        basic = base64.b64encode(f"me:{token}".encode()).decode()
        said.append(httpx.put(f"{url}/v1/kv//w/k", content=b"v", headers={"Authorization": f"Basic {basic}"}).text)
        logged_in = httpx.post(f"{url}/v1/login", json={"token": token})
        said += [logged_in.text, str(logged_in.headers), httpx.get(f"{url}/v1/login", cookies=logged_in.cookies).text]
        said.append(httpx.get(f"{url}/v1/status", params={"token": token}, headers=bearer(OLD)).text.replace(token, ""))
    (tmp_path / "access.yaml").write_text(f"callers: [{{name: x, token: {UNKNOWN}, may: admin}}]")
    reload(closed, "callers[0].token: expected a token hash")
    said.append(httpx.get(f"{url}/metrics", headers=bearer(OLD)).text)
    said += [Path(f"/proc/{closed.pid(number)}/cmdline").read_text() for number in closed.nodes]
    said += [node.log.read_text() for node in closed.nodes.values()]
    said.append((tmp_path / "audit").read_text())
    assert '"by": "writer"' in said[-1]
    for secret in (READER, WRITER, EXPIRED, UNKNOWN, OLD):
        assert not [text for text in said if secret in text]


def test_datacenters_that_are_no_more_to_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each datacenter has its own token, which lets it replicate flows from the other one and do nothing else."""
    monkeypatch.delenv(VARIABLE, raising=False)
    own = {}
    for name, token, other, its in (("dc1", OLD, "dc2", NEW), ("dc2", NEW, "dc1", OLD)):
        tokens, access = tmp_path / f"{name}.tokens", tmp_path / f"{name}.yaml"
        tokens.touch(mode=0o600)
        tokens.write_text(token)
        access.write_text(f"callers: [{{name: {other}, token: {hash_of(its)}, may: 'link: {other}'}}]")
        own[name] = {"auth": {"tokenFile": str(tokens), "accessFile": str(access)}}
    with Datacenters(tmp_path / "clusters", nodes=1, own=own) as datacenters:
        for name, token in (("dc1", OLD), ("dc2", NEW)):
            datacenters[name].nodes[1].headers = bearer(token)
        datacenters.start()
        datacenters.wait_links()
        flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "198.51.100.7:443")
        with Client(datacenters["dc1"].endpoints(), token=OLD, timeout_s=60) as client:
            client.flows.put(FlowRecord(flow), until="applied:dc2")
        with Client(datacenters["dc2"].endpoints(), token=NEW) as client:
            assert client.flows.get(flow) is not None
        with Client(datacenters["dc1"].endpoints(), token=NEW) as client, pytest.raises(PermissionDenied):
            client.flows.get(flow)
