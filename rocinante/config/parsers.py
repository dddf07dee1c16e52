"""Converts YAML nodes to typed values, and reports each invalid one with its line, key and expected value.

`option` declares a dataclass field as an option of the cluster YAML."""

import dataclasses
import difflib
import ipaddress
import re
from collections.abc import Callable, Iterable
from dataclasses import field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from rocinante import limits
from rocinante.config import constants
from rocinante.errors import ConfigError
from rocinante.identity import NAME_FORMAT, is_ip, is_valid_name, normalize_address

_HOST_PATTERN: Final = r"(?=.{1,253}$)[A-Za-z0-9_](?:[A-Za-z0-9._-]*[A-Za-z0-9])?"
_INTEGER_PATTERN: Final = re.compile(r"[-+]?[0-9](?:_?[0-9]){0,17}")
_MULTICAST_FIRST_OCTETS: Final = range(224, 240)
_QUOTED_CHARACTERS_MAX: Final = 60
_SECRET_PATH_PATTERN: Final = r"artifact\.cluster\.(auth|tls\.key|datacenters.*\.tokenFile)(\.|$)"
"""The options where a token or a private key may be pasted in place of a path. Errors never quote their values."""
_SECRET_CHARACTERS_MIN: Final = 16
"""The length of the shortest token. A shorter unknown key is a misspelling, and can be quoted."""
_UNIT_NAMES: Final = {"s": "seconds", "ms": "milliseconds"}


class ConfigDiagnostics:
    """Collects the errors and warnings found in one configuration file."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.text = ""
        """The content of the file, once it has been read."""
        self.errors: list[tuple[int, str]] = []
        self.warnings: list[str] = []

    def add_error(self, line: int, path: str, text: str) -> None:
        self.errors.append((line, self._format_diagnostic(line, path, text)))

    def warn(self, line: int, path: str, text: str) -> None:
        self.warnings.append(self._format_diagnostic(line, path, text))

    def _format_diagnostic(self, line: int, path: str, text: str) -> str:
        location = f"{self.file}:{line}: " if line else f"{self.file}: "
        return f"{location}{path}: {text}" if path else f"{location}{text}"

    def raise_if_errors(self) -> None:
        """Raises ConfigError with all errors so far, in line order, if there are any."""
        if not self.errors:
            return
        lines = [text for _, text in sorted(self.errors, key=lambda errors: errors[0])]
        omitted = len(lines) - constants.CONFIG_PROBLEMS_MAX
        if omitted > 0:
            lines[constants.CONFIG_PROBLEMS_MAX :] = [f"{self.file}: and {omitted} more errors"]
        raise ConfigError(lines)


def quote_value(text: str) -> str:
    """Quotes a value for an error message, on one line and truncated."""
    return repr(text if len(text) <= _QUOTED_CHARACTERS_MAX else text[:_QUOTED_CHARACTERS_MAX] + "…")


def format_spelling_hint(word: str, known: Iterable[str]) -> str:
    """Returns the hint ` (did you mean X?)`, or "" if no known word is similar."""
    by_lower = {name.lower(): name for name in known}
    normalized = word.replace("_", "").replace("-", "").lower()
    matches = difflib.get_close_matches(normalized, by_lower, 1, 0.7) or difflib.get_close_matches(
        word.lower(), by_lower, 1, 0.7
    )
    return f" (did you mean {by_lower[matches[0]]}?)" if matches else ""


def describe_yaml_node(node: yaml.Node) -> str:
    """Describes a YAML node for an error message: its type, or its quoted value if it is a scalar."""
    if isinstance(node, yaml.MappingNode):
        return "a mapping"
    if isinstance(node, yaml.SequenceNode):
        return "a list"
    if node.tag == "tag:yaml.org,2002:null" or node.value == "":
        return "nothing"
    return quote_value(str(node.value))


def describe_document(root: yaml.Node | None) -> str:
    """Describes a file that is no mapping. Its text is never quoted, because it may be a secret or a token."""
    if root is None:
        return "an empty file"
    return "plain text" if isinstance(root, yaml.ScalarNode) and root.value else describe_yaml_node(root)


class ConfigSection:
    """Typed access to one YAML mapping. Each getter returns a value, or reports an error and returns the default."""

    def __init__(self, node: yaml.Node, path: str, problems: ConfigDiagnostics) -> None:
        self.node = node
        self.path = path
        self.problems = problems
        self._values: dict[str, yaml.Node] = {}
        self._lines: dict[str, int] = {}
        self._sections: dict[str, ConfigSection | None] = {}
        if isinstance(node, yaml.MappingNode):
            self._index_keys(node)
        elif not path:
            problems.add_error(
                self.line, "artifact", f"expected a mapping with the key artifact, got {describe_document(node)}"
            )

    @property
    def line(self) -> int:
        return int(self.node.start_mark.line) + 1

    def _index_keys(self, node: yaml.MappingNode) -> None:
        for key_node, value in node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                self.problems.add_error(line, self.path, f"a key must be a string, got {describe_yaml_node(key_node)}")
                continue
            key = key_node.value
            if key in self._values:
                self.problems.add_error(
                    line, self.key_path(key), f"duplicate key, first defined on line {self._lines[key]}"
                )
                continue
            self._values[key] = value
            self._lines[key] = line

    def keys(self) -> tuple[str, ...]:
        return tuple(self._values)

    def get_node(self, key: str) -> yaml.Node | None:
        """Returns the YAML node for a key, or None if the key is absent."""
        return self._values.get(key)

    def key_path(self, key: str) -> str:
        return f"{self.path}.{key}" if self.path else key

    def key_line(self, key: str) -> int:
        return self._lines.get(key, self.line)

    def report_error(self, key: str, text: str) -> None:
        self.problems.add_error(self.key_line(key), self.key_path(key), text)

    def _describe_value(self, key: str) -> str:
        """Describes the value of a key for an error message, without quoting what may be a secret."""
        node = self._values[key]
        if isinstance(node, yaml.ScalarNode) and re.match(_SECRET_PATH_PATTERN, self.key_path(key)):
            return "another value (not shown, because it may be a secret)"
        return describe_yaml_node(node)

    def reject_unknown_keys(self, known: Iterable[str]) -> None:
        """Reports every key that is not in `known` as an error."""
        known = tuple(known)
        for key in self._values:
            if key not in known:
                hint = format_spelling_hint(key, known) or f", expected one of {', '.join(known)}"
                is_secret = len(key) >= _SECRET_CHARACTERS_MIN and re.match(_SECRET_PATH_PATTERN, self.path)
                path = self.path if is_secret else self.key_path(quote_value(key)[1:-1])
                self.problems.add_error(self.key_line(key), path, f"unknown key{hint}")

    def expect_mapping(self, expected: str) -> bool:
        if isinstance(self.node, yaml.MappingNode):
            return True
        self.problems.add_error(
            self.line, self.path, f"expected a mapping with {expected}, got {describe_yaml_node(self.node)}"
        )
        return False

    def get_section(self, key: str, *, required: bool = False) -> ConfigSection | None:
        """Returns the nested mapping under `key`, or None.

        A missing required mapping is reported only once. An optional mapping may be empty, for example if all of its
        keys are commented out."""
        if key not in self._sections:
            self._sections[key] = self._parse_section(key, required)
        return self._sections[key]

    def _parse_section(self, key: str, required: bool) -> ConfigSection | None:
        node = self._values.get(key)
        if node is None or (is_null(node) and not required):
            if required and isinstance(self.node, yaml.MappingNode):
                self.report_error(key, "missing, expected a mapping")
            return None
        if not isinstance(node, yaml.MappingNode):
            self.report_error(key, f"expected a mapping, got {self._describe_value(key)}")
            return None
        return ConfigSection(node, self.key_path(key), self.problems)

    def get_items(self, key: str, *, minimum: int = 1, maximum: int) -> list[ConfigSection]:
        """Returns the elements of the list under `key`. If `minimum` is 0, the key may be absent."""
        node = self._values.get(key)
        expected = f"expected a list of {minimum} to {maximum} items"
        if node is None:
            if minimum:
                self.report_error(key, f"missing, {expected}")
            return []
        if not isinstance(node, yaml.SequenceNode) or not minimum <= len(node.value) <= maximum:
            size = f"a list of {len(node.value)}" if isinstance(node, yaml.SequenceNode) else describe_yaml_node(node)
            self.report_error(key, f"{expected}, got {size}")
            return []
        return [
            ConfigSection(item, f"{self.key_path(key)}[{index}]", self.problems)
            for index, item in enumerate(node.value)
        ]

    def peek_scalar(self, key: str) -> str | None:
        """Returns the string value of a scalar, or None for anything else. Reports no error."""
        node = self._values.get(key)
        return str(node.value) if isinstance(node, yaml.ScalarNode) and node.value and not is_null(node) else None

    def get_source(self, node: yaml.Node) -> str:
        """Returns a node as it is written in the file, with its quotes and escapes."""
        return self.problems.text[node.start_mark.index : node.end_mark.index]

    def get_string(self, key: str, expected: str) -> str | None:
        """Returns a scalar's literal string value, or None if the key is absent or an error was reported."""
        node = self._values.get(key)
        if node is None:
            return None
        if not isinstance(node, yaml.ScalarNode) or node.value == "" or node.tag == "tag:yaml.org,2002:null":
            self.report_error(key, f"expected {expected}, got {describe_yaml_node(node)}")
            return None
        return str(node.value)

    def get_name(self, key: str, default: str | None = None) -> str | None:
        """Returns a validated name that is safe in paths and metric labels."""
        expected = f"a name consisting of {NAME_FORMAT}"
        if key not in self._values:
            if default is None:
                self.report_error(key, f"missing, expected {expected}")
            return default
        text = self.get_string(key, expected)
        if text is not None and not is_valid_name(text):
            self.report_error(key, f"{quote_value(text)} is not {expected}")
            return None
        return text

    def get_address(self, key: str) -> str | None:
        """Returns an IP address or host name in canonical form.

        An IP address must be bindable and must refer to the same host everywhere."""
        expected = "an IP address or a host name"
        if key not in self._values:
            self.report_error(key, f"missing, expected {expected}")
            return None
        text = self.get_string(key, expected)
        if text is None:
            return None
        try:
            address = normalize_address(text)
        except ValueError as error:
            self.report_error(key, str(error))
            return None
        if is_ip(address) and _is_unusable_address(address):
            self.report_error(
                key, f"{address} cannot be reached by the other nodes, expected the address of one interface"
            )
            return None
        return address

    def get_listen_addresses(self, key: str) -> tuple[str, ...]:
        """Returns a node's listen addresses, given as one IP address or a list. Empty if the key is absent."""
        texts = self.get_values(key, LISTEN_FORMAT, str, max_count=constants.LISTEN_ADDRESSES_MAX)
        try:
            return parse_listen_addresses(texts) if texts else ()
        except ValueError as error:
            self.report_error(key, str(error))
            return ()

    def get_int(self, key: str, default: int | None, minimum: int, maximum: int, description: str) -> int | None:
        """Returns an integer within the given range. The key is required if `default` is None."""
        expected = f"expected {description} from {minimum} to {maximum}"
        node = self._values.get(key)
        if node is None:
            if default is None:
                self.report_error(key, f"missing, {expected}")
            return default
        is_integer = isinstance(node, yaml.ScalarNode) and not node.style and _INTEGER_PATTERN.fullmatch(node.value)
        if not is_integer:
            quoted = isinstance(node, yaml.ScalarNode) and node.style and _INTEGER_PATTERN.fullmatch(node.value)
            self.report_error(
                key, f"{expected}, got {describe_yaml_node(node)}{' (remove the quotes)' if quoted else ''}"
            )
            return default
        number = int(node.value)
        if not minimum <= number <= maximum:
            self.report_error(key, f"{expected}, got {number}")
            return default
        return number

    def get_bool(self, key: str, *, default: bool) -> bool:
        node = self._values.get(key)
        if node is None:
            return default
        if isinstance(node, yaml.ScalarNode) and node.tag == "tag:yaml.org,2002:bool":
            return str(node.value).lower() in ("true", "yes", "on")
        self.report_error(key, f"expected true or false, got {describe_yaml_node(node)}")
        return default

    def get_path(self, key: str, expected: str) -> Path | None:
        text = self.get_string(key, expected)
        if text is None:
            return None
        if not text.startswith("/") or "\0" in text:
            self.report_error(key, f"expected {expected}, got {self._describe_value(key)}")
            return None
        return Path(text)

    def parse_choice(self, key: str, text: str, choices: type[StrEnum]) -> StrEnum | None:
        names = [choice.value for choice in choices]
        if text in names:
            return choices(text)
        hint = format_spelling_hint(text, names)
        self.report_error(key, f"expected one of {', '.join(names)}, got {self._describe_value(key)}{hint}")
        return None

    def get_values[T](
        self,
        key: str,
        expected: str,
        parse: Callable[[str], T],
        *,
        min_count: int = 1,
        max_count: int,
        secret: bool = False,
    ) -> tuple[T, ...]:
        """Parses a single value or a list of values. Returns an empty tuple if the key is absent.

        `parse` raises ValueError for invalid input, optionally with a message that describes the expected format. With
        `secret`, values are omitted from error messages."""
        node = self._values.get(key)
        if node is None:
            return ()
        is_list = isinstance(node, yaml.SequenceNode)
        nodes = node.value if is_list else [node]
        if not min_count <= len(nodes) <= max_count:
            self.report_error(key, f"expected {min_count} to {max_count} values, got {len(nodes)}")
            return ()
        values = []
        for index, item in enumerate(nodes):
            text = _scalar_text(item)
            try:
                if text is None:
                    raise ValueError
                values.append(parse(text))
            except ValueError as error:
                path = f"{self.key_path(key)}[{index}]" if is_list else self.key_path(key)
                actual = "" if secret else f", got {quote_value(text) if text else describe_yaml_node(item)}"
                self.problems.add_error(
                    item.start_mark.line + 1, path, f"{str(error) or f'expected {expected}'}{actual}"
                )
        return tuple(values)

    def get_prefixes(self, key: str) -> tuple[str, ...]:
        """Returns sorted key prefixes, omitting those covered by a shorter one. `orders/*` is equivalent to
        `orders/`."""
        if is_null(self._values.get(key)):
            return ()
        expected = 'a key prefix ("" for all keys)'
        names = set(self.get_values(key, expected, _parse_prefix, min_count=0, max_count=limits.LINK_PREFIXES_MAX))
        return tuple(sorted(name for name in names if not any(name.startswith(other) for other in names - {name})))

    def parse_options(self, defaults: Any) -> Any:
        """Parses this mapping into an options dataclass from `model.py`.

        Missing and invalid options are taken from `defaults`, an instance of the same class."""
        declared = {field.name: field.metadata[OPTION_METADATA_KEY] for field in dataclasses.fields(defaults)}
        self.reject_unknown_keys([option.key for option in declared.values()])
        return type(defaults)(**{name: self.parse_option(getattr(defaults, name), declared[name]) for name in declared})

    def parse_option(self, default: Any, declared: ConfigOptionSpec) -> Any:
        """Parses one option. Its type is determined by its default value."""
        key = declared.key
        if declared.prefixes:
            return self.get_prefixes(key)
        if isinstance(default, StrEnum):
            choices = type(default)
            text = self.get_string(key, f"one of {', '.join(choices)}")
            return default if text is None else self.parse_choice(key, text, choices) or default
        if isinstance(default, bool):
            return self.get_bool(key, default=default)
        if isinstance(default, Path):
            node = self._values.get(key)
            if default == Path() and isinstance(node, yaml.ScalarNode) and not node.value:
                return default  # an empty value disables the option
            return self.get_path(key, "an absolute path") or default
        if isinstance(default, str):
            node = self._values.get(key)
            if isinstance(node, yaml.ScalarNode) and not node.value:
                return default  # same as an absent key
            return self.get_name(key, default) or default
        if isinstance(default, tuple):
            expected = "a host name or address without a port"
            parse = _parse_host_or_wildcard if declared.wildcards else _parse_host
            return self.get_values(key, expected, parse, min_count=0, max_count=constants.CONFIG_MEMBERS_MAX)
        assert declared.minimum is not None
        assert declared.maximum is not None
        expected = f"a number of {_UNIT_NAMES.get(declared.unit, declared.unit)}"
        return self.get_int(key, default, declared.minimum, declared.maximum, expected)


def _is_unusable_address(address: str) -> bool:
    """Returns whether an IP address is unreachable from other hosts, or means something different on each host."""
    if ":" not in address:
        first_octet = int(address.partition(".")[0])
        return first_octet in _MULTICAST_FIRST_OCTETS or address in (_WILDCARD_IPV4, "255.255.255.255")
    ip = ipaddress.IPv6Address(address)
    return ip.is_unspecified or ip.is_multicast or ip.scope_id is not None


def is_null(node: yaml.Node | None) -> bool:
    """Returns whether the node is a YAML null: an empty value, `~` or `null`."""
    return isinstance(node, yaml.ScalarNode) and node.tag == "tag:yaml.org,2002:null"


def _scalar_text(node: yaml.Node) -> str | None:
    """Returns the string value of a scalar, or None for other nodes.

    An unquoted `flows: read`, which YAML parses as a one-entry mapping, is also treated as a string."""
    if isinstance(node, yaml.MappingNode) and len(node.value) == 1:
        key, value = map(_scalar_text, node.value[0])
        return None if key is None or value is None else f"{key}: {value}"
    return str(node.value) if isinstance(node, yaml.ScalarNode) and not is_null(node) else None


def _parse_host(text: str) -> str:
    """Validates and lowercases a host name or IP address. Raises ValueError."""
    if not (is_ip(text) or re.fullmatch(_HOST_PATTERN, text)):
        raise ValueError
    return text.lower()


def _parse_host_or_wildcard(text: str) -> str:
    return f"*.{_parse_host(text[2:])}" if text.startswith("*.") else _parse_host(text)


def _parse_prefix(text: str) -> str:
    """Validates a key prefix and strips a trailing `*`. Raises ValueError."""
    if len(text.encode(errors="replace")) > limits.KEY_BYTES_MAX:
        raise ValueError(f"expected a prefix of at most {limits.KEY_BYTES_MAX} bytes")
    return text.removesuffix("*")


OPTION_METADATA_KEY: Final = "rocinante.option"
"""The key under which a dataclass field's metadata stores its `ConfigOptionSpec`."""


class ConfigOptionSpec(NamedTuple):
    """The declaration of one configuration option, used by `load.py` and the documentation."""

    key: str
    """The option's YAML key, in camelCase."""
    minimum: int | None = None
    maximum: int | None = None
    unit: str = ""
    prefixes: bool = False
    """Whether the value is a key prefix or a list of key prefixes."""
    wildcards: bool = False
    """Whether the host names in a list may begin with `*.`."""


def option(
    key: str,
    default: Any,
    minimum: int | None = None,
    maximum: int | None = None,
    unit: str = "",
    *,
    prefixes: bool = False,
    wildcards: bool = False,
) -> Any:
    """Declares a dataclass field as a configuration option. `default` applies if the key is absent."""
    spec = ConfigOptionSpec(key, minimum, maximum, unit, prefixes, wildcards)
    return field(default=default, metadata={OPTION_METADATA_KEY: spec})


LISTEN_FORMAT: Final = (
    f"an IP address of this host, or a list of at most {constants.LISTEN_ADDRESSES_MAX}; 0.0.0.0 or :: for all"
)
_WILDCARD: Final = "::"
_WILDCARD_IPV4: Final = "0.0.0.0"


def parse_listen_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Validates and deduplicates listen addresses. Raises ValueError.

    A wildcard address replaces the addresses that it covers, because a port can be bound only once."""
    addresses = []
    for text in texts:
        try:
            ip = ipaddress.ip_address(text.strip())
        except ValueError:
            raise ValueError(f"{text!r:.80} is not an IP address, expected {LISTEN_FORMAT}") from None
        if ip.is_multicast:
            raise ValueError(f"{ip} is a multicast address, expected {LISTEN_FORMAT}")
        addresses.append(str(ip))
    if not 1 <= len(addresses) <= constants.LISTEN_ADDRESSES_MAX:
        raise ValueError(f"got {len(addresses)} addresses, expected {LISTEN_FORMAT}")
    if _WILDCARD in addresses:
        return (_WILDCARD,)
    if _WILDCARD_IPV4 in addresses:
        addresses = [_WILDCARD_IPV4, *(address for address in addresses if ":" in address)]
    return tuple(dict.fromkeys(addresses))
