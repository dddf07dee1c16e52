"""Finds the settings of an nginx site that do not work with the generated configuration."""

import grp
import os
import pwd
import re
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, NamedTuple

from rocinante.agents.affinity.nginx_dump import Directive, parse_dump, read_dump, uses_agent
from rocinante.agents.affinity.proxy_config.digests import format_nginx_digest
from rocinante.agents.affinity.proxy_config.nginx_names import format_public_name
from rocinante.backends.settings import ServiceConfig

_TARGET: Final = re.compile(r"(?P<scheme>\w+)://(?P<dollar>\$?)\{?(?P<name>rocinante_\w+)\}?(?P<uri>.*)")
_CACHES_MANUAL: Final = "(docs/nginx.md#caches-and-static-files)"

_Problems = Iterator[tuple[Directive, str]]


class SiteFindings(NamedTuple):
    """Each line has the file, the line and the directive."""

    problems: list[str]
    """The settings that do not work, each with its fix."""
    warnings: list[str]
    """The settings whose fix depends on the application."""


def check_site(dump: IO[bytes], services: Collection[ServiceConfig]) -> SiteFindings:
    """Checks the output of `nginx -T`. Raises ConfigError if it cannot be parsed."""
    texts = read_dump(dump)
    directives = parse_dump(texts)
    agent_files = {name: text for name, text in texts.items() if uses_agent(text)}
    by_name = {format_public_name(service.name): service for service in services}
    generated = [item for item in directives if item.is_generated]
    is_handover = any(item.name == "add_header" and "$rocinante_marker" in item.args[1:2] for item in generated)
    own = [item for item in directives if not item.is_generated]
    problems = [*_check_everywhere(own), *_check_user(own, agent_files.values())]
    warnings: list[tuple[Directive, str]] = []
    passes = [item for item in own if item.name in ("proxy_pass", "grpc_pass")]
    targets = {item: target for item in passes if (target := _TARGET.fullmatch("".join(item.args)))}
    for item, target in targets.items():
        if (service := by_name.get(target["name"])) is None:
            problems.append((item, f"no service has this target: use one of {', '.join(by_name)}"))
        elif is_handover:
            problems += [*_check_uri(item, target, is_handover=True), *_check_handover(item)]
        elif item.name == "proxy_pass":
            problems += [*_check_uri(item, target), *_check_connection(item, target), *_check_headers(item)]
            if service.is_issued:
                problems += _check_cookies(item, service, is_variable=bool(target["dollar"]))
                warnings += _check_caches(item)
    upstreams = {"".join(item.args): item for item in own if item.name == "upstream"}
    bypasses = list(_find_bypasses([item for item in passes if item not in targets], upstreams, services))
    if is_handover:  # there the site's own upstream still works for static files
        problems += _compare_handover(generated, upstreams, by_name)
        warnings += bypasses
    else:
        problems += bypasses
    lines = [*_find_outdated(agent_files, by_name), *_format(problems)]
    if not targets and not all(service.protocol.is_layer4 for service in services):
        lines.append(f"--nginx: no proxy_pass has a target of Rocinante, such as http://${next(iter(by_name))}")
    return SiteFindings(lines, _format(warnings))


def _format(findings: Iterable[tuple[Directive, str]]) -> list[str]:
    return list(dict.fromkeys(f"{item.place}: {item.name}: {text}" for item, text in findings))


def _find_outdated(files: Mapping[str, str], by_name: Mapping[str, ServiceConfig]) -> Iterator[str]:
    for file, text in files.items():
        for name, service in by_name.items():
            if re.search(rf"\b{name}__", text) and format_nginx_digest(service).rstrip() not in text:
                yield f"{file}: its service {service.name} is outdated: run `rocinante proxy config nginx` again"


def _check_user(directives: Sequence[Directive], texts: Iterable[str]) -> _Problems:
    """Finds the directories of sockets on this host that nginx's workers cannot enter."""
    directories = sorted({Path(path) for text in texts for path in re.findall(r"\bunix:(/[-\w./@]*)/", text)})
    for item in (item for item in directives if item.name == "user" and item.args):
        for directory in directories:
            with suppress(KeyError, OSError):  # the dump may be from another host
                if not _may_enter(item.args[0], item.args[-1], directory):
                    group = directory.group()
                    fix = f"add {item.args[0]} to the group {group}, and restart nginx"
                    yield item, f"the workers cannot reach the sockets in {directory}: {fix}"


def _may_enter(user: str, group: str, directory: Path) -> bool:
    """Assumes that an ACL grants access. Raises KeyError and OSError."""
    status, user_id = directory.stat(), pwd.getpwnam(user).pw_uid
    is_member = status.st_gid in os.getgrouplist(user, grp.getgrnam(group).gr_gid)
    mask = stat.S_IXUSR if user_id == status.st_uid else stat.S_IXGRP if is_member else stat.S_IXOTH
    return user_id == 0 or bool(status.st_mode & mask) or "system.posix_acl_access" in os.listxattr(directory)


def _find_bypasses(
    passes: Sequence[Directive], upstreams: Mapping[str, Directive], services: Collection[ServiceConfig]
) -> _Problems:
    """Finds the locations that reach the backends of a service without its target."""
    for item in passes:
        scheme, _, rest = "".join(item.args).partition("://")
        host, slash, uri = rest.partition("/")
        servers = upstreams[host].children.get("server", ()) if host in upstreams else ()
        addresses = {_add_port(server.args[0]) for server in servers if server.args}
        for service in services:
            if scheme and not service.protocol.is_layer4 and addresses & _list_addresses(service):
                target = f"{'' if slash else '$'}{format_public_name(service.name)}{slash}{uri}"
                plain = "grpc" if item.name == "grpc_pass" else "http"
                yield item, f"{host} has backends of {service.name}, but ignores its sessions: write {plain}://{target}"
                break


def _compare_handover(
    generated: Sequence[Directive], upstreams: Mapping[str, Directive], by_name: Mapping[str, ServiceConfig]
) -> _Problems:
    for item in generated:
        if item.name != "map" or (service := by_name.get(item.args[-1][1:].removesuffix("__target"))) is None:
            continue
        for default in item.children.get("default", ()):
            if (name := "".join(default.args)) not in upstreams:
                yield default, f"the site has no upstream {name}: generate the file with its name in --upstream"
                continue
            for server in upstreams[name].children.get("server", ()):
                address = _add_port("".join(server.args[:1]))
                is_ip = re.fullmatch(r"[\d.]+:\d+|\[.*", address)
                if is_ip and "down" not in server.args and address not in _list_addresses(service):
                    yield (
                        server,
                        f"its users get no cookie: add {address} to {service.name}, and generate the file again",
                    )


def _list_addresses(service: ServiceConfig) -> set[str]:
    return {str(item.address) for item in service.backends}


def _add_port(address: str) -> str:
    return address if re.search(r":\d+$", address) else f"{address}:80"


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


def _check_uri(item: Directive, target: re.Match[str], *, is_handover: bool = False) -> _Problems:
    if not (target["dollar"] and target["uri"]) or "$" in target["uri"]:
        return
    fix = "omit the $"
    if is_handover:  # its file has no target without the $
        location = item.parent.args if item.parent else ()
        rest = "" if "=" in location else "$1"
        pattern = f"(?s)^{re.escape(''.join(location[-1:]))}(.*)"
        fix = f'remove the URI, and end the location with `rewrite "{pattern}" "{target["uri"]}{rest}" break;`'
    yield item, f"after a variable, this URI replaces that of every request: {fix}"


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
        # A block with a header of its own would inherit none of the others.
        yield (
            headers[0] if headers else item,
            "the backend gets an upstream's name as its Host: add `proxy_set_header Host $http_host;` here",
        )
    for header in hosts[1:]:
        yield header, f"the router rejects a repeated Host: remove this one, or that in {hosts[0].place}"
    for header in headers:
        if re.search(r"\$\{?ssl_client_(raw_)?cert\b", "".join(header.args)):
            yield header, "the router rejects a header of several lines: use $ssl_client_escaped_cert"


def _check_cookies(item: Directive, service: ServiceConfig, *, is_variable: bool) -> _Problems:
    if is_variable and not _find_cookie_removals(item):  # without the $, such a location would replace the cookie
        for cache in _find_enabled(item, "proxy_cache") + _find_enabled(item, "expires"):
            yield item, f"leases do not work with the {cache.name} in {cache.place}: omit the $"
    if _hides_cookies(item):
        return
    for header in () if is_variable else _find_cookie_removals(item):
        yield header, f"the response replaces the user's route cookie: add the $, or remove this line {_CACHES_MANUAL}"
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


def _check_caches(item: Directive) -> _Problems:
    """Hiding Set-Cookie would solve this, but prevents every login unless the location has only static files."""
    if _hides_cookies(item):
        return
    for ignored in item.find_effective("proxy_ignore_headers") if _find_enabled(item, "proxy_cache") else ():
        if "set-cookie" in map(str.lower, ignored.args):
            yield ignored, f"the cache can give one route cookie to many users {_CACHES_MANUAL}"


def _hides_cookies(item: Directive) -> bool:
    return bool(_select(item.find_effective("proxy_hide_header"), "set-cookie"))


def _find_cookie_removals(item: Directive) -> list[Directive]:
    return [header for header in _select(item.find_effective("proxy_set_header"), "cookie") if not any(header.args[1:])]


def _find_enabled(item: Directive, name: str) -> list[Directive]:
    return [other for other in item.find_effective(name) if not {"off", "-1", "epoch"}.intersection(other.args)]


def _select(directives: Sequence[Directive], header: str) -> list[Directive]:
    return [item for item in directives if item.args and item.args[0].lower() == header]
