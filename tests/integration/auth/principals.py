"""Defines one caller per permission type and a policy store that contains them all."""

from typing import Final

from rocinante.net.tokens import TokenSet
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from tests.support.policy_stores import OLD_TOKEN

ADMIN: Final = OLD_TOKEN
"""The admin token in the token file."""
PERMISSIONS: Final = {
    "operator": ["admin"],
    "node": ["peer"],
    "dc2": ["link: dc2"],
    "scraper": ["metrics"],
    "reads flows": ["flows: read"],
    "writes flows": ["flows: write"],
    "writes zone 7": ["flows: write zone 7"],
    "reads keys": ["keys: read"],
    "writes keys": ["keys: write"],
    "writes /a/": ["keys: write /a/", "keys: read /b/"],
    "evacuates": ["failover"],
    "reads sticks": ["sticks: read"],
    "writes sticks": ["sticks: write"],
}
"""Maps each caller name to its permissions."""
TOKENS: Final = {
    name: f"{number:02}-{name}".replace(" ", ".").ljust(20, "x") for number, name in enumerate(PERMISSIONS)
}
UNKNOWN_CALLERS: Final = {"nobody": "", "unknown": "nobody-has-this-token"}


def make_policy_store() -> PolicyStore:
    callers = [
        AccessFileEntry(
            name,
            (hash_token(TOKENS[name]),),
            (f"{name.replace(' ', '-')}.example",),
            tuple(map(parse_permission, permissions)),
        )
        for name, permissions in PERMISSIONS.items()
    ]
    return PolicyStore(TokenSet(ADMIN, (ADMIN,), anonymous=False), callers)
