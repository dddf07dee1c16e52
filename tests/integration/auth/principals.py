"""Defines one caller per permission type and a policy store that contains them all."""

from __future__ import annotations

from typing import Final

from rocinante.net.tokens import Tokens
from rocinante.server.auth.permissions import parse_right
from rocinante.server.auth.policy import Listed, hash_of
from rocinante.server.auth.policy_store import AccessKeyring
from tests.support.policy_stores import OLD

ADMIN: Final = OLD
"""The admin token in the token file."""
RIGHTS: Final = {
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
    "reads sticks": ["sticks: read"],
    "writes sticks": ["sticks: write"],
}
"""Maps each caller name to its permissions."""
TOKENS: Final = {name: f"{number:02}-{name}".replace(" ", ".").ljust(20, "x") for number, name in enumerate(RIGHTS)}
STRANGERS: Final = {"nobody": "", "unknown": "nobody-has-this-token"}


def keyring() -> AccessKeyring:
    listed = [
        Listed(name, (hash_of(TOKENS[name]),), (f"{name.replace(' ', '-')}.example",), tuple(map(parse_right, rights)))
        for name, rights in RIGHTS.items()
    ]
    return AccessKeyring(Tokens(ADMIN, (ADMIN,), anonymous=False), listed)
