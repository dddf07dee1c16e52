"""Tests how `rocinante status`, `events` and `top` show alerts, events and node load."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time

from rocinante.server.interfaces import LinkState, LinkView
from tests.integration.cli.runner import COMMAND, Run
from tests.integration.client.servers import Cluster


def test_status_says_what_is_wrong_anywhere_and_what_to_do(on: Run, cluster: Cluster) -> None:
    cluster.node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=85_000),)
    lines = on("status").text.splitlines()
    assert lines[1].startswith(
        "Critical: replication from dc2 is down: connection refused. Service remains available. If dc2 fails now, "
    )
    assert lines[2].startswith("ALARM dc2: replication from dc2 is down: connection refused, for 8")
    assert lines[3].endswith(f"(http://{cluster.endpoints[0]}/docs/operations.md#rocinantelinkdown)")
    assert lines[4].strip() == f"$ rocinante -c {cluster.node.member.endpoint} link list"
    problems = on("status", "--check")
    assert (problems.status, problems.text.splitlines()) == (1, lines[1:5])
    headline = json.loads(on("status", "-o", "json").out)["headline"]
    assert (headline["level"], headline["concerns"][0]["kind"]) == ("bad", "link-down")


def test_what_happened_has_its_time_and_its_node(on: Run, cluster: Cluster) -> None:
    assert on("events").text == "no events in this period\n"
    cluster.node.monitor.note("reload", "the configuration was reloaded: no change")
    cluster.node.monitor.look()
    lines = on("events", "--since", "2h").text.splitlines()
    assert lines[0].split() == ["TIME", f"({time.strftime('%Z')})", "UNTIL", "TIMES", "LEVEL", "WHAT", "HAPPENED"]
    assert lines[1].split()[2] == "info"
    assert lines[1].endswith("node1: the configuration was reloaded: no change")
    found = json.loads(on("events", "-o", "json").out)
    assert [(each["kind"], each["node_name"]) for each in found["events"]] == [("reload", "node1")]
    assert [each["text"] for each in found["incidents"]] == ["node1: the configuration was reloaded: no change"]


def test_times_go_by_the_clusters_clock(on: Run, cluster: Cluster) -> None:
    """The clock of the operator's host may be wrong, so the commands use the cluster time."""
    day_ms, now_ms = 86_400_000, cluster.node.now_ms
    cluster.node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", since_ms=85_000),)
    for days in (10, 11):
        cluster.node.now_ms = lambda days=days: now_ms() + days * day_ms  # type: ignore[method-assign, misc]
        cluster.node.monitor.note("reload", f"day {days}")
        cluster.node.monitor.look()
    told = on("events", "--since", "1h").text
    assert "day 11" in told
    assert "day 10" not in told
    assert "connection refused, for 8" in on("status").text


def test_top_shows_each_node_once_where_there_is_no_terminal(on: Run, cluster: Cluster) -> None:
    cluster.node.monitor.look()
    cluster.node.monitor.look()
    text = on("top").text
    assert text.startswith("Healthy: node1 is the leader in term 2")
    assert "CPU" in text
    figures = json.loads(on("top", "-o", "json").out)["figures"]
    assert next(iter(figures.values()))["memory_bytes"] > 1 << 20


def test_status_is_shown_again_until_it_is_interrupted(cluster: Cluster) -> None:
    command = [*COMMAND, "status", "--watch", "--interval", "100ms", "-c", cluster.endpoints[0]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        assert process.stdout is not None
        seen = 0
        for line in process.stdout:
            seen += line.startswith("Cluster test")
            if seen == 3:
                process.send_signal(signal.SIGINT)
                break
        process.stdout.read()
        assert process.wait(30) == 0


def test_new_events_are_followed(cluster: Cluster) -> None:
    cluster.node.monitor.note("reload", "the first")
    cluster.node.monitor.look()
    command = [*COMMAND, "events", "--follow", "-o", "json", "-c", cluster.endpoints[0]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["text"] == "the first"
        cluster.node.monitor.note("reload", "the second")
        cluster.node.monitor.look()
        assert json.loads(process.stdout.readline())["text"] == "the second"
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
