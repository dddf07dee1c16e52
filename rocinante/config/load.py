"""Parses and validates the cluster YAML, reporting all errors at once.

`load_config` returns a valid `ClusterConfig`, or raises `ConfigError` with one line per error: `FILE:LINE: key.path:
the problem, the expected value`.

The work for an untrusted file is bounded: only values that belong to an option in `model.py` are read, size and nesting
depth are limited, and YAML tags never construct objects. Strings are taken literally, so `mode: off` is the string
"off", not YAML 1.1's false."""

import dataclasses
import os
import re
import unicodedata
from pathlib import Path
from typing import Any, Final

import yaml
from yaml.composer import Composer
from yaml.cyaml import CParser  # type: ignore[attr-defined]  # missing from the stubs
from yaml.parser import ParserError
from yaml.reader import ReaderError
from yaml.resolver import Resolver
from yaml.scanner import ScannerError

from rocinante.config import constants, model, validation
from rocinante.config.parsers import OPTION_METADATA_KEY, ConfigDiagnostics, ConfigSection, is_null
from rocinante.errors import ConfigError
from rocinante.formats.encoding import decode_text
from rocinante.identity import format_endpoint
from rocinante.net.secret import SECRET_SUFFIX

_SECTIONS: Final[dict[str, type]] = {
    "timers": model.TimerOptions,
    "rotation": model.LeaderRotationOptions,
    "storage": model.StorageOptions,
    "limits": model.IngressLimits,
    "flows": model.FlowOptions,
    "log": model.LogOptions,
    "grpc": model.GrpcOptions,
    "rest": model.RestOptions,
    "auth": model.AuthOptions,
    "tls": model.TlsOptions,
    "links": model.DatacenterLinkOptions,
}
_CLUSTER_KEYS: Final = ("name", "datacenter", "controllers", *_SECTIONS, "datacenters")
_NODE_KEYS: Final = ("name", "address", "port", "rest", "wwwroot", "listen")
_DATACENTER_KEYS: Final = ("name", "controllers", "tokenFile")
DEFAULT_ACCESS_FILE: Final = "access.yaml"
_ENDPOINT_KEYS: Final = ("address", "port")
UNQUOTED_IPV6_HINT: Final = 'put an IPv6 address and its port in quotes, such as "[2001:db8::5]:8000"'
_UNQUOTED_IPV6_PATTERN: Final = r"(?<![^\s\[,])\[[0-9A-Fa-f]{0,4}:[0-9A-Fa-f:.]{1,44}\]:\d"
_OFF: Final = "off"
_MERGE_TAG: Final = "tag:yaml.org,2002:merge"


def load_config(path: str | Path) -> tuple[model.ClusterConfig, list[str]]:
    """Loads a cluster configuration file. Returns the configuration and one-line warnings about questionable options.

    Raises ConfigError, whose `problems` lists all errors in line order."""
    problems = ConfigDiagnostics(str(path))
    root = compose_yaml_file(Path(path), problems)
    problems.raise_if_errors()
    config = _parse_cluster_config(ConfigSection(root, "", problems), Path(path)) if root is not None else None
    problems.raise_if_errors()
    if config is None:
        raise ConfigError([f"{path}:1: artifact: the file is empty, expected artifact: {{cluster: …}}"])
    return config, problems.warnings


class _BoundedYamlLoader(Composer, CParser, Resolver):
    """Parses with libyaml, because PyYAML's own parser takes many seconds for thousands of services or limits. Limits
    the number and depth of nodes, and never constructs objects.

    It resolves merge keys (`<<`) and ignores empty documents, such as the one after a trailing `---`."""

    def __init__(self, text: str, nodes_max: int) -> None:
        CParser.__init__(self, text)
        Composer.__init__(self)
        Resolver.__init__(self)
        self.nodes_max = nodes_max
        self.nodes = 0
        self.depth = 0

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        mark = self._get_next_mark()
        self._count_nodes(1, mark)
        self.depth += 1
        if self.depth > constants.CONFIG_DEPTH_MAX:
            raise yaml.MarkedYAMLError(
                problem=f"nested deeper than {constants.CONFIG_DEPTH_MAX} levels", problem_mark=mark
            )
        try:
            return super().compose_node(parent, index)
        finally:
            self.depth -= 1

    def _get_next_mark(self) -> Any:
        event: Any = self.peek_event()
        return event.start_mark

    def _count_nodes(self, nodes: int, mark: Any) -> None:
        self.nodes += nodes
        if self.nodes > self.nodes_max:
            raise yaml.MarkedYAMLError(problem=f"more than {self.nodes_max} values", problem_mark=mark)

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Composes a mapping and resolves its merge keys.

        The mapping's own keys take precedence over merged ones, and earlier merged mappings over later ones. A merge
        key whose value is not a mapping is kept, so that it is reported as an unknown key."""
        node = super().compose_mapping_node(anchor)
        if all(key.tag != _MERGE_TAG for key, _ in node.value):
            return node
        pairs, sources = list[tuple[yaml.Node, yaml.Node]](), list[yaml.Node]()
        for key, value in node.value:
            merged = (value.value if isinstance(value, yaml.SequenceNode) else [value]) if key.tag == _MERGE_TAG else []
            self._count_nodes(len(merged), key.start_mark)
            if key.tag == _MERGE_TAG and all(isinstance(source_node, yaml.MappingNode) for source_node in merged):
                sources += merged
            else:
                pairs.append((key, value))
        names = {key.value for key, _ in pairs if isinstance(key, yaml.ScalarNode)}
        for source in sources:
            self._count_nodes(len(source.value), node.start_mark)
            for key, value in source.value:
                if isinstance(key, yaml.ScalarNode) and key.value not in names:
                    names.add(key.value)
                    pairs.append((key, value))
        node.value = pairs
        return node

    def get_single_node(self) -> yaml.Node | None:
        root = None
        while self.check_node():
            mark = self._get_next_mark()
            node = self.get_node()
            if root is None or is_null(root):
                root = node
            elif not is_null(node):
                problem = "expected a single document in the stream, but found another document"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=mark)
        return root


def compose_yaml_file(
    path: Path,
    problems: ConfigDiagnostics,
    *,
    bytes_max: int = constants.CONFIG_FILE_BYTES_MAX,
    values_max: int = constants.CONFIG_YAML_VALUES_MAX,
) -> yaml.Node | None:
    """Parses a single-document YAML file into nodes with line numbers. Returns None if it is empty or invalid."""
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        problems.add_error(0, "", f"cannot be read: {error.strerror}")
        return None
    if len(content) > bytes_max:
        problems.add_error(0, "", f"is larger than {bytes_max} bytes, the limit for a configuration file")
        return None
    try:
        text = problems.text = decode_text(content)
        return _BoundedYamlLoader(text, values_max).get_single_node()
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        problems.add_error(line, "", "is not UTF-8 text: save it as UTF-8")
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 0
        hint = _whitespace_hint(text, line) or _ipv6_hint(text, line)
        problems.add_error(line, "", f"invalid YAML: {_format_yaml_error(error, text)}{hint}")
    except ReaderError as error:
        line = text.encode().count(b"\n", 0, error.position) + 1
        problems.add_error(line, "", f"invalid YAML: found U+{error.character:04X}, but {error.reason}")
    return None


def _format_yaml_error(error: yaml.MarkedYAMLError, text: str) -> str:
    """Names the offending character, which libyaml omits. The rest of the line could be a secret."""
    message = ", ".join(part for part in (error.context, error.problem) if part)
    if not (isinstance(error, ScannerError | ParserError) and (mark := error.problem_mark)):
        return message
    if character := text[mark.index : mark.index + 1]:
        return f"{message} at {character!r} in column {mark.column + 1}"
    return f"{message} at the end of the file"


def _whitespace_hint(text: str, line: int) -> str:
    """Returns a hint about invalid whitespace in the given line, or "" if there is none.

    The previous line is also checked, because YAML may have parsed it as the start of a multiline string."""
    lines = text.split("\n")
    for line_text in reversed(lines[max(line - 2, 0) : line]):
        if "\t" in line_text[: len(line_text) - len(line_text.lstrip())]:
            return " (YAML must be indented with spaces, not tabs)"
        bad_char = next((c for c in line_text.rstrip("\r") if c.isspace() and c not in " \t"), None)
        if bad_char is not None:
            return f" (found {unicodedata.name(bad_char, f'U+{ord(bad_char):04X}')} instead of a space)"
    return ""


def _ipv6_hint(text: str, line: int) -> str:
    """Returns a hint if the given line has an IPv6 endpoint whose brackets YAML reads as a list, or ""."""
    lines = text.split("\n")[line - 1 : line]
    return f" ({UNQUOTED_IPV6_HINT})" if any(re.search(_UNQUOTED_IPV6_PATTERN, text) for text in lines) else ""


def option_location(path: Path, *keys: str) -> str:
    """Returns the location of a cluster option for use in messages, as `FILE:LINE: artifact.cluster.KEY…`.

    The file must already have been loaded successfully. The line is omitted if the option is absent."""
    node = compose_yaml_file(path, ConfigDiagnostics(str(path)))
    line = 0
    keys = ("artifact", "cluster", *keys)
    for key in keys:
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        name, node = next((pair for pair in pairs if pair[0].value == key), (None, None))
        line = 0 if name is None else name.start_mark.line + 1
    return f"{path}{f':{line}' if line else ''}: {'.'.join(keys)}"


def default_secret_file(path: Path) -> Path:
    """Returns the path at which the nodes look for the secret of the cluster YAML at `path`."""
    return path.absolute().with_suffix(SECRET_SUFFIX)


def _add_default_files(auth: model.AuthOptions, path: Path) -> model.AuthOptions:
    """Adds the secret beside the YAML, and the access file beside the secret, if they exist."""
    if auth.secret_file == model.NO_FILE and os.path.lexists(secret := default_secret_file(path)):
        auth = dataclasses.replace(auth, secret_file=secret)
    if auth.secret_file != model.NO_FILE and auth.access_file == model.NO_FILE:
        access_file = auth.secret_file.with_name(DEFAULT_ACCESS_FILE)
        return dataclasses.replace(auth, access_file=access_file) if os.path.lexists(access_file) else auth
    return auth


def _parse_cluster_config(root: ConfigSection, path: Path) -> model.ClusterConfig | None:
    root.reject_unknown_keys(("artifact",))
    artifact = root.get_section("artifact", required=True)
    if artifact is None:
        return None
    artifact.reject_unknown_keys(("cluster", "cleanupOnFailure"))
    cleanup = artifact.get_bool("cleanupOnFailure", default=False)
    cluster = artifact.get_section("cluster", required=True)
    if cluster is None:
        return None
    cluster.reject_unknown_keys(_CLUSTER_KEYS)
    name = cluster.get_name("name")
    datacenter = cluster.get_name("datacenter", default="dc1")
    uniqueness = validation.UniquenessChecker(cluster.problems)
    controllers = _parse_nodes(cluster, uniqueness)
    datacenters = _parse_datacenters(cluster, datacenter, uniqueness)
    sections = {key: _parse_options_section(cluster, key, options_class) for key, options_class in _SECTIONS.items()}
    sections["auth"] = _add_default_files(sections["auth"], path)
    validation.check_timers(cluster, sections["timers"], sections["rotation"])
    validation.check_tls(cluster, sections["tls"], sections["grpc"])
    validation.check_datacenter_links(cluster, sections["links"], datacenter, [remote.name for remote in datacenters])
    if cluster.problems.errors or name is None or datacenter is None:
        return None
    config = model.ClusterConfig(name, controllers, datacenter, cleanup, datacenters, **sections)
    validation.warn_required_client_certificates(cluster, config)
    return config


def _parse_options_section(cluster: ConfigSection, key: str, options_class: type) -> Any:
    """Parses one section into its options dataclass. Missing and invalid options get their defaults; invalid ones are
    reported."""
    if key == "storage" and (scalar := cluster.peek_scalar(key)) is not None:
        # Short form, such as `storage: memory`. The memory engine needs no other options.
        engine = cluster.parse_choice(key, scalar, model.StorageEngine)
        return model.StorageOptions(engine=model.StorageEngine(engine)) if engine else model.StorageOptions()
    section = cluster.get_section(key)
    if section is None:
        return options_class()
    return (
        _parse_flow_options(section) if options_class is model.FlowOptions else section.parse_options(options_class())
    )


def _parse_flow_options(section: ConfigSection) -> model.FlowOptions:
    """Parses the `flows` section. Missing and invalid options get their defaults; invalid ones are reported."""
    declared = {field.name: field for field in dataclasses.fields(model.FlowOptions)}
    section.reject_unknown_keys(field.metadata[OPTION_METADATA_KEY].key for field in declared.values())
    limits = {
        name: section.parse_option(declared[name].default, declared[name].metadata[OPTION_METADATA_KEY])
        for name in ("max_records", "max_bytes")
    }
    timeouts = _parse_flow_timeouts(section)
    return model.FlowOptions(timeouts=timeouts, zones=_parse_zones(section, timeouts), **limits)


def _parse_flow_timeouts(section: ConfigSection) -> model.FlowTimeouts | None:
    scalar = section.peek_scalar("timeouts")
    if scalar == _OFF:
        return None
    if scalar is not None:
        section.report_error("timeouts", f"expected {_OFF} or a mapping of seconds, got {scalar!r}")
        return model.FlowTimeouts()
    timeouts_section = section.get_section("timeouts")
    return model.FlowTimeouts() if timeouts_section is None else timeouts_section.parse_options(model.FlowTimeouts())


def _parse_zones(
    section: ConfigSection, timeouts: model.FlowTimeouts | None
) -> tuple[tuple[int, model.FlowTimeouts], ...]:
    zones = section.get_section("zones")
    if zones is None:
        return ()
    keys = zones.keys()
    if timeouts is None:
        section.report_error("zones", f"per-zone timeouts cannot be used while timeouts is {_OFF}")
    if len(keys) > constants.FLOW_ZONES_MAX:
        section.report_error("zones", f"expected at most {constants.FLOW_ZONES_MAX} zones, got {len(keys)}")
        return ()
    timeouts_by_zone = {}
    for key in keys:
        if not (key.isascii() and key.isdigit()) or int(key[:6]) > 0xFFFF:
            zones.report_error(key, "expected a zone number from 0 to 65535")
        elif int(key) in timeouts_by_zone:
            zones.report_error(key, f"duplicate zone {int(key)}")
        elif (zone := zones.get_section(key)) is not None:
            timeouts_by_zone[int(key)] = zone.parse_options(timeouts or model.FlowTimeouts())
    return tuple(timeouts_by_zone.items())


def _parse_nodes(cluster: ConfigSection, uniqueness: validation.UniquenessChecker) -> tuple[model.NodeConfig, ...]:
    items = cluster.get_items("controllers", maximum=constants.CONFIG_MEMBERS_MAX)
    nodes = []
    missing_wwwroots: dict[str, tuple[int, str]] = {}
    for position, item in enumerate(items, 1):
        node = _parse_node(item, position, uniqueness, missing_wwwroots)
        if node is not None:
            nodes.append(node)
    validation.warn_missing_wwwroots(cluster.problems, missing_wwwroots)
    if len(nodes) == len(items):
        validation.warn_even_cluster_size(cluster, len(items))
    return tuple(nodes)


def _parse_node(
    item: ConfigSection,
    position: int,
    uniqueness: validation.UniquenessChecker,
    missing_wwwroots: dict[str, tuple[int, str]],
) -> model.NodeConfig | None:
    if not item.expect_mapping("address, port and rest"):
        return None
    item.reject_unknown_keys(_NODE_KEYS)
    name = item.get_name("name", default=f"node{position}")
    address = item.get_address("address")
    port = item.get_int("port", None, 1, 65_535, "a port")
    rest = item.get_int("rest", None, 1, 65_535, "a port")
    listen = item.get_listen_addresses("listen")
    root = item.get_path("wwwroot", "an absolute path")
    if root is not None and not root.is_dir():
        missing_wwwroots.setdefault(str(root), (item.key_line("wwwroot"), item.key_path("wwwroot")))
        root = None
    if name is not None:
        uniqueness.check_name(item, name)
    if address is not None:
        for key, number in (("port", port), ("rest", rest)):
            if number is not None:
                uniqueness.check_endpoint(item, key, address, number)
    if name is None or address is None or port is None or rest is None:
        return None
    return model.NodeConfig(name, address, port, rest, root, listen)


def _parse_datacenters(
    cluster: ConfigSection, local_name: str | None, uniqueness: validation.UniquenessChecker
) -> tuple[model.DatacenterConfig, ...]:
    """Parses the remote datacenters. Their names and endpoints must be unique and differ from this cluster's."""
    if is_null(cluster.get_node("datacenters")):
        return ()
    names = validation.UniquenessChecker(cluster.problems)
    datacenters = []
    for item in cluster.get_items("datacenters", minimum=0, maximum=constants.CONFIG_DATACENTERS_MAX):
        if not item.expect_mapping("name and controllers"):
            continue
        item.reject_unknown_keys(_DATACENTER_KEYS)
        name = item.get_name("name")
        if name is not None and name == local_name:
            item.report_error("name", f"{name!r} is the local datacenter, expected a remote one")
        elif name is not None:
            names.check_name(item, name)
        endpoints = [
            _parse_remote_endpoint(node_section, uniqueness)
            for node_section in item.get_items("controllers", maximum=constants.CONFIG_MEMBERS_MAX)
        ]
        token_file = item.get_path("tokenFile", "an absolute path")
        if name is not None:
            datacenters.append(model.DatacenterConfig(name, tuple(filter(None, endpoints)), token_file))
    return tuple(datacenters)


def _parse_remote_endpoint(item: ConfigSection, uniqueness: validation.UniquenessChecker) -> str:
    """Parses the endpoint of a node in a remote datacenter. Returns "" after reporting an error."""
    if not item.expect_mapping("address and port"):
        return ""
    item.reject_unknown_keys(_ENDPOINT_KEYS)
    address = item.get_address("address")
    port = item.get_int("port", None, 1, 65_535, "a port")
    if address is None or port is None:
        return ""
    uniqueness.check_endpoint(item, "port", address, port)
    return format_endpoint(address, port)
