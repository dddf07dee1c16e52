"""Finds the cookie settings with which browsers lose sessions.

The commands refuse them. The agent only logs them, because it would lose every session by refusing to start."""

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from rocinante.agents.affinity.browsers import parse_attributes
from rocinante.backends.settings import ServiceConfig

_KNOWN_ATTRIBUTES: Final = frozenset(
    {"path", "domain", "max-age", "expires", "secure", "httponly", "samesite", "partitioned", "priority"}
)
_APPLICATION_COOKIES: Final = frozenset(
    {b"JSESSIONID", b"PHPSESSID", b"ASP.NET_SessionId", b"connect.sid", b"laravel_session", b"sessionid", b"session"}
)
_PREFIX_PATTERN: Final = re.compile(r"(?i)__(host-http|host|http|secure)-")
_DOMAIN_PATTERN: Final = re.compile(r"\.?[-\w]+(\.[-\w]+)+|localhost")


class CookieFindings(NamedTuple):
    """Each line starts with the key of its setting."""

    errors: list[str]
    warnings: list[str]
    """The settings that browsers ignore, or that lose sessions only at some sites."""


def check_cookies(services: Mapping[str, ServiceConfig]) -> CookieFindings:
    findings = CookieFindings([], [])
    for name, service in services.items():
        attributes = parse_attributes(service.cookie_attributes)
        for lines, key, problems in (
            (findings.errors, "cookie", _check_name(service)),
            (findings.errors, "cookieAttributes", _check_attributes(attributes, service.ttl_s)),
            (findings.warnings, "cookie", _list_name_risks(service, services) if service.is_issued else ()),
            (findings.warnings, "cookieAttributes", _list_attribute_risks(attributes)),
        ):
            lines.extend(f"services.{name}.{key}: {problem}" for problem in problems)
    return findings


def _check_name(service: ServiceConfig) -> Iterator[str]:
    name = service.cookie.decode()
    if service.lacks_kind:
        yield (
            f"add `learned: true` if the application sets {name}, `issued: true` if the agent should, or "
            "`learned: false` if every request has it, including the first (docs/session-keys.md)"
        )
    if service.is_issued and service.cookie in _APPLICATION_COOKIES:
        yield f"many applications set {name} themselves, which replaces the agent's cookie; choose another name"
    if not (service.is_issued and service.cookie_attributes and (match := _PREFIX_PATTERN.match(name))):
        return
    rejects = f"browsers reject a cookie whose name starts with {match[0]}"
    attributes = parse_attributes(service.cookie_attributes)
    prefix = match[1].lower()
    if "secure" not in attributes:
        yield f"{rejects} unless it is Secure; add that to cookieAttributes"
    if "host" in prefix and (attributes.get("path") != "/" or attributes.get("domain")):
        yield f"{rejects} unless it has Path=/ and no Domain; change cookieAttributes"
    if "http" in prefix and "httponly" not in attributes:
        yield f"{rejects} unless it is HttpOnly; add that to cookieAttributes"


def _list_name_risks(service: ServiceConfig, services: Mapping[str, ServiceConfig]) -> Iterator[str]:
    name = service.cookie.decode()
    if not service.cookie_attributes and (match := _PREFIX_PATTERN.match(name)):
        yield (
            f"browsers reject a cookie whose name starts with {match[0]} unless the site uses TLS; if it does, set "
            "cookieAttributes with Secure to confirm that"
        )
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


def _check_attributes(attributes: Mapping[str, str], ttl_s: float) -> Iterator[str]:
    if "secure" not in attributes:
        if "partitioned" in attributes:
            yield "browsers reject Partitioned without Secure; add Secure, and use TLS"
        if attributes.get("samesite", "").lower() == "none":
            yield "browsers reject SameSite=None without Secure; add Secure, or omit SameSite without TLS"
    if attributes and not attributes.get("path", "").startswith("/"):
        yield "without a Path that starts with '/', browsers return the cookie only to one directory; add Path=/"
    if (domain := attributes.get("domain")) and not _DOMAIN_PATTERN.fullmatch(domain):
        yield f"browsers reject Domain={domain}; use a name such as example.com, or omit it"
    if re.fullmatch(r"-?\d+", max_age := attributes.get("max-age", "")) and int(max_age) < ttl_s:
        yield f"with Max-Age={max_age}, browsers discard the cookie before the ttl ends, even in use; raise it"


def _list_attribute_risks(attributes: Mapping[str, str]) -> Iterator[str]:
    same_site = attributes.get("samesite", "None")
    if same_site.lower() in ("lax", "strict"):
        requests = "a POST" if same_site.lower() == "lax" else "a link or a POST"
        yield (
            f"with SameSite={same_site}, {requests} from another site, as after a SAML login or a payment, can reach "
            "the wrong backend; use SameSite=None with Secure, or omit SameSite without TLS"
        )
    elif same_site.lower() != "none":
        yield f"browsers ignore SameSite={same_site}; use None, Lax or Strict"
    for name in sorted(attributes.keys() - _KNOWN_ATTRIBUTES):
        yield f"browsers ignore the unknown attribute {name!r}; check its spelling, and separate attributes with ';'"
    if "expires" in attributes:
        yield "browsers ignore Expires without a time, and a fixed date ends all sessions at once; use Max-Age"
    if not re.fullmatch(r"-?\d+", max_age := attributes.get("max-age", "0")):
        yield f"browsers ignore Max-Age={max_age}; use a number of seconds"
