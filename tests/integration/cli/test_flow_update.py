"""Tests conditional and partial flow writes from the CLI, and flows that have expired on arrival."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tests.integration.cli.runner import Run
from tests.integration.client.servers import Cluster

FLOW = ("tcp", "203.0.113.1:41234", "198.51.100.7:443")
FIRST, SECOND = "10.0.0.5:8443", "10.0.0.6:8443"
YEAR_MS = 365 * 86_400_000


def stored(on: Run) -> Any:
    (flow,) = json.loads(on("flow", "list", "-o", "json").out)
    return flow


def test_put_if_absent_prints_winner(on: Run) -> None:
    ran = on("flow", "put", *FLOW, "--backend", FIRST, "--if-absent", "--ttl", "1h")
    assert (ran.status, ran.err, ran.text.splitlines()[1].split()[0]) == (0, "", "yes")
    ran = on("flow", "put", *FLOW, "--backend", SECOND, "--if-absent")
    assert (ran.status, FIRST in ran.text, SECOND in ran.text) == (4, True, False)
    assert ran.err == "rocinante: 1 of 1 flows not written: 1 failed the condition\n"
    result = json.loads(on("flow", "put", *FLOW, "--backend", SECOND, "--if-absent", "-o", "json").out)
    assert (result["records"], result["results"]) == (0, [{"applied": False, "flow": stored(on)}])


def test_put_if_backend_compares_address_or_name(on: Run) -> None:
    ran = on("flow", "put", *FLOW, "--if-backend", FIRST)
    assert (ran.status, "1 not found" in ran.err) == (4, True)
    assert on("flow", "put", *FLOW, "--backend", FIRST, "--if-backend", FIRST, "--if-absent").status == 0
    assert on("flow", "put", *FLOW, "--backend-name", "web-1", "--if-backend", FIRST).status == 0
    assert on("flow", "put", *FLOW, "--backend", SECOND, "--if-backend", FIRST).status == 4
    assert on("flow", "put", *FLOW, "--backend", SECOND, "--if-backend", "web-1").status == 0
    assert stored(on)["backend"]["address"] == "10.0.0.6"


def test_put_if_absent_reads_file(on: Run, tmp_path: Path) -> None:
    on("flow", "put", *FLOW, "--backend", FIRST)
    flows = [{"protocol": "tcp", "source": f"203.0.113.{n}:41234", "destination": FLOW[2]} for n in (2, 1, 3)]
    (file := tmp_path / "flows.json").write_text(json.dumps(flows[:2]))
    ran = on("flow", "put", str(file), "--backend", SECOND, "--if-absent", "-o", "json")
    results = [(each["applied"], each["flow"]["backend"]["address"]) for each in json.loads(ran.out)["results"]]
    assert (ran.status, results) == (4, [(True, "10.0.0.6"), (False, "10.0.0.5")])
    file.write_text(json.dumps([flows[2], {"protocol": "tcp"}]))
    ran = on("flow", "put", str(file), "--if-absent")
    assert (ran.status, "203.0.113.3:41234" in ran.text, "aborted: the output covers only" in ran.err) == (2, True, True)


def test_update_changes_only_given_fields(on: Run) -> None:
    assert on("flow", "update", *FLOW, "--mark", "1").status == 4
    on("flow", "put", *FLOW, "--backend", FIRST, "--mark", "3", "--flag", "SEEN_REPLY", "--ttl", "1h", "--zone", "7")
    before = stored(on)
    assert on("flow", "update", before["id"], "--state", "ESTABLISHED", "--flag", "assured", "--mark", "0").status == 0
    changed = {"tcp_state": "ESTABLISHED", "flags": ["SEEN_REPLY", "ASSURED"], "mark": 0}
    assert stored(on) | {"updated_ms": 0} == before | changed | {"updated_ms": 0}
    assert on("flow", "update", *FLOW, "--zone", "7", "--backend", SECOND, "--if-backend", SECOND).status == 4
    reply = ("--reply-source", SECOND, "--reply-destination", FLOW[1])
    assert on("flow", "update", *FLOW, "--zone", "7", *reply, "--forever", "--if-backend", FIRST).status == 0
    after = stored(on)
    assert (after["source"], after["reply"]["source"]["address"]) == (before["source"], "10.0.0.6")
    assert int(after["deadline_ms"]) == 2**64 - 1
    for arguments, problem in (((), "specify a field to update"), (reply, "specify the flow by its endpoints")):
        ran = on("flow", "update", before["id"], *arguments)
        assert (ran.status, problem in ran.err) == (2, True)


def test_renew_changes_only_deadline(on: Run) -> None:
    assert on("flow", "renew", *FLOW, "--ttl", "1h").status == 4
    assert "missing option '--ttl'" in on("flow", "renew", *FLOW).err
    on("flow", "put", *FLOW, "--backend", FIRST, "--ttl", "10m")
    before = stored(on)
    assert on("flow", "renew", *FLOW, "--ttl", "2h", "--if-backend", SECOND).status == 4
    assert stored(on) == before
    assert on("flow", "renew", *FLOW, "--ttl", "2h", "--if-backend", FIRST).status == 0
    after = stored(on)
    assert after["deadline_ms"] > before["deadline_ms"] + 3_600_000
    assert after | {name: before[name] for name in ("deadline_ms", "updated_ms")} == before


def test_put_reports_expiry_by_cluster_clock(
    on: Run, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(cluster.node, "now_ms", lambda: int(time.time() * 1000) + YEAR_MS + 60_000)
    (file := tmp_path / "flow.json").write_text(
        json.dumps(dict(zip(("protocol", "source", "destination"), FLOW, strict=True)))
    )
    for flow in (FLOW, [str(file)]):
        ran = on("flow", "put", *flow, "--ttl", "1h", "-o", "json")
        assert (ran.status, json.loads(ran.out)["ended"]) == (1, 1)
        assert "1 flow had already expired on arrival: the cluster time is 365 d ahead" in ran.err
    assert on("flow", "put", *FLOW, "--ttl", "1h", "--if-absent").status == 0
    assert on("flow", "put", *FLOW, "--forever").status == 0
