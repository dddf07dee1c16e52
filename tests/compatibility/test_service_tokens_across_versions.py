"""Tests that a token for one service never becomes a wider one while nodes of 0.7.0 take part."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import pytest
import yaml

from rocinante.client import Client
from rocinante.errors import OutcomeUnknown, PermissionDenied, Unauthenticated
from rocinante.flows import FlowRecord, service_address, session_flow
from rocinante.flows.session import SESSION_ZONE, StatusKind, status_flow
from rocinante.net.tokens import bearer_header
from rocinante.server.auth.policy import hash_token
from tests.compatibility.released import extract_release
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.node_versions import select_version
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN

pytestmark = pytest.mark.slow
OLD, NEW = 1, 2
OWN, OTHER = (FlowRecord(session_flow(name, "user"), backend="10.0.0.5:80") for name in ("web", "shop"))
INTENT = FlowRecord(status_flow("web", StatusKind.INTENT, "x"))


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "tokens").touch(mode=0o600)
    (tmp_path / "tokens").write_text(OLD_TOKEN)
    (tmp_path / "access.yaml").write_text("callers: []")
    auth = {"tokenFile": str(tmp_path / "tokens"), "accessFile": str(tmp_path / "access.yaml")}
    with Cluster(tmp_path / "nodes", nodes=2, timers=FAST_TIMERS, auth=auth) as cluster:
        select_version(cluster, OLD, extract_release("0.7.0"))
        for node in cluster.nodes.values():
            node.headers = bearer_header(OLD_TOKEN)
        cluster.start()
        cluster.wait_cluster_version(7)
        cluster.wait_voting()
        yield cluster


def try_transfer_to_old_node(cluster, client):
    with suppress(OutcomeUnknown):  # the leader gives up after one election timeout
        client.cluster.transfer(int(str(cluster.status(OLD)["id"]), 16))
    return cluster.leader() == OLD


def test_old_node_rejects_narrow_token_and_applies_its_forwarded_writes(cluster, tmp_path):
    caller = {"name": "proxy", "token": hash_token(NEW_TOKEN), "may": "sessions: write web"}
    (tmp_path / "access.yaml").write_text(yaml.safe_dump({"callers": [caller]}))
    for number, expected in (OLD, "not reloaded"), (NEW, "configuration reloaded"):
        os.kill(cluster.pid(number), signal.SIGHUP)
        cluster.wait_until(lambda n=number, text=expected: text in cluster.nodes[n].log.read_text(), expected)
    with (
        Client(cluster.endpoint(OLD), discover=False, token=OLD_TOKEN, timeout_s=60) as operator,
        Client(cluster.endpoint(OLD), discover=False, token=NEW_TOKEN) as at_old,
        Client(cluster.endpoint(NEW), discover=False, token=NEW_TOKEN, timeout_s=60) as at_new,
    ):
        cluster.wait_until(lambda: try_transfer_to_old_node(cluster, operator), "the old node is the leader")
        operator.flows.put([OTHER, INTENT], ttl="1h")
        with pytest.raises(Unauthenticated):
            at_old.flows.put([OWN], ttl="1h")
        with pytest.raises(PermissionDenied):
            at_new.flows.delete([OTHER.original])
        at_new.flows.put([OWN], ttl="1h")
        assert at_new.flows.delete_where(address=service_address("web")).deleted == 1
        assert {entry.record.key for entry in operator.flows.list(zone=SESSION_ZONE)} == {OTHER.key, INTENT.key}

    cluster.kill(OLD)
    cluster.start(OLD, wait=False)  # as after a rollback that has left the access file
    assert cluster.wait_exit(OLD) != 0
