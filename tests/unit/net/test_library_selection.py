"""Tests the selection of the HTTP/2 library."""

import sys
from pathlib import Path

import pytest

from rocinante.errors import ConfigError
from rocinante.net.http2 import select_library


def test_file_disables_ngh2_regardless_of_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "disable-ngh2"
    assert select_library({}, str(file)) == "ngh2"
    assert select_library({"ROCINANTE_HTTP2": "h2"}, str(file)) == "h2"
    file.touch(mode=0)
    assert select_library({}, str(file)) == "h2"
    assert select_library({"ROCINANTE_HTTP2": "ngh2"}, str(file)) == "h2"


def test_h2_replaces_a_missing_ngh2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ngh2", None)
    assert select_library({}, str(tmp_path / "disable-ngh2")) == "h2"


def test_mistyped_library_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="ROCINANTE_HTTP2: expected h2 or ngh2, got 'H2x'"):
        select_library({"ROCINANTE_HTTP2": "H2x"}, str(tmp_path / "disable-ngh2"))
