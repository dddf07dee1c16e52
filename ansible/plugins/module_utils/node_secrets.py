"""Reads and replaces the files with a node's tokens, callers and certificates, on its host."""

from __future__ import annotations

import shutil
import stat
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from . import atomic_files

DIRECTORY = Path("/etc/rocinante")
CONFIG: Final = "rocinante.yaml"
DEFAULT_SECRET: Final = "rocinante.secret"
SECRET: Final = "secret"
"""Not the default path, at which a node would begin to use it before the configuration that prepares for that."""
TOKENS: Final = "tokens"
ACCESS: Final = "access.yaml"
AUTHORITY: Final = "tls/authority.crt"
CERTIFICATE: Final = "tls/node.crt"
KEY: Final = "tls/node.key"
CLIENT_AUTHORITY: Final = "authority.crt"
RECORD: Final = "ansible.json"
"""The generated tokens, and the generations of the other files."""
GROUP = "rocinante"
_MODES: Final = {AUTHORITY: 0o644, CLIENT_AUTHORITY: 0o644, RECORD: 0o600} | dict.fromkeys(
    (SECRET, TOKENS, ACCESS, CERTIFICATE, KEY), 0o640
)
_UNIT_LINKS: Final = (Path("/etc/systemd/system/multi-user.target.wants"), Path("/run/systemd/units"))


class SecretsError(Exception):
    """The message contains no secret."""


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False)


def _list_units() -> list[str]:
    """Returns the nodes' units that are enabled or running."""
    links = (link for directory in _UNIT_LINKS for link in directory.glob("*rocinante@*.service"))
    return sorted({link.name.removeprefix("invocation:") for link in links})


def _has_mode(name: str) -> bool:
    path = DIRECTORY / name
    with suppress(KeyError):
        return stat.S_IMODE(path.stat().st_mode) == _MODES[name] and (_MODES[name] != 0o640 or path.group() == GROUP)
    return False


def read() -> dict[str, Any]:
    names = [name for name in (CONFIG, DEFAULT_SECRET, *_MODES) if (DIRECTORY / name).exists()]
    return {
        "files": {name: (DIRECTORY / name).read_text(errors="replace") for name in names},
        "wrong_modes": [name for name in names if name in _MODES and not _has_mode(name)],
        "units": _list_units(),
    }


def validate(files: Mapping[str, str | None]) -> None:
    """Raises SecretsError. In a dry run, the host may not have the package yet."""
    if (text := files.get(ACCESS)) and shutil.which("rocinante"):
        with tempfile.NamedTemporaryFile("w", suffix=f"-{ACCESS}") as file:
            file.write(text)
            file.flush()
            if (result := _run("rocinante", "access", "check", file.name)).returncode:
                raise SecretsError(f"rocinante_access is invalid: {result.stderr.strip()}")


def write(files: Mapping[str, str | None], expected_record: str) -> None:
    """Replaces the files, deletes those that are None, and reloads a running node. Raises SecretsError or OSError.

    The record is last, so that the next run repeats a change that was interrupted."""
    if read()["files"].get(RECORD, "") not in (expected_record, files.get(RECORD)):
        raise SecretsError("another run has changed the secrets meanwhile")
    DIRECTORY.mkdir(0o755, exist_ok=True)
    texts = {name: text for name, text in files.items() if text is not None}
    if tls := {Path(name).name: texts.pop(name) for name in (AUTHORITY, CERTIFICATE, KEY) if name in texts}:
        atomic_files.install(DIRECTORY / "tls", GROUP, tls)
    record = texts.pop(RECORD, None)
    for name, text in texts.items():
        _replace(name, text)
    for name in (name for name, text in files.items() if text is None):
        (DIRECTORY / name).unlink(missing_ok=True)
    # A node that is still starting may be waiting for the others, and would delay the reload.
    for unit in _list_units():
        is_active = "ActiveState=active" in _run("systemctl", "show", "--property=ActiveState", unit).stdout
        if is_active and _run("systemctl", "try-reload-or-restart", unit).returncode:
            raise SecretsError(f"the node did not reload them: see journalctl -u {unit}")
    if record is not None:
        _replace(RECORD, record)


def _replace(name: str, text: str) -> None:
    temporary = DIRECTORY / f".{name}.new"
    atomic_files.write(temporary, text, GROUP if _MODES[name] == 0o640 else "root", _MODES[name])
    temporary.replace(DIRECTORY / name)
