"""Decides the node tokens and the generated callers of the nodes that have the same `rocinante_tokens`.

Without that variable, the collection generates the node token, and a caller for each kind of agent. An agent uses its
previous token and services until its own turn in a run. A caller therefore keeps its permissions until the last agent
has been updated, and its previous tokens until the end of a rotation."""

import difflib
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import yaml
from ansible.errors import AnsibleError

from ..module_utils import node_secrets as files
from .access import ANONYMOUS, TOKEN_FORMAT, hash_secrets, hash_token, is_token, to_strings
from .nodes import Node, find_newest
from .rotation import Phase, Rotation

PREFIX: Final = "ansible-"
"""Begins the name of each generated caller."""
_OPERATOR: Final = "operator"
"""The caller of the login token of a cluster that release 0.10 deployed. It lasts until the next rotation."""
_ACCESS_HEADER: Final = "# Written by Ansible from the inventory: it will be replaced.\n"
_PERMISSIONS_MAX: Final = 100
_TOKENS_MAX: Final = 8
"""These two are the limits of a node's files."""

Caller = dict[str, Any]


def _generate_token() -> str:
    return f"roc_{secrets.token_urlsafe(32)}"


def _parse_callers(node: Node) -> list[Caller] | None:
    """Returns the callers of a node's access file, or None if it is missing or damaged."""
    with suppress(yaml.YAMLError, LookupError, TypeError, ValueError):
        return [dict(caller) for caller in yaml.safe_load(node.files[files.ACCESS])["callers"]]
    return None


def _is_generated(caller: Caller) -> bool:
    return str(caller.get("name")).startswith(PREFIX)


class Tokens:
    """The methods raise AnsibleError."""

    def __init__(self, nodes: Sequence[Node], members: Sequence[Node]) -> None:
        self.nodes = nodes
        self.configured = tuple(to_strings(nodes[0].option("tokens") or None))
        """The tokens of the inventory. Empty if the collection generates them."""
        is_valid = all(token == ANONYMOUS or is_token(token) for token in self.configured)
        if not is_valid or not len(set(self.configured)) == len(self.configured) <= _TOKENS_MAX:
            raise AnsibleError(f"rocinante_tokens: expected 1 to 8 different tokens of {TOKEN_FORMAT}, or {ANONYMOUS}")
        self._source = find_newest([node for node in members if node in nodes], lambda node: node.tokens, files.TOKENS)
        self.rotation = self._source.tokens if self._source else Rotation(self.configured or (_generate_token(),))
        self.revoked: list[str] = []
        """The node tokens that this step revokes."""
        self._own_names = {caller.get("name") for node in nodes for caller in hash_secrets(node.option("access", []))}
        if not self.configured and any(str(name).startswith(PREFIX) for name in self._own_names):
            raise AnsibleError(f"rocinante_access: names that begin with {PREFIX} are reserved for generated callers")
        self._installed = {
            caller["name"].removeprefix(PREFIX): caller
            for caller in (self._source and _parse_callers(self._source)) or ()
            if _is_generated(caller) and caller["name"] not in self._own_names
        }
        self._hashes = {name: to_strings(caller.get("token")) for name, caller in self._installed.items()}
        self.permissions = {name: set(to_strings(caller.get("may"))) for name, caller in self._installed.items()}
        self.caller_tokens: dict[str, str] = {}
        self._needed: Mapping[str, set[str]] = {}
        self._starts_rotation = False

    @property
    def is_open(self) -> bool:
        return ANONYMOUS in self.rotation.items

    @property
    def needs_rotation(self) -> bool:
        return self.rotation.phase is not Phase.SETTLED or self.configured not in ((), self.rotation.items)

    @property
    def has_generated_callers(self) -> bool:
        return bool(self.permissions)

    @property
    def has_surplus(self) -> bool:
        """Whether `narrow` would remove anything."""
        return not self.configured and any(
            name != _OPERATOR and may != self._needed.get(name) for name, may in self.permissions.items()
        )

    def grant(self, needed: Mapping[str, set[str]]) -> None:
        """Gives each of these callers a token and at least these permissions."""
        self._needed = needed
        for name, may in needed.items():
            self.permissions.setdefault(name, set()).update(may)
            self._use_token(name, self._find_token(name) or _generate_token())

    def _find_token(self, name: str) -> str:
        """Returns the token that a caller's agents have, even if the access file has lost it."""
        return str(self._source.record.get("callers", {}).get(name, "")) if self._source else ""

    def _use_token(self, name: str, token: str) -> None:
        self.caller_tokens[name] = token
        self._hashes[name] = list(dict.fromkeys([hash_token(token), *self._hashes.get(name, ())]))[:_TOKENS_MAX]

    def narrow(self) -> None:
        if not self.configured:
            kept = {name: may for name, may in self.permissions.items() if name == _OPERATOR}
            self.permissions = kept | dict(self._needed)

    def accept(self) -> None:
        if any(token != ANONYMOUS and self.rotation.has_revoked(token) for token in self.configured):
            raise AnsibleError("rocinante_tokens has a token that a rotation has revoked. Is the inventory outdated?")
        self._starts_rotation = True
        if self.configured:
            self.rotation = self.rotation.accept(self.configured)
        elif self.rotation.phase is Phase.SETTLED or ANONYMOUS in self.rotation.next_items:
            self.rotation = self.rotation.accept((_generate_token(),))
            for name in self._needed:
                self._use_token(name, _generate_token())

    def present(self) -> None:
        self.rotation = self.rotation.present()

    def revoke(self) -> None:
        """The agents still have their services, so their callers keep their permissions."""
        previous, self.rotation = self.rotation, self.rotation.revoke()
        self.revoked = [token for token in previous.items if token not in self.rotation.items]
        self.permissions = {name: self.permissions[name] for name in self._needed}
        self._hashes = {name: [hash_token(token)] for name, token in self.caller_tokens.items()}

    def _build_generated(self) -> list[Caller]:
        return [
            {"name": PREFIX + name, "token": self._hashes[name], "may": _limit_permissions(may)}
            for name, may in sorted(self.permissions.items())
        ]

    def list_callers(self, node: Node) -> list[Caller]:
        """Returns the callers of the inventory and the generated ones. A node that the run neither configures nor
        rotates keeps its own, unless it has missed a rotation, and so perhaps the removal of a caller."""
        installed = _parse_callers(node)
        is_outdated = self._source and not set(node.tokens.items) & set(self._source.tokens.items[:1])
        if node.is_configured or self._starts_rotation or is_outdated or installed is None:
            return hash_secrets(node.option("access", [])) + self._build_generated()
        own = [item for item in installed if not _is_generated(item) or item["name"] in self._own_names]
        return own + self._build_generated()

    def build_files(self, node: Node) -> dict[str, str | None]:
        """With its own tokens and no callers in the inventory, an operator may maintain the access file."""
        result: dict[str, str | None] = {}
        if files.TOKENS not in node.files or node.tokens.items != self.rotation.items:
            result[files.TOKENS] = self.format_tokens()
        callers = self.list_callers(node)
        is_own_file = self.configured and not node.files.get(files.ACCESS, "").startswith(_ACCESS_HEADER)
        if not is_own_file or (callers and callers != _parse_callers(node)):
            result[files.ACCESS] = _ACCESS_HEADER + yaml.safe_dump({"callers": callers}, sort_keys=False, width=120)
        return result

    def diff_permissions(self, node: Node) -> list[str]:
        """Returns the changes of a node's callers. It omits their tokens, because a manual entry may have a secret."""
        before, after = (
            yaml.safe_dump([{key: caller.get(key) for key in ("name", "may")} for caller in callers], sort_keys=False)
            for callers in (_parse_callers(node) or (), self.list_callers(node))
        )
        path = f"{node.host}:{files.DIRECTORY / files.ACCESS}"
        return list(difflib.unified_diff(before.splitlines(), after.splitlines(), path, path, lineterm=""))

    def format_tokens(self) -> str:
        return "".join(f"{token}\n" for token in self.rotation.items)

    def to_record(self) -> dict[str, Any]:
        """`serial` orders the changes of the callers between two rotations."""
        previous = self._source.record if self._source else {}
        tokens = {name: token for name, token in previous.get("callers", {}).items() if name in self.permissions}
        tokens |= self.caller_tokens
        has_changed = self._build_generated() != list(self._installed.values()) or tokens != previous.get("callers")
        return {
            "tokens": self.rotation.to_record(),
            "callers": tokens,
            "serial": previous.get("serial", 0) + has_changed,
        }


def _limit_permissions(permissions: Iterable[str]) -> list[str]:
    may = sorted(permissions)
    if len(may) > _PERMISSIONS_MAX:
        return sorted({"sessions: write" if item.startswith("sessions:") else item for item in may})
    return may
