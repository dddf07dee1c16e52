"""Finds the settings of an nginx site that do not work with the generated configuration."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import IO, Final

from rocinante.agents.affinity.nginx_dump import Directive, parse_dump
from rocinante.agents.affinity.proxy_config.nginx_names import format_public_name
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import ConfigError

_TARGET: Final = re.compile(r"(?P<scheme>\w+)://(?P<dollar>\$?)\{?(?P<name>rocinante_\w+)\}?(?P<uri>.*)")
_HIDE_COOKIE: Final = "add `proxy_hide_header Set-Cookie;`"

_Problems = Iterator[tuple[Directive, str]]


def check_site(dump: IO[bytes], services: Collection[ServiceConfig]) -> None:
    """Raises a ConfigError with the file, the line and the fix of each problem in the output of `nginx -T`."""
    directives = parse_dump(dump)
    by_name = {format_public_name(service.name): service for service in services}
    is_handover = any(
        item.is_generated and "$rocinante_marker" in item.args[1:2] for item in directives if item.name == "add_header"
    )
    own = [item for item in directives if not item.is_generated]
    problems = list(_check_everywhere(own))
    for item in own:
        if item.name in ("proxy_pass", "grpc_pass") and (target := _TARGET.fullmatch("".join(item.args))):
            if (service := by_name.get(target["name"])) is None:
                problems.append((item, f"no service has this target: use one of {', '.join(by_name)}"))
            elif is_handover:
                problems += [*_check_uri(item, target), *_check_handover(item)]
            elif item.name == "proxy_pass":
                problems += [*_check_uri(item, target), *_check_connection(item, target), *_check_headers(item)]
                problems += _check_cookies(item, service, is_variable=bool(target["dollar"]))
    if problems:
        raise ConfigError(list(dict.fromkeys(f"{item.place}: {item.name}: {text}" for item, text in problems)))


def _check_everywhere(directives: Sequence[Directive]) -> _Problems:
    has_included_sites = False
    for item in directives:
        is_in_http = item.parent is not None and item.parent.name == "http"
        has_included_sites |= is_in_http and item.name == "include" and "*" in "".join(item.args)
        if item.name == "try_files" and any(arg.startswith("@rocinante_") or arg == "@limit" for arg in item.args):
            yield item, "this can expose files, and lets clients forge headers: use `proxy_pass` (docs/nginx.md)"
        elif is_in_http and item.name.startswith("map_hash_") and has_included_sites:
            yield item, "nginx rejects it after the generated file: move it to the top of the http block"
        elif is_in_http and re.match("(access|rewrite|header_filter|body_filter)_by_lua", item.name):
            yield item, "it would also run in the router: move it to the server block"


def _check_uri(item: Directive, target: re.Match[str]) -> _Problems:
    if target["dollar"] and target["uri"] and "$" not in target["uri"]:
        yield item, "after a variable, this URI replaces that of every request: omit the $, or use `rewrite`"


def _check_handover(item: Directive) -> _Problems:
    if not any("$rocinante_marker" in header.args for header in item.find_effective("add_header")):
        for header in item.find_effective("add_header")[:1]:
            yield header, "it hides the handover's header: add `add_header Set-Cookie $rocinante_marker always;`"


def _check_connection(item: Directive, target: re.Match[str]) -> _Problems:
    if target["scheme"] != "http":
        yield item, "the router speaks plain HTTP: write http://, and set `protocol` in the services file"
    for bind in _find_enabled(item, "proxy_bind"):
        if bind.parent and bind.parent.name != "http":
            yield bind, "it does not apply to the router's connections: move it to the http block"
    for stale in item.find_effective("proxy_cache_use_stale"):
        if target["dollar"] and "error" in stale.args and "invalid_header" not in stale.args:
            yield stale, "it does not cover a failed backend: add invalid_header"
    formats = {entry.args[0]: entry for entry in item.find_effective("log_format") if entry.args}
    for name in (name for log in item.find_effective("access_log") for name in log.args[1:2] if name in formats):
        if re.search(r"\$\{?upstream_addr", text := "".join(formats[name].args)) and "rocinante_upstream" not in text:
            yield formats[name], "$upstream_addr is the router: use $rocinante_upstream_addr for the backend"


def _check_headers(item: Directive) -> _Problems:
    headers = item.find_effective("proxy_set_header")
    if not (hosts := _select(headers, "host")):
        yield item, "the backend gets an upstream's name as its Host: add `proxy_set_header Host $http_host;`"
    for header in hosts[1:]:
        yield header, f"the router rejects a repeated Host: remove this one, or that in {hosts[0].place}"
    for header in headers:
        if re.search(r"\$\{?ssl_client_(raw_)?cert\b", "".join(header.args)):
            yield header, "the router rejects a header of several lines: use $ssl_client_escaped_cert"


def _check_cookies(item: Directive, service: ServiceConfig, *, is_variable: bool) -> _Problems:
    if not service.is_issued:
        return
    for cache in _find_enabled(item, "proxy_cache") + _find_enabled(item, "expires") if is_variable else ():
        yield item, f"leases do not work with the {cache.name} in {cache.place}: omit the $"
    if _select(item.find_effective("proxy_hide_header"), "set-cookie"):
        return
    for ignored in item.find_effective("proxy_ignore_headers") if _find_enabled(item, "proxy_cache") else ():
        if "set-cookie" in map(str.lower, ignored.args):
            yield ignored, f"the cache can give one route cookie to many users: {_HIDE_COOKIE}"
    for expires in _find_enabled(item, "expires"):
        yield expires, f"a shared cache in front of nginx can store the route cookie: {_HIDE_COOKIE}"
    for header in _select(item.find_effective("proxy_set_header"), "cookie"):
        if not (is_variable or any(header.args[1:])):
            yield header, f"the response can replace the user's route cookie: {_HIDE_COOKIE}"
    flags = item.find_effective("proxy_cookie_flags")
    exemption = f"~^{re.escape(service.cookie.decode())}"
    for rule in flags:
        if exemption in rule.args:
            break
        if "".join(rule.args).startswith("~") and "samesite=strict" in map(str.lower, rule.args):
            yield (
                rule,
                f"links from other sites lose the route cookie: add `proxy_cookie_flags {exemption} httponly;` above",
            )


def _find_enabled(item: Directive, name: str) -> list[Directive]:
    return [other for other in item.find_effective(name) if not {"off", "-1", "epoch"}.intersection(other.args)]


def _select(directives: Sequence[Directive], header: str) -> list[Directive]:
    return [item for item in directives if item.args and item.args[0].lower() == header]
