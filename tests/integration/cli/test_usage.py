"""Tests usage errors, help and shell completion, most of which need no cluster."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli import common
from rocinante.cli.main import VERBS, load_verb
from tests.integration.cli.runner import COMMAND, Run
from tests.support.tools import ROOT

WRONG = [
    (["nonsense"], "unknown command 'nonsense'; see `rocinante --help`"),
    (["statsu"], "unknown command 'statsu', did you mean 'status'?"),
    (["--nonsense"], "unknown option '--nonsense'"),
    (["status", "extra"], "status: got unexpected extra argument"),
    (["status", "-o", "xml"], "'xml' is not one of 'table', 'wide', 'json'"),
    (["-o", "xml", "status"], "'xml' is not one of 'table', 'wide', 'json'"),
    (["status", "-o", "xml"], "'--output': 'xml' is not"),
    (["status", "--timeout", "soon"], "status: invalid value for '--timeout'"),
    (["status", "--timeout", "0"], "must be greater than 0 and at most 86400 seconds, got 0"),
    (["status", "--timeout", "nan"], "must be greater than 0 and at most 86400 seconds, got nan"),
    (["status", "-c", "nowhere"], "cluster: 'nowhere' is not HOST:PORT"),
    (["status", "-c", "127.0.0.1:99999"], "port must be a number from 1 to 65535"),
    (["status", "-c", "UNREACHABLE", "--config", "x.yaml"], "--config: cannot be combined with --cluster"),
    (["status", "--config", "/nonexistent.yaml"], "/nonexistent.yaml"),
    (["node"], "node: missing option '--config'"),
    (["kv", "put"], "kv put: missing argument 'KEY'"),
    (["kv", "put", "k"], "specify exactly one of VALUE"),
    (["kv", "put", "k", "v", "--file", "f"], "specify exactly one of VALUE"),
    (["kv", "put", "n", "-5"], "put -- before a KEY or VALUE that starts with a dash: rocinante kv put -- KEY VALUE"),
    (["kv", "del"], "specify a key or use --all"),
    (["kv", "del", "--prefix", ""], "an empty prefix matches all keys: use --all to delete them all"),
    (["kv", "del", "--all", "k"], "cannot be combined with --all"),
    (["dev", "--fresh", "--dir", ""], "'--dir': must not be empty, expected a path"),
    (["node", "--config", "f", "--data-dir", ""], "'--data-dir': must not be empty, expected a path"),
    (["--install-completion", "tcsh"], "'tcsh' is not one of bash, zsh, fish"),
    (["kv", "gte", "k"], "kv: unknown command 'gte', did you mean 'get'?"),
    (["kv", "get", "k", "--revision", "-1"], "'--revision'"),
    (["kv", "watch", ""], "key: is empty"),
    (["get", "greeting"], "did you mean `rocinante kv get` or `rocinante flow get` or `rocinante stick get`?"),
    (["endpoint", "status"], "did you mean 'status'?"),
    (["backends"], "did you mean `rocinante flow count`?"),
    (["services"], "did you mean `rocinante flow count --by destination`?"),
    (["find", "192.0.2.1"], "did you mean `rocinante flow list ADDRESS` or `rocinante stick get ADDRESS`?"),
    (["flow", "list", "--by", "source"], "unknown option '--by'; see"),
    (["flow", "list", "--sorce", "192.0.2.1"], "unknown option '--sorce', did you mean '--source'?"),
    (["flow", "list", "--ouput", "json"], "unknown option '--ouput', did you mean '--output'?"),
    (["flow", "put", "--quickly"], "unknown option '--quickly'; see"),
    (["flow", "put", "-x"], "unknown option '-x'; see"),
    (["flow", "put", "tcp", "1.2.3.4:1", "1.2.3.4:2", "--backend", "web1.example.com:8443"], "use --backend-name"),
    (["flow", "list", "--source", "web"], "--source: 'web' is not an address or a network"),
    (["flow", "list", "--destination", ""], "--destination: '' is not an address or a network"),
    (["flow", "put", "tcp", "192.0.2.1:1"], "specify either one FILE or PROTOCOL SOURCE DESTINATION"),
    (["flow", "put", "tcp", "1.2.3.4:1", "1.2.3.4:2", "--backend", "10.0.0.5"], "has no port: use 10.0.0.5:PORT"),
    (["flow", "put", "tcp 1.2.3.4:1 > 1.2.3.4:2", "--backend", "10.0.0.5"], "has no port: use 10.0.0.5:PORT"),
    (["flow", "put", "tcp", "1.2.3.4:1", "1.2.3.4:2", "--backend", "2001:db8::5"], "use [2001:db8::5]:PORT"),
    (["flow", "put"], "specify a flow with --protocol"),
    (["flow", "put", "--protocol", "tcp", "--source", "192.0.2.1:1"], "--destination: is missing"),
    (["flow", "put", "--protocol", "quic", "--source", "1.2.3.4:1", "--destination", "1.2.3.4:2"], "--protocol: "),
    (["flow", "put", "--ttl", "0"], "the flow would expire immediately"),
    (["flow", "list", "-n", "9" * 23], "is not in the range 0 to"),
    (["flow", "list", "--address", "192.0.2.1:99999"], "--address: port '99999' is not in 0 to 65535"),
    (["flow", "list", "--backend", "10.0.0.5:99999"], "--backend: port '99999' is not in 0 to 65535"),
    (["flow", "del", "--state", "CLOSE", "--backend", ""], "'--backend': must not be empty"),
    (["flow", "put", "--reply-source", "1.2.3.4:1"], "--reply-source and --reply-destination must be used together"),
    (["flow", "get"], "specify a flow by ID"),
    (["flow", "get", "--protocol", "tcp"], "a tuple requires all of --protocol, --source and --destination"),
    (["flow", "get", "zz"], "'zz' is neither a flow ID"),
    (["flow", "get", "tcp", "192.0.2.1:1"], "enclose the flow in quotes: 'tcp 192.0.2.1:41234 > 198.51.100.7:443'"),
    (["flow", "list", "--state", "OPEN"], "--state: 'OPEN' is not one of NONE"),
    (["flow", "list", "--state", "ESTABLISHED,OPEN"], "--state: 'OPEN' is not one of NONE"),
    (["flow", "list", "--port", "70000"], "'--port'"),
    (["members", "add", "nowhere"], "'nowhere' is not HOST:PORT"),
    (["log", "-n", "0"], "log: invalid value for '--limit'"),
    (["log", "-n", "9" * 30], "is not in the range 1 to 1000"),
    (["kv", "get", "k", "--revision", "9" * 20], "is not in the range 0 to 9223372036854775807"),
    (["kv", "list", "-n", "9" * 20], "is not in the range 0 to 9223372036854775807"),
    (["snapshot", "restore", "f"], "missing option"),
    (["config", "check", "/nonexistent.yaml"], "/nonexistent.yaml"),
]


@pytest.mark.parametrize(("arguments", "message"), WRONG, ids=[" ".join(arguments) for arguments, _ in WRONG])
def test_wrong_use_is_one_line_and_status_2(
    cli: Run, nobody: str, arguments: list[str], message: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    ran = cli(*(each.replace("UNREACHABLE", nobody) for each in arguments))
    assert ran.status == 2, ran.err
    assert message in ran.err
    assert (ran.out, ran.err.count("\n")) == (b"", 1)
    assert ran.err.startswith("rocinante: ")


def commands(command: Any, *path: str) -> Iterator[tuple[tuple[str, ...], bool]]:
    """Yields the path of a command and of each of its subcommands, and whether it is a group."""
    below = getattr(command, "commands", {})
    yield path, bool(below)
    for name, each in below.items():
        yield from commands(each, *path, name)


@pytest.mark.parametrize("verb", VERBS)
def test_every_help_has_examples_that_begin_with_the_command(cli: Run, verb: str) -> None:
    for command, is_group in commands(load_verb(verb), verb):
        ran = cli(*command, "--help")
        assert (ran.status, ran.err) == (0, "")
        assert "Usage: rocinante " + " ".join(command) in ran.text
        assert not re.search(r"<|list\[|\[OPTIONS\] \{", ran.text.partition("Options:")[2]), "the help must not show Python types"
        assert "--cacert" not in ran.text, "global options belong only in `rocinante --help`"
        assert not re.search(r"default: \d+\.\d", ran.text), "durations must be shown with units"
        examples = ran.text.partition("Examples:")[2].partition("Options:")[0]
        assert is_group or f"rocinante {' '.join(command)}" in examples
    assert cli(verb, "-h").text == cli(verb, "--help").text


def test_every_verb_is_in_the_help_and_has_its_place(cli: Run) -> None:
    text = cli("--help").text
    for name in VERBS:
        assert f"\n  {name} " in text
        assert load_verb(name).name == name


def test_help_is_quick_because_it_loads_no_verb() -> None:
    code = "import sys; from rocinante.cli.main import run; run(['--help']); print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([COMMAND[0], "-c", code], capture_output=True, cwd=ROOT, check=True)
    loaded = done.stderr.decode().split()
    assert not {"grpc", "httpx", "plyvel", "yaml", "google.protobuf", "rocinante.client.client"} & set(loaded)
    assert not [name for name in loaded if name.startswith("rocinante.cli.") and name.endswith(tuple(VERBS))]


def test_no_arguments_show_the_help_and_are_wrong_use(cli: Run) -> None:
    ran = cli()
    assert (ran.status, "Usage: rocinante" in ran.text) == (2, True)


def test_help_is_a_verb_everywhere(cli: Run) -> None:
    assert cli("help").text == cli("--help").text
    assert cli("help", "kv", "get").text == cli("kv", "help", "get").text == cli("kv", "get", "--help").text


def test_a_short_command_loads_neither_pydantic_nor_rich() -> None:
    code = "import sys; from rocinante.cli.main import run; run(['version']); print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([COMMAND[0], "-c", code], capture_output=True, cwd=ROOT, check=True)
    assert not {"pydantic", "rich", "ssl"} & set(done.stderr.decode().split())


def test_command_uses_no_private_api_of_typer() -> None:
    private = re.compile(r"typer(\.\w+)*\._|type_descriptor|runtime_param|\._add_completion")
    files = [*(ROOT / "rocinante").rglob("*.py"), *(ROOT / "packaging").rglob("*.py")]
    assert [str(file) for file in files if private.search(file.read_text())] == []


def test_the_package_is_the_command_too() -> None:
    done = subprocess.run([COMMAND[0], "-m", "rocinante", "--version"], capture_output=True, cwd=ROOT, check=True)
    assert done.stdout.startswith(b"rocinante 0.")


def test_version(cli: Run) -> None:
    assert cli("--version").text.startswith("rocinante 0.")
    shown = {"version", "protocol_version", "data_format", "python", "compiled"}
    assert set(json.loads(cli("version", "-o", "json").out)) == shown


@pytest.mark.parametrize("arguments", [["status"], ["kv", "put", "a", "b"], ["members"], ["flow", "list"], ["log"]])
def test_nobody_there_is_status_3(cli: Run, nobody: str, arguments: list[str]) -> None:
    ran = (
        cli(*arguments, "-c", nobody) if arguments != ["members"] else cli("-c", nobody, "--timeout", "0.3", *arguments)
    )
    assert (ran.status, ran.out, ran.err.count("\n")) == (3, b"", 1)
    assert "connection refused: is the node running" in ran.err


def test_on_a_nodes_host_its_cluster_is_asked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("ROCINANTE_CLUSTER", raising=False)
    file = tmp_path / "rocinante.yaml"
    monkeypatch.setattr(common, "HOSTS_CLUSTER", file)
    assert common.Settings().endpoints()[0] == "127.0.0.1:35001"
    controllers = "[{address: 10.1.0.11, port: 7400, rest: 7401}]"
    file.write_text(f"artifact: {{cluster: {{name: shop, controllers: {controllers}}}}}")
    assert common.Settings().endpoints() == ("10.1.0.11:7400",)
    assert common.Settings(cluster="10.1.0.12:7400").endpoints() == ("10.1.0.12:7400",)
    monkeypatch.setenv("ROCINANTE_CLUSTER", "10.1.0.13:7400")
    assert common.Settings().endpoints() == ("10.1.0.13:7400",)


def test_on_a_nodes_host_commands_use_the_files_that_everybody_may_read(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The configuration refers to the node's private copies of the TLS files, which other users may not be able to
    read."""
    for name in ("ROCINANTE_CLUSTER", "ROCINANTE_TOKEN", "ROCINANTE_CACERT"):
        monkeypatch.setenv(name, "")  # makes monkeypatch restore the variable after the test
        monkeypatch.delenv(name)
    for name, file in (
        ("LOCAL_CONFIG_FILE", "rocinante.yaml"),
        ("LOCAL_TOKEN_FILE", "tokens"),
        ("LOCAL_CA_FILE", "authority.crt"),
    ):
        monkeypatch.setattr(common, name, tmp_path / file)
    (tmp_path / "tokens").write_text("a-token-that-is-for-commands-on-this-host\n")
    (tmp_path / "tokens").chmod(0o600)
    (tmp_path / "authority.crt").touch()
    tls = "{authority: /n/authority.crt, certificate: /n/node.crt, key: /n/node.key}"
    controllers = "[{address: 10.1.0.11, port: 7400, rest: 7401}]"
    (tmp_path / "rocinante.yaml").write_text(
        f"artifact: {{cluster: {{name: shop, tls: {tls}, controllers: {controllers}}}}}"
    )
    assert common.Settings().endpoints() == ("10.1.0.11:7400",)
    assert os.environ["ROCINANTE_TOKEN"] == "a-token-that-is-for-commands-on-this-host"
    assert os.environ["ROCINANTE_CACERT"] == str(tmp_path / "authority.crt")
    monkeypatch.delenv("ROCINANTE_CACERT")
    common.Settings(config=common.HOSTS_CLUSTER).endpoints()  # the agents' systemd units pass --config like this
    assert os.environ["ROCINANTE_CACERT"] == str(tmp_path / "authority.crt")


@pytest.mark.parametrize(
    ("shell", "words"), [("bash", "complete -o default -F"), ("zsh", "compdef"), ("fish", "complete --command")]
)
def test_completion_scripts(shell: str, words: str, tmp_path: Path) -> None:
    environment = {**os.environ, "_ROCINANTE_COMPLETE": f"source_{shell}", "HOME": str(tmp_path)}
    done = subprocess.run(
        [*COMMAND, "--show-completion", shell], capture_output=True, cwd=ROOT, env=environment, check=False
    )
    assert words in done.stdout.decode()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("rocinante st", "status"),
        ("rocinante kv ", "watch"),
        ("rocinante link t", "takeover"),
        ("rocinante kv put --pre", "--previous"),
        ("rocinante status --ou", "--output"),
    ],
)
def test_completion_completes(line: str, expected: str, tmp_path: Path) -> None:
    words = line.split(" ")
    environment = {
        **os.environ,
        "_ROCINANTE_COMPLETE": "complete_bash",
        "COMP_WORDS": line,
        "COMP_CWORD": str(len(words) - 1),
        "HOME": str(tmp_path),
    }
    done = subprocess.run([*COMMAND], capture_output=True, cwd=ROOT, env=environment, check=False)
    assert expected in done.stdout.decode().split()


def test_names_of_the_cluster_are_completed(spawn: Callable[..., subprocess.Popen[bytes]]) -> None:
    words = {"COMP_WORDS": "rocinante leader transfer ", "COMP_CWORD": "3", "_ROCINANTE_COMPLETE": "complete_bash"}
    assert b"node1" in spawn(env=words).communicate()[0].split()


@pytest.mark.parametrize("arguments", [["--install-completion", "bash"], ["--install-completion=bash"]])
def test_completion_is_installed_where_the_shell_looks(tmp_path: Path, arguments: list[str]) -> None:
    """Installation must also work in a process with no shell among its ancestors, as under systemd or in a
    container."""
    environment = {**os.environ, "HOME": str(tmp_path)}
    command = ["setsid", "--fork", "--wait", *COMMAND, *arguments]
    done = subprocess.run(command, capture_output=True, cwd=ROOT, env=environment, check=False)
    assert done.returncode == 0, done.stderr
    assert any("rocinante" in path.read_text() for path in tmp_path.rglob("*") if path.is_file())


GOOD = """\
artifact:
  cleanupOnFailure: true
  cluster:
    name: test
    controllers:
      - {address: 127.0.0.1, port: 35001, rest: 8001}
      - {address: 127.0.0.1, port: 35002, rest: 8002}
"""


def test_config_check(cli: Run, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(GOOD)
    assert cli("config", "check", str(file)).text == f"{file}: valid; cluster test in dc1, 2 nodes\n"
    found = json.loads(cli("config", "check", str(file), "-o", "json").out)
    assert (found["valid"], [one["name"] for one in found["controllers"]]) == (True, ["node1", "node2"])
    file.write_text(GOOD.replace("35002", "99999").replace("name: test", "nmae: test"))
    ran = cli("config", "check", str(file))
    assert ran.status == 2
    assert ran.err.count("\n") >= 2, "one line per error"
    assert all(str(file) in line for line in ran.err.splitlines())
    assert json.loads(cli("-o", "json", "config", "check", str(file)).out)["valid"] is False
