"""Parses and validates the cluster YAML, reporting all errors at once.

`load_config` returns a valid `ClusterConfig`, or raises `ConfigError` with one line per error: `FILE:LINE: key.path:
the problem, the expected value`.

The work for an untrusted file is bounded: only values that belong to an option in `model.py` are read, size and nesting
depth are limited, and YAML tags never construct objects. Strings are taken literally, so `mode: off` is the string
"off", not YAML 1.1's false."""

from __future__ import annotations

import dataclasses
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import yaml
from yaml.composer import Composer
from yaml.resolver import Resolver

from rocinante.config import bounds, model, validation
from rocinante.config.parsers import META, Problems, Section, is_nothing
from rocinante.errors import ConfigError
from rocinante.formats.encoding import decode_text
from rocinante.identity import endpoint

_SECTIONS: Final[dict[str, type]] = {
    "timers": model.Timers,
    "rotation": model.Rotation,
    "storage": model.StorageOptions,
    "limits": model.IngressLimits,
    "flows": model.FlowOptions,
    "log": model.LogOptions,
    "grpc": model.GrpcOptions,
    "rest": model.RestOptions,
    "auth": model.AuthOptions,
    "tls": model.TlsOptions,
    "links": model.LinkOptions,
}
_CLUSTER_KEYS: Final = ("name", "datacenter", "controllers", *_SECTIONS, "datacenters")
_CONTROLLER_KEYS: Final = ("name", "address", "port", "rest", "wwwroot", "listen")
_DATACENTER_KEYS: Final = ("name", "controllers")
_ENDPOINT_KEYS: Final = ("address", "port")
_OFF: Final = "off"
_MERGE: Final = "tag:yaml.org,2002:merge"


def load_config(path: str | Path) -> tuple[model.ClusterConfig, list[str]]:
    """Loads a cluster configuration file. Returns the configuration and one-line warnings about questionable options.

    Raises ConfigError, whose `problems` lists all errors in line order."""
    problems = Problems(str(path))
    root = compose(Path(path), problems)
    problems.stop_if_any()
    config = _artifact(Section(root, "", problems)) if root is not None else None
    problems.stop_if_any()
    if config is None:
        raise ConfigError([f"{path}:1: artifact: the file is empty, expected artifact: {{cluster: …}}"])
    return config, problems.warnings


class _BoundedComposer(Composer):
    """A YAML composer that limits the number and depth of nodes and never constructs objects.

    It resolves merge keys (`<<`) and ignores empty documents, such as the one after a trailing `---`."""

    nodes_max = bounds.CONFIG_NODES_MAX
    nodes = 0
    depth = 0

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node | None:
        mark = self.peek_event().start_mark  # type: ignore[attr-defined]  # provided by the parser
        self._count(1, mark)
        self.depth += 1
        if self.depth > bounds.CONFIG_DEPTH_MAX:
            raise yaml.MarkedYAMLError(
                problem=f"nested deeper than {bounds.CONFIG_DEPTH_MAX} levels", problem_mark=mark
            )
        try:
            return super().compose_node(parent, index)
        finally:
            self.depth -= 1

    def _count(self, nodes: int, mark: Any) -> None:
        self.nodes += nodes
        if self.nodes > self.nodes_max:
            raise yaml.MarkedYAMLError(problem=f"more than {self.nodes_max} values", problem_mark=mark)

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Composes a mapping and resolves its merge keys.

        The mapping's own keys take precedence over merged ones, and earlier merged mappings over later ones. A merge
        key whose value is not a mapping is kept, so that it is reported as an unknown key."""
        node = super().compose_mapping_node(anchor)
        if all(key.tag != _MERGE for key, _ in node.value):
            return node
        pairs, sources = list[tuple[yaml.Node, yaml.Node]](), list[yaml.Node]()
        for key, value in node.value:
            merged = (value.value if isinstance(value, yaml.SequenceNode) else [value]) if key.tag == _MERGE else []
            self._count(len(merged), key.start_mark)
            if key.tag == _MERGE and all(isinstance(each, yaml.MappingNode) for each in merged):
                sources += merged
            else:
                pairs.append((key, value))
        names = {key.value for key, _ in pairs if isinstance(key, yaml.ScalarNode)}
        for source in sources:
            self._count(len(source.value), node.start_mark)
            for key, value in source.value:
                if isinstance(key, yaml.ScalarNode) and key.value not in names:
                    names.add(key.value)
                    pairs.append((key, value))
        node.value = pairs
        return node

    def get_single_node(self) -> yaml.Node | None:
        root = None
        while self.check_node():
            mark = self.peek_event().start_mark  # type: ignore[attr-defined]  # provided by the parser
            node = self.get_node()
            if root is None or is_nothing(root):
                root = node
            elif not is_nothing(node):
                problem = "expected a single document in the stream, but found another document"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=mark)
        return root


class _BoundedLoader(_BoundedComposer, yaml.SafeLoader):
    pass


def _compose(text: str, values_max: int) -> yaml.Node | None:
    """Parses YAML with PyYAML's pure Python parser, which has the most helpful error messages. Raises YAMLError."""
    loader = _BoundedLoader(text)
    loader.nodes_max = values_max
    try:
        return loader.get_single_node()
    finally:
        loader.dispose()


def _compose_quickly(text: str, values_max: int) -> yaml.Node | None:
    """Parses YAML with libyaml if it is available. Raises YAMLError, with different messages than
    `_compose_with_pyyaml`."""
    if not yaml.__with_libyaml__:
        return _compose(text, values_max)
    from yaml.cyaml import CParser  # type: ignore[attr-defined]  # exists if libyaml does

    class Loader(_BoundedComposer, CParser, Resolver):
        def __init__(self) -> None:
            CParser.__init__(self, text)
            Composer.__init__(self)
            Resolver.__init__(self)

        def compose_scalar_node(self, anchor: Any) -> yaml.ScalarNode:
            node = super().compose_scalar_node(anchor)
            node.style = node.style or None  # unquoted is '' in libyaml but None in PyYAML's parser
            return node

    loader = Loader()
    loader.nodes_max = values_max
    return loader.get_single_node()


def compose(
    path: Path,
    problems: Problems,
    *,
    bytes_max: int = bounds.CONFIG_FILE_BYTES_MAX,
    values_max: int = bounds.CONFIG_NODES_MAX,
    is_long: bool = False,
) -> yaml.Node | None:
    """Parses a single-document YAML file into nodes with line numbers. Returns None if it is empty or invalid.

    Set `is_large` if the file may have thousands of lines, which PyYAML's pure Python parser needs many seconds for."""
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        problems.add(0, "", f"cannot be read: {error.strerror}")
        return None
    if len(content) > bytes_max:
        problems.add(0, "", f"is larger than {bytes_max} bytes, the limit for a configuration file")
        return None
    try:
        text = decode_text(content)
        if is_long:
            with suppress(yaml.YAMLError):
                return _compose_quickly(text, values_max)
        return _compose(text, values_max)  # gives the most helpful error message
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        problems.add(line, "", "is not UTF-8 text: save it as UTF-8")
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 0
        problems.add(line, "", f"invalid YAML: {_reason(error)}{_odd_space(text, line)}")
    except yaml.YAMLError as error:  # from the reader: a character that YAML does not allow
        line = text.count("\n", 0, getattr(error, "position", 0)) + 1
        problems.add(line, "", f"invalid YAML: {' '.join(str(error).split())}")
    return None


def _reason(error: yaml.MarkedYAMLError) -> str:
    return ", ".join(" ".join(text.split()) for text in (error.context, error.problem) if text)


def _odd_space(text: str, line: int) -> str:
    """Returns a hint about invalid whitespace in the given line, or "" if there is none.

    The previous line is also checked, because YAML may have parsed it as the start of a multiline string."""
    lines = text.split("\n")
    for written in reversed(lines[max(line - 2, 0) : line]):
        if "\t" in written[: len(written) - len(written.lstrip())]:
            return " (YAML must be indented with spaces, not tabs)"
        odd = next((c for c in written.rstrip("\r") if c.isspace() and c not in " \t"), None)
        if odd is not None:
            return f" (found {unicodedata.name(odd, f'U+{ord(odd):04X}')} instead of a space)"
    return ""


def place_of(path: Path, *keys: str) -> str:
    """Returns the location of a cluster option for use in messages, as `FILE:LINE: artifact.cluster.KEY…`.

    The file must already have been loaded successfully. The line is 0 if the option is absent."""
    node, line, keys = compose(path, Problems(str(path))), 0, ("artifact", "cluster", *keys)
    for key in keys:
        pairs = node.value if isinstance(node, yaml.MappingNode) else ()
        name, node = next((pair for pair in pairs if pair[0].value == key), (None, None))
        line = 0 if name is None else name.start_mark.line + 1
    return f"{path}:{line}: {'.'.join(keys)}"


def _artifact(top: Section) -> model.ClusterConfig | None:
    top.only(("artifact",))
    artifact = top.section("artifact", required=True)
    if artifact is None:
        return None
    artifact.only(("cluster", "cleanupOnFailure"))
    cleanup = artifact.boolean("cleanupOnFailure", default=False)
    cluster = artifact.section("cluster", required=True)
    if cluster is None:
        return None
    cluster.only(_CLUSTER_KEYS)
    name = cluster.name("name")
    datacenter = cluster.name("datacenter", default="dc1")
    uses = validation.Uniqueness(cluster.problems)
    controllers = _controllers(cluster, uses)
    datacenters = _datacenters(cluster, datacenter, uses)
    sections = {key: _options(cluster, key, kind) for key, kind in _SECTIONS.items()}
    validation.relations(cluster, sections["timers"], sections["rotation"])
    validation.tls(cluster, sections["tls"], sections["grpc"])
    validation.links(cluster, sections["links"], datacenter, [each.name for each in datacenters])
    if cluster.problems.found or name is None or datacenter is None:
        return None
    return model.ClusterConfig(name, controllers, datacenter, cleanup, datacenters, **sections)


def _options(cluster: Section, key: str, kind: type) -> Any:
    """Parses one section into its options dataclass. Missing and invalid options get their defaults; invalid ones are
    reported."""
    if key == "storage" and (word := cluster.word(key)) is not None:
        # Short form, such as `storage: memory`. The memory engine needs no other options.
        engine = cluster.choice_of(key, word, model.StorageEngine)
        return model.StorageOptions(engine=model.StorageEngine(engine)) if engine else model.StorageOptions()
    section = cluster.section(key)
    if section is None:
        return kind()
    return _flow_options(section) if kind is model.FlowOptions else section.options(kind())


def _flow_options(section: Section) -> model.FlowOptions:
    """Parses the `flows` section. Missing and invalid options get their defaults; invalid ones are reported."""
    declared = {field.name: field for field in dataclasses.fields(model.FlowOptions)}
    section.only(field.metadata[META].key for field in declared.values())
    limits = {
        name: section.option(declared[name].default, declared[name].metadata[META])
        for name in ("max_records", "max_bytes")
    }
    timeouts = _timeouts(section)
    return model.FlowOptions(timeouts=timeouts, zones=_zones(section, timeouts), **limits)


def _timeouts(section: Section) -> model.FlowTimeouts | None:
    word = section.word("timeouts")
    if word == _OFF:
        return None
    if word is not None:
        section.complain("timeouts", f"expected {_OFF} or a mapping of seconds, got {word!r}")
        return model.FlowTimeouts()
    found = section.section("timeouts")
    return model.FlowTimeouts() if found is None else found.options(model.FlowTimeouts())


def _zones(section: Section, timeouts: model.FlowTimeouts | None) -> tuple[tuple[int, model.FlowTimeouts], ...]:
    zones = section.section("zones")
    if zones is None:
        return ()
    keys = zones.keys()
    if timeouts is None:
        section.complain("zones", f"per-zone timeouts cannot be used while timeouts is {_OFF}")
    if len(keys) > bounds.FLOW_ZONES_MAX:
        section.complain("zones", f"expected at most {bounds.FLOW_ZONES_MAX} zones, got {len(keys)}")
        return ()
    found = {}
    for key in keys:
        if not (key.isascii() and key.isdigit()) or int(key[:6]) > 0xFFFF:
            zones.complain(key, "expected a zone number from 0 to 65535")
        elif int(key) in found:
            zones.complain(key, f"duplicate zone {int(key)}")
        elif (zone := zones.section(key)) is not None:
            found[int(key)] = zone.options(timeouts or model.FlowTimeouts())
    return tuple(found.items())


def _controllers(cluster: Section, uses: validation.Uniqueness) -> tuple[model.Controller, ...]:
    items = cluster.items("controllers", maximum=bounds.CONFIG_CONTROLLERS_MAX)
    controllers = []
    roots: dict[str, tuple[int, str]] = {}
    for position, item in enumerate(items, 1):
        controller = _controller(item, position, uses, roots)
        if controller is not None:
            controllers.append(controller)
    validation.warn_wwwroots(cluster.problems, roots)
    if len(controllers) == len(items):
        validation.warn_size(cluster, len(items))
    return tuple(controllers)


def _controller(
    item: Section, position: int, uses: validation.Uniqueness, roots: dict[str, tuple[int, str]]
) -> model.Controller | None:
    if not item.is_mapping("address, port and rest"):
        return None
    item.only(_CONTROLLER_KEYS)
    name = item.name("name", default=f"node{position}")
    address = item.address("address")
    port = item.integer("port", None, 1, 65_535, "a port")
    rest = item.integer("rest", None, 1, 65_535, "a port")
    listen = item.listen("listen")
    root = item.path_value("wwwroot", "an absolute path")
    if root is not None and not root.is_dir():
        roots.setdefault(str(root), (item.line_of("wwwroot"), item.path_of("wwwroot")))
        root = None
    if name is not None:
        uses.name(item, name)
    if address is not None:
        for key, number in (("port", port), ("rest", rest)):
            if number is not None:
                uses.endpoint(item, key, address, number)
    if name is None or address is None or port is None or rest is None:
        return None
    return model.Controller(name, address, port, rest, root, listen)


def _datacenters(cluster: Section, own: str | None, uses: validation.Uniqueness) -> tuple[model.Datacenter, ...]:
    """Parses the remote datacenters. Their names and endpoints must be unique and differ from this cluster's."""
    if is_nothing(cluster.value("datacenters")):
        return ()
    names = validation.Uniqueness(cluster.problems)
    found = []
    for item in cluster.items("datacenters", minimum=0, maximum=bounds.CONFIG_DATACENTERS_MAX):
        if not item.is_mapping("name and controllers"):
            continue
        item.only(_DATACENTER_KEYS)
        name = item.name("name")
        if name is not None and name == own:
            item.complain("name", f"{name!r} is the local datacenter, expected a remote one")
        elif name is not None:
            names.name(item, name)
        places = [_place(it, uses) for it in item.items("controllers", maximum=bounds.CONFIG_CONTROLLERS_MAX)]
        if name is not None:
            found.append(model.Datacenter(name, tuple(filter(None, places))))
    return tuple(found)


def _place(item: Section, uses: validation.Uniqueness) -> str:
    """Parses the endpoint of a node in a remote datacenter. Returns "" after reporting an error."""
    if not item.is_mapping("address and port"):
        return ""
    item.only(_ENDPOINT_KEYS)
    address = item.address("address")
    port = item.integer("port", None, 1, 65_535, "a port")
    if address is None or port is None:
        return ""
    uses.endpoint(item, "port", address, port)
    return endpoint(address, port)
