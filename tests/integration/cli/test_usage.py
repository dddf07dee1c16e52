"""Tests usage errors, help and shell completion, most of which need no cluster."""

import json
import os
import re
import ssl
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.cli import common, credentials
from rocinante.cli.main import SUBCOMMANDS, load_subcommand
from tests.integration.cli.runner import CLI_COMMAND, RunCli
from tests.support.tools import ROOT

USAGE_ERRORS = [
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
    (["backends"], "did you mean `rocinante backend list` or `rocinante flow count`?"),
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"), USAGE_ERRORS, ids=[" ".join(arguments) for arguments, _ in USAGE_ERRORS]
)
def test_usage_error_prints_one_line_exits_2(
    cli: RunCli,
    unreachable_endpoint: str,
    arguments: list[str],
    message: str,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.chdir(tmp_path)
    result = cli(*(argument.replace("UNREACHABLE", unreachable_endpoint) for argument in arguments))
    assert result.status == 2, result.err
    assert message in result.err
    assert (result.out, result.err.count("\n")) == (b"", 1)
    assert result.err.startswith("rocinante: ")


def walk_commands(command: Any, *path: str) -> Iterator[tuple[tuple[str, ...], bool]]:
    """Yields the path of a command and of each of its subcommands, and whether it is a group."""
    children = getattr(command, "commands", {})
    yield path, bool(children)
    for name, child in children.items():
        yield from walk_commands(child, *path, name)


@pytest.mark.slow
@pytest.mark.parametrize("subcommand", SUBCOMMANDS)
def test_every_help_has_matching_examples(cli: RunCli, subcommand: str) -> None:
    for command, is_group in walk_commands(load_subcommand(subcommand), subcommand):
        result = cli(*command, "--help")
        assert (result.status, result.err) == (0, "")
        assert "Usage: rocinante " + " ".join(command) in result.text
        assert not re.search(r"<|list\[|\[OPTIONS\] \{", result.text.partition("Options:")[2]), (
            "the help must not show Python types"
        )
        assert "--cacert" not in result.text, "global options belong only in `rocinante --help`"
        assert not re.search(r"default: \d+\.\d", result.text), "durations must be shown with units"
        examples = result.text.partition("Examples:")[2].partition("Options:")[0]
        assert is_group or f"rocinante {' '.join(command)}" in examples
    assert cli(subcommand, "-h").text == cli(subcommand, "--help").text


@pytest.mark.slow
def test_root_help_lists_all_subcommands(cli: RunCli) -> None:
    text = cli("--help").text
    for name in SUBCOMMANDS:
        assert f"\n  {name} " in text
        assert load_subcommand(name).name == name


def test_root_help_imports_no_subcommand() -> None:
    code = "import sys; from rocinante.cli.main import run; run(['--help']); print(*sys.modules, file=sys.stderr)"
    process = subprocess.run([CLI_COMMAND[0], "-c", code], capture_output=True, cwd=ROOT, check=True)
    loaded = process.stderr.decode().split()
    assert not {"grpc", "httpx", "plyvel", "yaml", "google.protobuf", "rocinante.client.client"} & set(loaded)
    assert not [name for name in loaded if name.startswith("rocinante.cli.") and name.endswith(tuple(SUBCOMMANDS))]


def test_no_arguments_prints_help_and_exits_2(cli: RunCli) -> None:
    result = cli()
    assert (result.status, "Usage: rocinante" in result.text) == (2, True)


def test_help_subcommand_works_at_every_level(cli: RunCli) -> None:
    assert cli("help").text == cli("--help").text
    assert cli("help", "kv", "get").text == cli("kv", "help", "get").text == cli("kv", "get", "--help").text


def test_cli_uses_no_private_typer_api() -> None:
    private = re.compile(r"typer(\.\w+)*\._|type_descriptor|runtime_param|\._add_completion")
    files = [*(ROOT / "rocinante").rglob("*.py"), *(ROOT / "packaging").rglob("*.py")]
    assert [str(file) for file in files if private.search(file.read_text())] == []


def test_package_is_runnable_as_module() -> None:
    process = subprocess.run(
        [CLI_COMMAND[0], "-m", "rocinante", "--version"], capture_output=True, cwd=ROOT, check=True
    )
    assert process.stdout.startswith(b"rocinante 0.")


def test_version_is_printed_as_text_and_json(cli: RunCli) -> None:
    assert cli("--version").text.startswith("rocinante 0.")
    expected_fields = {"version", "protocol_version", "data_format", "python", "openssl", "compiled"}
    assert set(json.loads(cli("version", "-o", "json").out)) == expected_fields
    expected_fields |= {"transport", "http2_library", "libraries"}
    assert set(json.loads(cli("version", "-o", "json", "--transport").out)) == expected_fields


def test_version_appends_the_transport_to_its_line(
    cli: RunCli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(credentials, "LOCAL_CONFIG_FILE", file := tmp_path / "rocinante.yaml")
    released = r"rocinante \S+ \(protocol \d+, data format \d+, Python \S+\)"
    assert re.match(released + r" \[transport lean, ngh2 [\d.]+, libnghttp2 [\d.]+, ", cli("version").text)
    assert cli("version").text.splitlines()[0].endswith(f", {' '.join(ssl.OPENSSL_VERSION.split()[:2])}]")
    controller = {"address": "127.0.0.1", "port": 35001, "rest": 35002}
    cluster = {"name": "a", "grpc": {"transport": "grpcio"}, "controllers": [controller]}
    file.write_text(json.dumps({"artifact": {"cluster": cluster}}))
    assert re.search(r"\[transport grpcio, ngh2 .*, grpcio [\d.]+, ", cli("version").text)
    assert "[transport unknown, " in cli("--config", str(tmp_path / "missing"), "version").text


@pytest.mark.parametrize("arguments", [["status"], ["kv", "put", "a", "b"], ["members"], ["flow", "list"], ["log"]])
def test_unreachable_cluster_exits_3(cli: RunCli, unreachable_endpoint: str, arguments: list[str]) -> None:
    result = (
        cli(*arguments, "-c", unreachable_endpoint)
        if arguments != ["members"]
        else cli("-c", unreachable_endpoint, "--timeout", "0.3", *arguments)
    )
    assert (result.status, result.out, result.err.count("\n")) == (3, b"", 1)
    assert "connection refused: is the node running" in result.err


def test_local_config_supplies_default_endpoints(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("ROCINANTE_CLUSTER", raising=False)
    file = tmp_path / "rocinante.yaml"
    monkeypatch.setattr(credentials, "LOCAL_CONFIG_FILE", file)
    assert common.CliSettings().resolve_endpoints()[0] == "127.0.0.1:35001"
    controllers = "[{address: 10.1.0.11, port: 7400, rest: 7401}]"
    file.write_text(f"artifact: {{cluster: {{name: shop, controllers: {controllers}}}}}")
    assert common.CliSettings().resolve_endpoints() == ("10.1.0.11:7400",)
    assert common.CliSettings(cluster="10.1.0.12:7400").resolve_endpoints() == ("10.1.0.12:7400",)
    monkeypatch.setenv("ROCINANTE_CLUSTER", "10.1.0.13:7400")
    assert common.CliSettings().resolve_endpoints() == ("10.1.0.13:7400",)


def test_local_token_and_ca_files_are_used(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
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
        monkeypatch.setattr(credentials, name, tmp_path / file)
    (tmp_path / "tokens").write_text("a-token-that-is-for-commands-on-this-host\n")
    (tmp_path / "tokens").chmod(0o600)
    (tmp_path / "authority.crt").touch()
    tls = "{authority: /n/authority.crt, certificate: /n/node.crt, key: /n/node.key}"
    controllers = "[{address: 10.1.0.11, port: 7400, rest: 7401}]"
    (tmp_path / "rocinante.yaml").write_text(
        f"artifact: {{cluster: {{name: shop, tls: {tls}, controllers: {controllers}}}}}"
    )
    assert common.CliSettings().resolve_endpoints() == ("10.1.0.11:7400",)
    assert os.environ["ROCINANTE_TOKEN"] == "a-token-that-is-for-commands-on-this-host"
    assert os.environ["ROCINANTE_CACERT"] == str(tmp_path / "authority.crt")
    monkeypatch.delenv("ROCINANTE_CACERT")
    # The agents' systemd units pass --config like this.
    common.CliSettings(config=credentials.LOCAL_CONFIG_FILE).resolve_endpoints()
    assert os.environ["ROCINANTE_CACERT"] == str(tmp_path / "authority.crt")


@pytest.mark.parametrize(
    ("shell", "expected"), [("bash", "complete -o default -F"), ("zsh", "compdef"), ("fish", "complete --command")]
)
def test_completion_script_is_printed(shell: str, expected: str, tmp_path: Path) -> None:
    environment = {**os.environ, "_ROCINANTE_COMPLETE": f"source_{shell}", "HOME": str(tmp_path)}
    process = subprocess.run(
        [*CLI_COMMAND, "--show-completion", shell], capture_output=True, cwd=ROOT, env=environment, check=False
    )
    assert expected in process.stdout.decode()


@pytest.mark.slow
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
def test_completion_suggests_subcommands_and_options(line: str, expected: str, tmp_path: Path) -> None:
    words = line.split(" ")
    environment = {
        **os.environ,
        "_ROCINANTE_COMPLETE": "complete_bash",
        "COMP_WORDS": line,
        "COMP_CWORD": str(len(words) - 1),
        "HOME": str(tmp_path),
    }
    process = subprocess.run([*CLI_COMMAND], capture_output=True, cwd=ROOT, env=environment, check=False)
    assert expected in process.stdout.decode().split()


@pytest.mark.slow
def test_completion_suggests_member_names(spawn_cli: Callable[..., subprocess.Popen[bytes]]) -> None:
    environment = {
        "COMP_WORDS": "rocinante leader transfer ",
        "COMP_CWORD": "3",
        "_ROCINANTE_COMPLETE": "complete_bash",
    }
    assert b"node1" in spawn_cli(env=environment).communicate()[0].split()


@pytest.mark.parametrize("arguments", [["--install-completion", "bash"], ["--install-completion=bash"]])
def test_completion_is_installed_in_home_directory(tmp_path: Path, arguments: list[str]) -> None:
    """Installation must also work in a process with no shell among its ancestors, as under systemd or in a
    container."""
    environment = {**os.environ, "HOME": str(tmp_path)}
    command = ["setsid", "--fork", "--wait", *CLI_COMMAND, *arguments]
    process = subprocess.run(command, capture_output=True, cwd=ROOT, env=environment, check=False)
    assert process.returncode == 0, process.stderr
    assert any("rocinante" in path.read_text() for path in tmp_path.rglob("*") if path.is_file())


VALID_CONFIG = """\
artifact:
  cleanupOnFailure: true
  cluster:
    name: test
    controllers:
      - {address: 127.0.0.1, port: 35001, rest: 8001}
      - {address: 127.0.0.1, port: 35002, rest: 8002}
"""


def test_config_check_reports_summary_or_errors(cli: RunCli, tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(VALID_CONFIG)
    assert cli("config", "check", str(file)).text == f"{file}: valid; cluster test in dc1, 2 nodes\n"
    document = json.loads(cli("config", "check", str(file), "-o", "json").out)
    assert (document["valid"], [node["name"] for node in document["controllers"]]) == (True, ["node1", "node2"])
    file.write_text(VALID_CONFIG.replace("35002", "99999").replace("name: test", "nmae: test"))
    result = cli("config", "check", str(file))
    assert result.status == 2
    assert result.err.count("\n") >= 2, "one line per error"
    assert all(str(file) in line for line in result.err.splitlines())
    assert json.loads(cli("-o", "json", "config", "check", str(file)).out)["valid"] is False
