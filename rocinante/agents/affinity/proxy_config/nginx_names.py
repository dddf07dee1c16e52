"""Derives the names and listening addresses in an nginx configuration from the name of a service.

None of them depends on the other services, so files that were generated at different times or from different lists can
fail to match, but do not lead to another service."""

import re
from collections.abc import Callable, Iterable
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.agents.affinity.constants import RESOLVER_PORT
from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.affinity.proxy_config.options import format_local_address
from rocinante.errors import InvalidArgument

_NAME_CHARACTERS_MAX: Final = 24
"""With the prefix and an internal suffix, a variable must fit into nginx's default hash bucket of 64 bytes."""
_HASH_DIGITS: Final = 6
_PLAIN_NAME: Final = re.compile(r"[a-z0-9]+(_[a-z0-9]+)*")
_RESERVED_NAMES: Final = ("agent", "agent_again", "backend", "connection", "cookie", "upstream")
"""These services have a hash in their public name. Sites contain that name, so the list must not change."""


def format_public_name(service_name: str) -> str:
    """Returns the name of a service's upstream and variable. It never contains `__`, which marks internal names.

    nginx ignores the case of these names, and a variable cannot contain `-` or `.`. A service name that has to be
    changed gets a hash, which keeps it distinct from similar ones."""
    is_plain = _PLAIN_NAME.fullmatch(service_name) and len(service_name) <= _NAME_CHARACTERS_MAX
    if is_plain and service_name not in _RESERVED_NAMES:
        return f"rocinante_{service_name}"
    words = re.findall("[a-z0-9]+", service_name.lower()[: _NAME_CHARACTERS_MAX - _HASH_DIGITS - 1])
    return "_".join(["rocinante", *words, sha256(service_name.encode()).hexdigest()[:_HASH_DIGITS]])


def derive_listener(service_name: str, role: str, base: LocalAddress, *, needs_ip: bool = False) -> str:
    """Returns the address of an internal listener: one in 127.0.0.0/8 with the port of `base`, or a Unix socket next to
    `base` if that is a path, unless the listener `needs_ip`. Raises InvalidArgument."""
    digest = sha256(f"{format_local_address(base, '')} {role} {service_name}".encode()).digest()
    if isinstance(base, Path) and not needs_ip:
        return f"unix:{base}.{digest[:4].hex()}"
    port = RESOLVER_PORT if isinstance(base, Path) else base[1]
    # Other programs use addresses in 127.0.0.0/16, and the last address is for broadcasts.
    return f"127.{1 + digest[0] % 254}.{digest[1]}.{digest[2]}:{port}"


class RouterListeners(NamedTuple):
    """The listeners of a router. `templates/nginx/router.conf.j2` explains them."""

    plain: str
    tls: str
    read: str
    read_tls: str


def derive_listeners(service_name: str, base: LocalAddress) -> RouterListeners:
    """Raises InvalidArgument."""
    return RouterListeners(*(derive_listener(service_name, role, base) for role in RouterListeners._fields))


def format_server_address(listener: str) -> str:
    """Returns the value of `$server_addr` for a request to an internal listener."""
    return listener if listener.startswith("unix:") else listener.partition(":")[0]


def require_distinct(service_names: Iterable[str], derive: Callable[[str], Iterable[str]]) -> None:
    """Raises InvalidArgument if two of the names or addresses that `derive` returns for the services are equal."""
    owners: dict[str, str] = {}
    for name in service_names:
        for value in derive(name):
            if value in owners:
                advice = "rename one of them" if value.startswith("rocinante") else "choose another --relay"
                raise InvalidArgument("services", f"{owners[value]} and {name} would both use {value}; {advice}")
            owners[value] = name
