"""Tests when a run evacuates and returns a gateway, with scripted results of `rocinante failover`. The molecule
scenario `routed` does that with real traffic."""

import json
from subprocess import CompletedProcess

import pytest

from rocinante.errors import FailedPrecondition, NotFound, PermissionDenied, Reason, Unavailable
from tests.e2e.ansible.directory_host import HostProblem, complete, import_part
from tests.e2e.ansible.local_hosts import LocalHosts

failover = import_part("failover")
INVALID_CONFIGURATION = CompletedProcess((), 2, "", "unknown key")


def report_status(outcome, lost=7, place="lb1", kind="gateway", state="active", successors=0):
    scenario = {"place": place, "is_datacenter": False, "outcome": outcome, "lost": lost, "result": "lb2 failed"}
    balancer = {"host": place, "kind": kind, "state": state, "datacenter": "dc1"}
    service = {"name": "mqtt", "balancers": [balancer], "scenarios": [scenario | {"successors": successors}]}
    return complete(json.dumps({"services": [service]}))


def report_move(outcome, has_succeeded=False):
    move = {"outcome": outcome, "has_succeeded": has_succeeded, "message": outcome}
    return complete(json.dumps(move), 0 if has_succeeded else 4)


def report_error(kind, reason=""):
    error = {"code": kind.code.name, "reason": reason, "message": "an error"}
    return CompletedProcess((), 1, "", json.dumps({"error": error}))


SAFE, MOVED = report_status("safe"), report_move("moved", True)
OTHER_OWNER = report_error(FailedPrecondition, Reason.EVACUATION_HAS_OTHER_OWNER)
IN_PROGRESS = report_error(FailedPrecondition, Reason.MOVE_IN_PROGRESS)


class ScriptedNode:
    """Repeats the last of its statuses, and records the moves."""

    def __init__(self):
        self.statuses, self.results, self.moves = [SAFE], [], []

    def execute(self, *command):
        action, arguments = command[4], command[5:]
        if action == "status":
            return self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        assert arguments[:2] == ("lb1", "--owner=ansible")
        self.moves.append(action + " --force" * ("--force" in arguments))
        return self.results.pop(0)


@pytest.fixture
def node(monkeypatch):
    node = ScriptedNode()
    monkeypatch.setattr(import_part("host"), "execute", node.execute)
    monkeypatch.setattr(import_part("host"), "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(failover, "RECOVERY_TIMEOUT_S", 0)
    return node


def evacuate(allows_outage=False):
    return failover.evacuate("lb1", allows_outage=allows_outage)


def end_evacuation(allows_outage=False):
    return failover.end_evacuation("lb1", allows_outage=allows_outage)


@pytest.mark.parametrize("status", [SAFE, report_status("safe", kind="director"), report_status("unsafe")])
def test_evacuation_waits_for_another_move_and_overrules_an_earlier_failure(node, status):
    node.statuses, node.results = [status], [IN_PROGRESS, MOVED]
    assert evacuate() == {"has_moved": True, "message": "moved"}


@pytest.mark.parametrize("result", [report_move("not_verified"), report_move("refused"), OTHER_OWNER])
def test_safe_host_is_changed_without_a_move_that_cannot_be_made(node, result):
    node.results = [result]
    assert evacuate()["notices"] == []
    assert node.moves == ["evacuate"]


@pytest.mark.parametrize(
    ("status", "warning"),
    [
        (report_status("unsafe", place="lb2"), ""),
        (report_status("unsafe", kind="proxy"), ""),
        (report_status("unprotected", 0), ""),
        (report_error(PermissionDenied), ""),
        (report_status("unprotected"), "its 7 connections of the service mqtt may be lost"),
        (report_status("unsafe", state="degraded"), "its 7 connections of the service mqtt may be lost"),
        (report_status("unknown", None), "its connections of the service mqtt may be lost"),
        (report_error(Unavailable), "it is unknown whether"),
    ],
)
def test_host_without_a_successor_is_not_moved(node, status, warning):
    node.statuses = [status]
    assert [notice[: len(warning)] for notice in evacuate()["notices"]] == [warning] * bool(warning)
    assert node.moves == []


@pytest.mark.parametrize(
    ("status", "outcome", "cause"),
    [
        (SAFE, "undone", "its evacuation was undone"),
        (report_status("unsafe"), "refused", "its 7 connections"),
        (report_status("unsafe", state="degraded", successors=1), "refused", "its 7 connections"),
    ],
)
def test_failed_evacuation_needs_an_allowed_outage(node, status, outcome, cause):
    node.statuses, node.results = [status], [report_move(outcome)] * 2
    with pytest.raises(HostProblem, match=f"{cause}.*rocinante_agent_allow_outage=true"):
        evacuate()
    assert len(evacuate(allows_outage=True)["notices"]) == 1


def test_evacuation_waits_for_a_successor_that_is_recovering(node, monkeypatch):
    monkeypatch.setattr(failover, "RECOVERY_TIMEOUT_S", 60)
    node.statuses, node.results = [report_status("unknown"), report_status("unknown"), SAFE], [MOVED]
    assert evacuate()["has_moved"]


def test_host_without_the_package_only_gets_a_warning(tmp_path, monkeypatch):
    (tmp_path / "env").symlink_to("/usr/bin/env")
    monkeypatch.setenv("PATH", str(tmp_path))
    (notice,) = evacuate()["notices"]
    assert notice.startswith("it is unknown whether its connections would survive: env: ")


@pytest.mark.parametrize("result", [OTHER_OWNER, report_error(FailedPrecondition), report_error(NotFound)])
def test_return_leaves_alone_what_no_run_has_evacuated(node, result):
    node.results = [result]
    assert end_evacuation() == {}


@pytest.mark.parametrize(("state", "allows_outage"), [("degraded", False), ("active", True)])
def test_refused_return_is_forced_if_the_run_may_be_the_repair(node, state, allows_outage):
    node.statuses, node.results = [report_status("unsafe", state=state)], [*[report_move("refused")] * 2, MOVED]
    assert end_evacuation(allows_outage)["has_moved"]
    assert node.moves == ["return", "return", "return --force"]


@pytest.mark.parametrize("outcome", ["refused", "not_verified"])
def test_other_return_is_repeated_once_and_never_forced(node, outcome):
    node.results = [report_move(outcome)] * 2
    with pytest.raises(HostProblem, match="lb1 may still be evacuated"):
        end_evacuation()
    assert node.moves == ["return", "return"]


@pytest.mark.parametrize("result", [report_move("undone"), report_error(Unavailable), IN_PROGRESS])
def test_failed_return_stops_the_run(node, monkeypatch, result):
    monkeypatch.setattr(failover, "OTHER_MOVE_TIMEOUT_S", 0)
    node.results = [result] * 2
    with pytest.raises(HostProblem, match="lb1 may still be evacuated"):
        end_evacuation()
    assert "rocinante failover return lb1" in end_evacuation(allows_outage=True)["notices"][0]


def test_return_fails_with_an_invalid_configuration(node):
    node.results = [INVALID_CONFIGURATION]
    with pytest.raises(HostProblem, match="lb1 may still be evacuated"):
        end_evacuation()


@pytest.mark.slow
def test_playbook_runs_the_command_once_and_fails_with_it(tmp_path):
    hosts = LocalHosts(tmp_path, {"dc1": ["a", "b"]})
    hosts.write_script("rocinante", f"printf '%s|' \"$@\" >>{tmp_path}/calls; echo '{MOVED.stdout}'")
    options = {"failover_place": "dc1", "failover_reason": "$HOME work", "failover_force": True}
    status, output = hosts.run_playbook("playbooks/failover.yml", failover_action="evacuate", **options)
    assert status == 0, output
    assert (tmp_path / "calls").read_text() == "failover|evacuate|dc1|--output=json|--reason=$HOME work|--force|"
    hosts.inject_fault("failover drill")
    assert "injected fault" in hosts.run_playbook("playbooks/failover.yml", failover_action="drill", **options)[1]
