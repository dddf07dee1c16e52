"""Loads a services file. All errors are reported together, each with its line and key."""

import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Final

import yaml

from rocinante.agents.services import constants
from rocinante.agents.services.config_hints import explain_backend, explain_protocol
from rocinante.agents.services.config_layer4 import parse_extra_ports, parse_listen, parse_payload
from rocinante.backends.constants import BACKENDS_MAX, DEFAULT_TTL_S
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import (
    KEY_HEADER,
    SYSTEM_CA_BUNDLE,
    TCP_CHECK,
    BackendConfig,
    BackendName,
    BackendTls,
    Balance,
    Frontend,
    HealthCheckConfig,
    Protocol,
    RemoteProxy,
    Removal,
    ServiceConfig,
)
from rocinante.client.constants import AFFINITY_TTL_S_MIN
from rocinante.config.load import UNQUOTED_IPV6_HINT, compose_yaml_file
from rocinante.config.parsers import (
    ConfigDiagnostics,
    ConfigSection,
    describe_document,
    describe_yaml_node,
    quote_value,
)
from rocinante.flows import Backend, FlowError, session_flow
from rocinante.flows.filter import NetworkPrefix, parse_networks
from rocinante.formats.duration import parse_duration
from rocinante.identity import is_ip, normalize_address, split_endpoint
from rocinante.limits import FLOW_TTL_MS_MAX, FORGET_AFTER_S_MAX

_TOKEN_PATTERN: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_PATH_PATTERN: Final = re.compile(r"/[!-~]{0,1023}")
_HOST_HEADER_PATTERN: Final = re.compile(r"[-\w.:\[\]]{1,260}", re.ASCII)
_ATTRIBUTES_PATTERN: Final = re.compile(r"[A-Za-z][-\w =;/.~%]{0,511}", re.ASCII)
_STATUS_PATTERN: Final = re.compile(r"([2-5]\d\d)(?: *- *([2-5]\d\d))?")
_SERVER_NAME_PATTERN: Final = re.compile(r"(?=.{1,253}$)(?:\w[-\w]{0,62}\.)*(?!\d+$)\w[-\w]{0,62}", re.ASCII)
_CA_PATH_PATTERN: Final = re.compile(r"/[-\w./@+]{1,1023}", re.ASCII)
"""The paths that need no quoting in the configuration of any proxy."""
_BACKEND_FORMAT: Final = "an IP address and a port, such as 10.0.0.5:8000"
_HTTP_KEYS: Final = ("cookie", "header", "issued", "learned", "cookieAttributes")
_LAYER4_KEYS: Final = ("listen", "extraPorts", "proxyProtocol", "balance")
_SERVICE_KEYS: Final = [
    *("backends", "ttl", *_HTTP_KEYS),
    *("forgetAfter", "remoteProxy"),
    *("check", "failover", "mirror", "moveAfter", "removal", "networks", "protocol", "tls", *_LAYER4_KEYS),
]
_CHECK_KEYS: Final = [
    *("path", "host", "status", "drainStatus", "interval", "timeout", "fall", "rise", "port", "protocol"),
    *("send", "expect"),
]
_UDP_CHECK_NEEDED: Final = (
    "a udp service needs check.send with a datagram that its backends answer, or check.port with a TCP port to check; "
    "with check: false, a dead backend keeps its clients"
)


def load_services(
    path: Path, explain_unsupported: Callable[[ServiceConfig], str] = lambda _: "", *, has_failover: bool = False
) -> dict[str, ServiceConfig]:
    """Returns the services by name. Raises ConfigError, also for a valid service that the caller cannot serve.
    `has_failover` is the default of `failover`."""
    diagnostics = ConfigDiagnostics(str(path))
    root = compose_yaml_file(path, diagnostics)
    services: dict[str, ServiceConfig] = {}
    if isinstance(root, yaml.MappingNode):
        top = ConfigSection(root, "", diagnostics)
        keys = top.keys()
        top.reject_unknown_keys(["services", "x-NAME", *(key for key in keys if key.startswith("x-"))])  # for anchors
        if (section := top.get_section("services", required=True)) is not None:
            names = section.keys()
            if not 1 <= len(names) <= constants.SERVICES_MAX:
                top.report_error("services", f"expected 1 to {constants.SERVICES_MAX} services, got {len(names)}")
            for name in names[: constants.SERVICES_MAX]:
                try:
                    session_flow(name, "key")
                except FlowError as error:
                    section.report_error(name, f"the name {error.problem}")
                if (service := section.get_section(name, required=True)) is not None:
                    errors = len(diagnostics.errors)
                    config = _parse_service(name, service, has_failover=has_failover)
                    _report_shared_frontend(service, config, services.values())
                    if len(diagnostics.errors) == errors and (cause := explain_unsupported(config)):
                        section.report_error(name, cause)
                    services[name] = config
    elif not diagnostics.errors:
        actual = describe_document(root)
        diagnostics.add_error(1, "", f"expected a mapping with services, got {actual}")
    diagnostics.raise_if_errors()
    return services


def _report_shared_frontend(section: ConfigSection, config: ServiceConfig, others: Iterable[ServiceConfig]) -> None:
    by_port: dict[int, list[Frontend]] = {}
    for frontend in config.frontends:
        by_port.setdefault(frontend.address.port, []).append(frontend)
    for other in others:
        for taken in other.frontends:
            if own := next(filter(taken.overlaps, by_port.get(taken.address.port, ())), None):
                user = other.name if own.address == taken.address else f"{other.name}, which has {taken.address}"
                key = "extraPorts" if own.is_extra else "listen"
                section.report_error(key, f"{own.protocol} {own.address} is already used by the service {user}")
                return


def _parse_service(name: str, section: ConfigSection, *, has_failover: bool) -> ServiceConfig:
    section.reject_unknown_keys(_SERVICE_KEYS)
    backends: dict[str, BackendConfig] = {}
    for item in section.get_items("backends", maximum=BACKENDS_MAX):
        if (backend := _parse_backend_item(item)) is not None:
            if str(backend.address) in backends:
                item.problems.add_error(item.line, item.path, f"{backend.address} is listed twice")
            backends[str(backend.address)] = backend
    ttl_s = _parse_duration(
        section,
        "ttl",
        AFFINITY_TTL_S_MIN,
        FLOW_TTL_MS_MAX / 1000,
        f"{AFFINITY_TTL_S_MIN:g} s to 100 years, such as 30m",
    )
    protocol = _parse_protocol(section, Protocol.HTTP)
    tls = _parse_tls(section, protocol, backends.values()) if protocol else BackendTls()
    config = ServiceConfig(
        name=name,
        backends=tuple(backends.values()),
        ttl_s=ttl_s or DEFAULT_TTL_S,
        check=_parse_check(section, protocol or Protocol.HTTP, tls),
        has_failover=section.get_bool("failover", default=has_failover),
        has_mirror=section.get_bool("mirror", default=True),
        move_after_s=_parse_duration(section, "moveAfter", 0, constants.MOVE_AFTER_S_MAX, "0s to 1h, such as 60s") or 0,
        removal=_parse_choice(section, "removal", Removal.MOVE),
        forget_after_s=_parse_duration(section, "forgetAfter", 1, FORGET_AFTER_S_MAX, "1s to 168h, such as 5m") or 0,
        remote_proxy=_parse_choice(section, "remoteProxy", RemoteProxy.WAIT),
        networks=_parse_network_list(section),
        protocol=protocol or Protocol.HTTP,
        tls=tls,
    )
    if config.protocol.is_layer4:
        return _add_layer4_settings(section, config)
    for key in _LAYER4_KEYS:
        if protocol and section.get_node(key):
            section.report_error(key, f"requires the protocol tcp or udp, but the protocol is {protocol}")
    return _add_session_key(section, config)


def _add_session_key(section: ConfigSection, config: ServiceConfig) -> ServiceConfig:
    cookie = _parse_text(section, "cookie", _TOKEN_PATTERN, "the name of a cookie")
    header = _parse_text(section, "header", _TOKEN_PATTERN, "the name of a header")
    attributes = _parse_text(section, "cookieAttributes", _ATTRIBUTES_PATTERN, "attributes such as 'Path=/; Secure'")
    is_learned = section.get_bool("learned", default=False)
    is_issued = section.get_bool("issued", default=not any(map(section.get_node, ("cookie", "header", "learned"))))
    if header and (cookie or is_issued):
        section.report_error("header", f"cannot be combined with {'cookie' if cookie else 'issued'}")
    if is_issued and is_learned:
        section.report_error("issued", "cannot be combined with learned: either the agent or a backend issues the key")
    if attributes and not (is_issued or (is_learned and cookie)):
        section.report_error("cookieAttributes", "requires an issued or learned cookie")
    return replace(
        config,
        cookie=(cookie or (f"route_{config.name}" if is_issued else "")).encode(),
        header=header.lower().encode() or KEY_HEADER,
        is_learned=is_learned,
        is_issued=is_issued,
        lacks_kind=bool(cookie) and not (is_issued or section.get_node("learned")),
        cookie_attributes=attributes,
    )


def _add_layer4_settings(section: ConfigSection, config: ServiceConfig) -> ServiceConfig:
    for key in _HTTP_KEYS:
        if section.get_node(key):
            section.report_error(key, f"requires HTTP: a {config.protocol} service identifies a client by its address")
    listen = parse_listen(section)
    extra_ports = parse_extra_ports(section, listen, (item.address.host for item in config.backends))
    has_proxy_protocol = section.get_bool("proxyProtocol", default=False)
    if has_proxy_protocol and (check := config.check) and not (check.only_connects or check.port):
        section.report_error("proxyProtocol", "requires check.port, because the check sends no PROXY header")
    balance = _parse_choice(section, "balance", Balance.CLIENT)
    if balance is Balance.CONNECTION and extra_ports:
        section.report_error("balance", "connection would send a client's extraPorts to different backends")
    return replace(
        config, listen=listen, extra_ports=extra_ports, has_proxy_protocol=has_proxy_protocol, balance=balance
    )


def _parse_protocol(section: ConfigSection, default: Protocol) -> Protocol | None:
    """Returns None after reporting an error."""
    if section.get_node("protocol") is None:
        return default
    expected = f"one of {', '.join(Protocol)}"
    if (text := section.get_string("protocol", expected)) is not None:
        with suppress(ValueError):
            return Protocol(text.lower())
        section.report_error(
            "protocol", _add_hint(f"expected {expected}, got {quote_value(text)}", explain_protocol(text))
        )
    return None


def _add_hint(message: str, hint: str) -> str:
    return f"{message} ({hint})" if hint else message


def _parse_tls(service: ConfigSection, protocol: Protocol, backends: Collection[BackendConfig]) -> BackendTls:
    section = service.get_section("tls")
    if not protocol.uses_tls:
        if section is not None:
            service.report_error("tls", f"requires the protocol https, h2 or grpcs, but the protocol is {protocol}")
        return BackendTls()
    ca = name = ""
    if section is not None:
        section.reject_unknown_keys(["ca", "serverName"])
        ca = _parse_text(section, "ca", _CA_PATH_PATTERN, "an absolute path of letters, digits and -_./@+")
        name = _parse_text(section, "serverName", _SERVER_NAME_PATTERN, "a DNS name such as app.example.com")
    if backends and not (section and section.get_node("serverName")) and not (name := _find_common_name(backends)):
        service.report_error(
            "protocol",
            f"{protocol} requires tls.serverName, unless all backends have the same host name: "
            "the proxies verify one DNS name, which the certificate of every backend must have",
        )
    return BackendTls(Path(ca) if ca else SYSTEM_CA_BUNDLE, name.lower())


def _find_common_name(backends: Collection[BackendConfig]) -> str:
    """Returns the host name of all backends, or "" if they have several, or one has none."""
    names = {item.address.host.rstrip(".") if isinstance(item.address, BackendName) else "" for item in backends}
    return names.pop() if len(names) == 1 else ""


def _parse_choice[Choice: StrEnum](section: ConfigSection, key: str, default: Choice) -> Choice:
    expected = " or ".join(type(default))
    if (text := section.get_string(key, expected)) is not None:
        with suppress(ValueError):
            return type(default)(text.lower())
        section.report_error(key, f"expected {expected}, got {quote_value(text)}")
    return default


def _parse_network_list(section: ConfigSection) -> tuple[NetworkPrefix, ...]:
    def parse(text: str) -> NetworkPrefix:
        try:
            return parse_networks(text, "networks")[0]
        except FlowError:
            raise ValueError from None

    return section.get_values("networks", "a network such as 10.0.0.0/24", parse, max_count=constants.NETWORKS_MAX)


def _parse_backend_item(item: ConfigSection) -> BackendConfig | None:
    item.reject_unknown_keys(["address", "weight", "draining"])
    node = item.get_node("address") or item.node
    weight = item.get_int("weight", 1, 1, constants.WEIGHT_MAX, "a weight") or 1
    is_draining = item.get_bool("draining", default=False)
    text = node.value if isinstance(node, yaml.ScalarNode) else ""
    if (address := parse_file_address(text)) is None:
        # Inside a list in brackets, YAML reads [::1]:80 as a mapping whose key is a list.
        is_unquoted = isinstance(node, yaml.MappingNode) and any(key.id == "sequence" for key, _ in node.value)
        message = f"expected a host name or {_BACKEND_FORMAT}, got {describe_yaml_node(node)}"
        hint = UNQUOTED_IPV6_HINT if is_unquoted else explain_backend(text)
        item.problems.add_error(item.line, item.path, _add_hint(message, hint))
        return None
    return BackendConfig(address, weight, is_draining)


def parse_file_address(text: str) -> Backend | BackendName | None:
    """Parses IP:PORT or HOST:PORT. Returns None if the text is neither."""
    with suppress(FlowError):
        return parse_backend_address(text)
    with suppress(ValueError):
        host, port = split_endpoint(text)
        if not is_ip(normalize_address(host)):
            return BackendName(host.lower(), port)  # a trailing dot stays, because it disables the search list
    return None


def _make_default_check(protocol: Protocol, tls: BackendTls, path: str = "") -> HealthCheckConfig:
    protocol = Protocol.HTTP if protocol is Protocol.TCP else protocol
    check = HealthCheckConfig(path, protocol=protocol, tls=tls if protocol.uses_tls else BackendTls())
    if check.only_connects:
        return check
    if protocol is Protocol.UDP:
        return replace(check, fall=constants.DEAD_AFTER_HTTP_CHECKS)
    return replace(check, timeout_s=constants.HTTP_CHECK_TIMEOUT_S, fall=constants.DEAD_AFTER_HTTP_CHECKS)


def _parse_check(service: ConfigSection, service_protocol: Protocol, tls: BackendTls) -> HealthCheckConfig | None:
    is_mapping = isinstance(service.get_node("check"), yaml.MappingNode)
    if not is_mapping or (section := service.get_section("check")) is None:
        if not service.get_bool("check", default=True):
            return None
        if service_protocol is Protocol.UDP:
            service.report_error("check", _UDP_CHECK_NEEDED)
        return _make_default_check(service_protocol, tls)
    section.reject_unknown_keys(_CHECK_KEYS)
    protocol = _parse_check_protocol(service, section, service_protocol)
    if protocol.uses_tls and not service_protocol.uses_tls:
        section.report_error("protocol", f"{protocol} requires a service with TLS, whose settings it uses")
    if protocol.is_grpc and section.get_node("path"):
        section.report_error("path", "the check calls gRPC's health service; for a GET request, set check.protocol")
    for key in ("host", "status", "drainStatus"):
        if section.get_node(key) and not section.get_node("path") and not (key == "host" and protocol.is_grpc):
            section.report_error(key, "requires path")
    path = _parse_text(section, "path", _PATH_PATTERN, "a percent-encoded path such as /health")
    statuses = _parse_status_list(section, "status") or TCP_CHECK.statuses
    drain_statuses = _parse_status_list(section, "drainStatus")
    if conflicts := statuses & drain_statuses:
        section.report_error("drainStatus", f"{min(conflicts)} also passes the check; set status to a list without it")
    bounds = constants.CHECK_DURATION_S_MIN, constants.CHECK_DURATION_S_MAX, "100ms to 1h, such as 2s"
    default = _make_default_check(protocol, tls, path)
    fall = default.fall
    return replace(
        default,
        host=_parse_text(section, "host", _HOST_HEADER_PATTERN, "a host name such as www.example.com"),
        statuses=statuses,
        interval_s=_parse_duration(section, "interval", *bounds) or TCP_CHECK.interval_s,
        timeout_s=_parse_duration(section, "timeout", *bounds) or default.timeout_s,
        fall=section.get_int("fall", fall, 1, constants.CHECK_THRESHOLD_MAX, "a number of checks") or fall,
        rise=section.get_int("rise", 1, 1, constants.CHECK_THRESHOLD_MAX, "a number of checks") or 1,
        port=section.get_int("port", 0, 1, 65535, "a port") or 0,
        drain_statuses=drain_statuses,
        send=parse_payload(section, "send"),
        expect=parse_payload(section, "expect"),
    )


def _parse_check_protocol(service: ConfigSection, check: ConfigSection, service_protocol: Protocol) -> Protocol:
    """The check of a TCP or UDP service takes its default protocol from its other settings."""
    is_udp_service = service_protocol is Protocol.UDP
    default = service_protocol
    if service_protocol.is_layer4 and not (is_udp_service and check.get_node("send")):
        default = Protocol.HTTP if check.get_node("path") else Protocol.TCP
    protocol = _parse_protocol(check, default) or default
    if protocol is Protocol.UDP and not is_udp_service:
        check.report_error("protocol", "udp requires a service with the protocol udp")
    elif is_udp_service and not check.get_node("send" if protocol is Protocol.UDP else "port"):
        service.report_error("check", _UDP_CHECK_NEEDED)
    if protocol.is_layer4 and check.get_node("path"):
        check.report_error("path", f"requires an HTTP check, but this one uses {protocol}")
    if check.get_node("send") and protocol is not Protocol.UDP:
        check.report_error("send", f"requires a udp check of a udp service, but this one uses {protocol}")
    if check.get_node("expect") and not check.get_node("send"):
        check.report_error("expect", "requires send")
    return protocol


def _parse_status_list(section: ConfigSection, key: str) -> frozenset[int]:
    expected = "a status such as 200, or a range such as 200-399"
    ranges = section.get_values(key, expected, _parse_statuses, max_count=constants.CHECK_STATUSES_MAX)
    return frozenset[int]().union(*ranges)


def _parse_statuses(text: str) -> range:
    match = _STATUS_PATTERN.fullmatch(text)
    if not (match and (statuses := range(int(match[1]), int(match[2] or match[1]) + 1))):
        raise ValueError
    return statuses


def _parse_text(section: ConfigSection, key: str, pattern: re.Pattern[str], expected: str) -> str:
    text = section.get_string(key, expected) or ""
    if text and not pattern.fullmatch(text):
        section.report_error(key, f"expected {expected}, got {quote_value(text)}")
        return ""
    return text


def _parse_duration(section: ConfigSection, key: str, min_s: float, max_s: float, bounds: str) -> float | None:
    expected = f"a duration from {bounds}"
    if (text := section.get_string(key, expected)) is None:
        return None
    if (duration_s := parse_duration(text)) is not None and min_s <= duration_s <= max_s:
        return duration_s
    section.report_error(key, f"expected {expected}, got {quote_value(text)}")
    return None
