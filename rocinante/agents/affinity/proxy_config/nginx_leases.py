"""Generates the part of an nginx configuration with which a site skips the router while a client has a lease.

The router adds the agent's lease (`leases.py`) to a response, as a cookie. The site verifies it with `secure_link`, and
its variable then names an upstream of the backend. These maps run within the site's own request, so they must leave no
trace there:

- A regular expression that matches replaces the site's `$1` to `$9`. A request that has any uses no lease, and each
  expression here begins with nine empty groups.
- nginx evaluates `$secure_link` once per request. After an internal redirect, a valid lease would thus pass for a valid
  link of the site. The lease is therefore verified in a nested evaluation, and the outer one, which nginx keeps, fails.
- A site can replace `secure_link` or `secure_link_md5`. Each of ours sets a capture without which no lease counts."""

from __future__ import annotations

import hmac
import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.nginx_blocks import POOL_SETTINGS
from rocinante.agents.affinity.proxy_config.nginx_names import format_public_name
from rocinante.agents.affinity.proxy_config.options import SHARED_CACHE_HEADERS, ConfigTemplate
from rocinante.agents.services import constants
from rocinante.agents.services.leases import BACKEND_TAG_DIGITS, KEY_DIGITS, SERVICE_TAG_DIGITS, compute_tag
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend

LEASE_LOOKUP: Final = "    auth_request_set $rocinante__grant $upstream_http_x_affinity_lease;\n"
_SECRET_FILE: Final = "rocinante/lease-secret"
_SECRET_BYTES: Final = 32
_EMPTY_GROUPS: Final = f"(?(DEFINE){'()' * 9})"
"""They take the numbers 1 to 9, and cost no time, because they are only defined."""
_LEASE_PATTERN: Final = (
    rf"^{_EMPTY_GROUPS}(?<rocinante__terms>(?<rocinante__service>\w{{{SERVICE_TAG_DIGITS}}})"
    rf"\.(?<rocinante__tag>\w{{{BACKEND_TAG_DIGITS}}})\.(?<rocinante__end>\d{{10}}))\.(?<rocinante__md5>[-\w]{{22}})$"
)

_SHARED: Final = ConfigTemplate("""
# A lease is a cookie with which a client skips the router for up to %lease_s s. This file contains the key that
# signs it, so do not publish the file. Use --no-leases if nginx lacks secure_link, or if your http block has it.
secure_link $rocinante__link;
secure_link_md5 "$rocinante__terms $rocinante__route $rocinante__key";
map $cookie_rocinante_lease $rocinante__parsed {
    "~%lease_pattern" $rocinante__nested;
}
map $rocinante__service $rocinante__route {
%route_cookies}
map $rocinante__tag $rocinante__key {
    "~^%empty_groups(?<rocinante__signed>.+)" %key$hostname;
    default %key;
}
# The lease is verified in a nested evaluation, so that $secure_link stays empty for the site.
map $rocinante__end $rocinante__link { volatile; "" $rocinante__parsed; default $rocinante__md5,$rocinante__end; }
map $rocinante__leased $rocinante__nested { default ""; }
map $secure_link $rocinante__leased { 1 $rocinante__signed; }

# A router passes on a lease only for a backend in this file, and only with a response that is not meant for caches.
map "" $rocinante__lookup { default ""; }
map "" $rocinante__grant { default ""; }
map $rocinante__grant $rocinante__lease {
    hostnames;
%grants}
map "$status|%cache_headers|%freshness_headers|$sent_http_cache_control" $rocinante__granted {
    "~^...\\|[^|]"                              "";
    "~*(public|s-maxage)[^|]*$"                "";
    "~*(private|no-store)(?!=)[^|]*$"          $rocinante__set_lease;
    "~^304"                                    "";    # caches would copy `private` into the stored response
    "~*(no-cache(?!=)|max-age=0+\\b)[^|]*$"     $rocinante__set_lease;
    "~^...\\|\\|\\|$"                             $rocinante__set_lease;
}
map $rocinante__scheme $rocinante__set_lease {
    https   "rocinante_lease=$rocinante__grant; Path=/; Max-Age=%lease_s; HttpOnly; SameSite=None; Secure";
    default "rocinante_lease=$rocinante__grant; Path=/; Max-Age=%lease_s; HttpOnly";
}
""")

_TARGET: Final = ConfigTemplate("""\
# Only a plain GET or HEAD uses a lease, since nginx may repeat it, and nothing delays it after the verification.
map $request_method:$http_upgrade$content_length$http_transfer_encoding$1$2$3$4$5$6$7$8$9 $%name {
    GET:    $%{name}__read;
    HEAD:   $%{name}__read;
    default %name$rocinante__tls;
}
map $cookie_rocinante_lease $%{name}__read { "" $%{name}__reader; default $%{name}__leased; }
map $secure_link:$rocinante__leased $%{name}__leased {
    default $%{name}__reader;
%entries}
%upstreams
# If the site sets no Host header, nginx sends the upstream's name. That must not vary, so the request gets no lease.
map $http_host $%{name}__key { %{name}__read ""; %{name}__read__tls ""; default %key$hostname; }
""")


def derive_lease_key(agent: LocalAddress, secret_file: Path | None = None) -> str:
    """Returns a key that is stable for one agent, from a secret that only this user can read. Creates that if it is
    missing. If it cannot be stored, the key is random."""
    with suppress(OSError, RuntimeError):
        path = secret_file or Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", _SECRET_FILE)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(path, "a+b", opener=partial(os.open, mode=0o600)) as file:
            if not file.tell():
                file.write(secrets.token_bytes(_SECRET_BYTES))
            file.seek(0)
            if len(secret := file.read(_SECRET_BYTES)) == _SECRET_BYTES:
                return hmac.digest(secret, str(agent).encode(), "sha256").hex()[:KEY_DIGITS]
    return secrets.token_hex(KEY_DIGITS // 2)


def render_lease_maps(services: Sequence[ServiceConfig], key: str) -> str:
    """Returns what the services with leases share. nginx has one `secure_link`, so a client has one lease per site."""
    route_cookies = grants = cookie_maps = ""
    for service in services:
        service_tag = compute_tag(key.encode(), service.name)
        variable, cookie_map = _find_route_cookie(service)
        route_cookies += f"    {service_tag} {variable};\n"
        cookie_maps += cookie_map
        grants += "".join(f"    {service_tag}.{tag}.* $rocinante__granted;\n" for tag in _tag_backends(service, key))
    text = _SHARED.substitute(
        lease_s=constants.LEASE_S_MAX,
        lease_pattern=_LEASE_PATTERN,
        empty_groups=_EMPTY_GROUPS,
        key=key,
        route_cookies=route_cookies,
        grants=grants,
        freshness_headers="$upstream_http_expires$upstream_http_last_modified",
        cache_headers="".join(f"$upstream_http_{name.lower().replace('-', '_')}" for name in SHARED_CACHE_HEADERS),
    )
    return text + cookie_maps


def render_lease_target(service: ServiceConfig, key: str, listener: str) -> str:
    """Returns the variable of a service, and the upstreams of its backends, whose backup is the router's `listener`."""
    backends = _tag_backends(service, key)
    router = f"server {listener} max_fails=0 backup;"
    return _TARGET.substitute(
        name=format_public_name(service.name),
        key=key,
        entries="".join(f"    :{tag} rocinante__{tag};\n" for tag in backends),
        upstreams="".join(
            f"upstream rocinante__{tag} {{ server {backend} max_fails=0; {router} {POOL_SETTINGS} }}\n"
            for tag, backend in backends.items()
        ),
    )


def render_lease_request(service: ServiceConfig) -> str:
    """Returns the lines with which a router obtains a lease for a request that could have used one, and sets it."""
    return (
        f"if ($rocinante__get) {{ set $rocinante__lookup ${format_public_name(service.name)}__key; }}\n"
        "add_header Set-Cookie $rocinante__lease always;\n"
    )


def _tag_backends(service: ServiceConfig, key: str) -> dict[str, Backend]:
    addresses = (item.address for item in service.backends)
    return {compute_tag(key.encode(), service.name, item): item for item in addresses if isinstance(item, Backend)}


def _find_route_cookie(service: ServiceConfig) -> tuple[str, str]:
    """Returns the variable with the route cookie, and its map if nginx has no variable for a cookie of that name."""
    cookie = service.cookie.decode()
    if re.fullmatch(r"\w+", cookie):
        return f"$cookie_{cookie}", ""
    variable = f"${format_public_name(service.name)}__route"
    pattern = rf"(?<![^; ]){re.escape(cookie)}={_EMPTY_GROUPS}(?<rocinante__value>[-\w]+)"
    return variable, f'map $http_cookie {variable} {{ "~{pattern}" $rocinante__value; }}\n'
