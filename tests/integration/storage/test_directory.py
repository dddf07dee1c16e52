"""Tests that the lock on a data directory excludes other processes."""

import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.storage import DirectoryUnavailableError, open_disk_engine
from tests.unit.storage.fixtures import populated_dir
from tests.unit.storage.helpers import NODE_IDENTITY, index_range, reload_log

__all__ = ["populated_dir"]

LOCK_HOLDER_PROGRAM = """
import sys
from rocinante.storage import open_disk_engine
from tests.unit.storage.helpers import NODE_IDENTITY
engine = open_disk_engine(sys.argv[1], NODE_IDENTITY)
print("held", flush=True)
sys.stdin.read()
engine.close()
"""


def test_directory_lock_excludes_second_process(populated_dir: Path) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", LOCK_HOLDER_PROGRAM, str(populated_dir)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == "held\n"
    with pytest.raises(DirectoryUnavailableError, match=rf"in use by another process \(pid {holder.pid}\)$"):
        open_disk_engine(populated_dir, NODE_IDENTITY, cleanup_on_failure=True)
    holder.communicate()
    assert index_range(reload_log(populated_dir).entries) == (1, 10)
