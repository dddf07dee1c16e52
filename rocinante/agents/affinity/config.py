"""Loads the services of the affinity agent from YAML. All errors are reported together, each with its line and key."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml

from rocinante.agents.affinity import constants
from rocinante.client.constants import AFFINITY_TTL_S_MIN
from rocinante.client.key_types import ttl_to_exact_seconds
from rocinante.config.load import compose_yaml_file
from rocinante.config.parsers import ConfigDiagnostics, ConfigSection, describe_yaml_node, quote_value
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowError, parse_endpoint, service_address
from rocinante.flows.key import PROTOCOL_TCP, unmap_address
from rocinante.limits import FLOW_TTL_MS_MAX

KEY_HEADER: Final = b"x-affinity-key"
_TOKEN_PATTERN: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_BACKEND_FORMAT: Final = "an IP address and a port, such as 10.0.0.5:8000"


@dataclass(frozen=True, slots=True)
class BackendConfig:
    address: Backend
    weight: int = 1
    is_draining: bool = False


@dataclass(frozen=True, slots=True)
class ServiceConfig:
    name: str
    backends: tuple[BackendConfig, ...]
    ttl_s: float = constants.DEFAULT_TTL_S
    cookie: bytes = b""
    """The cookie that holds the key of a proxied request. If empty, `header` holds it."""
    header: bytes = KEY_HEADER
    is_learned: bool = False
    """Whether the backends issue the keys, so that routing a request never creates a session."""
    is_checked: bool = True


def load_services(path: Path) -> dict[str, ServiceConfig]:
    """Returns the services by name. Raises ConfigError."""
    diagnostics = ConfigDiagnostics(str(path))
    root = compose_yaml_file(path, diagnostics, is_large=True)
    services = {}
    if isinstance(root, yaml.MappingNode):
        top = ConfigSection(root, "", diagnostics)
        top.reject_unknown_keys(["services"])
        if (section := top.get_section("services", required=True)) is not None:
            names = section.keys()
            if not 1 <= len(names) <= constants.SERVICES_MAX:
                top.report_error("services", f"expected 1 to {constants.SERVICES_MAX} services, got {len(names)}")
            for name in names[: constants.SERVICES_MAX]:
                try:
                    service_address(name)
                except FlowError as error:
                    section.report_error(name, f"the name {error.problem}")
                if (service := section.get_section(name, required=True)) is not None:
                    services[name] = _parse_service(name, service)
    elif not diagnostics.errors:
        actual = "an empty file" if root is None else describe_yaml_node(root)
        diagnostics.add_error(1, "", f"expected a mapping with services, got {actual}")
    diagnostics.raise_if_errors()
    return services


def parse_backend(text: str) -> Backend:
    """Parses IP:PORT. Raises FlowError, whose message omits the text in case it is a misplaced key."""
    error = FlowError("backend", f"must be {_BACKEND_FORMAT}")
    try:
        address, port = parse_endpoint(text, "backend", PROTOCOL_TCP)
    except FlowError:
        raise error from None
    if not port or not any(address):
        raise error
    return Backend(unmap_address(address), port)


def _parse_service(name: str, section: ConfigSection) -> ServiceConfig:
    section.reject_unknown_keys(["backends", "ttl", "cookie", "header", "learned", "check"])
    backends: dict[Backend, BackendConfig] = {}
    for item in section.get_items("backends", maximum=constants.BACKENDS_MAX):
        if (backend := _parse_backend_item(item)) is not None:
            if backend.address in backends:
                item.problems.add_error(item.line, item.path, f"{backend.address} is listed twice")
            backends[backend.address] = backend
    cookie = _parse_token(section, "cookie")
    header = _parse_token(section, "header")
    if cookie and header:
        section.report_error("header", "cannot be combined with cookie")
    return ServiceConfig(
        name=name,
        backends=tuple(backends.values()),
        ttl_s=_parse_ttl(section),
        cookie=cookie,
        header=header.lower() or KEY_HEADER,
        is_learned=section.get_bool("learned", default=False),
        is_checked=section.get_bool("check", default=True),
    )


def _parse_backend_item(item: ConfigSection) -> BackendConfig | None:
    item.reject_unknown_keys(["address", "weight", "draining"])
    node = item.get_node("address") or item.node
    weight = item.get_int("weight", 1, 1, constants.WEIGHT_MAX, "a weight") or 1
    is_draining = item.get_bool("draining", default=False)
    try:
        address = parse_backend(node.value if isinstance(node, yaml.ScalarNode) else "")
    except FlowError:
        item.problems.add_error(item.line, item.path, f"expected {_BACKEND_FORMAT}, got {describe_yaml_node(node)}")
        return None
    return BackendConfig(address, weight, is_draining)


def _parse_token(section: ConfigSection, key: str) -> bytes:
    text = section.get_string(key, f"the name of a {key}") or ""
    if text and not _TOKEN_PATTERN.fullmatch(text):
        section.report_error(key, f"expected the name of a {key}, got {quote_value(text)}")
        return b""
    return text.encode()


def _parse_ttl(section: ConfigSection) -> float:
    expected = f"a duration from {AFFINITY_TTL_S_MIN:g} s to 100 years, such as 30m"
    if (text := section.get_string("ttl", expected)) is None:
        return constants.DEFAULT_TTL_S
    try:
        ttl_s = ttl_to_exact_seconds(text)
    except InvalidArgument:
        ttl_s = 0.0
    if not AFFINITY_TTL_S_MIN <= ttl_s <= FLOW_TTL_MS_MAX / 1000:
        section.report_error("ttl", f"expected {expected}, got {quote_value(text)}")
    return ttl_s
