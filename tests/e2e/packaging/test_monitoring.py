"""Tests the alert rules and the dashboard against real metrics: promtool's checks, a unit test for each alert, and
every dashboard query on a Prometheus that scrapes a three-node cluster."""

from __future__ import annotations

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
from rocinante.tools.bench.worker_pool import until
from tests.e2e.packaging.alert_rules import RULES, alerts, promtool
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.tools import ROOT, requires

SCRAPE: Final = ROOT / "packaging" / "prometheus" / "scrape.example.yml"
DASHBOARD: Final = ROOT / "packaging" / "grafana" / "rocinante.json"
OPERATIONS: Final = ROOT / "docs" / "operations.md"
METRIC: Final = re.compile(r"\b(?:rocinante|process)_[a-z0-9_]+\b")
VARIABLES: Final = {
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
    (nobody,) = free_ports(1)
    other = {"name": "dc2", "controllers": [{"address": "127.0.0.1", "port": nobody}]}
    with Cluster(tmp_path_factory.mktemp("monitored"), datacenters=[other]) as running:
        running.start()
        running.wait_leader()
        write(running)
        yield running


def write(cluster: Cluster) -> None:
    """Sends key and flow requests so that every kind of counter increases."""
    with Client(cluster.endpoints()) as client:
        for number in range(5):
            client.kv.put(f"key-{number}", "value")
            client.kv.get(f"key-{number}")
        flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2")
        client.flows.put([FlowRecord(flow, updated_ms=time.time_ns() // 1_000_000)])
        list(client.flows.list())


@pytest.fixture(scope="module")
def scraped(cluster: Cluster) -> dict[int, str]:
    """Returns the /metrics output of each node, by node number."""
    found = {}
    for number in (1, 2, 3):
        with urllib.request.urlopen(f"{cluster.url(number)}/metrics", timeout=30) as answer:
            found[number] = answer.read().decode()
    return found


@requires("promtool")
def test_promtool_has_nothing_against_what_a_cluster_says(scraped: dict[int, str]) -> None:
    for text in scraped.values():
        assert promtool("check", "metrics", text=text) == (0, "")


def test_what_rules_and_dashboard_name_is_really_there(scraped: dict[int, str]) -> None:
    for text in scraped.values():
        there = set(METRIC.findall("\n".join(line for line in text.splitlines() if not line.startswith("#"))))
        for file in (RULES, DASHBOARD):
            named = set(METRIC.findall(file.read_text())) - {"rocinante_node"}
            assert named > {"rocinante_node_info"}
            assert not named - there, file.name


@requires("promtool")
def test_the_rules_are_right_and_each_alert_is_complete() -> None:
    status, said = promtool("check", "rules", str(RULES))
    assert (status, f"SUCCESS: {len(alerts())} rules found" in said) == (0, True), said
    headings = re.findall(r"^#+ (.+)$", OPERATIONS.read_text(), re.MULTILINE)
    anchors = {re.sub(r"[^a-z0-9 -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    for name, rule in alerts().items():
        assert rule["labels"]["severity"] in {"info", "warning", "critical"}, name
        assert re.fullmatch(r"\d+[mh]", rule["for"]), name
        assert set(rule["annotations"]) == {"summary", "runbook_url"}, name
        page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        assert (page, anchor in anchors) == ("docs/operations.md", True), f"{name}: section {anchor} not found"


INFO: Final = (
    'rocinante_node_info{job="rocinante",instance="%s",name="%s",cluster="test",datacenter="dc1",'
    'cluster_id="%s",version="%s"}'
)


def node(instance: str, name: str, cluster_id: str = "1", version: str = "1") -> tuple[str, str]:
    return INFO % (instance, name, cluster_id, version), "1x90"


def of(metric: str, values: str, instance: str = "a", **labels: str) -> tuple[str, str]:
    more = "".join(f',{name}="{value}"' for name, value in labels.items())
    return f'{metric}{{job="rocinante",instance="{instance}"{more}}}', values


def when(
    metric: str, fires: str, quiet: str, *beside: tuple[str, str], **labels: str
) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Returns the series for which an alert fires and those for which it does not. Both include `extra_series`."""
    return [of(metric, fires, **labels), *beside], [of(metric, quiet, **labels), *beside]


BOTH: Final = (node("a", "node1"), node("b", "node2"))
DURATION: Final = "rocinante_grpc_request_duration_seconds_bucket"
RESERVE: Final = of("rocinante_storage_reserve_bytes", "500x90")
ALERTS: Final[dict[str, tuple[list[tuple[str, str]], list[tuple[str, str]]]]] = {
    # alert: (series that trigger it, similar series that do not), with one sample per minute
    "RocinanteNoLeader": when(
        "rocinante_raft_has_leader", "0x90", "1x90", of("rocinante_raft_has_leader", "0x90"), instance="b"
    ),
    "RocinanteOneLossFromStandstill": when(
        "rocinante_cluster_voters_connected",
        "2x90",
        "3x90",
        of("rocinante_cluster_voters", "3x90"),
        of("rocinante_raft_is_leader", "1x90"),
    ),
    "RocinanteNodeDown": when("up", "0x90", "1x90"),
    "RocinanteNodeWithoutLeader": when("rocinante_raft_has_leader", "0x90", "1x90"),
    "RocinanteNotReady": when("rocinante_raft_role", "1x90", "0x90", role="not_ready"),
    "RocinanteTwoClusters": ([node("c", "node3", cluster_id="2")], [node("c", "node3")]),
    "RocinanteLeaderChangesOften": when("rocinante_raft_leader_changes_total", "0+1x90", "0x45 1x45"),
    "RocinanteDriverLate": when("rocinante_raft_ticks_skipped_total", "0+120x90", "0+12x90"),
    "RocinanteFollowerBehind": when(
        "rocinante_raft_is_leader", "1x90", "0x90", of("rocinante_peer_lag_entries", "20000x90", peer="node2")
    ),
    "RocinanteApplyBehind": when(
        "rocinante_raft_applied_index", "80000x90", "89000x90", of("rocinante_raft_commit_index", "90000x90")
    ),
    "RocinanteDiskSlow": when(
        "rocinante_storage_sync_seconds_bucket",
        "0+10x90",
        "0+20x90",
        *(of("rocinante_storage_sync_seconds_bucket", "0+20x90", le=le) for le in ("1", "+Inf")),
        le="0.1",
    ),
    "RocinanteNodeStalled": when("rocinante_stalled", "1x90", "0x90"),
    "RocinanteDiskStalled": when("rocinante_storage_sync_pending_seconds", "8x90", "0.8x90"),
    "RocinanteDiskFilling": when("rocinante_storage_free_bytes", "900x90", "1100x90", RESERVE),
    "RocinanteDiskFull": when("rocinante_storage_free_bytes", "400x90", "600x90", RESERVE),
    "RocinanteKeysNearlyFull": when(
        "rocinante_state_kv_bytes", "95x90", "85x90", of("rocinante_kv_bytes_max", "100x90")
    ),
    "RocinanteFlowsNearlyFull": (
        [of("rocinante_state_flow_bytes", "95x90"), of("rocinante_flow_bytes_max", "100x90")],
        [of("rocinante_flow_records", "85x90"), of("rocinante_flow_records_max", "100x90")],
    ),
    "RocinanteWritesRefused": when("rocinante_room_refused_total", "0+1x90", "7x90"),
    "RocinanteAlarm": when("rocinante_storage_alarms", "1x90", "0x90"),
    "RocinanteBackendGrown": when("rocinante_backend_growth", "11x90", "0x90"),
    "RocinanteOverloaded": when("rocinante_ingress_refused_total", "0+1x90", "7x90"),
    "RocinanteOutcomesUnknown": when("rocinante_proposals_unknown_total", "0+1x90", "7x90"),
    "RocinanteWritesSlow": tuple(
        [
            of(DURATION, "0+10x90", method=method, le="0.5"),
            *(of(DURATION, "0+20x90", method=method, le=le) for le in ("1", "+Inf")),
        ]
        for method in ("etcdserverpb.KV/Put", "etcdserverpb.Watch/Watch")
    ),  # type: ignore[dict-item]
    "RocinanteWatchersTooSlow": when("rocinante_watch_fell_behind_total", "0+1x90", "7x90"),
    "RocinanteClockOff": when("rocinante_cluster_clock_offset_seconds", "-90x90", "2x90"),
    "RocinantePeerRefused": when("rocinante_peer_refused_total", "0+1x90", "7x90"),
    "RocinanteVersionsDiffer": ([node("c", "node3", version="2")], [node("c", "node3")]),
    "RocinanteLinkDown": (
        [of("rocinante_link_mode", "1x90", i, datacenter="dc2", mode="down") for i in "ab"],
        [
            of("rocinante_link_mode", "1x90", datacenter="dc2", mode="paused"),
            of("rocinante_link_mode", "0x90", datacenter="dc2", mode="down"),
        ],
    ),
    "RocinanteLinkBehind": (
        [
            *(of("rocinante_link_lag_seconds", "31x90", i, datacenter="dc2") for i in "ab"),
            of("rocinante_link_mode", "0x90", datacenter="dc2", mode="down"),
        ],
        [
            of("rocinante_link_lag_seconds", "29x90", datacenter="dc2"),
            of("rocinante_link_lag_seconds", "31x90", datacenter="dc3"),
            of("rocinante_link_mode", "1x90", datacenter="dc3", mode="down"),
            # A link paused by an operator is not a fault.
            of("rocinante_link_lag_seconds", "31x90", datacenter="dc4"),
            of("rocinante_link_mode", "1x90", datacenter="dc4", mode="paused"),
        ],
    ),
    "RocinanteLinkClockSkew": when("rocinante_link_clock_skew_seconds", "-6x90", "4x90", datacenter="dc2"),
    "RocinanteLinkDiverged": when(
        "rocinante_link_mismatches_total",
        "0x20 1x70",  # repaired between two scrapes
        "1x90",
        of("rocinante_link_diverged", "0x90", datacenter="dc2"),
        datacenter="dc2",
    ),
    "RocinanteBackupOverdue": when(
        "rocinante_backup_last_success_timestamp_seconds",
        "60x90",
        "0+60x90",
        of("rocinante_backup_scheduled", "1x90"),
        of("rocinante_backup_max_age_seconds", "300x90"),
    ),
    "RocinanteFewFileDescriptors": when("process_open_fds", "90x90", "70x90", of("process_max_fds", "100x90")),
}


def count_firing(alert: str) -> str:
    return f'count(ALERTS{{alertname="{alert}",alertstate="firing"}}) or vector(0)'


def unit_test(alert: str, series: list[tuple[str, str]], firing: int) -> dict[str, Any]:
    """Returns a promtool test that expects no alert at the start, and `firing` alerts after the `for:` duration."""
    late = "75m" if alerts()[alert]["for"] == "1h" else "30m"
    expected = (("0m", 0), (late, firing))
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in (*BOTH, *series)],
        "promql_expr_test": [
            {"expr": count_firing(alert), "eval_time": at, "exp_samples": [{"labels": "{}", "value": value}]}
            for at, value in expected
        ],
    }


@requires("promtool")
def test_each_alert_fires_when_it_should_and_not_otherwise(tmp_path: Path) -> None:
    assert set(ALERTS) == set(alerts()), "every alert must have a test case"
    files = []
    for alert, (fires, quiet) in ALERTS.items():
        rules = tmp_path / f"{alert}.rules.yml"  # one file per alert, because promtool evaluates all rules in each test
        rules.write_text(yaml.safe_dump({"groups": [{"name": "one", "rules": [alerts()[alert]]}]}))
        tests = [unit_test(alert, fires, 1), unit_test(alert, quiet, 0)]
        file = tmp_path / f"{alert}.test.yml"
        file.write_text(yaml.safe_dump({"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": tests}))
        files.append(str(file))
    status, said = promtool("test", "rules", *files)
    assert status == 0, said
    assert said.count("SUCCESS") == len(ALERTS)


@requires("promtool")
def test_diverged_alert_fires_while_repair_is_pending(tmp_path: Path) -> None:
    series = [of(f"rocinante_link_{name}", "1x90", datacenter="dc2") for name in ("diverged", "mismatches_total")]
    tests = [unit_test("RocinanteLinkDiverged", series, 1)]
    file = tmp_path / "diverged.test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    status, output = promtool("test", "rules", str(file))
    assert status == 0, output


class Prometheus:
    """A Prometheus process that scrapes a cluster and evaluates the packaged alert rules."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        config = yaml.safe_load(SCRAPE.read_text())
        config["global"] = {"evaluation_interval": "1s"}
        config["rule_files"] = [str(RULES)]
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

    def ask(self, path: str, **parameters: str) -> Any:
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"{self.url}/api/v1/{path}?{query}", timeout=30) as answer:
            return json.loads(answer.read())["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = self.ask("query", query=expression)["result"]
        return found

    def has_scraped(self, cluster: Cluster) -> bool:
        write(cluster)
        try:
            return len(self.query("rate(rocinante_raft_turns_total[10s])")) == 3
        except OSError:
            return False

    def close(self) -> None:
        self.process.kill()
        self.process.wait(30)
        self.log.close()


@pytest.fixture(scope="module")
def prometheus(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    running = Prometheus(tmp_path_factory.mktemp("prometheus"), cluster)
    try:
        until(lambda: running.has_scraped(cluster), "Prometheus has scraped the cluster", 0.5)
        yield running
    finally:
        running.close()


def substituted(expression: str) -> str:
    for name, value in sorted(VARIABLES.items(), key=lambda pair: -len(pair[0])):
        expression = expression.replace(name, value)
    assert "$" not in expression, expression
    return expression


@requires("promtool")
def test_every_panel_of_the_dashboard_gets_an_answer(cluster: Cluster, prometheus: Prometheus) -> None:
    def empty() -> list[str]:
        write(cluster)
        return [
            f"{panel['title']}: {target['expr']}"
            for panel in panels()
            for target in panel["targets"]
            if not prometheus.query(substituted(target["expr"]))
        ]

    until(lambda: not empty(), lambda: f"these panel queries return data: {empty()}", 1)


@requires("promtool")
def test_the_panels_show_what_is_the_case(cluster: Cluster, prometheus: Prometheus) -> None:
    titles = {panel["title"]: panel for panel in panels()}

    def shown(title: str) -> dict[str, str]:
        (target, *_) = titles[title]["targets"]
        return {
            item["metric"].get("name", ""): item["value"][1] for item in prometheus.query(substituted(target["expr"]))
        }

    cluster.wait_until(lambda: list(shown("Leader")) == [f"node{cluster.leader()}"], "the panel shows the leader")
    cluster.wait_until(
        lambda: shown("Role") == {f"node{n}": "3" if n == cluster.leader() else "1" for n in (1, 2, 3)},
        "the panel shows each node's role",
    )
    for title, value in (("Keys", "5"), ("Flows", "1"), ("Voters connected", "3")):
        cluster.wait_until(lambda title=title, value=value: shown(title) == {"": value}, f"{title}: {value}")


@requires("promtool")
def test_the_rules_are_evaluated_without_an_error(prometheus: Prometheus) -> None:
    (group,) = prometheus.ask("rules")["groups"]
    assert {rule["name"]: rule["health"] for rule in group["rules"] if rule["health"] == "err"} == {}
    assert len(group["rules"]) == len(alerts())


def test_the_dashboard_is_laid_out_without_gaps_and_each_panel_has_a_unit() -> None:
    document = json.loads(DASHBOARD.read_text())
    identifiers = [panel["id"] for panel in document["panels"]]
    assert len(identifiers) == len(set(identifiers))
    places: set[tuple[int, int]] = set()
    for panel in document["panels"]:
        box = panel["gridPos"]
        cells = {(x, y) for x in range(box["x"], box["x"] + box["w"]) for y in range(box["y"], box["y"] + box["h"])}
        assert not cells & places, f"{panel['title']} overlaps another panel"
        assert box["x"] + box["w"] <= 24, panel["title"]
        places |= cells
    for panel in panels():
        assert panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert all(target["legendFormat"] or panel["type"] == "stat" for target in panel["targets"]), panel["title"]
