"""Tests the table and JSON output and the exit statuses of the main subcommands against a real server."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from rocinante.cli import status
from rocinante.errors import ResourceExhausted
from rocinante.identity import format_id
from tests.integration.cli.runner import TUPLE, Run, columns
from tests.integration.client.servers import Cluster, serving

FLOW_ID = "00000406c0000201c6336407a11201bb"


def test_keys_in_tables(on: Run) -> None:
    assert on("kv", "put", "greeting", "hello").text == "revision 2\n"
    assert on("kv", "put", "greeting", "bye", "--previous").text == "revision 3\nprevious value: hello\n"
    assert on("kv", "put", "new", "", "--previous").text == "revision 4\nno previous value\n"
    assert on("kv", "get", "greeting").text == (
        "KEY       VALUE  VERSION  REVISION\n"
        "greeting  bye          2         3\n"
    )  # fmt: skip
    assert on("kv", "list").text == (
        "KEY       VERSION  REVISION\n"
        "greeting        2         3\n"
        "new             1         4\n"
    )  # fmt: skip
    assert on("kv", "list", "gr", "--values", "-n", "1").text.splitlines()[1].split() == ["greeting", "bye", "2", "3"]
    assert on("kv", "get", "greeting", "--revision", "2", "--raw").out == b"hello"
    assert on("kv", "del", "gr", "--prefix").text == "deleted 1\n"
    assert on("kv", "del", "gr").text == "deleted 0\n"
    assert on("kv", "del", "--all").text == "deleted 1\n"


@pytest.mark.parametrize("verb", ["kv list", "members list", "members ls", "kv get a", "kv ls --values"])
def test_yaml_says_what_json_says(on: Run, verb: str) -> None:
    on("kv", "put", "a", "1")
    in_yaml = on(*verb.split(), "-o", "yaml").text
    assert not in_yaml.startswith(("[", "{"))
    assert yaml.safe_load(in_yaml) == json.loads(on("-o", "json", *verb.split()).out)


def test_the_status_is_shown_anew_until_ctrl_c(on: Run, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    looks = []

    def sleep(_seconds: float) -> None:
        looks.append(True)
        if len(looks) == 2:
            cluster.shut(0)  # the command must report the error and continue
        if len(looks) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr("rocinante.cli.output.time.sleep", sleep)
    ran = on("status", "--watch", "--timeout", "1s")
    assert (ran.status, ran.text.count("ENDPOINT")) == (0, 2)
    assert "rocinante: 127.0.0.1:" in ran.err  # the connection was refused or lost


def test_the_alarms_of_a_node_that_has_no_headline_are_shown(on: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """A 0.2.0 node reports its alarms only to clients that query it directly, not to other nodes."""

    def look(*arguments: Any) -> Any:
        seen, _ = look_now(*arguments)
        old = replace(seen, headline=None, alarms=("the disk is nearly full",))
        return old, {old.endpoint: old}

    look_now = status._look
    monkeypatch.setattr(status, "_look", look)
    assert "ALARM node1: the disk is nearly full" in on("status").text


def test_the_status_as_json_is_a_line_each_time(on: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    looks = []

    def sleep(_seconds: float) -> None:
        looks.append(True)
        if len(looks) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("rocinante.cli.output.time.sleep", sleep)
    lines = on("status", "--watch", "-o", "json").out.splitlines()
    assert [json.loads(line)["cluster"] for line in lines] == ["test", "test"]


def test_keys_in_json(on: Run) -> None:
    assert json.loads(on("kv", "put", "a", "1", "-o", "json").out) == {
        "key": "a",
        "key_encoding": "utf-8",
        "revision": 2,
    }
    item = {
        "key": "a",
        "key_encoding": "utf-8",
        "value": "1",
        "value_encoding": "utf-8",
        "create_revision": 2,
        "mod_revision": 2,
        "version": 1,
        "lease": 0,
    }
    assert json.loads(on("kv", "get", "a", "-o", "json").out) == item
    assert json.loads(on("-o", "json", "kv", "get", "a", "--prefix").out) == [item]
    assert json.loads(on("kv", "list", "-o", "json", "--values").out) == [item]
    assert json.loads(on("kv", "put", "a", "2", "--previous", "-o", "json").out)["previous"] == item
    gone = {"key": "a", "key_encoding": "utf-8", "deleted": 1, "revision": 4}
    assert json.loads(on("kv", "del", "a", "-o", "json").out) == gone


def test_values_are_bytes(on: Run, tmp_path: Path) -> None:
    content = bytes(range(256))
    file = tmp_path / "value"
    file.write_bytes(content)
    assert on("kv", "put", "bin", "--file", str(file)).status == 0
    assert on("kv", "get", "--raw", "bin").out == content
    assert json.loads(on("kv", "get", "bin", "-o", "json").out)["value_encoding"] == "base64"
    assert "\\x07" in on("kv", "get", "bin").text, "control characters must be escaped"


def test_a_key_that_is_not_there_is_status_1(on: Run) -> None:
    ran = on("kv", "get", "nope")
    assert (ran.status, ran.out, ran.err) == (1, b"", "rocinante: key 'nope' not found\n")
    assert on("kv", "get", "a\x1b\nb").err == "rocinante: key 'a\\x1b\\nb' not found\n"


def test_a_compacted_revision_is_status_1_and_too_large_a_value_2(on: Run, tmp_path: Path) -> None:
    assert "future revision" in (ran := on("kv", "get", "a", "--revision", "9")).err
    assert ran.status == 1
    (tmp_path / "big").write_bytes(b"x" * 1_600_000)
    ran = on("kv", "put", "a", "--file", str(tmp_path / "big"))
    assert (ran.status, "value: exceeds the limit of 1570816 bytes" in ran.err) == (2, True)
    ran = on("kv", "put", "a", "--file", str(tmp_path / "none"))
    assert (ran.status, "No such file or directory" in ran.err) == (1, True)


def test_status(on: Run, cluster: Cluster) -> None:
    lines = on("status").text.splitlines()
    assert lines[0] == "Cluster test in dc1: leader node1, term 2, 1 of 1 nodes responded"
    assert lines[1:3] == ["Healthy: node1 is the leader in term 2, 1 of 1 nodes connected.", ""]
    assert columns(lines[3])[:5] == ["NODE", "ENDPOINT", "ROLE", "TERM", "COMMIT"]
    assert columns(lines[4])[:4] == ["node1", cluster.endpoints[0], "leader", "2"]
    found = json.loads(on("status", "-o", "json").out)
    assert (found["leader_endpoint"], found["asked"]) == (cluster.endpoints[0], cluster.endpoints[0])
    (node,) = found["nodes"]
    assert (node["id"], node["role"], node["answered"]) == (format_id(cluster.node.member.id), "leader", True)


def test_status_without_a_leader_is_status_3(on: Run, cluster: Cluster) -> None:
    cluster.node.be_without_leader()
    ran = on("status")
    assert (ran.status, ran.text.splitlines()[0]) == (3, "Cluster test in dc1: no leader, 1 of 1 nodes responded")
    assert "a majority of the 1 nodes must be running" in ran.err
    assert on("leader").status == 3


def test_status_shows_who_does_not_answer(cli: Run) -> None:
    with serving(3) as cluster:
        cluster.shut(2)
        lines = cli("status", "--timeout", "30s", "-c", cluster.endpoints[0]).text.splitlines()
        assert lines[0].endswith("2 of 3 nodes responded")
        assert "node3" in lines[-1]
        by_file = cli("status", "-c", ",".join(reversed(cluster.endpoints)), "-o", "json")
        assert [node["answered"] for node in json.loads(by_file.out)["nodes"]].count(False) == 1


def test_the_first_node_that_answers_is_asked(cli: Run) -> None:
    with serving(3) as cluster:
        everywhere = ",".join(cluster.endpoints)
        cluster.shut(0)
        for verb in (["status"], ["log"], ["kv", "put", "a", "1"], ["flow", "list"], ["members"], ["leader"]):
            assert cli("-c", everywhere, *verb).status == 0, verb


def test_a_cluster_yaml_says_where_the_nodes_are(cli: Run, cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    port = cluster.grpc_ports[0]
    file.write_text(
        f"artifact: {{cluster: {{name: test, controllers: [{{address: 127.0.0.1, port: {port}, rest: 8001}}]}}}}"
    )
    assert cli("status", "--config", str(file)).status == 0
    assert cli("--config", str(file), "kv", "list").status == 0


@pytest.mark.parametrize("arguments", [["members"], ["members", "list"]])
def test_members(on: Run, cluster: Cluster, arguments: list[str]) -> None:
    lines = on(*arguments).text.splitlines()
    assert columns(lines[0]) == ["NODE", "ENDPOINT", "REST", "KIND", "LEADER", "ID"]
    identifier = format_id(cluster.node.member.id)
    assert lines[1].split() == [
        "node1", cluster.endpoints[0], str(cluster.rest_ports[0]), "voter", "yes", identifier,
    ]  # fmt: skip
    (member,) = json.loads(on(*arguments, "-o", "json").out)["members"]
    assert (member["id"], member["leader"], member["learner"]) == (identifier, True, False)


def test_members_come_and_go_and_leadership_moves(on: Run) -> None:
    assert "learner" in on("members", "add", "127.0.0.1:35077", "--name", "node7", "--rest", "8077").text
    assert on("members", "add", "127.0.0.1:35077").status == 1
    assert "voter" in on("members", "promote", "node7").text.splitlines()[-1]
    assert on("leader", "transfer", "127.0.0.1:35077").text == "node7 (127.0.0.1:35077) is now the leader\n"
    assert on("leader").text == "node7 (127.0.0.1:35077)\n"
    assert json.loads(on("leader", "show", "-o", "json").out)["name"] == "node7"
    assert json.loads(on("leader", "transfer", "-o", "json").out)["leader_endpoint"] != "127.0.0.1:35077"
    assert "node7" not in on("members", "remove", "node7").text
    ran = on("members", "remove", "node9")
    assert (ran.status, "member 'node9' not found; members: node1" in ran.err) == (1, True)


def test_flows(on: Run) -> None:
    put = on("flow", "put", *TUPLE, "--state", "established", "--backend", "10.0.0.5:8443", "--flag", "assured")
    assert re.fullmatch(r"wrote 1 at log index \d+\n", put.text)
    lines = on("flow", "list", "--ids").text.splitlines()
    assert columns(lines[0])[:5] == ["PROTO", "SOURCE", "DESTINATION", "STATE", "BACKEND"]
    row = columns(lines[1])
    assert row[:5] == ["tcp", "192.0.2.1:41234", "198.51.100.7:443", "ESTABLISHED", "10.0.0.5:8443"]
    assert (row[-1], row[-3], row[-2]) == (FLOW_ID, "never", "dc1")
    turned = ("--protocol", "6", "--source", TUPLE[5], "--destination", TUPLE[3])
    (entry,) = json.loads(on("flow", "get", *turned, "-o", "json").out)
    assert (entry["id"], entry["flags"]) == (FLOW_ID, ["ASSURED"])
    assert json.loads(on("flow", "list", "--port", "443", "-o", "json").out) == [entry]
    assert json.loads(on("flow", "list", "--lines").out) == entry
    assert on("flow", "list", "--state", "CLOSE", "-o", "json").text == "[]\n"
    several = ("--state", "close, established", "--protocol", "udp,tcp", "--address", "192.0.2.1,192.0.2.2")
    assert json.loads(on("flow", "list", *several, "-o", "json").out) == [entry]
    for words in (["tcp", TUPLE[3], TUPLE[5]], ["TCP", TUPLE[5], TUPLE[3]], [f"tcp {TUPLE[3]} -> {TUPLE[5]}"]):
        assert json.loads(on("flow", "get", *words, "-o", "json").out) == [entry]
    assert on("flow", "delete", FLOW_ID).text == "deleted 1\n"
    ran = on("flow", "get", FLOW_ID)
    assert (ran.status, ran.err) == (1, f"rocinante: flow not found: {FLOW_ID}\n")


def test_flows_from_json_lines(on: Run, tmp_path: Path) -> None:
    file = tmp_path / "flows.jsonl"
    lines = [
        {"protocol": "udp", "source": f"192.0.2.1:{port}", "destination": "192.0.2.2:53"} for port in range(1000, 1010)
    ]
    file.write_text("\n".join(map(json.dumps, lines)) + "\n\n")
    put = json.loads(on("flow", "put", str(file), "--backend-name", "dns-1", "--ttl", "60", "-o", "json").out)
    assert put["records"] == 10
    again = on("flow", "list", "--lines")
    assert {json.loads(line)["backend_name"] for line in again.text.splitlines()} == {"dns-1"}
    file.write_bytes(again.out)
    assert on("flow", "put", str(file)).status == 0, "the output of `flow list` must be valid input"
    assert on("flow", "put", "--until", "applied:node1", str(file)).status == 0
    assert "until: 'soon' is not \"committed\"" in on("flow", "put", "--until", "soon", str(file)).err
    unknown = on("flow", "put", "--until", "applied:node9", str(file)).err
    known_at_once = "until: 'node9' is neither a member (node1) nor a configured datacenter"
    assert known_at_once in unknown or "node9 (is not a configured datacenter" in unknown  # a busy node may return its member list too late
    for wrong, message in [("{", ":1: is not valid JSON"), ('"x"', ":1: must be a JSON object"), ('\n{"mark": "x"}', ":2.")]:
        file.write_text(wrong)
        ran = on("flow", "put", str(file))
        assert (ran.status, ran.err.count("\n")) == (2, 1)
        assert str(file) + message in ran.err


def test_watches_end_after_a_count(on: Run) -> None:
    on("kv", "put", "a", "1")
    on("kv", "put", "a", "2")
    on("kv", "del", "a")
    on("kv", "put", "jobs/", "1")
    for more, says in (([], "watching only the key 'jobs/'; add --prefix to watch all"), (["--prefix"], "")):
        ran = on("kv", "watch", "jobs/", "--revision", "1", "-n", "1", *more)
        assert ("PUT" in ran.text, says in ran.err, bool(ran.err)) == (True, True, bool(says))
    watched = on("kv", "watch", "a", "--revision", "1", "-n", "3", "--previous")
    assert watched.text == (
        "2  PUT     a = 1\n"
        "3  PUT     a = 2  (was 1)\n"
        "4  DELETE  a  (was 2)\n"
    )  # fmt: skip
    lines = on("kv", "watch", "a", "--revision", "2", "-n", "3", "-o", "json").text.splitlines()
    events = [json.loads(line) for line in lines]
    assert [(event["type"], event["revision"]) for event in events] == [("PUT", 2), ("PUT", 3), ("DELETE", 4)]
    on("flow", "put", *TUPLE)
    lines = on("flow", "watch", "--snapshot", "-n", "3").text.splitlines()
    assert [columns(line)[1] for line in lines] == ["RESET", "PUT", "SYNCED"]
    changes = on("flow", "watch", "--snapshot", "-n", "2", "-o", "json").out.splitlines()
    assert [json.loads(line)["type"] for line in changes] == ["RESET", "PUT"]
    ran = on("flow", "watch", "--from-index", "99999", "-n", "1")
    assert (ran.status, "restart the watch with a snapshot" in ran.err) == (1, True)


def test_log(on: Run) -> None:
    on("kv", "put", "a", "1")
    lines = on("log", "-n", "3").text.splitlines()
    assert columns(lines[0]) == ["INDEX", "TERM", "KIND", "BYTES", "STATE", "COMMANDS"]
    assert "kv_put" in lines[-2]
    entries = json.loads(on("log", "--committed", "-n", "2", "-o", "json").out)
    assert set(entries[0]) == {"index", "term", "kind", "size_bytes", "commands", "committed"}


def test_a_busy_cluster_is_status_3(on: Run, cluster: Cluster) -> None:
    cluster.node.be_refusing(ResourceExhausted("the ingress buffer is full"))
    ran = on("kv", "put", "a", "1", "--timeout", "0.3")
    assert (ran.status, ran.err) == (3, "rocinante: the ingress buffer is full; try again later\n")


def test_an_unknown_outcome_is_status_3_and_says_so(on: Run, cluster: Cluster) -> None:
    from rocinante.state.command import Kind

    propose = cluster.node.propose

    def slow_for_puts(kind, body, **more):  # type: ignore[no-untyped-def]
        if kind is Kind.KV_PUT:
            cluster.node.be_slow()
        return propose(kind, body, **more)

    cluster.node.propose = slow_for_puts  # type: ignore[method-assign]
    ran = on("kv", "put", "a", "1", "--timeout", "0.5")
    cluster.node.be_normal()
    assert (ran.status, ran.err.count("\n")) == (3, 1)
    assert "may or may not have been applied" in ran.err
    assert "read the data back before retrying" in ran.err


def test_kv_get_and_del_suggest_prefix(on: Run) -> None:
    for name in ("config/a", "config/b"):
        on("kv", "put", name, "1")
    ran = on("kv", "get", "config/")
    assert (ran.status, "2 keys have this prefix: add --prefix" in ran.err) == (1, True)
    ran = on("kv", "del", "config/")
    assert (ran.status, ran.text, "2 keys have this prefix: add --prefix" in ran.err) == (0, "deleted 0\n", True)
    assert "--prefix" not in on("kv", "get", "other/").err + on("kv", "del", "other/").err
