"""Loads rate limit rules from YAML files in the format of envoyproxy/ratelimit. All errors in all files are reported
together, each with its line and key.

The YAML is interpreted as envoyproxy/ratelimit does: merge keys (`<<`) are resolved, and keys without a value are
ignored (see `normalize_yaml`)."""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Sequence
from pathlib import Path
from typing import Final

import yaml

from rocinante.agents.ratelimit import bounds
from rocinante.agents.ratelimit.rules import Domain, Limit, LimitRules, RuleNode, Unit
from rocinante.config.load import compose
from rocinante.config.parsers import Problems, Section, did_you_mean, is_nothing, kind, shown
from rocinante.errors import ConfigError

_TOP_KEYS: Final = ("domain", "descriptors")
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
_KEYS: Final = frozenset((*_TOP_KEYS, *_DESCRIPTOR_KEYS, *_LIMIT_KEYS))
_DEPTH_MAX: Final = 16
_UNITS: Final = {unit.name.lower(): unit for unit in sorted(Unit, key=lambda unit: unit.length_s)}


def load_rules(paths: Sequence[Path]) -> LimitRules:
    """Loads the rules from the given files, and recursively from all `*.yaml` and `*.yml` files in the given
    directories.

    A domain may span several files. Raises a ConfigError that lists all errors."""
    domains: dict[bytes, Domain] = {}
    budget = _Budget()
    mistakes: list[str] = []
    for path in _files(paths):
        problems = Problems(str(path))
        root = compose(path, problems, bytes_max=bounds.FILE_BYTES_MAX, values_max=bounds.FILE_VALUES_MAX, is_long=True)
        if isinstance(root, yaml.MappingNode):
            prepare(root, _KEYS, problems)
            _domain(Section(root, "", problems), domains, budget)
        elif not problems.found:
            got = "an empty file" if root is None else kind(root)
            problems.add(1, "", f"expected a mapping with {' and '.join(_TOP_KEYS)}, got {got}")
        try:
            problems.stop_if_any()
        except ConfigError as error:
            mistakes += error.problems
    if mistakes:
        raise ConfigError(mistakes)
    return LimitRules(domains)


class _Budget:
    """Limits the number of descriptors that are parsed, because a YAML alias can repeat part of a file indefinitely,
    even recursively."""

    def __init__(self) -> None:
        self.left = bounds.FILE_VALUES_MAX

    def spend(self, item: Section, depth: int) -> None:
        """Counts one descriptor. Raises ConfigError if there are too many or they are nested too deeply."""
        self.left -= 1
        if self.left < 0 or depth > _DEPTH_MAX:
            what = f"nested deeper than {_DEPTH_MAX} levels" if depth > _DEPTH_MAX else "too many descriptors"
            raise ConfigError([f"{item.problems.file}:{item.line}: {item.path[:200]}: {what}"])


def stamps_of(paths: Sequence[Path]) -> tuple[object, ...]:
    """Returns a signature of the limit files that changes when a file is modified or a symlink points to a different
    file."""
    found: list[object] = []
    try:
        present = _present(paths)
    except ConfigError as error:  # an unreadable directory, which `load_rules` reports
        return tuple(error.problems)
    for path in present:
        try:
            stat = path.stat()
        except OSError:
            found.append((path, None))
        else:
            found.append((path, stat.st_ino, stat.st_size, stat.st_mtime_ns))
    return tuple(found)


def _files(paths: Sequence[Path]) -> list[Path]:
    files = _present(paths)
    if not files:
        raise ConfigError([f"{path}: no *.yaml files found in this directory" for path in paths])
    if len(files) > bounds.FILES_MAX:
        raise ConfigError([f"{paths[0]}: found {len(files)} files, but at most {bounds.FILES_MAX} are allowed"])
    return files


def _present(paths: Sequence[Path]) -> list[Path]:
    return [file for path in paths for file in (sorted(_inside(path)) if _is_directory(path) else [path])]


def _is_directory(path: Path) -> bool:
    try:
        return path.is_dir()
    except OSError:  # reading the path as a file reports the error
        return False


def _inside(directory: Path) -> Iterable[Path]:
    """Returns the YAML files in a directory tree.

    Follows symlinks to directories, which Kubernetes volumes use. Skips hidden files and directories, such as the
    `..data` directory that those symlinks point to."""

    def refuse(error: OSError) -> None:
        raise error

    found: list[Path] = []
    seen: set[tuple[int, int]] = set()
    """Directories already visited, because symlinks can form a cycle."""
    try:
        for place, directories, files in os.walk(directory, onerror=refuse, followlinks=True):
            stat = Path(place).stat()
            is_new = (stat.st_dev, stat.st_ino) not in seen
            seen.add((stat.st_dev, stat.st_ino))
            if len(seen) > bounds.FILES_MAX:
                raise ConfigError([f"{directory}: contains more than {bounds.FILES_MAX} directories"])
            directories[:] = sorted(each for each in directories if is_new and not each.startswith("."))
            paths = [Path(place, name) for name in files if is_new and not name.startswith(".")]
            found += [path for path in paths if path.suffix in {".yaml", ".yml"} and path.is_file()]
    except OSError as error:
        raise ConfigError([f"{error.filename}: cannot be read: {error.strerror}"]) from None
    return found


def _domain(top: Section, domains: dict[bytes, Domain], budget: _Budget) -> None:
    top.only(_TOP_KEYS)
    name = top.text("domain", "the name of a domain")
    if top.value("domain") is None:
        top.complain("domain", "missing, expected the name of a domain")
    if name is not None:
        _descriptors(top, domains.setdefault(name.encode(), Domain()), budget, 1)


def _descriptors(section: Section, node: RuleNode, budget: _Budget, depth: int) -> None:
    for item in section.items("descriptors", minimum=0, maximum=bounds.DESCRIPTORS_MAX):
        budget.spend(item, depth)
        if item.is_mapping("a key"):
            _descriptor(item, node, budget, depth)


def _descriptor(item: Section, above: RuleNode, budget: _Budget, depth: int) -> None:
    item.only(_DESCRIPTOR_KEYS)
    key = item.text("key", "the descriptor's key")
    if item.value("key") is None:
        item.complain("key", "missing, expected the descriptor's key")
    value = _value(item)
    node = RuleNode(
        _limit(item),
        shows_value=item.boolean("value_to_metric", default=False),
        shares=item.boolean("share_threshold", default=False),
    )
    _descriptors(item, node, budget, depth + 1)
    if node.shares and "*" not in value:
        item.complain("share_threshold", f"requires a value that contains *, got {shown(value) if value else 'none'}")
    if key is not None and not above.put(key.encode(), value.encode(), node):
        item.complain("key", f"duplicate descriptor {shown(key)}{f' with the value {shown(value)}' if value else ''}")


def _value(item: Section) -> str:
    """Returns a descriptor's value, or "" if it has none. Numbers and words such as `true` are read as strings."""
    node = item.value("value")
    if node is None:
        return ""
    if not isinstance(node, yaml.ScalarNode):
        item.complain("value", f"expected a string, got {kind(node)}")
        return ""
    return str(node.value)


def _limit(item: Section) -> Limit | None:
    is_shadow = item.boolean("shadow_mode", default=False)
    is_quota = item.boolean("quota_mode", default=False)
    is_detailed = item.boolean("detailed_metric", default=False)
    section = item.section("rate_limit")
    if section is None:
        return None
    section.only(_LIMIT_KEYS)
    name = section.text("name", "a name") or ""
    replaces = _replaces(section, name)
    if section.boolean("unlimited", default=False):
        if section.value("unit") is not None:
            section.complain("unit", "cannot be combined with unlimited")
        return Limit(0, is_unlimited=True, name=name, replaces=replaces, is_detailed=is_detailed)
    unit = _unit(section)
    requests = section.integer("requests_per_unit", None, 0, bounds.REQUESTS_MAX, "a number")
    if unit is None or requests is None:
        return None
    return Limit(
        requests,
        unit,
        is_shadow=is_shadow,
        is_quota=is_quota,
        name=name,
        replaces=replaces,
        is_detailed=is_detailed,
    )


def _unit(section: Section) -> Unit | None:
    expected = f"expected one of {', '.join(_UNITS)}"
    if section.value("unit") is None:
        section.complain("unit", f"missing, {expected}")
        return None
    text = section.text("unit", f"one of {', '.join(_UNITS)}")
    if text is None:
        return None
    unit = _UNITS.get(text.lower())
    if unit is None:
        section.complain("unit", f"{expected}, got {shown(text)}{did_you_mean(text, _UNITS)}")
    return unit


def _replaces(section: Section, own: str) -> tuple[str, ...]:
    names = []
    for item in section.items("replaces", minimum=0, maximum=bounds.DESCRIPTORS_MAX):
        if not item.is_mapping("a name"):
            continue
        item.only(("name",))
        name = item.text("name", "the name of another limit")
        if item.value("name") is None:
            item.complain("name", "missing, expected the name of another limit")
        elif name is not None and name == own:
            item.complain("name", f"limit {shown(name)} cannot replace itself")
        elif name is not None:
            names.append(name)
    return tuple(names)


_EMPTY_IF_UNSET: Final = ("name", "unit")
"""Optional string fields, which a Go program that serializes envoyproxy/ratelimit's structs writes as ""."""


def prepare(root: yaml.Node, known: Container[str], problems: Problems) -> None:
    """Removes keys without a value from a YAML tree in place, and joins surrogate pairs.

    Only keys in `known_keys` are removed. Other keys are kept so that they are reported as errors."""
    seen: set[int] = set()
    """Nodes already visited, because an alias can refer to a node that contains it."""
    waiting = [root]
    while waiting:
        node = waiting.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        if isinstance(node, yaml.MappingNode):
            node.value = [(key, value) for key, value in node.value if not _is_unset(key, value, known)]
            waiting += [value for _, value in reversed(node.value)]
        elif isinstance(node, yaml.SequenceNode):
            waiting += reversed(node.value)
        elif isinstance(node, yaml.ScalarNode) and not node.value.isascii():
            _join_surrogates(node, problems)


def _is_unset(key: yaml.Node, value: yaml.Node, known: Container[str]) -> bool:
    if not isinstance(key, yaml.ScalarNode) or key.value not in known:
        return False
    return is_nothing(value) or (key.value in _EMPTY_IF_UNSET and value.value == "")


def _join_surrogates(node: yaml.ScalarNode, problems: Problems) -> None:
    """Combines UTF-16 surrogate pairs in a scalar. JSON escapes characters above U+FFFF as such pairs, and the YAML
    parser does not join them."""
    try:
        node.value.encode()
    except UnicodeEncodeError:
        try:
            node.value = node.value.encode("utf-16-le", "surrogatepass").decode("utf-16-le")
        except UnicodeDecodeError:
            problems.add(node.start_mark.line + 1, "", f"{node.value[:60]!a} contains an unpaired surrogate")
            node.value = ascii(node.value)
