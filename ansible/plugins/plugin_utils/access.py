"""Hashes the secrets of `rocinante_access`, and compares an agent's token with it. No message contains a secret.

The control machine has no Rocinante package, so the hash and the permission rule repeat those of the nodes."""

import re
from collections.abc import Collection, Iterable, Mapping
from hashlib import blake2b, blake2s
from typing import Any, Final

from ansible.errors import AnsibleError

ANONYMOUS: Final = "anonymous"
_CALLER_KEYS: Final = ("name", "secret", "token", "certificate", "may", "until")
_TOKEN: Final = re.compile(r"[A-Za-z0-9._~+/-]{16,128}=*")
TOKEN_FORMAT: Final = "16 to 128 letters, digits and -._~+/ (openssl rand -base64 32 generates one)"
_HASH: Final = re.compile(r"[0-9a-fA-F]{64}")
_PERMISSION: Final = re.compile(r"\s*([A-Za-z]*)\s*:?\s*(\S*)\s*(.*?)\s*")
_SESSION_ZONE: Final = "zone 64999"
_GROUP_ZONES: Final = range(0xC000, 65_000)
_ABBREVIATED_CHARACTERS: Final = 8
"""A permission may name a long service as it is stored: this many characters, a tilde and a hash."""


def _strip_authorities(token: str) -> str:
    """Returns the part of `TOKEN.CA` that authenticates."""
    return token.partition(".MII")[0]


def hash_token(token: str) -> str:
    return blake2b(_strip_authorities(token).encode(), digest_size=32, key=b"rocinante access token").hexdigest()


def is_token(text: str) -> bool:
    return bool(_TOKEN.fullmatch(text))


def to_strings(value: object) -> list[str]:
    """Returns one value or a list as strings, decrypted and without the final newline of a vaulted file."""
    items = value if isinstance(value, list | tuple) else [] if value is None else [value]
    return [str(item).strip() for item in items]


def hash_secrets(callers: object) -> list[dict[str, Any]]:
    """Returns the callers with the hash of each `secret` added to `token`. Raises AnsibleError."""
    if not isinstance(callers, list | tuple):
        raise AnsibleError("rocinante_access: expected a list of callers")
    return [_hash_caller(caller, f"rocinante_access[{index}]") for index, caller in enumerate(callers)]


def _hash_caller(caller: object, path: str) -> dict[str, Any]:
    """Also rejects a secret under a wrong key, which would otherwise reach the host and the output of --diff."""
    if not isinstance(caller, Mapping) or any(key not in _CALLER_KEYS for key in caller):
        raise AnsibleError(f"{path}: expected a mapping with no other keys than {', '.join(_CALLER_KEYS)}")
    hashes = to_strings(caller.get("token"))
    if not all(map(_HASH.fullmatch, hashes)):
        raise AnsibleError(f"{path}.token: expected a token's hash. To give the token itself, use the key secret")
    if "secret" not in caller:
        return dict(caller)
    secrets = to_strings(caller["secret"])
    if not (secrets and all(is_token(_strip_authorities(secret)) for secret in secrets)):
        raise AnsibleError(f"{path}.secret: expected {TOKEN_FORMAT}")
    hashes = list(dict.fromkeys([*map(str.lower, hashes), *map(hash_token, secrets)]))
    entry = {"token" if key == "secret" else key: caller[key] for key in caller}
    return entry | {"token": hashes[0] if len(hashes) == 1 else hashes}


def explain_refusal(
    token: str, services: Iterable[str], node_tokens: Collection[str], callers: object, needs: Iterable[str] = ()
) -> str:
    """Returns why nodes with these tokens and callers refuse an agent that balances `services` and `needs` these other
    permissions, or "" if they accept it."""
    if token in node_tokens:
        return ""
    entries = hash_secrets(callers)
    digest = hash_token(token)
    caller = next((entry for entry in entries if digest in _list_hashes(entry)), None)
    if caller is None and ANONYMOUS in node_tokens:
        return ""
    anonymous = next((entry for entry in entries if entry.get("name") == ANONYMOUS), {})
    permissions = to_strings((caller or anonymous).get("may"))
    missing = [needed for needed in needs if not any(includes(text, needed) for text in permissions)]
    missing += [
        f"sessions: write {name}"
        for name in services
        if not any(may_write_sessions(text, name) for text in permissions)
    ]
    if caller is not None:
        needed = ", ".join(f'"{permission}"' for permission in missing)
        return needed and f"belongs to the caller {caller.get('name')} of rocinante_access, which lacks {needed}"
    if not missing and any(_allows_writes(text) for text in permissions):
        return ""
    if owner := next((entry for entry in entries if token.lower() in _list_hashes(entry)), None):
        return f"is listed as the hash of the caller {owner.get('name')}. In rocinante_access, use the key secret"
    return "is not in rocinante_tokens, and matches no caller of rocinante_access. Add it there as a caller's secret"


def _list_hashes(caller: Mapping[str, Any]) -> list[str]:
    return [text.lower() for text in to_strings(caller.get("token"))]


def _parse_permission(text: str) -> tuple[str, str, str]:
    """Returns the kind, the mode and the scope."""
    match = _PERMISSION.fullmatch(text)
    return (match[1].lower(), match[2].lower(), match[3]) if match else ("", "", "")


def _allows_writes(permission: str) -> bool:
    kind, mode, _ = _parse_permission(permission)
    return kind == "admin" or mode == "write"


def format_flow_permission(group: str) -> str:
    """Returns the permission of a gateway or director in this group, or in none."""
    if not group:
        return "flows: write"
    number = int.from_bytes(blake2s(group.encode(), digest_size=8).digest(), "big")
    return f"flows: write zone {_GROUP_ZONES[number % len(_GROUP_ZONES)]}"


def includes(permission: str, needed: str) -> bool:
    """Returns whether a permission includes one to write flows or stick tables."""
    kind, mode, scope = _parse_permission(permission)
    needed_kind, _, needed_scope = _parse_permission(needed)
    return kind == "admin" or ((kind, mode) == (needed_kind, "write") and scope in ("", needed_scope))


def may_write_sessions(permission: str, service: str) -> bool:
    """Returns False if the permission certainly does not include `sessions: write SERVICE`."""
    kind, mode, scope = _parse_permission(permission)
    if kind == "admin":
        return True
    if kind == "flows":
        return mode == "write" and scope in ("", _SESSION_ZONE)
    is_abbreviation = scope.startswith(f"{service[:_ABBREVIATED_CHARACTERS]}~")
    return kind == "sessions" and mode == "write" and (scope in ("", service) or is_abbreviation)
