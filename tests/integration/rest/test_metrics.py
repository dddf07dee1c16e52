"""Tests the Prometheus metrics at `/metrics`."""

import subprocess

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families

from rocinante.identity import server_id
from rocinante.server.api.rest.metrics import parse_sample
from rocinante.server.interfaces import ClusterMember, LinkState, LinkView
from tests.integration.rest.harness import RestHarness, serve_rest
from tests.support.local_node import LocalNode
from tests.support.tools import requires

SOURCE_METRICS = {
    'grpc_calls_total{method="Put",code="OK"}': 5.0,
    'grpc_calls_total{method="Put",code="UNAVAILABLE"}': 1.0,
    'grpc_call_seconds_bucket{method="Put",le="0.1"}': 4.0,
    'grpc_call_seconds_bucket{method="Put",le="1"}': 5.0,
    'grpc_call_seconds_bucket{method="Put",le="+Inf"}': 6.0,
    'grpc_call_seconds_sum{method="Put"}': 1.5,
    'grpc_call_seconds_count{method="Put"}': 6.0,
    'grpc_call_seconds_bucket{method="Get",le="0.1"}': 1.0,
    'grpc_call_seconds_bucket{method="Get",le="1"}': 1.0,
    'grpc_call_seconds_bucket{method="Get",le="+Inf"}': 1.0,
    'grpc_call_seconds_sum{method="Get"}': 0.1,
    'grpc_call_seconds_count{method="Get"}': 1.0,
    "ingress_proposals": 3.0,
    'odd{name="a\\"b\\\\c\\n"}': 1.0,
    'grpc_requests_started_total{method="etcdserverpb.KV/Put"}': 2.0,
    'grpc_requests_handled_total{method="etcdserverpb.KV/Put",code="DEADLINE_EXCEEDED"}': 2.0,
    'peer_sent_bytes_total{peer="node2",channel="append"}': 10.0,
    'peer_sent_bytes_total{peer="node2",channel="heartbeat"}': 20.0,
    "raft_term": 99.0,  # Overridden by the node status.
}

GRPC_LABELS = (
    ("grpc_code", "DeadlineExceeded"),
    ("grpc_method", "Put"),
    ("grpc_service", "etcdserverpb.KV"),
    ("grpc_type", "unary"),
)


@pytest.fixture
def metrics_text() -> str:
    with LocalNode() as node:
        node.links.link_views = (
            LinkView("dc2", "dc2", LinkState.LIVE, lag_ms=1500, records_total=7, out_lag_ms=250),
            LinkView(
                "dc3",
                "dc2",
                LinkState.DOWN,
                clock_skew_ms=-6500,
                verifications_total=9,
                mismatches_total=2,
                diverged=True,
            ),
        )
        node.add_member(
            ClusterMember(server_id("127.0.0.1", 35002), "node2", "127.0.0.1", 35002, 8002), voter=True
        ).result(30)
        with serve_rest(node, metrics_sources=[lambda: SOURCE_METRICS]) as rest:
            rest.http.put("/v1/kv/k", content=b"1")
            rest.http.get("/v1/nothing")
            rest.http.get("/v1/status", headers={"Host": "evil.example"})
            response = rest.http.get("/metrics")
            accept = {"Accept": "application/openmetrics-text; version=1.0.0"}
            assert [*parse_openmetrics(rest.http.get("/metrics", headers=accept).text)]
    assert response.headers["content-type"].startswith("text/plain; version=")
    return response.text


def test_metrics_parse_and_follow_naming_conventions(metrics_text: str) -> None:
    families = list(text_string_to_metric_families(metrics_text))
    names = [family.name for family in families]
    assert len(names) == len(set(names))
    for family in families:
        assert family.documentation, family.name
        if family.type == "counter":
            assert all(sample.name.endswith(("_total", "_created")) for sample in family.samples)
    keys = [(sample.name, tuple(sorted(sample.labels.items()))) for family in families for sample in family.samples]
    assert len(keys) == len(set(keys))


EXPECTED = {
    ("rocinante_raft_term", ()): 2,
    ("rocinante_raft_role", (("role", "leader"),)): 1,
    ("rocinante_raft_role", (("role", "follower"),)): 0,
    ("rocinante_raft_has_leader", ()): 1,
    ("rocinante_kv_keys", ()): 1,
    ("rocinante_kv_revision", ()): 2,
    ("rocinante_peer_connected", (("peer", "node2"),)): 1,
    ("rocinante_grpc_calls_total", (("code", "OK"), ("method", "Put"))): 5,
    ("rocinante_grpc_call_seconds_bucket", (("le", "0.1"), ("method", "Put"))): 4,
    ("rocinante_grpc_call_seconds_bucket", (("le", "1.0"), ("method", "Put"))): 5,
    ("rocinante_grpc_call_seconds_count", (("method", "Put"),)): 6,
    ("rocinante_ingress_proposals", ()): 3,
    ("rocinante_odd", (("name", 'a"b\\c\n'),)): 1,
    ("rocinante_rest_requests_total", (("method", "PUT"), ("route", "/v1/kv/{key}"), ("status", "200"))): 1,
    ("rocinante_rest_requests_total", (("method", "GET"), ("route", "(none)"), ("status", "404"))): 1,
    ("rocinante_rest_request_duration_seconds_count", (("route", "/v1/kv/{key}"),)): 1,
    ("rocinante_rest_refused_total", (("reason", "host"),)): 1,
    ("rocinante_rest_event_streams", ()): 0,
    ("etcd_server_has_leader", ()): 1,
    ("etcd_network_peer_sent_bytes_total", (("To", f"{server_id('127.0.0.1', 35002):x}"),)): 30,
    ("grpc_server_handled_total", GRPC_LABELS): 2,
    ("rocinante_link_mode", (("datacenter", "dc2"), ("mode", "live"))): 1,
    ("rocinante_link_mode", (("datacenter", "dc3"), ("mode", "live"))): 0,
    ("rocinante_link_mode", (("datacenter", "dc3"), ("mode", "down"))): 1,
    ("rocinante_link_lag_seconds", (("datacenter", "dc2"),)): 1.5,
    ("rocinante_link_records_total", (("datacenter", "dc2"),)): 7,
    ("rocinante_link_out_lag_seconds", (("datacenter", "dc2"),)): 0.25,
    ("rocinante_link_clock_skew_seconds", (("datacenter", "dc3"),)): -6.5,
    ("rocinante_link_verifications_total", (("datacenter", "dc3"),)): 9,
    ("rocinante_link_mismatches_total", (("datacenter", "dc3"),)): 2,
    ("rocinante_link_diverged", (("datacenter", "dc2"),)): 0,
    ("rocinante_link_diverged", (("datacenter", "dc3"),)): 1,
}


def test_metrics_have_expected_values(metrics_text: str) -> None:
    samples = {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(metrics_text)
        for sample in family.samples
    }
    assert {key: samples.get(key) for key in EXPECTED} == EXPECTED
    assert samples["process_open_fds", ()] > 0
    (info,) = (key for key in samples if key[0] == "rocinante_node_info")
    assert dict(info[1])["cluster"] == "test"


@requires("promtool")
def test_metrics_pass_promtool_check(metrics_text: str) -> None:
    result = subprocess.run(
        ["promtool", "check", "metrics"], input=metrics_text, text=True, capture_output=True, timeout=120, check=False
    )
    assert (result.returncode, result.stdout + result.stderr) == (0, "")


@pytest.mark.parametrize("key", ["", "1a", "a b", "a{", "é"])
def test_invalid_metric_name_is_rejected(key: str) -> None:
    with pytest.raises(ValueError, match="is not a valid metric name"):
        parse_sample(key, 1.0)


def test_link_metrics_are_absent_without_links(rest: RestHarness) -> None:
    assert "rocinante_link" not in rest.http.get("/metrics").text


def test_metrics_are_served_while_node_is_unready(rest: RestHarness) -> None:
    rest.node.be_not_ready()
    assert 'rocinante_raft_role{role="not_ready"} 1.0' in rest.http.get("/metrics").text
