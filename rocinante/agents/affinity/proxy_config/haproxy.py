"""Generates HAProxy's backends, and the lines of its handover, from `templates/haproxy`."""

import math
import re
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from hashlib import sha256
from itertools import groupby
from typing import Final, NamedTuple

from rocinante.agents.affinity.proxy_config.rendering import render_template
from rocinante.agents.control_client import default_socket_path
from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.server_states import compute_backend_id, format_server_name, get_state_path
from rocinante.backends.settings import BackendConfig, BackendName, HealthCheckConfig, ServiceConfig
from rocinante.flows import Backend

_TIME_MS_MAX: Final = (1 << 31) - 1
_WEIGHT_MAX: Final = 256
_SERVICE_CHARACTERS_MAX: Final = 54
"""The agent accepts table names of up to 64 characters."""
_CHECK_INTERVAL_S_MIN: Final = 2.0
_FALL_MIN: Final = 3
"""HAProxy's defaults. Its own check moves sessions without a verdict, so it must not be quicker than that."""
_WAITING_RETRIES: Final = 8
"""The retries, a second apart, with which a refused request waits until its server is down, even without the agent."""


class Server(NamedTuple):
    name: str
    address: str
    tag: str
    weight: int
    is_remote: bool


def explain_unsupported(service: ServiceConfig) -> str:
    """Returns why a service can have no generated backend, or ""."""
    if service.protocol.is_layer4:
        return "for which HAProxy has no cookie; docs/haproxy.md has an example for TCP"
    if not service.cookie:
        return "with its key in a header, but HAProxy routes by a cookie"
    if not service.is_issued:
        return (
            "with a cookie that the application sets, but HAProxy routes only by its own: "
            "use `cookie: route` and `issued: true`, which logs nobody out"
        )
    if not re.fullmatch(rb"[-\w.]+", service.cookie):
        return "with a cookie name that HAProxy does not support; use letters, digits and -_."
    if len(service.name) > _SERVICE_CHARACTERS_MAX:
        return f"with a name of more than {_SERVICE_CHARACTERS_MAX} characters, which is too long for HAProxy's agent"
    if names := [item.address for item in service.backends if isinstance(item.address, BackendName)]:
        return f"with the backend {names[0]}, but HAProxy's agent requires IP addresses"
    return ""


def render_backends(services: Sequence[ServiceConfig], remote: Mapping[str, Iterable[Backend]] = frozendict()) -> str:
    """`remote` has the backends that other datacenters list for each service."""

    def list_servers(service: ServiceConfig) -> list[Server]:
        own = {item.address: item for item in service.backends}
        guests = sorted(item for item in set(remote.get(service.name, ())) - own.keys() if service.allows_guest(item))
        return [
            *(_describe_server(service, item, compute_weight(service, item)) for item in service.backends),
            *(_describe_server(service, BackendConfig(item), int(service.has_failover), True) for item in guests),
        ]

    functions = (
        *(format_backend_name, format_cookie_name, format_state_path, format_time, list_servers, count_retries),
        compute_backend_id,
        *(format_check_connection, format_check_host, format_statuses, format_own_check, quote_word),
    )
    return render_template("haproxy/backends.cfg.j2", functions, services=services, constants=constants)


def _describe_server(service: ServiceConfig, backend: BackendConfig, weight: int, is_remote: bool = False) -> Server:
    address = str(backend.address)
    return Server(format_server_name(address), address, format_tag(service, backend), weight, is_remote)


def render_handover(services: Sequence[ServiceConfig]) -> str:
    functions = format_backend_name, format_cookie_name, format_tag
    return render_template("haproxy/handover.cfg.j2", functions, services=services)


def format_backend_name(service: ServiceConfig) -> str:
    return constants.GENERATED_PREFIX + service.name


def format_cookie_name(service: ServiceConfig) -> str:
    """Includes the service, so that two services of one site do not overwrite each other's cookie."""
    name = service.cookie.decode().removesuffix(f"_{service.name}")
    return f"{name}-{service.name}"


def format_tag(service: ServiceConfig, backend: BackendConfig) -> str:
    """Returns the part of the cookie that names a backend. A change of this formula would log all users out."""
    return sha256(f"{service.name} {backend.address}".encode()).hexdigest()[:16]


def format_state_path(service: ServiceConfig) -> str:
    return str(get_state_path(default_socket_path("haproxy").parent, service.name))


def format_time(seconds: float) -> str:
    time_ms = min(math.ceil(seconds * 1000), _TIME_MS_MAX)
    return f"{time_ms}ms" if time_ms % 1000 else f"{time_ms // 1000}s"


def compute_weight(service: ServiceConfig, backend: BackendConfig) -> int:
    scale = min(_WEIGHT_MAX / max(1, *(item.weight for item in service.backends)), 1)
    is_draining = backend.is_draining and not all(item.is_draining for item in service.backends)
    return 0 if is_draining else min(math.ceil(backend.weight * scale), _WEIGHT_MAX)


def count_retries(service: ServiceConfig) -> int:
    return _WAITING_RETRIES + len(service.backends)


def format_own_check(service: ServiceConfig) -> str:
    """Returns the settings of the check that decides while the agent does not run."""
    assert service.check is not None
    interval_s = max(service.check.interval_s, _CHECK_INTERVAL_S_MIN)
    fall = max(service.check.fall, _FALL_MIN, math.ceil(service.move_after_s / interval_s) + 1)
    return f"inter {format_time(interval_s)} fall {fall} rise {service.check.rise}"


def format_check_connection(check: HealthCheckConfig) -> str:
    text = f" port {check.port}" if check.port else ""
    uses_http2 = check.protocol.uses_http2 and bool(check.path)
    if check.protocol.uses_tls:
        return f"{text} ssl sni {check.tls.server_name}" + " alpn h2" * uses_http2
    return text + " proto h2" * uses_http2


def format_check_host(check: HealthCheckConfig, backends: Sequence[BackendConfig]) -> str:
    """HAProxy cannot add the brackets for only some backends, so one IPv6 address stands for all."""
    ipv6 = (str(item.address) for item in backends if ":" in item.address.host)
    return check.host or check.tls.server_name or next(ipv6, "%[bc_dst]:%[bc_dst_port]")


def format_statuses(statuses: Collection[int]) -> str:
    """Returns ranges, such as 200-204,301-301."""
    runs = groupby(enumerate(sorted(statuses)), lambda item: item[1] - item[0])
    ranges = ([status for _, status in run] for _, run in runs)
    return ",".join(f"{items[0]}-{items[-1]}" for items in ranges)


def quote_word(text: str) -> str:
    """HAProxy's quotes work like those of a shell."""
    return shlex.quote(text)
