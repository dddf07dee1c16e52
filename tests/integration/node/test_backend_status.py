"""Tests the verdicts and the events on backends in a cluster of real nodes, across a leader change and a restore."""

import pytest

from rocinante.backends.records import BalancerReport, encode_report
from rocinante.backends.verdicts import decode_verdict, verdict_flow
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.client import Client
from rocinante.flows.session import StatusKind
from rocinante.formats.health import BACKEND_STATE
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.node.helpers import run_cli
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow
FIRST = "192.0.2.1:80"
SECOND = "192.0.2.2:80"


def write_report(client, vote):
    report = BalancerReport(1, 1000, {FIRST: BackendEntry(vote), SECOND: BackendEntry(Vote.UP)}, "web")
    client.flows.put(encode_report("web", StatusKind.REPORT, report, 0), ttl=900)


def list_down(client):
    """Returns the backends that the verdict calls down, or None if there is no verdict."""
    entry = client.flows.get(verdict_flow("web", "dc1", 0))
    verdict = entry and decode_verdict("web", "dc1", lambda _key: entry.record.application_data)
    return verdict and [address for address, backend in verdict.backends.items() if backend.is_down]


def list_state_events(client):
    return [event.text for event in client.cluster.events() if event.kind == BACKEND_STATE]


def test_verdicts_and_events_survive_the_leader(tmp_path):
    with Cluster(tmp_path) as cluster, Client(cluster.endpoints(), timeout_s=TIMEOUT_S) as client:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        write_report(client, Vote.DEAD)
        wait_until(lambda: list_down(client) == [FIRST])
        client.flows.delete([verdict_flow("web", "dc1", 0)])
        wait_until(lambda: list_down(client) == [FIRST])
        leader = cluster.wait_leader()
        client.backends.set_state(FIRST, "disabled", reason="disk failure")
        cluster.kill(leader)
        write_report(client, Vote.UP)
        wait_until(lambda: list_down(client) == [])
        cluster.start(leader)
        client.backends.set_state(FIRST, "enabled")
        expected = [f"backend {FIRST} of web was disabled: disk failure", f"backend {FIRST} of web was enabled"]
        for endpoint in cluster.endpoints():
            with Client(endpoint, discover=False) as member:
                wait_until(lambda member=member: list_state_events(member) == expected, poll_s=0.2)


def test_restore_reports_the_states_and_replaces_the_verdict(tmp_path):
    backup = str(tmp_path / "backup.snap")
    with Cluster(tmp_path, 1) as cluster, Client(cluster.endpoints()) as client:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        write_report(client, Vote.DEAD)
        client.backends.set_state(FIRST, "disabled")
        wait_until(lambda: list_down(client) == [FIRST])
        report = BalancerReport(1, 1000, {}, "web")
        client.flows.renew([record.original for record in encode_report("web", StatusKind.REPORT, report, 0)], 3)
        assert run_cli("-c", cluster.endpoint(1), "snapshot", "save", backup).returncode == 0
        cluster.stop(1)
        node = cluster.nodes[1]
        options = "--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data)
        assert run_cli("snapshot", "restore", backup, *options, "--lineage", "second", "--force").returncode == 0
        cluster.start()
        with Client(cluster.endpoints()) as restored:
            wait_until(lambda: list_down(restored) is None, timeout_s=30)
            expected = f"backend {FIRST} of web is disabled in the restored data"
            wait_until(lambda: list_state_events(restored)[1:] == [expected], poll_s=0.2)
