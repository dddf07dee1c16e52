"""Loads rate limit rules from YAML files in the format of envoyproxy/ratelimit. All errors in all files are reported
together, each with its line and key.

The YAML is interpreted as envoyproxy/ratelimit does: merge keys (`<<`) are resolved, and keys without a value are
ignored (see `_remove_unset_keys`)."""

import os
from collections.abc import Container, Iterable, Sequence
from pathlib import Path
from typing import Final

import yaml

from rocinante.agents.ratelimit import constants
from rocinante.agents.ratelimit.rules import DomainRoot, LimitDefinition, LimitRules, RuleNode, TimeUnit
from rocinante.config.load import compose_yaml_file
from rocinante.config.parsers import (
    ConfigDiagnostics,
    ConfigSection,
    describe_document,
    describe_yaml_node,
    format_spelling_hint,
    is_null,
    quote_value,
)
from rocinante.errors import ConfigError

_TOP_LEVEL_KEYS: Final = ("domain", "descriptors")
_DESCRIPTOR_KEYS: Final = (
    "key",
    "value",
    "rate_limit",
    "descriptors",
    "shadow_mode",
    "quota_mode",
    "detailed_metric",
    "value_to_metric",
    "share_threshold",
    "metadata",
)
"""Keys allowed in a descriptor. `metadata` has no effect, because this agent sends no dynamic metadata."""
_LIMIT_KEYS: Final = ("unit", "requests_per_unit", "unlimited", "name", "replaces")
_ALL_KEYS: Final = frozenset((*_TOP_LEVEL_KEYS, *_DESCRIPTOR_KEYS, *_LIMIT_KEYS))
_DEPTH_MAX: Final = 16
_UNITS: Final = {unit.name.lower(): unit for unit in sorted(TimeUnit, key=lambda unit: unit.length_s)}


def load_rules(paths: Sequence[Path]) -> LimitRules:
    """Loads the rules from the given files, and recursively from all `*.yaml` and `*.yml` files in the given
    directories.

    A domain may span several files. Raises a ConfigError that lists all errors."""
    domains: dict[bytes, DomainRoot] = {}
    budget = _DescriptorBudget()
    errors: list[str] = []
    for path in _collect_files(paths):
        diagnostics = ConfigDiagnostics(str(path))
        root = compose_yaml_file(
            path, diagnostics, bytes_max=constants.FILE_BYTES_MAX, values_max=constants.FILE_VALUES_MAX
        )
        if isinstance(root, yaml.MappingNode):
            _remove_unset_keys(root, _ALL_KEYS)
            _parse_domain(ConfigSection(root, "", diagnostics), domains, budget)
        elif not diagnostics.errors:
            actual = describe_document(root)
            diagnostics.add_error(1, "", f"expected a mapping with {' and '.join(_TOP_LEVEL_KEYS)}, got {actual}")
        try:
            diagnostics.raise_if_errors()
        except ConfigError as error:
            errors += error.problems
    if errors:
        raise ConfigError(errors)
    return LimitRules(domains)


class _DescriptorBudget:
    """Limits the number of descriptors that are parsed, because a YAML alias can repeat part of a file indefinitely,
    even recursively."""

    def __init__(self) -> None:
        self.remaining = constants.FILE_VALUES_MAX

    def consume_descriptor(self, item: ConfigSection, depth: int) -> None:
        """Counts one descriptor. Raises ConfigError if there are too many or they are nested too deeply."""
        self.remaining -= 1
        if self.remaining < 0 or depth > _DEPTH_MAX:
            reason = f"nested deeper than {_DEPTH_MAX} levels" if depth > _DEPTH_MAX else "too many descriptors"
            raise ConfigError([f"{item.problems.file}:{item.line}: {item.path[:200]}: {reason}"])


def list_limit_files(paths: Sequence[Path]) -> list[Path]:
    """Returns the files that `load_rules` reads, or none if it would report an unreadable directory."""
    try:
        return _expand_paths(paths)
    except ConfigError:
        return []


def _collect_files(paths: Sequence[Path]) -> list[Path]:
    files = _expand_paths(paths)
    if not files:
        raise ConfigError([f"{path}: no *.yaml files found in this directory" for path in paths])
    if len(files) > constants.FILES_MAX:
        raise ConfigError([f"{paths[0]}: found {len(files)} files, but at most {constants.FILES_MAX} are allowed"])
    return files


def _expand_paths(paths: Sequence[Path]) -> list[Path]:
    return [file for path in paths for file in (sorted(_find_yaml_files(path)) if _is_directory(path) else [path])]


def _is_directory(path: Path) -> bool:
    try:
        return path.is_dir()
    except OSError:  # reading the path as a file reports the error
        return False


def _find_yaml_files(directory: Path) -> Iterable[Path]:
    """Returns the YAML files in a directory tree.

    Follows symlinks to directories, which Kubernetes volumes use. Skips hidden files and directories, such as the
    `..data` directory that those symlinks point to."""

    def raise_error(error: OSError) -> None:
        raise error

    yaml_files: list[Path] = []
    visited: set[tuple[int, int]] = set()
    """Directories already visited, because symlinks can form a cycle."""
    try:
        for current_dir, directories, files in os.walk(directory, onerror=raise_error, followlinks=True):
            stat = Path(current_dir).stat()
            is_new = (stat.st_dev, stat.st_ino) not in visited
            visited.add((stat.st_dev, stat.st_ino))
            if len(visited) > constants.FILES_MAX:
                raise ConfigError([f"{directory}: contains more than {constants.FILES_MAX} directories"])
            directories[:] = sorted(subdir for subdir in directories if is_new and not subdir.startswith("."))
            paths = [Path(current_dir, name) for name in files if is_new and not name.startswith(".")]
            yaml_files += [path for path in paths if path.suffix in {".yaml", ".yml"} and path.is_file()]
    except OSError as error:
        raise ConfigError([f"{error.filename}: cannot be read: {error.strerror}"]) from None
    return yaml_files


def _parse_domain(top: ConfigSection, domains: dict[bytes, DomainRoot], budget: _DescriptorBudget) -> None:
    top.reject_unknown_keys(_TOP_LEVEL_KEYS)
    name = top.get_string("domain", "the name of a domain")
    if top.get_node("domain") is None:
        top.report_error("domain", "missing, expected the name of a domain")
    if name is not None:
        _parse_descriptors(top, domains.setdefault(name.encode(), DomainRoot()), budget, 1)


def _parse_descriptors(section: ConfigSection, node: RuleNode, budget: _DescriptorBudget, depth: int) -> None:
    for item in section.get_items("descriptors", minimum=0, maximum=constants.DESCRIPTORS_MAX):
        budget.consume_descriptor(item, depth)
        if item.expect_mapping("a key"):
            _parse_descriptor(item, node, budget, depth)


def _parse_descriptor(item: ConfigSection, parent: RuleNode, budget: _DescriptorBudget, depth: int) -> None:
    item.reject_unknown_keys(_DESCRIPTOR_KEYS)
    key = item.get_string("key", "the descriptor's key")
    if item.get_node("key") is None:
        item.report_error("key", "missing, expected the descriptor's key")
    value = _parse_value(item)
    node = RuleNode(
        _parse_limit(item),
        value_to_metric=item.get_bool("value_to_metric", default=False),
        shares_threshold=item.get_bool("share_threshold", default=False),
    )
    _parse_descriptors(item, node, budget, depth + 1)
    if node.shares_threshold and "*" not in value:
        item.report_error(
            "share_threshold", f"requires a value that contains *, got {quote_value(value) if value else 'none'}"
        )
    if key is not None and not parent.add_child(key.encode(), value.encode(), node):
        item.report_error(
            "key", f"duplicate descriptor {quote_value(key)}{f' with the value {quote_value(value)}' if value else ''}"
        )


def _parse_value(item: ConfigSection) -> str:
    """Returns a descriptor's value, or "" if it has none. Numbers and words such as `true` are read as strings."""
    node = item.get_node("value")
    if node is None:
        return ""
    if not isinstance(node, yaml.ScalarNode):
        item.report_error("value", f"expected a string, got {describe_yaml_node(node)}")
        return ""
    return str(node.value)


def _parse_limit(item: ConfigSection) -> LimitDefinition | None:
    is_shadow = item.get_bool("shadow_mode", default=False)
    is_quota = item.get_bool("quota_mode", default=False)
    is_detailed = item.get_bool("detailed_metric", default=False)
    section = item.get_section("rate_limit")
    if section is None:
        return None
    section.reject_unknown_keys(_LIMIT_KEYS)
    name = section.get_string("name", "a name") or ""
    replaces = _parse_replaces_field(section, name)
    if section.get_bool("unlimited", default=False):
        if section.get_node("unit") is not None:
            section.report_error("unit", "cannot be combined with unlimited")
        return LimitDefinition(0, is_unlimited=True, name=name, replaces=replaces, has_detailed_metric=is_detailed)
    unit = _parse_unit(section)
    requests = section.get_int("requests_per_unit", None, 0, constants.REQUESTS_PER_UNIT_MAX, "a number")
    if unit is None or requests is None:
        return None
    return LimitDefinition(
        requests,
        unit,
        is_shadow=is_shadow,
        is_quota=is_quota,
        name=name,
        replaces=replaces,
        has_detailed_metric=is_detailed,
    )


def _parse_unit(section: ConfigSection) -> TimeUnit | None:
    expected = f"expected one of {', '.join(_UNITS)}"
    if section.get_node("unit") is None:
        section.report_error("unit", f"missing, {expected}")
        return None
    text = section.get_string("unit", f"one of {', '.join(_UNITS)}")
    if text is None:
        return None
    unit = _UNITS.get(text.lower())
    if unit is None:
        section.report_error("unit", f"{expected}, got {quote_value(text)}{format_spelling_hint(text, _UNITS)}")
    return unit


def _parse_replaces_field(section: ConfigSection, own_name: str) -> tuple[str, ...]:
    names = []
    for item in section.get_items("replaces", minimum=0, maximum=constants.DESCRIPTORS_MAX):
        if not item.expect_mapping("a name"):
            continue
        item.reject_unknown_keys(("name",))
        name = item.get_string("name", "the name of another limit")
        if item.get_node("name") is None:
            item.report_error("name", "missing, expected the name of another limit")
        elif name is not None and name == own_name:
            item.report_error("name", f"limit {quote_value(name)} cannot replace itself")
        elif name is not None:
            names.append(name)
    return tuple(names)


_EMPTY_IF_UNSET: Final = ("name", "unit")
"""Optional string fields, which a Go program that serializes envoyproxy/ratelimit's structs writes as ""."""


def _remove_unset_keys(root: yaml.Node, known_keys: Container[str]) -> None:
    """Removes keys without a value from a YAML tree in place.

    Only keys in `known_keys` are removed. Other keys are kept so that they are reported as errors."""
    visited: set[int] = set()
    """Nodes already visited, because an alias can refer to a node that contains it."""
    stack = [root]
    while stack:
        node = stack.pop()
        if id(node) in visited:
            continue
        visited.add(id(node))
        if isinstance(node, yaml.MappingNode):
            node.value = [(key, value) for key, value in node.value if not _is_unset(key, value, known_keys)]
            stack += [value for _, value in reversed(node.value)]
        elif isinstance(node, yaml.SequenceNode):
            stack += reversed(node.value)


def _is_unset(key: yaml.Node, value: yaml.Node, known_keys: Container[str]) -> bool:
    if not isinstance(key, yaml.ScalarNode) or key.value not in known_keys:
        return False
    return is_null(value) or (key.value in _EMPTY_IF_UNSET and value.value == "")
