"""Generates the nginx configuration with a named location per service, which a site enters through `try_files`.

It has one part for the `http` block, and one for a site's `server` block. New sites use `nginx_router` instead, because
nginx does not apply the settings of the site's location here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.nginx_blocks import render_nginx_template
from rocinante.agents.affinity.proxy_config.nginx_names import derive_listener, require_distinct
from rocinante.agents.affinity.proxy_config.nginx_relay import format_lua, format_relay_upstream, list_relay_settings
from rocinante.agents.affinity.proxy_config.options import ProxyOptions, format_local_address
from rocinante.backends.settings import Protocol, ServiceConfig
from rocinante.errors import InvalidArgument


class _Relay(NamedTuple):
    listener: str
    numbered_listener: str
    settings: Mapping[str, object]


def render_http_part(services: Sequence[ServiceConfig], options: ProxyOptions, relay: LocalAddress) -> str:
    """Returns the upstreams, maps and relays. Raises InvalidArgument."""
    _check_services(services, relay)
    relays = {
        service.name: _Relay(
            derive_listener(service.name, "relay", relay),
            _number_listener(relay, number),
            list_relay_settings(service, options)
            | {"redirect_without_agent": format_location_without_agent(service, options)},
        )
        for number, service in enumerate(service for service in services if service.is_learned)
    }
    functions = format_fallback_name, format_lua, format_relay_upstream
    return render_nginx_template("try_files_http.conf.j2", functions, services=services, options=options, relays=relays)


def _number_listener(first: LocalAddress, number: int) -> str:
    """Returns the address at which a server part from 0.7.0 expects the relay of a learned service."""
    address = Path(f"{first}.{number}") if isinstance(first, Path) else (first[0], first[1] + number)
    return format_local_address(address, "unix:")


def render_server_part(services: Sequence[ServiceConfig], options: ProxyOptions, relay: LocalAddress) -> str:
    """Returns the locations. Raises InvalidArgument."""
    _check_services(services, relay)
    functions = format_fallback_name, format_location_without_agent, format_relay_upstream
    return render_nginx_template("try_files_server.conf.j2", functions, services=services, options=options)


def _check_services(services: Sequence[ServiceConfig], relay: LocalAddress) -> None:
    for service in services:
        if service.protocol is not Protocol.HTTP:
            problem = (
                f"is {service.protocol}, but --part http and --part server support only http; use --part upstreams"
            )
            raise InvalidArgument(f"services.{service.name}.protocol", problem)
    learned = (service.name for service in services if service.is_learned)
    require_distinct(learned, lambda name: [derive_listener(name, "relay", relay)])


def format_fallback_name(service: ServiceConfig) -> str:
    """Returns a name that is unique although nginx ignores its case."""
    return f"rocinante_{service.name}_{sha256(service.name.encode()).hexdigest()[:4]}"


def format_location_without_agent(service: ServiceConfig, options: ProxyOptions) -> str:
    return f"@rocinante_{service.name}:fallback" if options.falls_back(service) else "@rocinante:503"
