"""Tests for loading valid configuration files and for the errors reported for invalid ones."""

import dataclasses
import time
from pathlib import Path
from typing import Any

import pytest
import yaml

from rocinante import limits
from rocinante.config import (
    AuthOptions,
    ClusterConfig,
    DatacenterConfig,
    DatacenterLinkOptions,
    FlowOptions,
    GrpcTransport,
    IngressLimits,
    LeaderRotationMode,
    NodeConfig,
    StorageEngine,
    StorageOptions,
    TimerOptions,
    check_token_file,
    constants,
    load_config,
)
from rocinante.config.model import FlowTimeouts, GrpcOptions, LeaderRotationOptions, LogLevel, LogOptions, RestOptions
from rocinante.config.parsers import OPTION_METADATA_KEY
from rocinante.errors import ConfigError
from rocinante.flows.timeouts import TIMEOUT_NAMES
from rocinante.identity import cluster_id, server_id
from rocinante.kubernetes.pod_config import add_nodes_to_yaml
from tests.unit.config.helpers import REFERENCE_CONFIG, write_config, yaml_with_nodes, yaml_with_options

EXAMPLE_PATH = Path(__file__).parents[3] / "packaging" / "rocinante.example.yaml"


def load_errors(directory: Path, text: str | bytes) -> list[str]:
    path = write_config(directory, text)
    with pytest.raises(ConfigError) as exc_info:
        load_config(path)
    return [line.removeprefix(f"{path}:") for line in exc_info.value.problems]


def test_reference_config_loads_unmodified(tmp_path: Path) -> None:
    config, warnings = load_config(write_config(tmp_path, REFERENCE_CONFIG))
    nodes = tuple(
        NodeConfig(f"node{i}", "127.0.0.1", 35000 + i, 8000 + i, None if warnings else Path("/usr/share/rocinante/www"))
        for i in (1, 2, 3)
    )
    assert config == ClusterConfig("test", nodes, "dc1", cleanup_on_failure=True)
    assert config.timers == TimerOptions(20, 100, 1000, 5000)
    assert config.cluster_id() == cluster_id("test", "dc1")
    assert nodes[0].id == server_id("127.0.0.1", 35001)
    assert config.data_directory(nodes[1]) == Path("/var/lib/rocinante/test-node2")
    assert config.find_node("node3") == nodes[2]
    assert config.find_node("node4") is None


def test_missing_wwwroot_warns_once(tmp_path: Path) -> None:
    text = REFERENCE_CONFIG.replace("/usr/share/rocinante/www", str(tmp_path / "gone"))
    config, warnings = load_config(write_config(tmp_path, text))
    assert [node.wwwroot for node in config.controllers] == [None, None, None]
    assert len(warnings) == 1
    assert warnings[0].endswith(
        f":6: artifact.cluster.controllers[0].wwwroot: {tmp_path}/gone is not a directory on this host: "
        "serving the packaged web UI instead"
    )
    (tmp_path / "gone").mkdir()
    config, warnings = load_config(tmp_path / "cluster.yaml")
    assert config.controllers[2].wwwroot == tmp_path / "gone"
    assert warnings == []


def test_even_node_count_warns(tmp_path: Path) -> None:
    text = yaml_with_nodes("{address: 10.0.0.1, port: 1, rest: 2}", "{address: 10.0.0.2, port: 1, rest: 2}")
    assert (
        "2 nodes tolerate only 0 failed, the same as 1 nodes: use an odd number"
        in load_config(write_config(tmp_path, text))[1][0]
    )


def test_links_without_datacenters_warns(tmp_path: Path) -> None:
    (warning,) = load_config(write_config(tmp_path, yaml_with_options("links: {holdSeconds: 9}")))[1]
    assert ":5: artifact.cluster.links: has no effect without datacenters: list the remote datacenters there" in warning
    linked = yaml_with_options(
        "links: {holdSeconds: 9}", "datacenters: [{name: dc2, controllers: [{address: 10.0.0.2, port: 1}]}]"
    )
    assert load_config(write_config(tmp_path, linked))[1] == []


@pytest.mark.parametrize(
    ("yaml_value", "expected"),
    [
        ("a/", ("a/",)),
        ("[b/, a/, b/, a/b/]", ("a/", "b/")),
        ("[orders/*, 42]", ("42", "orders/")),
        ('[a/, ""]', ("",)),
        ('"*"', ("",)),
        ("[]", ()),
        ("", ()),
    ],
)
def test_link_key_prefixes_are_normalized(tmp_path: Path, yaml_value: str, expected: tuple[str, ...]) -> None:
    datacenters = "datacenters: [{name: dc2, controllers: [{address: 10.0.0.2, port: 1}]}]"
    config, warnings = load_config(
        write_config(tmp_path, yaml_with_options(f"links: {{keys: {yaml_value}}}", datacenters))
    )
    assert (config.links.keys, warnings) == (expected, [])


def test_all_options_are_parsed(tmp_path: Path) -> None:
    config, _ = load_config(
        write_config(
            tmp_path,
            """\
artifact:
  cluster:
    name: c-1
    datacenter: fra
    controllers:
      - {name: a, address: "fd00:0::1", port: 7000, rest: 7001}
    timers: {tickMs: 5, heartbeatMs: 20, electionMs: 200, requestTimeoutMs: 900}
    rotation: {mode: delay_heartbeats, minSeconds: 5, maxSeconds: 9}
    storage:
      {engine: memory, dataDir: /srv/r, compactEntries: 100, compactBytes: 1048576, keepEntries: 0,
       keepRevisions: 7, cacheBytes: 2097152, diskReserveBytes: 0}
    limits: {ingressProposals: 16, ingressBytes: 4194304, keyBytes: 1048576}
    flows:
      {max: 1000, maxBytes: 1048576, timeouts: {udp: 5, tcpEstablished: 77},
       zones: {7: {udp: 6}, 65535: {}}}
    log: {level: debug}
    grpc: {transport: grpcio}
    rest: {allowedHosts: [Rocinante.Example, 10.0.0.9], threads: 3}
    auth: {tokenFile: /etc/rocinante/tokens}
    datacenters:
      - {name: ber, controllers: [{address: 10.2.0.1, port: 7000}, {address: "fd00:0::2", port: 7000}]}
      - {name: muc, controllers: [{address: 10.3.0.1, port: 7000}]}
    links: {holdSeconds: 0, bytesPerSecond: 5000000, verifySeconds: 30, via: muc, keys: [b/, a/]}
""",
        )
    )
    assert config == ClusterConfig(
        "c-1",
        (NodeConfig("a", "fd00::1", 7000, 7001),),
        "fra",
        timers=TimerOptions(5, 20, 200, 900),
        rotation=LeaderRotationOptions(LeaderRotationMode.DELAY_HEARTBEATS, 5, 9),
        storage=StorageOptions(StorageEngine.MEMORY, Path("/srv/r"), 100, 1_048_576, 0, 7, 2_097_152, 0),
        limits=IngressLimits(16, 4_194_304, 1_048_576),
        flows=FlowOptions(
            1_000,
            1_048_576,
            FlowTimeouts(udp=5, tcp_established=77),
            ((7, FlowTimeouts(udp=6, tcp_established=77)), (65_535, FlowTimeouts(udp=5, tcp_established=77))),
        ),
        log=LogOptions(LogLevel.DEBUG),
        grpc=GrpcOptions(GrpcTransport.GRPCIO),
        rest=RestOptions(("rocinante.example", "10.0.0.9"), 3),
        auth=AuthOptions(token_file=Path("/etc/rocinante/tokens")),
        links=DatacenterLinkOptions(0, 5_000_000, 30, "muc", ("a/", "b/")),
        datacenters=(
            DatacenterConfig("ber", ("10.2.0.1:7000", "[fd00::2]:7000")),
            DatacenterConfig("muc", ("10.3.0.1:7000",)),
        ),
    )
    assert config.controllers[0].endpoint == "[fd00::1]:7000"
    assert config.controllers[0].rest_endpoint == "[fd00::1]:7001"


@pytest.mark.parametrize(
    ("line", "path", "value"),
    [
        ("storage: memory", "storage.engine", StorageEngine.MEMORY),
        ("rotation: {mode: off}", "rotation.mode", LeaderRotationMode.OFF),
        ("flows: {timeouts: off}", "flows.timeouts", None),
        ("datacenter: no", "datacenter", "no"),
        ("datacenter: 12", "datacenter", "12"),
    ],
)
def test_yaml_booleans_and_numbers_load_as_strings(tmp_path: Path, line: str, path: str, value: object) -> None:
    actual: Any = load_config(write_config(tmp_path, yaml_with_options(line)))[0]
    for name in path.split("."):
        actual = getattr(actual, name)
    assert actual == value


def read_invalid_cases() -> dict[str, tuple[str, list[str]]]:
    """Returns the file content and the expected errors of each case in mistakes.txt, by case name."""
    cases = {}
    text = (Path(__file__).parent / "mistakes.txt").read_text()
    for case in text.split("=== ")[1:]:
        name, rest = case.split("\n", 1)
        content, expected = rest.split("----\n", 1)
        cases[name] = (content, expected.strip("\n").split("\n"))
    return cases


INVALID_FILES: dict[str, tuple[str | bytes, list[str]]] = {
    **read_invalid_cases(),
    "not UTF-8": (b"artifact:\n  cl\xff\n", ["2: is not UTF-8 text: save it as UTF-8"]),
    "binary": ("# ééé\n\x01\n\n\n", ["2: invalid YAML: found U+0001, but control characters are not allowed"]),
    "too deep": ("artifact: " + "[" * 100 + "]" * 100, ["1: invalid YAML: nested deeper than 16 levels"]),
    "too many nodes": (
        yaml_with_nodes(*(f"{{address: 10.0.0.{i}, port: 1, rest: 2}}" for i in range(1, 66))),
        ["4: artifact.cluster.controllers: expected a list of 1 to 64 items, got a list of 65"],
    ),
    "huge number": (
        yaml_with_options(f"timers: {{tickMs: {'9' * 30}}}"),
        [f"5: artifact.cluster.timers.tickMs: expected a number of milliseconds from 1 to 1000, got '{'9' * 30}'"],
    ),
}


def test_invalid_config_fixture_has_at_least_50_cases() -> None:
    assert len(INVALID_FILES) >= 50


@pytest.mark.parametrize("name", INVALID_FILES)
def test_invalid_file_reports_expected_errors(tmp_path: Path, name: str) -> None:
    text, expected = INVALID_FILES[name]
    assert load_errors(tmp_path, text) == expected


def test_all_errors_are_reported_in_line_order(tmp_path: Path) -> None:
    text = """\
artifact:
  cleanupOnFailure: perhaps
  cluster:
    name: a b
    log: {level: loud}
    controllers:
      - {address: no where, port: 1, rest: 2}
      - {adress: 10.0.0.1, port: 1, rest: 2}
    colour: red
"""
    errors = load_errors(tmp_path, text)
    assert [(int(line.split(":")[0]), line.split(": ")[1]) for line in errors] == [
        (2, "artifact.cleanupOnFailure"),
        (4, "artifact.cluster.name"),
        (5, "artifact.cluster.log.level"),
        (7, "artifact.cluster.controllers[0].address"),
        (8, "artifact.cluster.controllers[1].adress"),
        (8, "artifact.cluster.controllers[1].address"),
        (9, "artifact.cluster.colour"),
    ]


def test_error_list_is_truncated_with_count_of_omitted_errors(tmp_path: Path) -> None:
    errors = load_errors(tmp_path, yaml_with_options(*(f"k{i}: 1" for i in range(150))))
    assert len(errors) == constants.CONFIG_PROBLEMS_MAX + 1
    assert errors[-1] == " and 50 more errors"


@pytest.mark.parametrize(
    ("make_path", "message"),
    [
        (lambda path: path / "none.yaml", "cannot be read: No such file or directory"),
        (lambda path: path, "cannot be read: Is a directory"),
        (lambda path: write_config(path, b" " * (constants.CONFIG_FILE_BYTES_MAX + 1)), "is larger than 262144 bytes"),
    ],
    ids=["missing", "directory", "too large"],
)
def test_unreadable_file_reports_one_error(tmp_path: Path, make_path: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message) as exc_info:
        load_config(make_path(tmp_path))
    assert len(exc_info.value.problems) == 1


def test_yaml_aliases_load_without_exponential_expansion(tmp_path: Path) -> None:
    config, _ = load_config(
        write_config(tmp_path, yaml_with_options("datacenter: &x frankfurt", "rest: {allowedHosts: [*x]}"))
    )
    assert config.rest.allowed_hosts == ("frankfurt",)
    bomb = ["a0: &a0 [x, x]", *(f"a{i}: &a{i} [{', '.join([f'*a{i - 1}'] * 9)}]" for i in range(1, 12))]
    started = time.process_time()
    errors = load_errors(tmp_path, yaml_with_options(*bomb, "controllers: *a11"))
    assert len(errors) == 13
    assert time.process_time() - started < 5


@pytest.mark.slow
def test_too_many_yaml_values_are_rejected(tmp_path: Path) -> None:
    errors = load_errors(tmp_path, "[" + "a," * 21_000 + "]")
    assert errors == ["1: invalid YAML: more than 20000 values"]


def test_example_lists_every_option_with_default() -> None:
    config, warnings = load_config(EXAMPLE_PATH)
    assert warnings == []
    assert config == ClusterConfig("example", config.controllers)
    assert config.controllers == tuple(NodeConfig(f"node{i}", "127.0.0.1", 35000 + i, 8000 + i) for i in (1, 2, 3))
    document = yaml.safe_load(EXAMPLE_PATH.read_text())["artifact"]
    assert list(document) == ["cleanupOnFailure", "cluster"]
    sections = {
        field.name: {
            option_field.metadata[OPTION_METADATA_KEY].key
            for option_field in dataclasses.fields(type(getattr(config, field.name)))
        }
        for field in dataclasses.fields(config)
        if dataclasses.is_dataclass(getattr(config, field.name))
    }
    assert set(document["cluster"]) == {"name", "datacenter", "controllers", *sections, "datacenters"}
    assert {key: set(document["cluster"][key]) for key in sections} == sections
    text = EXAMPLE_PATH.read_text()
    assert all(f"{field.name}:" in text for field in dataclasses.fields(NodeConfig))
    defaults = {field.metadata[OPTION_METADATA_KEY].key: field.default for field in dataclasses.fields(FlowTimeouts)}
    assert document["cluster"]["flows"]["timeouts"] == defaults


def test_flow_timeout_options_match_names_used_by_flow_encoding() -> None:
    assert tuple(field.name for field in dataclasses.fields(FlowTimeouts)) == TIMEOUT_NAMES


def test_example_documents_every_limit() -> None:
    text = EXAMPLE_PATH.read_text()
    config = load_config(EXAMPLE_PATH)[0]
    sections = (config.timers, config.rotation, config.limits, config.flows, config.storage, config.rest, config.links)
    for section in sections:
        for field in dataclasses.fields(section):
            option = field.metadata[OPTION_METADATA_KEY]
            for limit in (option.minimum, option.maximum):
                assert limit is None or limit == 0 or str(limit) in text or format_size(limit) in text, option.key


def format_size(size_bytes: int) -> str:
    mib = size_bytes // limits.MIB
    return f"{mib // 1024} GiB" if mib % 1024 == 0 else f"{mib} MiB"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_common_encodings_and_line_endings_load(tmp_path: Path, encoding: str, newline: str) -> None:
    file = tmp_path / "cluster.yaml"
    text = (
        "artifact:\n  cluster:\n    name: test  # Zürich\n    controllers: [{address: 127.0.0.1, port: 1, rest: 2}]\n"
    )
    file.write_bytes(text.replace("\n", newline).encode(encoding))
    assert load_config(file)[0].name == "test"


@pytest.mark.parametrize(
    ("address", "content", "mode", "expected_error"),
    [
        ("127.0.0.1", None, 0, "cannot be read on this host: No such file or directory"),
        ("127.0.0.1", b"\xef\xbb\xbfexample-token-0123456789abcdef\r\n", 0o600, ""),
        ("127.0.0.1", "example-token-0123456789abcdef".encode("utf-16"), 0o600, ""),
        (
            "127.0.0.1",
            b"example-token-0123456789abcdef",
            0o644,
            "is accessible to all users on this host: run chmod o=",
        ),
        ("127.0.0.1", b"short", 0o600, ":1: invalid token: expected"),
    ],
)
def test_token_file_is_validated(
    tmp_path: Path, address: str, content: bytes | None, mode: int, expected_error: str
) -> None:
    tokens, file = tmp_path / "tokens", tmp_path / "cluster.yaml"
    if content is not None:
        tokens.write_bytes(content)
        tokens.chmod(mode)
    text = yaml_with_options(f"auth: {{tokenFile: {tokens}}}").replace("10.0.0.1", address)
    file.write_text(text)
    config, _ = load_config(file)
    if not expected_error:
        assert check_token_file(file, config) == []
        return
    with pytest.raises(ConfigError) as exc_info:
        check_token_file(file, config)
    (problem,) = exc_info.value.problems
    assert problem.startswith(f"{file}:5: artifact.cluster.auth.tokenFile: {tokens}")
    assert expected_error in problem


def test_missing_token_file_only_warns_on_unrelated_host(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(yaml_with_options(f"auth: {{tokenFile: {tmp_path}/none}}").replace("127.0.0.1", "192.0.2.1"))
    (warning,) = check_token_file(file, load_config(file)[0])
    assert ":5: artifact.cluster.auth.tokenFile: " in warning


COMMON_YAML = """\
---
artifact:
  cluster:
    <<: {name: test, datacenter: ignored}
    datacenter: fra
    controllers:
      - &node {address: 127.0.0.1, port: 35_001, rest: 8001}
      - {<<: *node, address: 127.0.0.2}
      - <<: [{rest: 8003, <<: {address: 127.0.0.3}}, *node]
    timers:
      # heartbeat: 100
    storage: ~
    tls:
    datacenters:
      # - name: muc
    flows:
      timeouts:
---
# the end
"""


def test_config_with_common_yaml_idioms_loads(tmp_path: Path) -> None:
    config, _ = load_config(write_config(tmp_path, COMMON_YAML))
    nodes = tuple(NodeConfig(f"node{n}", f"127.0.0.{n}", 35_001, rest) for n, rest in enumerate((8001, 8001, 8003), 1))
    assert config == ClusterConfig("test", nodes, "fra")


def test_node_can_be_added_to_config_that_uses_yaml_merge_keys(tmp_path: Path) -> None:
    text = add_nodes_to_yaml(write_config(tmp_path, COMMON_YAML), {"node4": "127.0.0.4"})
    assert load_config(write_config(tmp_path, text))[0].controllers[3] == NodeConfig("node4", "127.0.0.4", 35_001, 8001)


def test_merge_keys_count_toward_size_limit(tmp_path: Path) -> None:
    keys = ", ".join(f"k{n}: 1" for n in range(200))
    (error,) = load_errors(tmp_path, f"a: &a {{{keys}}}\nb: [{'{<<: *a}, ' * 200}]")
    assert f"more than {constants.CONFIG_YAML_VALUES_MAX} values" in error
    assert load_errors(tmp_path, "artifact: &a {<<: *a}")


@pytest.mark.parametrize(
    "setting",
    [
        "auth: %s",
        "auth: {%s}",
        "auth: {tokenFile: %s}",
        "auth: {accessFile: %s}",
        "auth: {audit: %s}",
        "tls: {key: %s}",
    ],
)
def test_error_does_not_quote_a_misplaced_secret(tmp_path: Path, setting: str) -> None:
    secret = "an-example-token-0123456789"
    errors = "".join(load_errors(tmp_path, yaml_with_options(setting % secret)))
    assert f"artifact.cluster.{setting.partition(':')[0]}" in errors
    assert secret not in errors
