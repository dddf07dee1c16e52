"""Tests what a purge of the package deletes, by running its maintainer script on a temporary root."""

import os
import subprocess
from pathlib import Path
from typing import Final

from tests.support.tools import ROOT

KEPT: Final = {
    "var/lib/rocinante": "node1/log/000001.seg",
    "var/backups/rocinante": "shop.snap",
    "var/lib/rocinante-backup": "history.json",
}
DELETED: Final = ("etc/rocinante/tokens", "etc/systemd/system/multi-user.target.wants/rocinante@node1.service")


def purge(root: Path) -> str:
    environment = {"PATH": os.environ["PATH"], "DPKG_ROOT": str(root)}
    return subprocess.check_output(["sh", ROOT / "packaging/deb/postrm", "purge"], env=environment, text=True)


def test_purge_keeps_data_and_backups_and_says_where(tmp_path: Path) -> None:
    kept = {tmp_path / directory / name for directory, name in KEPT.items()}
    for file in (*kept, *(tmp_path / name for name in DELETED)):
        file.parent.mkdir(parents=True)
        file.touch()
    output = purge(tmp_path)
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == kept
    for directory in KEPT:
        assert f" in {tmp_path / directory};" in output


def test_purge_without_data_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "var/lib/rocinante").mkdir(parents=True)
    assert purge(tmp_path) == ""
    assert list((tmp_path / "var/lib").iterdir()) == []
