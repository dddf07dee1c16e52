"""Tests the alert rules and the dashboard against real metrics: promtool's checks, a unit test for each alert, and
every dashboard query on a Prometheus that scrapes a three-node cluster."""

import json
import re
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.packaging.alert_rules import RULES_FILE, load_alerts, run_promtool
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.tools import ROOT, requires

SCRAPE_CONFIG: Final = ROOT / "packaging" / "prometheus" / "scrape.example.yml"
DASHBOARD: Final = ROOT / "packaging" / "grafana" / "rocinante.json"
ALERTS_DOC: Final = ROOT / "docs" / "alerts.md"
METRIC_NAME_PATTERN: Final = re.compile(r"\b(?:rocinante|process)_[a-z0-9_]+\b")
DASHBOARD_VARIABLES: Final = {
    "$job": "rocinante",
    "$cluster": "test",
    "$datacenter": "dc1",
    "$__rate_interval": "10s",
    "$__interval": "2s",
}


def panels() -> list[dict[str, Any]]:
    return [panel for panel in json.loads(DASHBOARD.read_text())["panels"] if panel["type"] != "row"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    (unused_port,) = free_ports(1)
    remote_datacenter = {"name": "dc2", "controllers": [{"address": "127.0.0.1", "port": unused_port}]}
    links = {"holdSeconds": 0}  # so that balancers do not wait for dc2
    with Cluster(tmp_path_factory.mktemp("monitored"), datacenters=[remote_datacenter], links=links) as running:
        running.start()
        running.wait_leader()
        generate_traffic(running)
        with Client(running.endpoints()) as client, client.backends.track("web", ["10.0.0.5:80"]):
            yield running


def generate_traffic(cluster: Cluster) -> None:
    """Sends key and flow requests so that every kind of counter increases."""
    with Client(cluster.endpoints()) as client:
        for number in range(5):
            client.kv.put(f"key-{number}", "value")
            client.kv.get(f"key-{number}")
        flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2")
        client.flows.put([FlowRecord(flow, updated_ms=time.time_ns() // 1_000_000)])
        list(client.flows.list())
        client.backends.set_state("10.0.0.5:80", "draining", service="web", force=True)


@pytest.fixture(scope="module")
def scraped(cluster: Cluster) -> dict[int, str]:
    """Returns the /metrics output of each node, by node number."""

    def scrape(number: int) -> str:
        with urllib.request.urlopen(f"{cluster.url(number)}/metrics", timeout=30) as response:
            return response.read().decode()

    cluster.wait_until(lambda: all("backend_down{" in scrape(n) for n in cluster.nodes), "the backend has metrics")
    cluster.wait_until(lambda: all("at_risk{" in scrape(n) for n in cluster.nodes), "the balancer has reported")
    return {number: scrape(number) for number in cluster.nodes}


@pytest.mark.slow
@requires("promtool")
def test_node_metrics_pass_promtool_check(scraped: dict[int, str]) -> None:
    for text in scraped.values():
        assert run_promtool("check", "metrics", text=text) == (0, "")


@pytest.mark.slow
def test_rules_and_dashboard_use_only_exported_metrics(scraped: dict[int, str]) -> None:
    for text in scraped.values():
        exported = set(
            METRIC_NAME_PATTERN.findall("\n".join(line for line in text.splitlines() if not line.startswith("#")))
        )
        for file in (RULES_FILE, DASHBOARD):
            referenced = set(METRIC_NAME_PATTERN.findall(file.read_text())) - {"rocinante_node"}
            assert referenced > {"rocinante_node_info"}
            assert not referenced - exported, file.name


@requires("promtool")
def test_alert_rules_are_valid_and_annotated() -> None:
    status, output = run_promtool("check", "rules", str(RULES_FILE))
    assert (status, f"SUCCESS: {len(load_alerts())} rules found" in output) == (0, True), output
    headings = re.findall(r"^#+ (.+)$", ALERTS_DOC.read_text(), re.MULTILINE)
    anchors = {re.sub(r"[^a-z0-9 -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    for name, rule in load_alerts().items():
        assert rule["labels"]["severity"] in {"info", "warning", "critical"}, name
        assert re.fullmatch(r"\d+[mh]", rule["for"]), name
        assert set(rule["annotations"]) == {"summary", "runbook_url"}, name
        page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        assert (page, anchor in anchors) == ("docs/alerts.md", True), f"{name}: section {anchor} not found"


NODE_INFO_TEMPLATE: Final = (
    'rocinante_node_info{job="rocinante",instance="%s",name="%s",cluster="test",datacenter="dc1",'
    'cluster_id="%s",version="%s"}'
)


def node(instance: str, name: str, cluster_id: str = "1", version: str = "1") -> tuple[str, str]:
    return NODE_INFO_TEMPLATE % (instance, name, cluster_id, version), "1x90"


def make_series(metric: str, values: str, instance: str = "a", **labels: str) -> tuple[str, str]:
    extra_labels = "".join(f',{name}="{value}"' for name, value in labels.items())
    return f'{metric}{{job="rocinante",instance="{instance}"{extra_labels}}}', values


def alert_case(
    metric: str, firing_input: str, quiet_input: str, *extra_series: tuple[str, str], **labels: str
) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Returns the series for which an alert fires and those for which it does not. Both include `extra_series`."""
    return [make_series(metric, firing_input, **labels), *extra_series], [
        make_series(metric, quiet_input, **labels),
        *extra_series,
    ]


BASE_SERIES: Final = (node("a", "node1"), node("b", "node2"))
DURATION_METRIC: Final = "rocinante_grpc_request_duration_seconds_bucket"
RESERVE_SERIES: Final = make_series("rocinante_storage_reserve_bytes", "500x90")
ALERT_CASES: Final[dict[str, tuple[list[tuple[str, str]], list[tuple[str, str]]]]] = {
    # alert: (series that trigger it, similar series that do not), with one sample per minute
    "RocinanteNoLeader": alert_case(
        "rocinante_raft_has_leader", "0x90", "1x90", make_series("rocinante_raft_has_leader", "0x90"), instance="b"
    ),
    "RocinanteOneLossFromStandstill": alert_case(
        "rocinante_cluster_voters_connected",
        "2x90",
        "3x90",
        make_series("rocinante_cluster_voters", "3x90"),
        make_series("rocinante_raft_is_leader", "1x90"),
    ),
    "RocinanteNodeDown": alert_case("up", "0x90", "1x90"),
    "RocinanteNodeWithoutLeader": alert_case("rocinante_raft_has_leader", "0x90", "1x90"),
    "RocinanteNotReady": alert_case("rocinante_raft_role", "1x90", "0x90", role="not_ready"),
    "RocinanteTwoClusters": ([node("c", "node3", cluster_id="2")], [node("c", "node3")]),
    "RocinanteLeaderChangesOften": alert_case("rocinante_raft_leader_changes_total", "0+1x90", "0x45 1x45"),
    "RocinanteDriverLate": alert_case("rocinante_raft_ticks_skipped_total", "0+120x90", "0+12x90"),
    "RocinanteFollowerBehind": alert_case(
        "rocinante_raft_is_leader", "1x90", "0x90", make_series("rocinante_peer_lag_entries", "20000x90", peer="node2")
    ),
    "RocinanteApplyBehind": alert_case(
        "rocinante_raft_applied_index", "80000x90", "89000x90", make_series("rocinante_raft_commit_index", "90000x90")
    ),
    "RocinanteDiskSlow": alert_case(
        "rocinante_storage_sync_seconds_bucket",
        "0+10x90",
        "0+20x90",
        *(make_series("rocinante_storage_sync_seconds_bucket", "0+20x90", le=le) for le in ("1", "+Inf")),
        le="0.1",
    ),
    "RocinanteNodeStalled": alert_case("rocinante_stalled", "1x90", "0x90"),
    "RocinanteDiskStalled": alert_case("rocinante_storage_sync_pending_seconds", "8x90", "0.8x90"),
    "RocinanteDiskFilling": alert_case("rocinante_storage_free_bytes", "900x90", "1100x90", RESERVE_SERIES),
    "RocinanteDiskFull": alert_case("rocinante_storage_free_bytes", "400x90", "600x90", RESERVE_SERIES),
    "RocinanteKeysNearlyFull": alert_case(
        "rocinante_state_kv_bytes", "95x90", "85x90", make_series("rocinante_kv_bytes_max", "100x90")
    ),
    "RocinanteFlowsNearlyFull": (
        [make_series("rocinante_state_flow_bytes", "95x90"), make_series("rocinante_flow_bytes_max", "100x90")],
        [make_series("rocinante_flow_records", "85x90"), make_series("rocinante_flow_records_max", "100x90")],
    ),
    "RocinanteWritesRefused": alert_case("rocinante_room_refused_total", "0+1x90", "7x90"),
    "RocinanteAlarm": alert_case("rocinante_storage_alarms", "1x90", "0x90"),
    "RocinanteBackendGrown": alert_case("rocinante_backend_growth", "11x90", "0x90"),
    "RocinanteOverloaded": alert_case("rocinante_ingress_refused_total", "0+1x90", "7x90"),
    "RocinanteOutcomesUnknown": alert_case("rocinante_proposals_unknown_total", "0+1x90", "7x90"),
    "RocinanteWritesSlow": tuple(
        [
            make_series(DURATION_METRIC, "0+10x90", method=method, le="0.5"),
            *(make_series(DURATION_METRIC, "0+20x90", method=method, le=le) for le in ("1", "+Inf")),
        ]
        for method in ("etcdserverpb.KV/Put", "etcdserverpb.Watch/Watch")
    ),  # type: ignore[dict-item]
    "RocinanteFailoverAtRisk": alert_case("rocinante_failover_at_risk", "1x90", "0x90", service="web"),
    "RocinanteGatewayNearLimit": alert_case("rocinante_gateways_near_limit", "1x90", "0x90", service="web"),
    "RocinanteDrainsBlocked": alert_case("rocinante_backend_drains_blocked", "1x90", "0x90", service="web"),
    "RocinanteLastBackendDeadline": alert_case("rocinante_backend_last_has_deadline", "1x90", "0x90", service="web"),
    "RocinanteBackendDown": alert_case(
        "rocinante_backend_down",
        "1x90",
        "0x90",
        make_series("rocinante_backend_down", "1x90", service="web", backend="10.0.0.6:80", state="draining"),
        service="web",
        backend="10.0.0.5:80",
        state="enabled",
    ),
    "RocinanteBalancersDisagree": alert_case("rocinante_balancer_recent_conflicts", "1x90", "0x90", group="web"),
    "RocinanteBalancersNotReady": alert_case(
        "rocinante_balancers",
        "1x90",
        "0x90",
        make_series("rocinante_balancers", "9x90", group="web", state="ready"),
        group="web",
        state="silent",
    ),
    "RocinanteWatchersTooSlow": alert_case("rocinante_watch_fell_behind_total", "0+1x90", "7x90"),
    "RocinanteClockOff": alert_case("rocinante_cluster_clock_offset_seconds", "-90x90", "2x90"),
    "RocinantePeerRefused": alert_case("rocinante_peer_refused_total", "0+1x90", "7x90"),
    "RocinanteVersionsDiffer": ([node("c", "node3", version="2")], [node("c", "node3")]),
    "RocinanteLinkDown": (
        [make_series("rocinante_link_mode", "1x90", i, datacenter="dc2", mode="down") for i in "ab"],
        [
            make_series("rocinante_link_mode", "1x90", datacenter="dc2", mode="paused"),
            make_series("rocinante_link_mode", "0x90", datacenter="dc2", mode="down"),
        ],
    ),
    "RocinanteLinkBehind": (
        [
            *(make_series("rocinante_link_lag_seconds", "31x90", i, datacenter="dc2") for i in "ab"),
            make_series("rocinante_link_mode", "0x90", datacenter="dc2", mode="down"),
        ],
        [
            make_series("rocinante_link_lag_seconds", "29x90", datacenter="dc2"),
            make_series("rocinante_link_lag_seconds", "31x90", datacenter="dc3"),
            make_series("rocinante_link_mode", "1x90", datacenter="dc3", mode="down"),
            # A link paused by an operator is not a fault.
            make_series("rocinante_link_lag_seconds", "31x90", datacenter="dc4"),
            make_series("rocinante_link_mode", "1x90", datacenter="dc4", mode="paused"),
        ],
    ),
    "RocinanteLinkClockSkew": alert_case("rocinante_link_clock_skew_seconds", "-6x90", "4x90", datacenter="dc2"),
    "RocinanteLinkDuplicated": alert_case("rocinante_link_duplicated", "1x90", "0x90", datacenter="dc2"),
    "RocinanteLinkDiverged": alert_case(
        "rocinante_link_mismatches_total",
        "0x20 1x70",  # repaired between two scrapes
        "1x90",
        make_series("rocinante_link_diverged", "0x90", datacenter="dc2"),
        datacenter="dc2",
    ),
    "RocinanteBackupOverdue": alert_case(
        "rocinante_backup_last_success_timestamp_seconds",
        "60x90",
        "0+60x90",
        make_series("rocinante_backup_scheduled", "1x90"),
        make_series("rocinante_backup_max_age_seconds", "300x90"),
    ),
    "RocinanteFewFileDescriptors": alert_case(
        "process_open_fds", "90x90", "70x90", make_series("process_max_fds", "100x90")
    ),
}


def firing_count_query(alert: str) -> str:
    return f'count(ALERTS{{alertname="{alert}",alertstate="firing"}}) or vector(0)'


def make_rule_test(alert: str, series: list[tuple[str, str]], firing: int) -> dict[str, Any]:
    """Returns a promtool test that expects no alert at the start, and `firing` alerts after the `for:` duration."""
    firing_time = "75m" if load_alerts()[alert]["for"] == "1h" else "30m"
    expected = (("0m", 0), (firing_time, firing))
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in (*BASE_SERIES, *series)],
        "promql_expr_test": [
            {
                "expr": firing_count_query(alert),
                "eval_time": eval_time,
                "exp_samples": [{"labels": "{}", "value": value}],
            }
            for eval_time, value in expected
        ],
    }


@pytest.mark.slow
@requires("promtool")
def test_alerts_fire_only_on_matching_series(tmp_path: Path) -> None:
    assert set(ALERT_CASES) == set(load_alerts()), "every alert must have a test case"
    files = []
    for alert, (firing_input, quiet_input) in ALERT_CASES.items():
        rules = tmp_path / f"{alert}.rules.yml"  # one file per alert, because promtool evaluates all rules in each test
        rules.write_text(yaml.safe_dump({"groups": [{"name": "one", "rules": [load_alerts()[alert]]}]}))
        tests = [make_rule_test(alert, firing_input, 1), make_rule_test(alert, quiet_input, 0)]
        file = tmp_path / f"{alert}.test.yml"
        file.write_text(yaml.safe_dump({"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": tests}))
        files.append(str(file))
    status, output = run_promtool("test", "rules", *files)
    assert status == 0, output
    assert output.count("SUCCESS") == len(ALERT_CASES)


@requires("promtool")
def test_diverged_alert_fires_while_repair_is_pending(tmp_path: Path) -> None:
    series = [
        make_series(f"rocinante_link_{name}", "1x90", datacenter="dc2") for name in ("diverged", "mismatches_total")
    ]
    tests = [make_rule_test("RocinanteLinkDiverged", series, 1)]
    file = tmp_path / "diverged.test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES_FILE)], "evaluation_interval": "1m", "tests": tests}))
    status, output = run_promtool("test", "rules", str(file))
    assert status == 0, output


class PrometheusServer:
    """A Prometheus process that scrapes a cluster and evaluates the packaged alert rules."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        config = yaml.safe_load(SCRAPE_CONFIG.read_text())
        config["global"] = {"evaluation_interval": "1s"}
        config["rule_files"] = [str(RULES_FILE)]
        (job,) = config["scrape_configs"]
        job["scrape_interval"] = job["scrape_timeout"] = "1s"
        del job["scheme"], job["tls_config"], job["authorization"]
        targets = [f"127.0.0.1:{item.rest}" for item in cluster.nodes.values()]
        job["static_configs"] = [job["static_configs"][0] | {"targets": targets}]
        file = directory / "prometheus.yml"
        file.write_text(yaml.safe_dump(config))
        self.log = (directory / "prometheus.log").open("wb")
        self.process = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={file}",
                f"--storage.tsdb.path={directory / 'data'}",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdin=subprocess.DEVNULL,
            stdout=self.log,
            stderr=subprocess.STDOUT,
        )

    def call_api(self, path: str, **parameters: str) -> Any:
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"{self.url}/api/v1/{path}?{query}", timeout=30) as response:
            return json.loads(response.read())["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        series: list[dict[str, Any]] = self.call_api("query", query=expression)["result"]
        return series

    def has_scraped(self, cluster: Cluster) -> bool:
        generate_traffic(cluster)
        try:
            return len(self.query("rate(rocinante_raft_turns_total[10s])")) == 3
        except OSError:
            return False

    def close(self) -> None:
        self.process.kill()
        self.process.wait(30)
        self.log.close()


@pytest.fixture(scope="module")
def prometheus(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrometheusServer]:
    running = PrometheusServer(tmp_path_factory.mktemp("prometheus"), cluster)
    try:
        wait_until(lambda: running.has_scraped(cluster), "Prometheus has scraped the cluster", 0.5)
        yield running
    finally:
        running.close()


def substitute_variables(expression: str) -> str:
    for name, value in sorted(DASHBOARD_VARIABLES.items(), key=lambda pair: -len(pair[0])):
        expression = expression.replace(name, value)
    assert "$" not in expression, expression
    return expression


@pytest.mark.slow
@requires("promtool")
def test_every_dashboard_query_returns_data(cluster: Cluster, prometheus: PrometheusServer) -> None:
    def empty_queries() -> list[str]:
        generate_traffic(cluster)
        return [
            f"{panel['title']}: {target['expr']}"
            for panel in panels()
            for target in panel["targets"]
            if not prometheus.query(substitute_variables(target["expr"]))
        ]

    wait_until(lambda: not empty_queries(), lambda: f"these panel queries return data: {empty_queries()}", 1)


@pytest.mark.slow
@requires("promtool")
def test_dashboard_panels_match_cluster_state(cluster: Cluster, prometheus: PrometheusServer) -> None:
    titles = {panel["title"]: panel for panel in panels()}

    def panel_values(title: str) -> dict[str, str]:
        (target, *_) = titles[title]["targets"]
        return {
            item["metric"].get("name", ""): item["value"][1]
            for item in prometheus.query(substitute_variables(target["expr"]))
        }

    cluster.wait_until(
        lambda: list(panel_values("Leader")) == [f"node{cluster.leader()}"], "the panel shows the leader"
    )
    cluster.wait_until(
        lambda: panel_values("Role") == {f"node{n}": "3" if n == cluster.leader() else "1" for n in (1, 2, 3)},
        "the panel shows each node's role",
    )
    for title, value in (("Keys", "5"), ("Flows", "1"), ("Voters connected", "3")):
        cluster.wait_until(lambda title=title, value=value: panel_values(title) == {"": value}, f"{title}: {value}")


@pytest.mark.slow
@requires("promtool")
def test_rules_evaluate_without_errors(prometheus: PrometheusServer) -> None:
    (group,) = prometheus.call_api("rules")["groups"]
    assert {rule["name"]: rule["health"] for rule in group["rules"] if rule["health"] == "err"} == {}
    assert len(group["rules"]) == len(load_alerts())


def test_dashboard_panels_have_valid_layout_and_units() -> None:
    document = json.loads(DASHBOARD.read_text())
    identifiers = [panel["id"] for panel in document["panels"]]
    assert len(identifiers) == len(set(identifiers))
    occupied: set[tuple[int, int]] = set()
    for panel in document["panels"]:
        box = panel["gridPos"]
        cells = {(x, y) for x in range(box["x"], box["x"] + box["w"]) for y in range(box["y"], box["y"] + box["h"])}
        assert not cells & occupied, f"{panel['title']} overlaps another panel"
        assert box["x"] + box["w"] <= 24, panel["title"]
        occupied |= cells
    for panel in panels():
        assert panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert all(target["legendFormat"] or panel["type"] == "stat" for target in panel["targets"]), panel["title"]
