"""Tests conditional and partial flow writes from the CLI, and flows that have expired on arrival."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tests.integration.cli.runner import RunCli
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow

FLOW = ("tcp", "203.0.113.1:41234", "198.51.100.7:443")
BACKEND_A, BACKEND_B = "10.0.0.5:8443", "10.0.0.6:8443"
YEAR_MS = 365 * 86_400_000


def get_stored_flow(cluster_cli: RunCli) -> Any:
    (flow,) = json.loads(cluster_cli("flow", "list", "-o", "json").out)
    return flow


def test_put_if_absent_prints_existing_flow_on_conflict(cluster_cli: RunCli) -> None:
    result = cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_A, "--if-absent", "--ttl", "1h")
    assert (result.status, result.err, result.text.splitlines()[1].split()[0]) == (0, "", "yes")
    result = cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_B, "--if-absent")
    assert (result.status, BACKEND_A in result.text, BACKEND_B in result.text) == (4, True, False)
    assert result.err == "rocinante: 1 of 1 flows not written: 1 failed the condition\n"
    document = json.loads(cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_B, "--if-absent", "-o", "json").out)
    assert (document["records"], document["results"]) == (0, [{"applied": False, "flow": get_stored_flow(cluster_cli)}])


def test_put_if_backend_compares_address_or_name(cluster_cli: RunCli) -> None:
    result = cluster_cli("flow", "put", *FLOW, "--if-backend", BACKEND_A)
    assert (result.status, "1 not found" in result.err) == (4, True)
    assert (
        cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_A, "--if-backend", BACKEND_A, "--if-absent").status == 0
    )
    assert cluster_cli("flow", "put", *FLOW, "--backend-name", "web-1", "--if-backend", BACKEND_A).status == 0
    assert cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_B, "--if-backend", BACKEND_A).status == 4
    assert cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_B, "--if-backend", "web-1").status == 0
    assert get_stored_flow(cluster_cli)["backend"]["address"] == "10.0.0.6"


def test_put_if_absent_reads_file(cluster_cli: RunCli, tmp_path: Path) -> None:
    cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_A)
    flows = [{"protocol": "tcp", "source": f"203.0.113.{n}:41234", "destination": FLOW[2]} for n in (2, 1, 3)]
    (file := tmp_path / "flows.json").write_text(json.dumps(flows[:2]))
    result = cluster_cli("flow", "put", str(file), "--backend", BACKEND_B, "--if-absent", "-o", "json")
    results = [
        (outcome["applied"], outcome["flow"]["backend"]["address"]) for outcome in json.loads(result.out)["results"]
    ]
    assert (result.status, results) == (4, [(True, "10.0.0.6"), (False, "10.0.0.5")])
    file.write_text(json.dumps([flows[2], {"protocol": "tcp"}]))
    result = cluster_cli("flow", "put", str(file), "--if-absent")
    assert (result.status, "203.0.113.3:41234" in result.text, "aborted: the output covers only" in result.err) == (
        2,
        True,
        True,
    )


def test_update_changes_only_specified_fields(cluster_cli: RunCli) -> None:
    assert cluster_cli("flow", "update", *FLOW, "--mark", "1").status == 4
    cluster_cli(
        "flow",
        "put",
        *FLOW,
        "--backend",
        BACKEND_A,
        "--mark",
        "3",
        "--flag",
        "SEEN_REPLY",
        "--ttl",
        "1h",
        "--zone",
        "7",
    )
    before = get_stored_flow(cluster_cli)
    assert (
        cluster_cli("flow", "update", before["id"], "--state", "ESTABLISHED", "--flag", "assured", "--mark", "0").status
        == 0
    )
    changed = {"tcp_state": "ESTABLISHED", "flags": ["SEEN_REPLY", "ASSURED"], "mark": 0}
    assert get_stored_flow(cluster_cli) | {"updated_ms": 0} == before | changed | {"updated_ms": 0}
    assert (
        cluster_cli("flow", "update", *FLOW, "--zone", "7", "--backend", BACKEND_B, "--if-backend", BACKEND_B).status
        == 4
    )
    reply = ("--reply-source", BACKEND_B, "--reply-destination", FLOW[1])
    assert (
        cluster_cli("flow", "update", *FLOW, "--zone", "7", *reply, "--forever", "--if-backend", BACKEND_A).status == 0
    )
    after = get_stored_flow(cluster_cli)
    assert (after["source"], after["reply"]["source"]["address"]) == (before["source"], "10.0.0.6")
    assert int(after["deadline_ms"]) == 2**64 - 1
    for arguments, problem in (((), "specify a field to update"), (reply, "specify the flow by its endpoints")):
        result = cluster_cli("flow", "update", before["id"], *arguments)
        assert (result.status, problem in result.err) == (2, True)


def test_renew_changes_only_deadline(cluster_cli: RunCli) -> None:
    assert cluster_cli("flow", "renew", *FLOW, "--ttl", "1h").status == 4
    assert "missing option '--ttl'" in cluster_cli("flow", "renew", *FLOW).err
    cluster_cli("flow", "put", *FLOW, "--backend", BACKEND_A, "--ttl", "10m")
    before = get_stored_flow(cluster_cli)
    assert cluster_cli("flow", "renew", *FLOW, "--ttl", "2h", "--if-backend", BACKEND_B).status == 4
    assert get_stored_flow(cluster_cli) == before
    assert cluster_cli("flow", "renew", *FLOW, "--ttl", "2h", "--if-backend", BACKEND_A).status == 0
    after = get_stored_flow(cluster_cli)
    assert after["deadline_ms"] > before["deadline_ms"] + 3_600_000
    assert after | {name: before[name] for name in ("deadline_ms", "updated_ms")} == before


def test_put_reports_expiry_by_cluster_clock(
    cluster_cli: RunCli, cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(cluster.node, "now_ms", lambda: int(time.time() * 1000) + YEAR_MS + 60_000)
    (file := tmp_path / "flow.json").write_text(
        json.dumps(dict(zip(("protocol", "source", "destination"), FLOW, strict=True)))
    )
    for flow in (FLOW, [str(file)]):
        result = cluster_cli("flow", "put", *flow, "--ttl", "1h", "-o", "json")
        assert (result.status, json.loads(result.out)["ended"]) == (1, 1)
        assert "1 flow had already expired on arrival: the cluster time is 365 d ahead" in result.err
    assert cluster_cli("flow", "put", *FLOW, "--ttl", "1h", "--if-absent").status == 0
    assert cluster_cli("flow", "put", *FLOW, "--forever").status == 0
