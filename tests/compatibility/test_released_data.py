"""Tests that this version can open and extend data written by a release, and that the release can then open it
again."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.released import COMMITS, extract_release
from tests.unit.storage.helpers import (
    append_entries,
    make_entries,
    make_snapshot_meta,
    open_and_load,
    reload_log,
    write_snapshot,
)

pytestmark = pytest.mark.slow

APPEND_SCRIPT = """
import sys
from pathlib import Path
from rocinante.errors import DataDirectoryError
from rocinante.raft.types import EntryKind, HardState
try:
    from rocinante.raft.types import RaftEntry as Entry
    from rocinante.storage import LogWrite as Write, NodeIdentity as Identity, open_disk_engine as open_disk
except ImportError:  # up to 0.4.0
    from rocinante.raft.types import Entry
    from rocinante.storage import Identity, Write
    try:
        from rocinante.storage import open_disk
    except ImportError:  # 0.1.0
        from rocinante.storage import open_leveldb as open_disk
try:
    engine = open_disk(Path(sys.argv[1]), Identity(0xC1, 0xFFFF_FFFF_FFFF_FFFF, "dc1"))
except DataDirectoryError as error:
    sys.exit(str(error))
loaded = engine.log.load()
last, more = loaded.snapshot.index + len(loaded.entries), int(sys.argv[2])
start = last + 1
made = [Entry(index, 1, EntryKind.NORMAL, b"entry %d of term 1" % index) for index in range(start, start + more)]
engine.log.persist([Write(HardState(1, 1, 0), made)])
engine.close()
print(last)
"""


@pytest.mark.parametrize("version", COMMITS)
def test_old_and_current_versions_alternate_writes_to_data_directory(tmp_path: Path, version: str) -> None:
    """0.1.0 does not support the current log format, so it rejects the directory once this version has opened it."""
    release_dir = extract_release(version)
    data = tmp_path / "data"

    def append_with_release(entry_count: int) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", APPEND_SCRIPT, str(data), str(entry_count)]
        environment = {**os.environ, "PYTHONPATH": str(release_dir), "PYTHONSAFEPATH": "1"}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert append_with_release(100).stdout == "0\n"
    engine, loaded = open_and_load(data)
    assert loaded.entries == list(make_entries(1, 100))
    append_entries(engine, 101, 150)
    write_snapshot(engine, 50)
    engine.log.compact(make_snapshot_meta(50), 51)
    engine.close()
    if version == "0.1.0":
        assert (
            "is of data format 4, this software knows 2: start the newer version again" in append_with_release(1).stderr
        )
        assert reload_log(data).entries == list(make_entries(51, 150))
    else:
        assert append_with_release(10).stdout == "150\n"
        assert reload_log(data).entries == list(make_entries(51, 160))
