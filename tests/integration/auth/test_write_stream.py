"""Tests that access control and the audit log apply to each request of a `Flow.Write` stream."""

import json
from concurrent.futures import Future
from contextlib import closing

import pytest

from rocinante.errors import OutcomeUnknown, ResourceExhausted, Unavailable
from rocinante.net.tokens import bearer_metadata
from rocinante.server.api.grpc import constants as grpc_constants
from rocinante.server.auth import constants
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.interfaces import ProposalOutcome
from tests.integration.auth.principals import TOKENS, make_policy_store
from tests.integration.grpc.raw_client import RawGrpcClient
from tests.integration.grpc.transports import either_transport
from tests.integration.grpc.write_stream import RawWriteStream, as_objects, claim, make_flow, release
from tests.support.polling import wait_until

TOKEN = TOKENS["writes zone 7"]
OWN, FOREIGN = make_flow(1, zone=7), make_flow(1, zone=8)
pytestmark = either_transport


@pytest.fixture
def store():
    return make_policy_store()


@pytest.fixture
def server(node, serve, store):
    return serve(node, policy_store=store)


@pytest.fixture
def stream(server):
    with closing(RawGrpcClient(f"127.0.0.1:{server.port}")) as client:
        yield RawWriteStream(client, bearer_metadata(TOKEN))


@pytest.fixture
def read_outcomes(stream, store, tmp_path):
    """Enables the audit log. Returns a function that closes it and returns the outcomes of its records."""
    assert stream.exchange(release(OWN)) == [0]
    store.audit.configure(to_log=False, file=tmp_path / "audit")

    def read():
        store.audit.close()
        return [json.loads(line)["outcome"] for line in (tmp_path / "audit").read_text().splitlines()]

    return read


@pytest.mark.parametrize("has_objects", [False, True])
def test_foreign_zone_fails_only_its_request(stream, has_objects):
    requests = claim(OWN, FOREIGN), claim(OWN), release(OWN, FOREIGN), release(OWN)
    results = stream.exchange(*map(as_objects, requests) if has_objects else requests)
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
    assert [(record["by"], record["right"], record["did"], record["count"]) for record in records] == [
        ("writes zone 7", "flows: write zone 7", f"rocinante.v1.Flow/{method}", 1) for method in ("Update", "Delete")
    ]


@pytest.mark.parametrize(
    ("round_error", "retry_error", "result", "outcomes"),
    [
        (OutcomeUnknown, None, 1, ["OK"]),
        (OutcomeUnknown, OutcomeUnknown, "DEADLINE_EXCEEDED", ["DEADLINE_EXCEEDED"]),
        (OutcomeUnknown, Unavailable, "DEADLINE_EXCEEDED", ["DEADLINE_EXCEEDED"]),
        (ResourceExhausted, None, 1, ["OK"]),
        (ResourceExhausted, Unavailable, "UNAVAILABLE", []),
    ],
)
def test_request_of_failed_round_has_at_most_one_record(
    stream, read_outcomes, node, server, monkeypatch, round_error, retry_error, result, outcomes
):
    failed = Future()
    failed.set_exception(round_error("the round failed"))
    monkeypatch.setattr(node, "propose_flow_writes", lambda *_, **__: failed)
    if retry_error:
        node.be_refusing(retry_error("the retry failed"))
    assert stream.exchange(stream.wrap(claim(OWN), timeout_ms=25_000)) == [result]
    server.stop(0)
    assert read_outcomes() == outcomes


@pytest.mark.parametrize("fails_whole_round", [False, True])
def test_request_that_times_out_is_audited(stream, read_outcomes, node, monkeypatch, fails_whole_round):
    monkeypatch.setattr(grpc_constants, "FLOW_ROUND_TIMEOUT_S_MIN", -60)
    result = Future()

    def time_out(commands, **_options):
        monkeypatch.setattr(grpc_constants, "FLOW_ROUND_TIMEOUT_S_MIN", 60)  # leaves no time for a retry
        if fails_whole_round:
            result.set_exception(OutcomeUnknown("timed out"))
        else:
            result.set_result(ProposalOutcome(1, 1, [OutcomeUnknown("timed out")] * len(commands)))
        return result

    monkeypatch.setattr(node, "propose_flow_writes", time_out)
    assert stream.exchange(claim(OWN)) == ["DEADLINE_EXCEEDED"]
    assert read_outcomes() == ["DEADLINE_EXCEEDED"]


def test_uncommitted_request_is_audited_when_server_stops(stream, read_outcomes, node, server):
    node.be_slow()
    before = node.proposals
    stream.send(stream.wrap(claim(OWN), timeout_ms=25_000))
    wait_until(lambda: node.proposals > before, "the claim is proposed")
    server.stop(0)
    assert read_outcomes() == ["DEADLINE_EXCEEDED"]


def test_requests_run_alone_while_audit_log_is_backlogged(stream, read_outcomes, node, monkeypatch):
    monkeypatch.setattr(constants, "AUDIT_BACKLOG_LINES", 0)
    monkeypatch.setattr(node, "propose_flow_writes", None)
    assert stream.exchange(claim(OWN), release(OWN)) == [1, 1]
    assert read_outcomes() == ["OK", "OK"]
