"""Converts YAML nodes to typed values, and reports each invalid one with its line, key and expected value.

`option` declares a dataclass field as an option of the cluster YAML."""

from __future__ import annotations

import dataclasses
import difflib
import ipaddress
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, TypeVar

import yaml

from rocinante import limits
from rocinante.config import bounds
from rocinante.errors import ConfigError
from rocinante.identity import NAME, is_ip, is_name, one_spelling

T = TypeVar("T")
_HOST: Final = re.compile(r"(?=.{1,253}$)[A-Za-z0-9_](?:[A-Za-z0-9._-]*[A-Za-z0-9])?")
_INTEGER: Final = re.compile(r"[-+]?[0-9](?:_?[0-9]){0,17}")
_SHOWN_CHARACTERS_MAX: Final = 60


class Problems:
    """Collects the errors and warnings found in one configuration file."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.found: list[tuple[int, str]] = []
        self.warnings: list[str] = []

    def add(self, line: int, path: str, text: str) -> None:
        self.found.append((line, self._format(line, path, text)))

    def warn(self, line: int, path: str, text: str) -> None:
        self.warnings.append(self._format(line, path, text))

    def _format(self, line: int, path: str, text: str) -> str:
        where = f"{self.file}:{line}: " if line else f"{self.file}: "
        return f"{where}{path}: {text}" if path else f"{where}{text}"

    def stop_if_any(self) -> None:
        """Raises ConfigError with all errors so far, in line order, if there are any."""
        if not self.found:
            return
        lines = [text for _, text in sorted(self.found, key=lambda found: found[0])]
        beyond = len(lines) - bounds.CONFIG_PROBLEMS_MAX
        if beyond > 0:
            lines[bounds.CONFIG_PROBLEMS_MAX :] = [f"{self.file}: and {beyond} more errors"]
        raise ConfigError(lines)


def shown(text: str) -> str:
    """Quotes a value for an error message, on one line and truncated."""
    return repr(text if len(text) <= _SHOWN_CHARACTERS_MAX else text[:_SHOWN_CHARACTERS_MAX] + "…")


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Returns the hint ` (did you mean X?)`, or "" if no known word is similar."""
    by_lower = {name.lower(): name for name in known}
    plain = word.replace("_", "").replace("-", "").lower()
    close = difflib.get_close_matches(plain, by_lower, 1, 0.7) or difflib.get_close_matches(
        word.lower(), by_lower, 1, 0.7
    )
    return f" (did you mean {by_lower[close[0]]}?)" if close else ""


def kind(node: yaml.Node) -> str:
    """Describes a YAML node for an error message: its type, or its quoted value if it is a scalar."""
    if isinstance(node, yaml.MappingNode):
        return "a mapping"
    if isinstance(node, yaml.SequenceNode):
        return "a list"
    if node.tag == "tag:yaml.org,2002:null" or node.value == "":
        return "nothing"
    return shown(str(node.value))


class Section:
    """Typed access to one YAML mapping. Each getter returns a value, or reports an error and returns the default."""

    def __init__(self, node: yaml.Node, path: str, problems: Problems) -> None:
        self.node = node
        self.path = path
        self.problems = problems
        self._values: dict[str, yaml.Node] = {}
        self._lines: dict[str, int] = {}
        self._sections: dict[str, Section | None] = {}
        if isinstance(node, yaml.MappingNode):
            self._read(node)
        elif not path:
            problems.add(self.line, "artifact", f"expected a mapping with the key artifact, got {kind(node)}")

    @property
    def line(self) -> int:
        return int(self.node.start_mark.line) + 1

    def _read(self, node: yaml.MappingNode) -> None:
        for key_node, value in node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                self.problems.add(line, self.path, f"a key must be a string, got {kind(key_node)}")
                continue
            key = key_node.value
            if key in self._values:
                self.problems.add(line, self.path_of(key), f"duplicate key, first defined on line {self._lines[key]}")
                continue
            self._values[key] = value
            self._lines[key] = line

    def keys(self) -> tuple[str, ...]:
        return tuple(self._values)

    def value(self, key: str) -> yaml.Node | None:
        """Returns the YAML node for a key, or None if the key is absent."""
        return self._values.get(key)

    def path_of(self, key: str) -> str:
        return f"{self.path}.{key}" if self.path else key

    def line_of(self, key: str) -> int:
        return self._lines.get(key, self.line)

    def complain(self, key: str, text: str) -> None:
        self.problems.add(self.line_of(key), self.path_of(key), text)

    def only(self, known: Iterable[str]) -> None:
        """Reports every key that is not in `known` as an error."""
        known = tuple(known)
        for key in self._values:
            if key not in known:
                hint = did_you_mean(key, known) or f", expected one of {', '.join(known)}"
                self.problems.add(self.line_of(key), self.path_of(shown(key)[1:-1]), f"unknown key{hint}")

    def is_mapping(self, expected: str) -> bool:
        if isinstance(self.node, yaml.MappingNode):
            return True
        self.problems.add(self.line, self.path, f"expected a mapping with {expected}, got {kind(self.node)}")
        return False

    def section(self, key: str, *, required: bool = False) -> Section | None:
        """Returns the nested mapping under `key`, or None.

        A missing required mapping is reported only once. An optional mapping may be empty, for example if all of its
        keys are commented out."""
        if key not in self._sections:
            self._sections[key] = self._section(key, required)
        return self._sections[key]

    def _section(self, key: str, required: bool) -> Section | None:
        node = self._values.get(key)
        if node is None or (is_nothing(node) and not required):
            if required and isinstance(self.node, yaml.MappingNode):
                self.complain(key, "missing, expected a mapping")
            return None
        if not isinstance(node, yaml.MappingNode):
            self.complain(key, f"expected a mapping, got {kind(node)}")
            return None
        return Section(node, self.path_of(key), self.problems)

    def items(self, key: str, *, minimum: int = 1, maximum: int) -> list[Section]:
        """Returns the elements of the list under `key`. If `minimum` is 0, the key may be absent."""
        node = self._values.get(key)
        expected = f"expected a list of {minimum} to {maximum} items"
        if node is None:
            if minimum:
                self.complain(key, f"missing, {expected}")
            return []
        if not isinstance(node, yaml.SequenceNode) or not minimum <= len(node.value) <= maximum:
            size = f"a list of {len(node.value)}" if isinstance(node, yaml.SequenceNode) else kind(node)
            self.complain(key, f"{expected}, got {size}")
            return []
        return [Section(item, f"{self.path_of(key)}[{at}]", self.problems) for at, item in enumerate(node.value)]

    def word(self, key: str) -> str | None:
        """Returns the string value of a scalar, or None for anything else. Reports no error."""
        node = self._values.get(key)
        return str(node.value) if isinstance(node, yaml.ScalarNode) and node.value and not is_nothing(node) else None

    def text(self, key: str, expected: str) -> str | None:
        """Returns a scalar's literal string value, or None if the key is absent or an error was reported."""
        node = self._values.get(key)
        if node is None:
            return None
        if not isinstance(node, yaml.ScalarNode) or node.value == "" or node.tag == "tag:yaml.org,2002:null":
            self.complain(key, f"expected {expected}, got {kind(node)}")
            return None
        return str(node.value)

    def name(self, key: str, default: str | None = None) -> str | None:
        """Returns a validated name that is safe in paths and metric labels."""
        expected = f"a name consisting of {NAME}"
        if key not in self._values:
            if default is None:
                self.complain(key, f"missing, expected {expected}")
            return default
        text = self.text(key, expected)
        if text is not None and not is_name(text):
            self.complain(key, f"{shown(text)} is not {expected}")
            return None
        return text

    def address(self, key: str) -> str | None:
        """Returns an IP address or host name in canonical form.

        An IP address must be bindable and must refer to the same host everywhere."""
        expected = "an IP address or a host name"
        if key not in self._values:
            self.complain(key, f"missing, expected {expected}")
            return None
        text = self.text(key, expected)
        if text is None:
            return None
        try:
            address = one_spelling(text)
        except ValueError as error:
            self.complain(key, str(error))
            return None
        if is_ip(address) and _is_nowhere(address):
            self.complain(key, f"{address} cannot be reached by the other nodes, expected the address of one interface")
            return None
        return address

    def listen(self, key: str) -> tuple[str, ...]:
        """Returns a node's listen addresses, given as one IP address or a list. Empty if the key is absent."""
        texts = self.several(key, LISTEN, str, most=bounds.LISTEN_MAX)
        try:
            return listen_addresses(texts) if texts else ()
        except ValueError as error:
            self.complain(key, str(error))
            return ()

    def integer(self, key: str, default: int | None, minimum: int, maximum: int, what: str) -> int | None:
        """Returns an integer within the given range. The key is required if `default` is None."""
        expected = f"expected {what} from {minimum} to {maximum}"
        node = self._values.get(key)
        if node is None:
            if default is None:
                self.complain(key, f"missing, {expected}")
            return default
        plain = isinstance(node, yaml.ScalarNode) and node.style is None and _INTEGER.fullmatch(node.value)
        if not plain:
            quoted = isinstance(node, yaml.ScalarNode) and node.style is not None and _INTEGER.fullmatch(node.value)
            self.complain(key, f"{expected}, got {kind(node)}{' (remove the quotes)' if quoted else ''}")
            return default
        number = int(node.value)
        if not minimum <= number <= maximum:
            self.complain(key, f"{expected}, got {number}")
            return default
        return number

    def boolean(self, key: str, *, default: bool) -> bool:
        node = self._values.get(key)
        if node is None:
            return default
        if isinstance(node, yaml.ScalarNode) and node.tag == "tag:yaml.org,2002:bool":
            return str(node.value).lower() in ("true", "yes", "on")
        self.complain(key, f"expected true or false, got {kind(node)}")
        return default

    def path_value(self, key: str, expected: str) -> Path | None:
        text = self.text(key, expected)
        if text is None:
            return None
        if not text.startswith("/") or "\0" in text:
            self.complain(key, f"expected {expected}, got {shown(text)}")
            return None
        return Path(text)

    def choice_of(self, key: str, text: str, choices: type[StrEnum]) -> StrEnum | None:
        names = [choice.value for choice in choices]
        if text in names:
            return choices(text)
        hint = did_you_mean(text, names)
        self.complain(key, f"expected one of {', '.join(names)}, got {shown(text)}{hint}")
        return None

    def several(
        self, key: str, expected: str, parse: Callable[[str], T], *, least: int = 1, most: int, secret: bool = False
    ) -> tuple[T, ...]:
        """Parses a single value or a list of values. Returns an empty tuple if the key is absent.

        `parse` raises ValueError for invalid input, optionally with a message that describes the expected format. With
        `secret`, values are omitted from error messages."""
        node = self._values.get(key)
        if node is None:
            return ()
        is_list = isinstance(node, yaml.SequenceNode)
        nodes = node.value if is_list else [node]
        if not least <= len(nodes) <= most:
            self.complain(key, f"expected {least} to {most} values, got {len(nodes)}")
            return ()
        found = []
        for at, each in enumerate(nodes):
            text = _text(each)
            try:
                if text is None:
                    raise ValueError
                found.append(parse(text))
            except ValueError as error:
                path = f"{self.path_of(key)}[{at}]" if is_list else self.path_of(key)
                got = "" if secret else f", got {shown(text) if text else kind(each)}"
                self.problems.add(each.start_mark.line + 1, path, f"{str(error) or f'expected {expected}'}{got}")
        return tuple(found)

    def prefixes(self, key: str) -> tuple[str, ...]:
        """Returns sorted key prefixes, omitting those covered by a shorter one. `orders/*` is equivalent to
        `orders/`."""
        if is_nothing(self._values.get(key)):
            return ()
        expected = 'a key prefix ("" for all keys)'
        names = set(self.several(key, expected, _prefix, least=0, most=limits.LINK_PREFIXES_MAX))
        return tuple(sorted(name for name in names if not any(name.startswith(other) for other in names - {name})))

    def options(self, defaults: Any) -> Any:
        """Parses this mapping into an options dataclass from `model.py`.

        Missing and invalid options are taken from `defaults`, an instance of the same class."""
        declared = {field.name: field.metadata[META] for field in dataclasses.fields(defaults)}
        self.only([option.key for option in declared.values()])
        return type(defaults)(**{name: self.option(getattr(defaults, name), declared[name]) for name in declared})

    def option(self, default: Any, declared: Option) -> Any:
        """Parses one option. Its type is determined by its default value."""
        key = declared.key
        if declared.prefixes:
            return self.prefixes(key)
        if isinstance(default, StrEnum):
            choices = type(default)
            text = self.text(key, f"one of {', '.join(choices)}")
            return default if text is None else self.choice_of(key, text, choices) or default
        if isinstance(default, bool):
            return self.boolean(key, default=default)
        if isinstance(default, Path):
            node = self._values.get(key)
            if default == Path() and isinstance(node, yaml.ScalarNode) and not node.value:
                return default  # an empty value disables the option
            return self.path_value(key, "an absolute path") or default
        if isinstance(default, str):
            node = self._values.get(key)
            if isinstance(node, yaml.ScalarNode) and not node.value:
                return default  # same as an absent key
            return self.name(key, default) or default
        if isinstance(default, tuple):
            expected = "a host name or address without a port"
            return self.several(key, expected, _host, least=0, most=bounds.CONFIG_CONTROLLERS_MAX)
        assert declared.minimum is not None
        assert declared.maximum is not None
        return self.integer(key, default, declared.minimum, declared.maximum, declared.unit)


def _is_nowhere(address: str) -> bool:
    """Returns whether an IP address is unreachable from other hosts, or means something different on each host."""
    ip = ipaddress.ip_address(address)
    scoped = isinstance(ip, ipaddress.IPv6Address) and ip.scope_id is not None
    return ip.is_unspecified or ip.is_multicast or scoped or address == "255.255.255.255"


def is_nothing(node: yaml.Node | None) -> bool:
    """Returns whether the node is a YAML null: an empty value, `~` or `null`."""
    return isinstance(node, yaml.ScalarNode) and node.tag == "tag:yaml.org,2002:null"


def _text(node: yaml.Node) -> str | None:
    """Returns the string value of a scalar, or None for other nodes.

    An unquoted `flows: read`, which YAML parses as a one-entry mapping, is also treated as a string."""
    if isinstance(node, yaml.MappingNode) and len(node.value) == 1:
        key, value = map(_text, node.value[0])
        return None if key is None or value is None else f"{key}: {value}"
    return str(node.value) if isinstance(node, yaml.ScalarNode) and not is_nothing(node) else None


def _host(text: str) -> str:
    """Validates and lowercases a host name or IP address. Raises ValueError."""
    if not (is_ip(text) or _HOST.fullmatch(text)):
        raise ValueError
    return text.lower()


def _prefix(text: str) -> str:
    """Validates a key prefix and strips a trailing `*`. Raises ValueError."""
    if len(text.encode(errors="replace")) > limits.KEY_BYTES_MAX:
        raise ValueError(f"expected a prefix of at most {limits.KEY_BYTES_MAX} bytes")
    return text.removesuffix("*")


META: Final = "rocinante.option"
"""The key under which a dataclass field's metadata stores its `OptionSpec`."""


@dataclass(frozen=True, slots=True)
class Option:
    """The declaration of one configuration option, used by `load.py` and the documentation."""

    key: str
    """The option's YAML key, in camelCase."""
    minimum: int | None = None
    maximum: int | None = None
    unit: str = ""
    prefixes: bool = False
    """Whether the value is a key prefix or a list of key prefixes."""


def option(
    key: str,
    default: Any,
    minimum: int | None = None,
    maximum: int | None = None,
    unit: str = "",
    *,
    prefixes: bool = False,
) -> Any:
    """Declares a dataclass field as a configuration option. `default` applies if the key is absent."""
    return field(default=default, metadata={META: Option(key, minimum, maximum, unit, prefixes)})


LISTEN: Final = f"an IP address of this host, or a list of at most {bounds.LISTEN_MAX}; 0.0.0.0 or :: for all"
_ALL: Final = "::"
_ALL_IPV4: Final = "0.0.0.0"


def listen_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Validates and deduplicates listen addresses. Raises ValueError.

    A wildcard address replaces the addresses that it covers, because a port can be bound only once."""
    found = []
    for text in texts:
        try:
            ip = ipaddress.ip_address(text.strip())
        except ValueError:
            raise ValueError(f"{text!r:.80} is not an IP address, expected {LISTEN}") from None
        if ip.is_multicast:
            raise ValueError(f"{ip} is a multicast address, expected {LISTEN}")
        found.append(str(ip))
    if not 1 <= len(found) <= bounds.LISTEN_MAX:
        raise ValueError(f"got {len(found)} addresses, expected {LISTEN}")
    if _ALL in found:
        return (_ALL,)
    if _ALL_IPV4 in found:
        found = [_ALL_IPV4, *(each for each in found if ":" in each)]
    return tuple(dict.fromkeys(found))
