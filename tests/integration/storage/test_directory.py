"""Tests that the lock on a data directory excludes other processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from rocinante.storage import DirectoryUnavailableError, open_disk
from tests.unit.storage.fixtures import used
from tests.unit.storage.helpers import ME, reloaded, span

__all__ = ["used"]

HOLDER = """
import sys
from rocinante.storage import open_disk
from tests.unit.storage.helpers import NODE_IDENTITY
engine = open_disk(sys.argv[1], NODE_IDENTITY)
print("held", flush=True)
sys.stdin.read()
engine.close()
"""


def test_two_processes(used: Path) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(used)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == "held\n"
    with pytest.raises(DirectoryUnavailableError, match=rf"in use by another process \(pid {holder.pid}\)$"):
        open_disk(used, ME, cleanup_on_failure=True)
    holder.communicate()
    assert span(reloaded(used).entries) == (1, 10)
