"""Tests the decisions of the agent role's host script, with a directory as the host and recorded command output."""

import hashlib
import json
import socket
import time
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from rocinante.pb.v1.cluster_pb2 import HeldAddresses
from rocinante.server.node.address_conflicts import _describe_conflict
from tests.e2e.ansible.commands import COLLECTION


class FakeHost:
    """A host whose IPVS agent started a minute ago, and is healthy."""

    def __init__(self, root: Path) -> None:
        script: Any = ModuleType("host_agents")
        # An import would leave bytecode in the collection.
        exec((COLLECTION / "roles/agent/files/host_agents.py").read_text(), vars(script))
        script.ROOT = root
        script.run = self._run
        self.script = script
        self.pid = 7
        self.started_s = time.monotonic() - 60
        self.actions: list[str] = []
        self.report = {"kind": "ipvs", "host": socket.gethostname(), "ready": True, "version": "0.16.0.dev0"}
        self.report |= {"heard_ms": 0, "up_ms": 60_000, "state": "ready"}
        self.write("run/systemd/units/invocation:rocinante-ipvs.service")
        self.write("run/systemd/units/invocation:rocinante-backup.service")

    def write(self, path: str, text: str = "") -> None:
        (self.script.ROOT / path).parent.mkdir(parents=True, exist_ok=True)
        (self.script.ROOT / path).write_text(text)

    def _run(self, program: str, action: str, *_: str, **__: object) -> str:
        if program == "systemctl" and action != "show":
            self.actions.append(action)
        if action == "restart":
            self.started_s = time.monotonic()
        addresses = [("lo", "192.0.2.2"), ("eth0", "192.0.2.1"), ("eth0", "2001:db8::1")]
        return {
            "systemctl": f"MainPID={self.pid}\nExecMainStartTimestampMonotonic={int(self.started_s * 1e6)}",
            "dpkg-query": "0.16.0~dev0.202601010000",
            "rocinante": json.dumps({"agents": [self.report], "down": ["web/192.0.2.5:80"]}),
            "ip": json.dumps([{"ifname": name, "addr_info": [{"local": address}]} for name, address in addresses]),
        }[program]


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    return FakeHost(tmp_path)


@pytest.mark.parametrize(
    ("path", "actions"),
    [
        ("var/lib/dpkg/info/rocinante.list", ["restart"]),
        ("etc/rocinante/agents.env", ["restart"]),
        ("etc/default/rocinante-ipvs", ["restart"]),
        ("run/rocinante-ansible/restart", ["restart"]),
        ("etc/rocinante/rocinante.yaml", ["reload"]),
        ("etc/rocinante/authority.crt", ["reload"]),
        ("etc/default/rocinante-haproxy", []),
    ],
)
def test_changed_file_updates_agent_once(host: FakeHost, path: str, actions: list[str]) -> None:
    host.write(path)
    host.script.apply()
    host.script.apply()
    assert host.actions == actions


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"heard_ms": 5000}, "no recent report"),
        ({"host": "another-host"}, "no recent report"),
        ({"kind": "conntrack"}, "no recent report"),
        ({"ready": False, "problem": "no sync daemon"}, "not ready: no sync daemon"),
        ({"version": "0.15.0"}, "it runs 0.15.0"),
        ({"version": "0.16.0"}, "it runs 0.16.0"),
    ],
)
def test_updated_agent_stays_queued_until_verified(host: FakeHost, change: dict[str, object], message: str) -> None:
    host.write("etc/rocinante/agents.env")
    host.script.apply()
    healthy = host.report
    host.report = healthy | change
    with pytest.raises(host.script.AgentProblem, match=message):
        host.script.verify(0, 0)
    assert host.script.inspect([])["outdated"]
    host.report = healthy
    host.script.verify(0, 0)
    assert not host.script.inspect([])["outdated"]


def test_only_restart_of_running_agent_needs_operator_tasks(host: FakeHost) -> None:
    host.write("etc/rocinante/authority.crt")
    assert not host.script.inspect([])["restarts"]
    host.write("etc/rocinante/agents.env")
    assert host.script.inspect([])["restarts"]
    host.pid = 0
    assert not host.script.inspect([])["restarts"]


@pytest.mark.root
def test_token_file_counts_as_installed_only_while_it_is_private(host):
    assert not host.script.inspect([])["private_token_file"]
    host.write("etc/rocinante/agents.env", "secret")
    for mode, expected in (0o600, hashlib.sha256(b"secret").hexdigest()), (0o644, ""):
        (host.script.ROOT / "etc/rocinante/agents.env").chmod(mode)
        assert host.script.inspect([])["private_token_file"] == expected


@pytest.mark.parametrize("marker", ["paused", "evacuated"])
def test_host_out_of_service_stays_queued(host: FakeHost, marker: str) -> None:
    host.write(f"etc/rocinante/agents.{marker}")
    state = host.script.inspect([])
    assert state[marker]
    assert state["outdated"]


def test_stopped_agent_fails_verification(host: FakeHost) -> None:
    host.pid = 0
    with pytest.raises(host.script.AgentProblem, match="not running"):
        host.script.verify(0, 0)


@pytest.mark.parametrize(
    ("path", "text", "is_active"),
    [
        ("proc/net/ip_vs", "TCP  C0000201:0050 rr", True),
        ("proc/net/ip_vs", "UDP  [2001:0db8:0000:0000:0000:0000:0000:0001]:0035 rr", True),
        ("proc/net/ip_vs", "TCP  C0000202:0050 rr\n  -> C0000201:0050 Route 1 0 0", False),
        ("etc/default/rocinante-conntrack", "CONNTRACK_OPTIONS=--virtual-address 192.0.2.1", True),
        ("etc/default/rocinante-conntrack", "#   --virtual-address 192.0.2.1", False),
    ],
)
def test_host_with_virtual_address_is_active(host: FakeHost, path: str, text: str, is_active: bool) -> None:
    host.write(path, text)
    assert host.script.inspect(["192.0.2.9/24"])["active"] == is_active
    assert host.script.inspect(["192.0.2.1/24"])["active"]


def test_affinity_agent_is_checked_by_newest_report_of_each_service(host: FakeHost) -> None:
    web = host.report | {"kind": "balancer", "place": "agent affinity, pid 7", "name": "web"}
    api = web | {"name": "api", "ready": False}
    others = [web | {"heard_ms": 9000}, web | {"place": "agent affinity, pid 6"}, host.report | {"place": ""}]
    assert host.script.select_reports(host.script.Unit("rocinante-affinity", 7, 0), [web, api, *others]) == [web, api]


@pytest.mark.parametrize(
    ("problem", "is_fatal"),
    [
        ("no backend accepts connections", False),
        ("no backend passes its HTTP check", False),
        ("no backend passes its https check: TLS: certificate has expired", False),
        ("cannot use tls.ca", True),
        ("nginx has stale files for web", True),
        ("cannot resolve app.example.net: timeout", False),
        ("it is loading the flows", True),
    ],
)
def test_dead_backends_get_a_warning_with_the_service(host, capsys, problem, is_fatal):
    (host.script.ROOT / "run/systemd/units/invocation:rocinante-ipvs.service").unlink()
    host.write("run/systemd/units/invocation:rocinante-affinity.service")
    host.report |= {"kind": "balancer", "place": "agent affinity, pid 7", "name": "staging"}
    host.report |= {"ready": False, "problem": problem}
    if is_fatal:
        with pytest.raises(host.script.AgentProblem, match=f"not ready for the service staging: {problem}"):
            host.script.verify(0, 0)
    else:
        host.script.verify(0, 0)
        assert capsys.readouterr().out == f"service web: cannot use 192.0.2.5:80\nservice staging: {problem}\n"


def test_address_conflict_does_not_stop_the_run_that_may_resolve_it(host):
    def report(name):
        held = HeldAddresses(held_ms={"192.0.2.1": 60_000}, has_vrrp_daemon=True)
        return SimpleNamespace(view=SimpleNamespace(host=name), held=held)

    host.report |= {"ready": False, "problem": _describe_conflict("192.0.2.1", [report("lb1"), report("lb2")])}
    host.script.verify(0, 0)


def test_dead_backends_of_a_director_get_a_warning(host, capsys):
    host.report |= {"ready": False, "problem": "mqtt: no backend accepts connections"}
    host.script.verify(0, 0)
    assert capsys.readouterr().out == "service mqtt: no backend accepts connections\n"
    host.report["problem"] = "mqtt: the token lacks a permission"
    with pytest.raises(host.script.AgentProblem, match="not ready: mqtt: the token"):
        host.script.verify(0, 0)
