"""Finds valid cookie settings with which browsers lose sessions."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from rocinante.agents.affinity.browsers import parse_attributes
from rocinante.backends.settings import KEY_HEADER, ServiceConfig

_KNOWN_ATTRIBUTES: Final = frozenset(
    {"path", "domain", "max-age", "expires", "secure", "httponly", "samesite", "partitioned", "priority"}
)
_APPLICATION_COOKIES: Final = frozenset(
    {b"JSESSIONID", b"PHPSESSID", b"ASP.NET_SessionId", b"connect.sid", b"laravel_session", b"sessionid", b"session"}
)
_DOMAIN_PATTERN: Final = re.compile(r"\.?[-\w]+(\.[-\w]+)+|localhost")


def list_cookie_warnings(services: Mapping[str, ServiceConfig]) -> list[str]:
    """Returns one line for each problem, which starts with the key of its setting."""
    warnings = []
    for name, service in services.items():
        if service.is_issued:
            problems = *_check_prefix(service), *_check_other_users(service, services)
            warnings += [f"services.{name}.cookie: {problem}" for problem in problems]
        attributes = parse_attributes(service.cookie_attributes)
        problems = *_check_same_site(attributes), *_check_values(attributes, service.ttl_s)
        warnings += [f"services.{name}.cookieAttributes: {problem}" for problem in problems]
    return warnings


def list_login_warnings(services: Mapping[str, ServiceConfig]) -> list[str]:
    """Returns a line for each HTTP service that would not keep a browser's login. One with a header is for programs."""
    return [
        f"services.{name}: browsers will lose their logins, because "
        + (
            f"the agent cannot know which backend has set {service.cookie.decode()}; unless every request has it, "
            if service.cookie
            else "they send no session key; "
        )
        + "write `cookie: route` and `issued: true` (docs/session-keys.md)"
        for name, service in services.items()
        if not (service.protocol.is_layer4 or service.is_issued or service.is_learned)
        and (service.cookie or service.header == KEY_HEADER)
    ]


def _check_prefix(service: ServiceConfig) -> Iterator[str]:
    name = service.cookie.decode()
    if not (match := re.match(r"(?i)__(host-http|host|http|secure)-", name)):
        return
    rejects = f"browsers reject a cookie whose name starts with {match[0]}"
    if not service.cookie_attributes:
        yield f"{rejects} unless the site uses TLS; if it does, set cookieAttributes with Secure to confirm that"
        return
    attributes = parse_attributes(service.cookie_attributes)
    prefix = match[1].lower()
    if "secure" not in attributes:
        yield f"{rejects} unless it is Secure; add that to cookieAttributes"
    if "host" in prefix and (attributes.get("path") != "/" or attributes.get("domain")):
        yield f"{rejects} unless it has Path=/ and no Domain; change cookieAttributes"
    if "http" in prefix and "httponly" not in attributes:
        yield f"{rejects} unless it is HttpOnly; add that to cookieAttributes"


def _check_other_users(service: ServiceConfig, services: Mapping[str, ServiceConfig]) -> Iterator[str]:
    name = service.cookie.decode()
    if service.cookie in _APPLICATION_COOKIES:
        yield f"many applications set {name} themselves, which replaces the agent's cookie; choose another name"
    for other in services.values():
        if other is service or other.cookie != service.cookie:
            continue
        if not other.is_issued:
            yield (
                f"the application of {other.name} also sets {name}. On one host name, the two cookies replace each "
                "other, which logs users out; choose another name"
            )
        elif service.name > other.name and _get_scope(service) == _get_scope(other):
            yield (
                f"{other.name} also issues {name}. On one host name, a browser that sends its first requests to both "
                "services at once keeps only one cookie, and loses the other session; choose another name or Path"
            )


def _get_scope(service: ServiceConfig) -> tuple[str, str]:
    attributes = parse_attributes(service.cookie_attributes)
    return attributes.get("domain", "").removeprefix(".").lower(), attributes.get("path", "/")


def _check_same_site(attributes: Mapping[str, str]) -> Iterator[str]:
    same_site = attributes.get("samesite")
    if "partitioned" in attributes and "secure" not in attributes:
        yield "browsers reject Partitioned without Secure; add Secure, and use TLS"
    if same_site is None:
        return
    if same_site.lower() in ("lax", "strict"):
        requests = "a POST" if same_site.lower() == "lax" else "a link or a POST"
        yield (
            f"with SameSite={same_site}, {requests} from another site, as after a SAML login or a payment, can reach "
            "the wrong backend; use SameSite=None with Secure, or omit SameSite without TLS"
        )
    elif same_site.lower() != "none":
        yield f"browsers ignore SameSite={same_site}; use None, Lax or Strict"
    elif "secure" not in attributes:
        yield "browsers reject SameSite=None without Secure; add Secure, or omit SameSite without TLS"


def _check_values(attributes: Mapping[str, str], ttl_s: float) -> Iterator[str]:
    for name in sorted(attributes.keys() - _KNOWN_ATTRIBUTES):
        yield f"browsers ignore the unknown attribute {name!r}; check its spelling, and separate attributes with ';'"
    if attributes and not attributes.get("path", "").startswith("/"):
        yield "without a Path that starts with '/', browsers return the cookie only to one directory; add Path=/"
    if (domain := attributes.get("domain")) and not _DOMAIN_PATTERN.fullmatch(domain):
        yield f"browsers reject Domain={domain}; use a name such as example.com, or omit it"
    if "expires" in attributes:
        yield "browsers ignore Expires without a time, and a fixed date ends all sessions at once; use Max-Age"
    if (max_age := attributes.get("max-age")) is None:
        return
    if not re.fullmatch(r"-?\d+", max_age):
        yield f"browsers ignore Max-Age={max_age}; use a number of seconds"
    elif int(max_age) < ttl_s:
        yield f"with Max-Age={max_age}, browsers discard the cookie before the ttl ends, even in use; raise it"
