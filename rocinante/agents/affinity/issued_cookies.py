"""Decides which of a request's cookies hold an issued key, and which cookie its response sets.

A response sets at most one cookie, and never replaces one that may still be in use. The service `web` with the cookie
`route` therefore uses up to three names:

| Name              | Set if                                                                                       |
| ----------------- | -------------------------------------------------------------------------------------------- |
| `route`           | no other row applies                                                                         |
| `route-web`       | `route` belongs to another service                                                           |
| `route-web~spare` | the browser may have withheld the other two, or will withhold them from a cross-site request |

The *spare* is a key, a dot and the time. It goes with as many requests as a browser allows, and counts only in those
that lack the other two. For example, a POST from another site has no cookie, so its response sets a spare with a new
key. If the next request has `route` after all, the spare becomes a copy of that. Otherwise `route` gets its key."""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.browsers import (
    choose_attributes,
    may_withhold_cookie,
    widen_attributes,
    withholds_old_cookies,
)
from rocinante.agents.affinity.cookies import (
    RouteCookie,
    get_session_part,
    is_marker,
    is_of_other_service,
    needs_recent_copy,
)
from rocinante.agents.services.constants import SERVICES_MAX
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend
from rocinante.net.http1 import HttpRequest

_SPARE_SUFFIX: Final = b"~spare"


class HeldCookies(NamedTuple):
    """The issued cookies in a request."""

    suffixes: Mapping[bytes, bytes]
    """The keys that may be this service's, in order of preference, each with the suffix of its cookie's name."""
    is_name_taken: bool
    """Whether another service uses the configured name."""
    spare_key: bytes
    spare_set_s: int

    def is_current(self, key: bytes, now_s: float) -> bool:
        """Returns whether a key is under its regular name, and the spare needs no update."""
        if self.spare_key and (self.spare_key != key or self.suffixes[key].endswith(_SPARE_SUFFIX)):
            return False
        if not needs_recent_copy(key):
            return True
        return now_s < (self.spare_set_s or RouteCookie.unpack(key).issued_s) + constants.SPARE_RENEWAL_S


def read_held_cookies(config: ServiceConfig, header: bytes) -> HeldCookies:
    """Parses a Cookie header."""
    suffixes: dict[bytes, bytes] = {}
    is_name_taken = False
    spare_key, spare_set_s = b"", 0
    found = _compile_pattern(config.name, config.cookie).findall(b";" + header)
    if len(found) > 1:
        found = sorted(found, key=lambda groups: len(groups[0]))[: constants.COOKIE_VALUES_MAX]
    for suffix, key, set_s in found:
        if is_of_other_service(key, config.name):
            is_name_taken = True
            continue
        suffixes.setdefault(key, suffix)
        if suffix.endswith(_SPARE_SUFFIX):
            spare_key, spare_set_s = key, int(set_s or 0)
    if len(suffixes) > 1:
        suffixes = {
            key: suffix for key, suffix in suffixes.items() if is_marker(key) or not _is_superseded(key, suffixes)
        }
    return HeldCookies(suffixes, is_name_taken, spare_key, spare_set_s)


def list_cookie_names(config: ServiceConfig) -> list[str]:
    """Returns the names in their order of preference. The last one is the spare's."""
    suffix = _get_service_suffix(config.name)
    return [(config.cookie + end).decode() for end in (b"", suffix, suffix + _SPARE_SUFFIX)]


def create_key(config: ServiceConfig, request: HttpRequest, backend: Backend) -> bytes:
    return RouteCookie.issue(config.name, backend, needs_copy=withholds_old_cookies(config, request)).encode().encode()


def format_new_key(config: ServiceConfig, request: HttpRequest, held: HeldCookies, key: bytes, now_s: float) -> str:
    """Returns the Set-Cookie value for a client without a usable cookie under a regular name."""
    if may_withhold_cookie(config, request):
        return _format_spare(config, request, key, now_s)
    return _format(config, request, _get_service_suffix(config.name) if held.is_name_taken else b"", key)


def format_update(
    config: ServiceConfig, request: HttpRequest, held: HeldCookies, key: bytes, new_key: bytes, now_s: float
) -> str:
    """Returns the Set-Cookie value for a session that has `key` and continues with `new_key`, or ""."""
    if new_key == key and held.is_current(key, now_s):
        return ""
    if (suffix := held.suffixes[key]).endswith(_SPARE_SUFFIX):
        is_recent = new_key == key and now_s < held.spare_set_s + constants.SPARE_RENEWAL_S
        if is_recent and may_withhold_cookie(config, request):
            return ""
        return format_new_key(config, request, held, new_key, now_s)
    return _format_spare(config, request, key, now_s) if new_key == key else _format(config, request, suffix, new_key)


def _is_superseded(key: bytes, keys: Mapping[bytes, bytes]) -> bool:
    """A reissued cookie does not replace one that was set with another Path or Domain."""
    versions = [other for other in keys if get_session_part(other) == get_session_part(key)]
    return key != max(versions, key=lambda other: RouteCookie.unpack(other).issued_s)


def _format(config: ServiceConfig, request: HttpRequest, suffix: bytes, key: bytes) -> str:
    return f"{(config.cookie + suffix).decode()}={key.decode()}; {choose_attributes(config, request)}"


def _format_spare(config: ServiceConfig, request: HttpRequest, key: bytes, now_s: float) -> str:
    """The time also makes each value different. Otherwise Chromium would keep the age of the previous one."""
    name = config.cookie + _get_service_suffix(config.name) + _SPARE_SUFFIX
    return f"{name.decode()}={key.decode()}.{int(now_s)}; {widen_attributes(choose_attributes(config, request))}"


def _get_service_suffix(service: str) -> bytes:
    return b"-" + service.encode()


@lru_cache(maxsize=2 * SERVICES_MAX)
def _compile_pattern(service: str, name: bytes) -> re.Pattern[bytes]:
    """Returns a pattern whose groups are the suffix of a cookie's name, its key, and a spare's time."""
    parts = re.escape(name), re.escape(_get_service_suffix(service)), _SPARE_SUFFIX
    return re.compile(rb";\s*+%b(%b(?:%b)?)?\s*+=\s*+([-\w]{60})(?:\.(\d{1,10}))?\s*+(?![^;])" % parts)
