"""Tests that the backup role's rollback script undoes a data directory replacement that was interrupted at any step."""

import errno
import json
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.storage.directory import list_contents, lock_exclusive
from rocinante.storage.directory_replacement import replace_directory
from tests.e2e.ansible.commands import COLLECTION

SCRIPT: Final = COLLECTION / "roles" / "backup" / "files" / "rollback.sh"


def populate_directory(directory: Path, lineage: str) -> None:
    (directory / "log").mkdir(parents=True)
    (directory / "log" / "segment").write_text(lineage)
    (directory / f"only-{lineage}").touch()
    (directory / "identity.json").write_text(json.dumps({"lineage": lineage, "complete": True}, indent=2))


def replace_data_directory(data: Path) -> None:
    with replace_directory(data, "new") as replacement:
        populate_directory(replacement.staging_dir, "new")
        replacement.commit()


def run_rollback(data: Path, restored: str = "discard") -> subprocess.CompletedProcess[str]:
    return subprocess.run(["sh", SCRIPT, data, "new", restored], capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("mount_point", [False, True])
def test_rollback_restores_old_data_after_any_interruption(tmp_path: Path, mount_point: bool) -> None:
    rename = Path.rename
    for limit in count():
        data = tmp_path / str(limit) / "node"
        populate_directory(data, "old")
        (data / "lost+found").mkdir()
        calls = count()

        def failing_rename(
            source: Path, target: Path, data: Path = data, calls: count[int] = calls, limit: int = limit
        ) -> Path:
            if next(calls) >= limit or (mount_point and target.parent == data.parent):
                raise OSError(errno.EIO, "injected")
            return rename(source, target)

        with pytest.MonkeyPatch.context() as patch, suppress(FailedPrecondition):
            patch.setattr(Path, "rename", failing_rename)
            replace_data_directory(data)
        finished = not (data / "RESTORING").exists()
        for _ in range(2):
            result = run_rollback(data)
            assert (result.stdout, result.stderr) == ("lineage=old\n", "")
        assert sorted(path.name for path in data.iterdir()) == [
            "LOCK",
            "identity.json",
            "log",
            "lost+found",
            "only-old",
        ]
        assert (data / "log" / "segment").read_text() == "old"
        assert list(data.parent.iterdir()) == [data]
        if finished:
            break
    assert limit > 5


def test_rollback_keeps_restored_data_on_request(tmp_path: Path) -> None:
    replace_data_directory(tmp_path / "node")
    result = run_rollback(tmp_path / "node", "keep")
    assert (result.returncode, result.stdout) == (0, "")
    assert list_contents(tmp_path / "node") == []
    assert (tmp_path / "node" / "before-rollback-new" / "only-new").exists()


def test_rollback_rejects_directory_in_use(tmp_path: Path) -> None:
    replace_data_directory(tmp_path / "node")
    with lock_exclusive(tmp_path / "node"):
        assert "is in use" in run_rollback(tmp_path / "node").stderr
    assert (tmp_path / "node" / "only-new").exists()
