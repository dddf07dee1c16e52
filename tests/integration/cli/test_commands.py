"""Tests the table and JSON output and the exit statuses of the main subcommands against a real server."""

import json
import re
from pathlib import Path

import pytest
import yaml

from rocinante.errors import ResourceExhausted
from rocinante.identity import format_id
from tests.integration.cli.runner import TUPLE_OPTIONS, RunCli, split_columns
from tests.integration.client.servers import InProcessCluster, in_process_cluster

FLOW_ID = "00000406c0000201c6336407a11201bb"


@pytest.mark.slow
def test_kv_commands_print_tables(cluster_cli: RunCli) -> None:
    assert cluster_cli("kv", "put", "greeting", "hello").text == "revision 2\n"
    assert cluster_cli("kv", "put", "greeting", "bye", "--previous").text == "revision 3\nprevious value: hello\n"
    assert cluster_cli("kv", "put", "new", "", "--previous").text == "revision 4\nno previous value\n"
    assert cluster_cli("kv", "get", "greeting").text == (
        "KEY       VALUE  VERSION  REVISION\n"
        "greeting  bye          2         3\n"
    )  # fmt: skip
    assert cluster_cli("kv", "list").text == (
        "KEY       VERSION  REVISION\n"
        "greeting        2         3\n"
        "new             1         4\n"
    )  # fmt: skip
    assert cluster_cli("kv", "list", "gr", "--values", "-n", "1").text.splitlines()[1].split() == [
        "greeting",
        "bye",
        "2",
        "3",
    ]
    assert cluster_cli("kv", "get", "greeting", "--revision", "2", "--raw").out == b"hello"
    assert cluster_cli("kv", "del", "gr", "--prefix").text == "deleted 1\n"
    assert cluster_cli("kv", "del", "gr").text == "deleted 0\n"
    assert cluster_cli("kv", "del", "--all").text == "deleted 1\n"


@pytest.mark.parametrize("subcommand", ["kv list", "members list", "members ls", "kv get a", "kv ls --values"])
def test_yaml_output_matches_json(cluster_cli: RunCli, subcommand: str) -> None:
    cluster_cli("kv", "put", "a", "1")
    in_yaml = cluster_cli(*subcommand.split(), "-o", "yaml").text
    assert not in_yaml.startswith(("[", "{"))
    assert yaml.safe_load(in_yaml) == json.loads(cluster_cli("-o", "json", *subcommand.split()).out)


def test_status_watch_refreshes_until_interrupted(
    cluster_cli: RunCli, cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    refreshes = []

    def sleep(_seconds: float) -> None:
        refreshes.append(True)
        if len(refreshes) == 2:
            cluster.stop_server(0)  # the command must report the error and continue
        if len(refreshes) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr("rocinante.cli.output.time.sleep", sleep)
    result = cluster_cli("status", "--watch", "--timeout", "1s")
    assert (result.status, result.text.count("ENDPOINT")) == (0, 2)
    assert "rocinante: 127.0.0.1:" in result.err  # the connection was refused or lost


def test_status_watch_prints_json_lines(cluster_cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    refreshes = []

    def sleep(_seconds: float) -> None:
        refreshes.append(True)
        if len(refreshes) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("rocinante.cli.output.time.sleep", sleep)
    lines = cluster_cli("status", "--watch", "-o", "json").out.splitlines()
    assert [json.loads(line)["cluster"] for line in lines] == ["test", "test"]


@pytest.mark.slow
def test_kv_commands_print_json(cluster_cli: RunCli) -> None:
    assert json.loads(cluster_cli("kv", "put", "a", "1", "-o", "json").out) == {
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
    assert json.loads(cluster_cli("kv", "get", "a", "-o", "json").out) == item
    assert json.loads(cluster_cli("-o", "json", "kv", "get", "a", "--prefix").out) == [item]
    assert json.loads(cluster_cli("kv", "list", "-o", "json", "--values").out) == [item]
    assert json.loads(cluster_cli("kv", "put", "a", "2", "--previous", "-o", "json").out)["previous"] == item
    deleted = {"key": "a", "key_encoding": "utf-8", "deleted": 1, "revision": 4}
    assert json.loads(cluster_cli("kv", "del", "a", "-o", "json").out) == deleted


def test_binary_values_round_trip(cluster_cli: RunCli, tmp_path: Path) -> None:
    content = bytes(range(256))
    file = tmp_path / "value"
    file.write_bytes(content)
    assert cluster_cli("kv", "put", "bin", "--file", str(file)).status == 0
    assert cluster_cli("kv", "get", "--raw", "bin").out == content
    assert json.loads(cluster_cli("kv", "get", "bin", "-o", "json").out)["value_encoding"] == "base64"
    assert "\\x07" in cluster_cli("kv", "get", "bin").text, "control characters must be escaped"


def test_missing_key_exits_1(cluster_cli: RunCli) -> None:
    result = cluster_cli("kv", "get", "nope")
    assert (result.status, result.out, result.err) == (1, b"", "rocinante: key 'nope' not found\n")
    assert cluster_cli("kv", "get", "a\x1b\nb").err == "rocinante: key 'a\\x1b\\nb' not found\n"


def test_invalid_revision_or_value_sets_exit_status(cluster_cli: RunCli, tmp_path: Path) -> None:
    assert "future revision" in (result := cluster_cli("kv", "get", "a", "--revision", "9")).err
    assert result.status == 1
    (tmp_path / "big").write_bytes(b"x" * 1_600_000)
    result = cluster_cli("kv", "put", "a", "--file", str(tmp_path / "big"))
    assert (result.status, "value: exceeds the limit of 1570816 bytes" in result.err) == (2, True)
    result = cluster_cli("kv", "put", "a", "--file", str(tmp_path / "none"))
    assert (result.status, "No such file or directory" in result.err) == (1, True)


def test_status_shows_summary_and_nodes(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    lines = cluster_cli("status").text.splitlines()
    assert lines[0] == "Cluster test in dc1: leader node1, term 2, 1 of 1 nodes responded"
    assert lines[1:3] == ["Healthy: node1 is the leader in term 2, 1 of 1 nodes connected.", ""]
    assert split_columns(lines[3])[:5] == ["NODE", "ENDPOINT", "ROLE", "TERM", "COMMIT"]
    assert split_columns(lines[4])[:4] == ["node1", cluster.endpoints[0], "leader", "2"]
    document = json.loads(cluster_cli("status", "-o", "json").out)
    assert (document["leader_endpoint"], document["asked"]) == (cluster.endpoints[0], cluster.endpoints[0])
    (node,) = document["nodes"]
    assert (node["id"], node["role"], node["answered"]) == (format_id(cluster.node.member.id), "leader", True)


def test_status_without_leader_exits_3(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.be_without_leader()
    result = cluster_cli("status")
    assert (result.status, result.text.splitlines()[0]) == (3, "Cluster test in dc1: no leader, 1 of 1 nodes responded")
    assert "although 1 of 1 voters are running" in result.err
    assert cluster_cli("leader").status == 3


def test_status_shows_unresponsive_node(cli: RunCli) -> None:
    with in_process_cluster(3) as cluster:
        cluster.stop_server(2)
        lines = cli("status", "--timeout", "30s", "-c", cluster.endpoints[0]).text.splitlines()
        assert lines[0].endswith("2 of 3 nodes responded")
        assert "node3" in lines[-1]
        json_result = cli("status", "-c", ",".join(reversed(cluster.endpoints)), "-o", "json")
        assert [node["answered"] for node in json.loads(json_result.out)["nodes"]].count(False) == 1


@pytest.mark.slow
def test_commands_skip_unresponsive_first_endpoint(cli: RunCli) -> None:
    with in_process_cluster(3) as cluster:
        all_endpoints = ",".join(cluster.endpoints)
        cluster.stop_server(0)
        for subcommand in (["status"], ["log"], ["kv", "put", "a", "1"], ["flow", "list"], ["members"], ["leader"]):
            assert cli("-c", all_endpoints, *subcommand).status == 0, subcommand


def test_config_file_supplies_endpoints(cli: RunCli, cluster: InProcessCluster, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    port = cluster.grpc_ports[0]
    file.write_text(
        f"artifact: {{cluster: {{name: test, controllers: [{{address: 127.0.0.1, port: {port}, rest: 8001}}]}}}}"
    )
    assert cli("status", "--config", str(file)).status == 0
    assert cli("--config", str(file), "kv", "list").status == 0


@pytest.mark.parametrize("arguments", [["members"], ["members", "list"]])
def test_members_lists_nodes(cluster_cli: RunCli, cluster: InProcessCluster, arguments: list[str]) -> None:
    lines = cluster_cli(*arguments).text.splitlines()
    assert split_columns(lines[0]) == ["NODE", "ENDPOINT", "REST", "KIND", "LEADER", "ID"]
    node_id = format_id(cluster.node.member.id)
    assert lines[1].split() == [
        "node1", cluster.endpoints[0], str(cluster.rest_ports[0]), "voter", "yes", node_id,
    ]  # fmt: skip
    (member,) = json.loads(cluster_cli(*arguments, "-o", "json").out)["members"]
    assert (member["id"], member["leader"], member["learner"]) == (node_id, True, False)


@pytest.mark.slow
def test_member_can_be_added_promoted_made_leader_and_removed(cluster_cli: RunCli) -> None:
    assert "learner" in cluster_cli("members", "add", "127.0.0.1:35077", "--name", "node7", "--rest", "8077").text
    assert cluster_cli("members", "add", "127.0.0.1:35077").status == 1
    assert "voter" in cluster_cli("members", "promote", "node7").text.splitlines()[-1]
    assert cluster_cli("leader", "transfer", "127.0.0.1:35077").text == "node7 (127.0.0.1:35077) is now the leader\n"
    assert cluster_cli("leader").text == "node7 (127.0.0.1:35077)\n"
    assert json.loads(cluster_cli("leader", "show", "-o", "json").out)["name"] == "node7"
    assert json.loads(cluster_cli("leader", "transfer", "-o", "json").out)["leader_endpoint"] != "127.0.0.1:35077"
    assert "node7" not in cluster_cli("members", "remove", "node7").text
    result = cluster_cli("members", "remove", "node9")
    assert (result.status, "member 'node9' not found; members: node1" in result.err) == (1, True)


@pytest.mark.slow
def test_flow_put_list_get_and_delete(cluster_cli: RunCli) -> None:
    put = cluster_cli(
        "flow", "put", *TUPLE_OPTIONS, "--state", "established", "--backend", "10.0.0.5:8443", "--flag", "assured"
    )
    assert re.fullmatch(r"wrote 1 at log index \d+\n", put.text)
    lines = cluster_cli("flow", "list", "--ids").text.splitlines()
    assert split_columns(lines[0])[:5] == ["PROTO", "SOURCE", "DESTINATION", "STATE", "BACKEND"]
    row = split_columns(lines[1])
    assert row[:5] == ["tcp", "192.0.2.1:41234", "198.51.100.7:443", "ESTABLISHED", "10.0.0.5:8443"]
    assert (row[-1], row[-3], row[-2]) == (FLOW_ID, "never", "dc1")
    reversed_options = ("--protocol", "6", "--source", TUPLE_OPTIONS[5], "--destination", TUPLE_OPTIONS[3])
    (entry,) = json.loads(cluster_cli("flow", "get", *reversed_options, "-o", "json").out)
    assert (entry["id"], entry["flags"]) == (FLOW_ID, ["ASSURED"])
    assert json.loads(cluster_cli("flow", "list", "--port", "443", "-o", "json").out) == [entry]
    assert json.loads(cluster_cli("flow", "list", "--lines").out) == entry
    assert cluster_cli("flow", "list", "--state", "CLOSE", "-o", "json").text == "[]\n"
    multi_value_filters = ("--state", "close, established", "--protocol", "udp,tcp", "--address", "192.0.2.1,192.0.2.2")
    assert json.loads(cluster_cli("flow", "list", *multi_value_filters, "-o", "json").out) == [entry]
    for flow_arguments in (
        ["tcp", TUPLE_OPTIONS[3], TUPLE_OPTIONS[5]],
        ["TCP", TUPLE_OPTIONS[5], TUPLE_OPTIONS[3]],
        [f"tcp {TUPLE_OPTIONS[3]} -> {TUPLE_OPTIONS[5]}"],
    ):
        assert json.loads(cluster_cli("flow", "get", *flow_arguments, "-o", "json").out) == [entry]
    assert cluster_cli("flow", "delete", FLOW_ID).text == "deleted 1\n"
    result = cluster_cli("flow", "get", FLOW_ID)
    assert (result.status, result.err) == (1, f"rocinante: flow not found: {FLOW_ID}\n")


@pytest.mark.slow
def test_flow_put_reads_json_lines(cluster_cli: RunCli, tmp_path: Path) -> None:
    file = tmp_path / "flows.jsonl"
    lines = [
        {"protocol": "udp", "source": f"192.0.2.1:{port}", "destination": "192.0.2.2:53"} for port in range(1000, 1010)
    ]
    file.write_text("\n".join(map(json.dumps, lines)) + "\n\n")
    put = json.loads(cluster_cli("flow", "put", str(file), "--backend-name", "dns-1", "--ttl", "60", "-o", "json").out)
    assert put["records"] == 10
    listed = cluster_cli("flow", "list", "--lines")
    assert {json.loads(line)["backend_name"] for line in listed.text.splitlines()} == {"dns-1"}
    file.write_bytes(listed.out)
    assert cluster_cli("flow", "put", str(file)).status == 0, "the output of `flow list` must be valid input"
    assert cluster_cli("flow", "put", "--until", "applied:node1", str(file)).status == 0
    assert "until: 'soon' is not \"committed\"" in cluster_cli("flow", "put", "--until", "soon", str(file)).err
    error_output = cluster_cli("flow", "put", "--until", "applied:node9", str(file)).err
    early_error = "until: 'node9' is neither a member (node1) nor a configured datacenter"
    # A busy node may return its member list too late.
    assert early_error in error_output or "node9 (is not a configured datacenter" in error_output
    for content, message in [
        ("{", ":1: is not valid JSON"),
        ('"x"', ":1: must be a JSON object"),
        ('\n{"mark": "x"}', ":2."),
    ]:
        file.write_text(content)
        result = cluster_cli("flow", "put", str(file))
        assert (result.status, result.err.count("\n")) == (2, 1)
        assert str(file) + message in result.err


@pytest.mark.slow
def test_watches_exit_after_event_limit(cluster_cli: RunCli) -> None:
    cluster_cli("kv", "put", "a", "1")
    cluster_cli("kv", "put", "a", "2")
    cluster_cli("kv", "del", "a")
    cluster_cli("kv", "put", "jobs/", "1")
    for options, warning in (([], "watching only the key 'jobs/'; add --prefix to watch all"), (["--prefix"], "")):
        result = cluster_cli("kv", "watch", "jobs/", "--revision", "1", "-n", "1", *options)
        assert ("PUT" in result.text, warning in result.err, bool(result.err)) == (True, True, bool(warning))
    watched = cluster_cli("kv", "watch", "a", "--revision", "1", "-n", "3", "--previous")
    assert watched.text == (
        "2  PUT     a = 1\n"
        "3  PUT     a = 2  (was 1)\n"
        "4  DELETE  a  (was 2)\n"
    )  # fmt: skip
    lines = cluster_cli("kv", "watch", "a", "--revision", "2", "-n", "3", "-o", "json").text.splitlines()
    events = [json.loads(line) for line in lines]
    assert [(event["type"], event["revision"]) for event in events] == [("PUT", 2), ("PUT", 3), ("DELETE", 4)]
    cluster_cli("flow", "put", *TUPLE_OPTIONS)
    lines = cluster_cli("flow", "watch", "--snapshot", "-n", "3").text.splitlines()
    assert [split_columns(line)[1] for line in lines] == ["RESET", "PUT", "SYNCED"]
    changes = cluster_cli("flow", "watch", "--snapshot", "-n", "2", "-o", "json").out.splitlines()
    assert [json.loads(line)["type"] for line in changes] == ["RESET", "PUT"]
    result = cluster_cli("flow", "watch", "--from-index", "99999", "-n", "1")
    assert (result.status, "restart the watch with a snapshot" in result.err) == (1, True)


def test_log_lists_latest_entries(cluster_cli: RunCli) -> None:
    cluster_cli("kv", "put", "a", "1")
    lines = cluster_cli("log", "-n", "3").text.splitlines()
    assert split_columns(lines[0]) == ["INDEX", "TERM", "KIND", "BYTES", "STATE", "COMMANDS"]
    assert "kv_put" in lines[-2]
    entries = json.loads(cluster_cli("log", "--committed", "-n", "2", "-o", "json").out)
    assert set(entries[0]) == {"index", "term", "kind", "size_bytes", "commands", "committed"}


def test_busy_cluster_exits_3(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    cluster.node.be_refusing(ResourceExhausted("the ingress buffer is full"))
    result = cluster_cli("kv", "put", "a", "1", "--timeout", "0.3")
    assert (result.status, result.err) == (3, "rocinante: the ingress buffer is full; try again later\n")


@pytest.mark.slow
def test_unknown_outcome_exits_3_with_hint(cluster_cli: RunCli, cluster: InProcessCluster) -> None:
    from rocinante.state.command import CommandKind

    propose = cluster.node.propose

    def delay_puts(kind, body, **kwargs):  # type: ignore[no-untyped-def]
        if kind is CommandKind.KV_PUT:
            cluster.node.be_slow()
        return propose(kind, body, **kwargs)

    cluster.node.propose = delay_puts  # type: ignore[method-assign]
    result = cluster_cli("kv", "put", "a", "1", "--timeout", "0.5")
    cluster.node.be_normal()
    assert (result.status, result.err.count("\n")) == (3, 1)
    assert "may or may not have been applied" in result.err
    assert "read the data back before retrying" in result.err


@pytest.mark.slow
def test_kv_get_and_del_suggest_prefix(cluster_cli: RunCli) -> None:
    for name in ("config/a", "config/b"):
        cluster_cli("kv", "put", name, "1")
    result = cluster_cli("kv", "get", "config/")
    assert (result.status, "2 keys have this prefix: add --prefix" in result.err) == (1, True)
    result = cluster_cli("kv", "del", "config/")
    assert (result.status, result.text, "2 keys have this prefix: add --prefix" in result.err) == (
        0,
        "deleted 0\n",
        True,
    )
    assert "--prefix" not in cluster_cli("kv", "get", "other/").err + cluster_cli("kv", "del", "other/").err
