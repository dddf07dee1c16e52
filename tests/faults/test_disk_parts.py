"""Tests for the disk fault injection tools: the LD_PRELOAD library and the scratch volumes."""

import errno
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.faults.disk import MIB, ScratchVolume, ext4_unavailable_reason, remove_stale_volumes
from tests.faults.preload import FaultAction, FaultyDisk, Operation
from tests.support.tools import requires

pytestmark = requires("gcc", "/usr/include/dlfcn.h")


@pytest.fixture
def ext4(tmp_path: Path) -> Iterator[ScratchVolume]:
    if reason := ext4_unavailable_reason():
        pytest.skip(reason)
    with ScratchVolume.ext4(tmp_path / "disk", 64 * MIB) as disk:
        yield disk


def run_script(disk: FaultyDisk, script: str) -> tuple[int, list[str]]:
    """Runs a Python script with fault injection, and returns its exit status and output lines. The script's `root` is
    the disk's directory."""
    result = subprocess.run(
        [sys.executable, "-c", f"import os, sys\nroot = sys.argv[1]\n{script}", str(disk.root)],
        env={**os.environ, **disk.environment()},
        capture_output=True,
        text=True,
        check=False,
    )
    return result.returncode, [*result.stdout.splitlines(), *result.stderr.splitlines()[-1:]]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FaultyDisk]:
    (tmp_path / "data").mkdir()
    disk = FaultyDisk(tmp_path / "data", tmp_path / "control")
    yield disk
    disk.close()


WRITE_SCRIPT = """
fd = os.open(root + "/a", os.O_RDWR | os.O_CREAT)
for turn in range(4):
    try:
        print(turn, os.write(fd, b"12345678"))
        os.fdatasync(fd)
    except OSError as error:
        print(turn, error.strerror)
"""


def test_injector_without_rules_has_no_effect(disk: FaultyDisk) -> None:
    assert run_script(disk, WRITE_SCRIPT) == (0, ["0 8", "1 8", "2 8", "3 8"])
    assert list(disk.unsynced_files()) == []


def test_injected_fault_starts_after_skip_count_and_repeats_n_times(disk: FaultyDisk) -> None:
    rule = disk.fail(Operation.WRITE, errno.ENOSPC, match="a", skip=1, times=2)
    assert run_script(disk, WRITE_SCRIPT) == (
        0,
        ["0 8", "1 No space left on device", "2 No space left on device", "3 8"],
    )
    assert rule.hits == 2


def test_partial_write_is_followed_by_failure(disk: FaultyDisk) -> None:
    disk.fail(Operation.WRITE, errno.EIO, skip=1, partial=True)
    _, output = run_script(disk, WRITE_SCRIPT)
    assert output == ["0 8", "1 4", "2 Input/output error", "3 Input/output error"]


def test_injected_fault_spares_other_files_and_operations(disk: FaultyDisk, tmp_path: Path) -> None:
    disk.fail(Operation.WRITE | Operation.SYNC, errno.EIO, match="b")
    disk.fail(Operation.RENAME, errno.EIO)
    assert run_script(disk, WRITE_SCRIPT)[1] == ["0 8", "1 8", "2 8", "3 8"]
    script = f"open({str(tmp_path / 'other')!r}, 'w').write('x'); print('written')"
    assert run_script(disk, script) == (0, ["written"])


@pytest.mark.parametrize(
    ("action", "expected_size"),
    [(FaultAction.KILL_BEFORE, 16), (FaultAction.KILL_PARTIAL, 20), (FaultAction.KILL_AFTER, 24)],
    ids=lambda value: str(value),
)
def test_kill_at_write_leaves_expected_size(disk: FaultyDisk, action: FaultAction, expected_size: int) -> None:
    disk.kill_at(action, Operation.WRITE, skip=2)
    status, _ = run_script(disk, WRITE_SCRIPT)
    assert status == -9
    assert (disk.root / "a").stat().st_size == expected_size


def test_power_cut_discards_unsynced_data(disk: FaultyDisk) -> None:
    script = WRITE_SCRIPT + "os.write(fd, b'unsynced')\nopen(root + '/new', 'w').write('never synced')\nos._exit(0)"
    assert run_script(disk, script)[0] == 0
    assert disk.power_cut(random.Random(1), keep=0.0)[0].startswith("a: kept 32 of 40 bytes, 32 were synced")
    assert (disk.root / "a").stat().st_size == 32
    assert not (disk.root / "new").exists() or (disk.root / "new").stat().st_size == 0


def test_power_cut_reverts_unsynced_overwrites(disk: FaultyDisk) -> None:
    script = WRITE_SCRIPT + "os.pwrite(fd, b'over', 0)\nos.fdatasync(fd)\nos.pwrite(fd, b'lost', 8)\nos._exit(0)"
    assert run_script(disk, script)[0] == 0
    disk.power_cut(random.Random(1), keep=0.0)
    assert (disk.root / "a").read_bytes() == b"over5678" + b"12345678" * 3


def test_reused_inode_counts_as_new_file(disk: FaultyDisk) -> None:
    script = (
        WRITE_SCRIPT
        + "os.close(fd)\nfor turn in range(20):\n os.unlink(root + '/a')\n open(root + '/a', 'w').write('x')"
    )
    run_script(disk, script)
    assert [(path.name, synced, size) for path, synced, size in disk.unsynced_files()] == [("a", 0, 1)]


@pytest.mark.root
def test_ext4_power_cut_keeps_only_synced_data(ext4: ScratchVolume) -> None:
    with (ext4.path / "a").open("wb", buffering=0) as file:
        file.write(b"synced")
        os.fdatasync(file.fileno())
        file.write(b", and what was not")
        ext4.cut_power()
        with pytest.raises(OSError, match="Input/output error"):
            os.fsync(file.fileno())
    ext4.restore_power()
    assert (ext4.path / "a").read_bytes() == b"synced"


@pytest.mark.root
def test_ext4_remounts_while_other_namespace_holds_mount(ext4: ScratchVolume) -> None:
    """Any container that is started while the volume is mounted has such a mount namespace."""
    command = ["unshare", "--mount", "sh", "-c", "echo there; read done"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"there\n"
        for attempt in (1, 2):
            (ext4.path / "a").write_bytes(b"%d" % attempt)
            os.sync()
            ext4.cut_power()
            ext4.restore_power()
            assert (ext4.path / "a").read_bytes() == b"%d" % attempt
        holder.stdin.close()


@pytest.mark.root
def test_fill_exhausts_free_space(ext4: ScratchVolume) -> None:
    ext4.fill()
    with pytest.raises(OSError, match="No space left"):
        (ext4.path / "more").write_bytes(bytes(5_000))
    ext4.free()
    (ext4.path / "more").write_bytes(bytes(20 * MIB))


@pytest.mark.root
def test_stale_volumes_are_removed(tmp_path: Path) -> None:
    if reason := ext4_unavailable_reason():
        pytest.skip(reason)
    script = (
        "from pathlib import Path; from tests.faults.disk import ScratchVolume; import os, sys; "
        "path = Path(sys.argv[1])\n"
    )
    script += "ScratchVolume.ext4(path / 'one', 16 << 20); ScratchVolume.tmpfs(path / 'two', 1 << 20); os._exit(0)"
    subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=True)
    assert (tmp_path / "one").is_mount()
    actions = remove_stale_volumes()
    assert sorted(line for line in actions if str(tmp_path) in line) == [
        f"unmounted {tmp_path}/one",
        f"unmounted {tmp_path}/two",
    ]
    assert not (tmp_path / "one").is_mount()
