"""Keeps the generated tokens on the control machine, next to the CA.

`NAME.token` is the token that the cluster uses. During a rotation, `NAME.token.next` is its successor. Ansible Vault
may encrypt the files, and new ones are then encrypted too."""

from __future__ import annotations

import json
import os
import secrets
import tempfile
from pathlib import Path
from typing import Any, Final

from ansible.errors import AnsibleError

from .access import is_token

_VAULT_HEADER: Final = b"$ANSIBLE_VAULT;"
_TOKEN_BYTES: Final = 32


class TokenDirectory:
    """The methods raise AnsibleError or OSError. In a dry run, they keep new tokens in memory."""

    def __init__(self, path: Path, vault: Any, *, is_dry_run: bool) -> None:
        self.path = path
        self.has_changed = False
        self._vault = vault
        self._is_dry_run = is_dry_run
        self._unwritten: dict[str, str] = {}

    @property
    def is_rotating(self) -> bool:
        return any(self.path.glob("*.token.next"))

    def locate(self, name: str) -> Path:
        return self.path / f"{name}.token"

    def has(self, name: str) -> bool:
        return self.locate(name).exists()

    def read(self, name: str) -> str:
        """Returns the token's successor if it has one, and otherwise the token."""
        if name in self._unwritten:
            return self._unwritten[name]
        path = self._locate_next(name) if self._locate_next(name).exists() else self.locate(name)
        content = path.read_bytes()
        if content.startswith(_VAULT_HEADER):
            try:
                content = self._vault.decrypt(content)
            except AnsibleError:
                raise AnsibleError(
                    f"cannot decrypt {path}. Pass its vault password, as with --ask-vault-pass"
                ) from None
        if not is_token(token := content.decode(json.detect_encoding(content), "replace").strip()):
            raise AnsibleError(f"{path} contains no token. Restore the file")
        return token

    def generate(self, name: str) -> None:
        self._write_token(name, self.locate(name))

    def begin_rotation(self, names: list[str]) -> None:
        """Keeps the successors of an interrupted rotation, which some hosts may use already."""
        for name in names:
            if not self._locate_next(name).exists():
                self._write_token(name, self._locate_next(name))

    def finish_rotation(self, names: list[str]) -> None:
        """Also deletes the tokens that the inventory no longer needs, so that they never become valid again."""
        if self._is_dry_run or not self.is_rotating:
            return
        for path in self.path.glob("*.token"):
            if path.stem not in names:
                path.unlink()
        for path in self.path.glob("*.token.next"):
            path.replace(path.with_suffix(""))
        self.has_changed = True

    def _locate_next(self, name: str) -> Path:
        return self.path / f"{name}.token.next"

    def _write_token(self, name: str, path: Path) -> None:
        self.has_changed = True
        token = secrets.token_hex(_TOKEN_BYTES)
        if self._is_dry_run:
            self._unwritten[name] = token
            return
        self.path.mkdir(0o700, parents=True, exist_ok=True)
        if not (ignore := self.path / ".gitignore").exists():
            ignore.write_text("*\n")
        content = self._encrypt_like_others(f"{token}\n".encode())
        with tempfile.NamedTemporaryFile(dir=self.path, prefix=".", delete=False) as file:  # with the mode 0600
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        Path(file.name).replace(path)

    def _encrypt_like_others(self, content: bytes) -> bytes:
        for path in sorted(self.path.glob("*.token")):
            if (other := path.read_bytes()).startswith(_VAULT_HEADER):
                _, vault_id, secret = self._vault.decrypt_and_get_vault_id(other)
                return bytes(self._vault.encrypt(content, secret, vault_id))
        return content
