"""Tests how `rocinante status`, `events` and `top` show alerts, events and node load."""

import json
import os
import signal
import subprocess
import time

import pytest

from rocinante.cli.status import print_health_summary
from rocinante.client import Client
from rocinante.server.interfaces import LinkState, LinkView
from tests.integration.cli.runner import CLI_COMMAND, RunCli
from tests.integration.client.servers import InProcessCluster


def test_status_shows_alert_with_advice_and_command(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=85_000),)
    lines = cluster_cli("status").text.splitlines()
    assert lines[1].startswith(
        "Critical: replication from dc2 is down: connection refused. Writes are accepted. If dc2 is lost, "
    )
    assert lines[2].startswith("ALARM dc2: replication from dc2 is down: connection refused, for 8")
    assert lines[3].endswith(f"(http://{cluster.endpoints[0]}/docs/alerts.md#rocinantelinkdown)")
    assert lines[4].strip() == f"$ rocinante -c {cluster.node.member.endpoint} link list"
    check_result = cluster_cli("status", "--check")
    assert (check_result.status, check_result.text.splitlines()) == (1, lines[1:5])
    health_summary = json.loads(cluster_cli("status", "-o", "json").out)["headline"]
    assert (health_summary["level"], health_summary["concerns"][0]["kind"]) == ("bad", "link-down")


@pytest.mark.parametrize("options", [(), ("--check",)])
def test_status_names_open_nodes_without_failing(
    cluster_cli: RunCli, cluster: InProcessCluster, options: tuple[str, ...]
) -> None:
    before = cluster_cli("status", *options)
    cluster.node.open_access = True
    after = cluster_cli("status", *options)
    assert "Open access" not in before.text
    assert f"Open access: anyone who can reach {cluster.node.member.name} can change" in after.text
    assert after.status == before.status == 0


def test_runbook_url_names_page_that_node_serves(cluster: InProcessCluster, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=85_000),)
    with Client(cluster.endpoints) as client:
        print_health_summary(client.cluster.status())
    assert "/docs/alerts.md#rocinantelinkdown)" in capsys.readouterr().out


def test_events_show_time_and_node(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    assert cluster_cli("events").text == "no events in this period\n"
    cluster.node.monitor.queue_event("reload", "the configuration was reloaded: no change")
    cluster.node.monitor.run_checks()
    lines = cluster_cli("events", "--since", "2h").text.splitlines()
    assert lines[0].split() == ["TIME", f"({time.strftime('%Z')})", "UNTIL", "TIMES", "LEVEL", "WHAT", "HAPPENED"]
    assert lines[1].split()[2] == "info"
    assert lines[1].endswith("node1: the configuration was reloaded: no change")
    document = json.loads(cluster_cli("events", "-o", "json").out)
    assert [(item["kind"], item["node_name"]) for item in document["events"]] == [("reload", "node1")]
    assert [item["text"] for item in document["incidents"]] == ["node1: the configuration was reloaded: no change"]


def test_durations_use_cluster_time(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    """The clock of the operator's host may be wrong, so the commands use the cluster time."""
    day_ms, now_ms = 86_400_000, cluster.node.now_ms
    cluster.node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=85_000),)
    for days in (10, 11):
        cluster.node.now_ms = lambda days=days: now_ms() + days * day_ms  # type: ignore[method-assign, misc]
        cluster.node.monitor.queue_event("reload", f"day {days}")
        cluster.node.monitor.run_checks()
    output = cluster_cli("events", "--since", "1h").text
    assert "day 11" in output
    assert "day 10" not in output
    assert "connection refused, for 8" in cluster_cli("status").text


def test_top_prints_once_without_terminal(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.monitor.run_checks()
    cluster.node.monitor.run_checks()
    text = cluster_cli("top").text
    assert text.startswith("Healthy: node1 is the leader in term 2")
    assert "CPU" in text
    metrics = json.loads(cluster_cli("top", "-o", "json").out)["figures"]
    assert next(iter(metrics.values()))["memory_bytes"] > 1 << 20


@pytest.mark.slow
def test_status_watch_repeats_until_sigint(cluster: InProcessCluster) -> None:
    command = [*CLI_COMMAND, "status", "--watch", "--interval", "100ms", "-c", cluster.endpoints[0]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        assert process.stdout is not None
        refreshes = 0
        for line in process.stdout:
            refreshes += line.startswith("Cluster test")
            if refreshes == 3:
                process.send_signal(signal.SIGINT)
                break
        process.stdout.read()
        assert process.wait(30) == 0


@pytest.mark.slow
def test_events_follow_streams_new_events(cluster: InProcessCluster) -> None:
    cluster.node.monitor.queue_event("reload", "the first")
    cluster.node.monitor.run_checks()
    command = [*CLI_COMMAND, "events", "--follow", "-o", "json", "-c", cluster.endpoints[0]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["text"] == "the first"
        cluster.node.monitor.queue_event("reload", "the second")
        cluster.node.monitor.run_checks()
        assert json.loads(process.stdout.readline())["text"] == "the second"
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0


def test_events_are_listed_completely_by_default(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    for number in range(1001):
        cluster.node.monitor.queue_event("reload", f"reload {number}")
        if number % 100 == 0:
            cluster.node.monitor.run_checks()
    assert len(json.loads(cluster_cli("events", "-o", "json").out)["events"]) == 1001
