"""The key and the tags of nginx's leases. `templates/nginx/leases.conf.j2` explains how nginx verifies them."""

import hmac
import os
import re
import secrets
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from rocinante.agents.affinity.listeners import LocalAddress
from rocinante.agents.services.leases import KEY_DIGITS, compute_tag
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend

_SECRET_FILE: Final = "rocinante/lease-secret"
_SECRET_BYTES: Final = 32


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


def tag_service(service: ServiceConfig, key: str) -> str:
    return compute_tag(key.encode(), service.name)


def tag_backends(service: ServiceConfig, key: str) -> dict[str, Backend]:
    addresses = (item.address for item in service.backends)
    return {compute_tag(key.encode(), service.name, item): item for item in addresses if isinstance(item, Backend)}


def has_cookie_variable(service: ServiceConfig) -> bool:
    """Returns whether nginx has a `$cookie_` variable for the name of the route cookie."""
    return re.fullmatch(rb"\w+", service.cookie) is not None
