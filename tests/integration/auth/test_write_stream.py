"""Tests that access control and the audit log apply to each request of a `Flow.Write` stream."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from rocinante.net.tokens import bearer_metadata
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from tests.integration.auth.principals import TOKENS, make_policy_store
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import either_transport
from tests.integration.grpc.write_stream import RawWriteStream, claim, make_flow, release

TOKEN = TOKENS["writes zone 7"]
OWN, FOREIGN = make_flow(1, zone=7), make_flow(1, zone=8)
pytestmark = either_transport


@pytest.fixture
def store():
    return make_policy_store()


@pytest.fixture
def stream(node, serve, store):
    with closing(RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=store).port}")) as client:
        yield RawWriteStream(client, bearer_metadata(TOKEN))


def test_foreign_zone_fails_only_its_request(stream):
    results = stream.exchange(claim(OWN, FOREIGN), claim(OWN), release(OWN, FOREIGN), release(OWN))
    assert results == ["PERMISSION_DENIED", 1, "PERMISSION_DENIED", 1]


def test_changed_and_revoked_permissions_apply_to_open_stream(stream, store, node):
    assert stream.exchange(claim(OWN)) == [1]
    moved = AccessFileEntry("moved", (hash_token(TOKEN),), (), (parse_permission("flows: write zone 8"),))
    store.replace_policy(store.tokens, [moved])
    assert stream.exchange(release(OWN), claim(FOREIGN)) == ["PERMISSION_DENIED", 1]
    store.replace_policy(store.tokens, [])
    assert stream.exchange(release(FOREIGN)) == ["UNAUTHENTICATED"]
    assert node.state.count_flow_records() == 2


def test_each_request_is_audited(stream, store, tmp_path):
    assert stream.exchange(release(OWN)) == [0]
    store.audit.configure(to_log=False, file=tmp_path / "audit")
    assert stream.exchange(claim(OWN), release(OWN)) == [1, 1]
    store.audit.close()
    records = map(json.loads, (tmp_path / "audit").read_text().splitlines())
    assert [(record["by"], record["did"], record["count"]) for record in records] == [
        ("writes zone 7", f"rocinante.v1.Flow/{method}", 1) for method in ("Update", "Delete")
    ]
