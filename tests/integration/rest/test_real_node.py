"""Tests REST behavior that needs real node processes instead of a `LocalNode`."""

import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families

from rocinante.client import Client
from tests.compatibility.surface import describe_metrics
from tests.integration.rest.event_stream import parse_events
from tests.integration.rest.flow_helpers import make_flow_json
from tests.integration.rest.harness import NO_TLS
from tests.support.cluster import Cluster
from tests.support.etcd import EtcdProcess
from tests.support.ports import free_ports
from tests.support.tools import requires
from tests.tools.reference.metrics import read_documented_metrics

pytestmark = pytest.mark.slow

ABSENT_METRICS = {
    "rocinante_tls_certificate_ends_timestamp_seconds",
    "rocinante_tls_authority_ends_timestamp_seconds",
}
"""Metrics that these nodes do not export."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    (unused_port,) = free_ports(1)
    other = {"name": "dc2", "controllers": [{"address": "127.0.0.1", "port": unused_port}]}
    links = {"holdSeconds": 0}  # so that balancers do not wait for dc2
    with Cluster(tmp_path_factory.mktemp("rest"), nodes=3, datacenters=[other], links=links) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def make_http_client(cluster: Cluster, number: int) -> httpx.Client:
    return httpx.Client(base_url=cluster.url(number), timeout=30, verify=NO_TLS)


def test_node_metrics_match_reference_and_have_help_texts(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    with Client(cluster.endpoint(leader), discover=False) as caller, make_http_client(cluster, leader) as http:
        caller.kv.put("k", "1")
        http.put("/v1/kv/k", content=b"1")
        caller.backends.set_state("10.0.0.5:80", "draining", service="web", force=True)
        cluster.wait_until(lambda: "backend_sessions{" in http.get("/metrics").text, "the backend has metrics")
        with caller.backends.track("web", ["10.0.0.5:80"]):
            cluster.wait_until(lambda: "at_risk{" in http.get("/metrics").text, "the balancer has reported")
            text = http.get("/metrics").text
    families = list(text_string_to_metric_families(text))
    assert len(families) > 60
    undocumented = [
        family.name for family in families if family.documentation.lower().replace(" ", "_").strip(".") in family.name
    ]
    assert undocumented == []
    exported = describe_metrics(text)
    documented = {name: row for name, row in read_documented_metrics("Nodes").items() if name not in ABSENT_METRICS}
    assert exported == documented, "update rocinante/server/api/rest/metric_catalog.py, and run `make reference`"


def test_openmetrics_output_parses_strictly_under_load(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    accept = {"Accept": "application/openmetrics-text; version=1.0.0"}
    with Client(cluster.endpoints(), timeout_s=60) as writer, make_http_client(cluster, leader) as http:
        stop = threading.Event()

        def generate_load() -> None:
            while not stop.is_set():
                writer.kv.put("k", b"1")
                writer.kv.get("k")
                writer.flows.list()

        thread = threading.Thread(target=generate_load)
        thread.start()
        try:
            texts = [http.get("/metrics", headers=accept).text for _ in range(8)]
        finally:
            stop.set()
            thread.join()
    for text in texts:
        families = {family.name: family for family in parse_openmetrics(text)}
    methods = {sample.labels["method"] for sample in families["rocinante_grpc_request_duration_seconds"].samples}
    assert len(methods) > 2


@requires("etcd")
def test_etcd_compatible_metrics_match_real_etcd(cluster: Cluster, tmp_path: Path) -> None:
    """Peer metrics are not compared, because a single-node etcd has none."""
    etcd = EtcdProcess(tmp_path, "etcd", "--metrics=extensive")
    try:
        etcd_labels = _label_names_by_sample(httpx.get(f"http://{etcd.endpoint}/metrics").text)
    finally:
        etcd.close()
    leader = cluster.wait_leader()
    cluster.put(leader, "k", "v")
    with make_http_client(cluster, leader) as http:
        text = http.get("/metrics").text
    node_labels = {
        name: labels
        for name, labels in _label_names_by_sample(text).items()
        if not name.startswith(("rocinante_", "process_"))
    }
    peers = {name: node_labels.pop(name) for name in list(node_labels) if name.startswith("etcd_network_peer_")}
    assert set(peers.values()) == {frozenset({"To"})}
    assert node_labels.keys() >= {
        "etcd_disk_backend_commit_duration_seconds_bucket",
        "grpc_server_handling_seconds_bucket",
    }
    assert node_labels == {name: etcd_labels.get(name) for name in node_labels}
    assert "etcd_server_has_leader 1.0" in text


def _label_names_by_sample(text: str) -> dict[str, frozenset[str]]:
    """Returns the label names of each sample name."""
    return {
        sample.name: frozenset(sample.labels)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_follower_forwards_writes_and_streams_events(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    follower = leader % 3 + 1
    with make_http_client(cluster, follower) as http, make_http_client(cluster, leader) as other:
        with http.stream("GET", "/v1/events?types=kv,flow") as response:
            stream = parse_events(response.iter_lines())
            put = http.put("/v1/kv/via/follower", content=b"1")
            assert put.headers["rocinante-leader"] == cluster.endpoint(leader)
            # The cluster may write its own entries (clock updates) in between.
            before = str(int(put.headers["rocinante-index"]) - 1)
            assert other.get("/v1/kv/via/follower?raw").content == b"1"
            event = next(stream)
            assert (event.name, event.data["key"], event.id.partition("-")[0]) == (
                "kv",
                "via/follower",
                put.headers["rocinante-index"],
            )
            written = http.post("/v1/flows", json=[make_flow_json(), make_flow_json("2001:db8::1")]).json()
            event = next(stream)
            assert (event.id.partition("-")[0], len(event.data["flows"])) == (str(written["index"]), 2)
        with http.stream("GET", "/v1/events?types=kv", headers={"Last-Event-ID": before}) as response:
            assert next(parse_events(response.iter_lines())).data["key"] == "via/follower"
        assert len(other.get("/v1/flows").json()["flows"]) == 2


def test_admin_routes_transfer_leadership_and_toggle_grpc(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    transferee = leader % 3 + 1
    with make_http_client(cluster, transferee) as http:
        response = http.post("/v1/admin/transfer", json={"to": f"node{transferee}"})
        assert (response.status_code, response.json()["leader_name"]) == (200, f"node{transferee}")
        assert cluster.wait_leader() == transferee
        http.post("/v1/admin/grpc", json={"enabled": False})
        cluster.wait_until(lambda: http.get("/v1/role").json()["role"] == "not_ready", "not ready")
        assert http.get("/readyz").status_code == 503
        assert http.put("/v1/kv/k", content=b"2").status_code == 503
        assert http.get("/v1/log?last=5").json()["entries"]
        http.post("/v1/admin/grpc", json={"enabled": True})
        cluster.wait_until(lambda: http.get("/readyz").status_code == 200, "ready again")


def test_retried_write_applies_once_across_leader_change(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    with make_http_client(cluster, leader % 3 + 1) as http:
        session = http.post("/v1/sessions", json={}).json()["session"]
        headers = {"Rocinante-Session": session, "Rocinante-Seq": "1"}
        first = http.put("/v1/kv/once", content=b"1", headers=headers).json()
        cluster.kill(leader)
        cluster.wait_leader(other_than=leader)
        retried = http.put("/v1/kv/once", content=b"1", headers=headers)
        assert (retried.status_code, retried.json()) == (200, first)
        assert http.get("/v1/kv/once").json()["version"] == 1
    cluster.restart(leader)


def test_admin_stop_closes_streams_and_exits(cluster: Cluster) -> None:
    number = cluster.wait_leader() % 3 + 1
    with make_http_client(cluster, number) as http:
        with http.stream("GET", "/v1/events?types=role") as response:
            lines = response.iter_lines()
            next(lines)
            assert httpx.post(f"{cluster.url(number)}/v1/admin/stop", json={}, verify=NO_TLS).status_code == 202
            for _ in lines:
                pass
        assert cluster.wait_exit(number) == 0
    cluster.restart(number)
