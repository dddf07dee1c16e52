"""Tests the script whose report lets the configure role skip a node. An unknown state must count as outdated."""

import hashlib
import runpy
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.ansible.commands import COLLECTION

READ_STATE: Final = runpy.run_path(str(COLLECTION / "roles/configure/files/node_state.py"))["read_state"]
EARLIER: Final = "@1000"
LATER: Final = "@99999999999"


def reload_property(start: str, status: int) -> str:
    return f"{{ path=/bin/kill ; start_time=[{start}] ; stop_time=[{start}] ; pid=9 ; code=exited ; status={status} }}"


def read_state(directory: Path, monkeypatch: pytest.MonkeyPatch, **unit: str) -> Any:
    monkeypatch.setitem(READ_STATE.__globals__, "read_unit", lambda _: unit)
    return READ_STATE("a", directory)


@pytest.mark.parametrize(
    ("started", "reloaded", "is_loaded"),
    [
        (LATER, "", True),
        (EARLIER, "", False),
        (EARLIER, reload_property(LATER, 0), True),
        (EARLIER, reload_property(LATER, 1), False),
        (EARLIER, reload_property(EARLIER, 0), False),
        ("", reload_property("n/a", 0), False),
    ],
)
def test_files_count_as_loaded_only_after_a_start_or_a_successful_reload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, started: str, reloaded: str, is_loaded: bool
) -> None:
    (tmp_path / "rocinante.yaml").write_text("name: shop\n")
    state = read_state(tmp_path, monkeypatch, ExecMainStartTimestamp=started, ExecReload=reloaded)
    assert state["has_loaded_files"] == is_loaded


def test_file_that_the_configuration_names_must_be_loaded_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, tokens = tmp_path / "rocinante.yaml", tmp_path / "own tokens"
    config.write_text(f"auth:\n  tokenFile: {tokens}\n")
    assert not read_state(tmp_path, monkeypatch, ExecMainStartTimestamp=LATER)["has_loaded_files"]
    tokens.touch()
    assert read_state(tmp_path, monkeypatch, ExecMainStartTimestamp=LATER)["has_loaded_files"]
    while tokens.stat().st_ctime <= config.stat().st_ctime:
        tokens.touch()
    started = f"@{tokens.stat().st_ctime}"
    assert not read_state(tmp_path, monkeypatch, ExecMainStartTimestamp=started)["has_loaded_files"]


@pytest.mark.parametrize(("started", "is_current"), [(LATER, True), (EARLIER, False), ("", False)])
def test_settings_newer_than_the_process_are_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, started: str, is_current: bool
) -> None:
    (tmp_path / "a.settings").touch()
    assert read_state(tmp_path, monkeypatch, ExecMainStartTimestamp=started)["runs_with_settings"] == is_current


def test_report_has_the_digest_and_the_mode_of_each_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "a.env"
    file.write_bytes(b"edited")
    file.chmod(0o600)
    (tmp_path / "rocinante.yaml.next").touch()
    state = read_state(tmp_path, monkeypatch)
    access = f"{file.owner()}:{file.group()} 0600"
    assert state["files"]["a.env"] == {"access": access, "sha256": hashlib.sha256(b"edited").hexdigest()}
    assert state["files"]["rocinante.yaml"] == {}
    assert state["has_leftovers"]
    assert not state["is_enabled"]
