"""Tests of the on-disk key store at process exit."""

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

pytestmark = pytest.mark.slow

EXIT_PROGRAM: Final = """
import sys
from pathlib import Path
from rocinante.server.node.persistence.key_writer import DiskKeyStoreFactory, KeyStoreWriter
from rocinante.storage.leveldb import KeyStoreManager
from tests.unit.state.harness import Driver, snapshot_chunks
from tests.unit.state.two_stores import new_disk_machine

stores = KeyStoreManager(Path(sys.argv[1]))
source = DiskKeyStoreFactory(stores, 0)
driver = Driver(new_disk_machine(source))
driver.put(b"key", b"value")
reader = driver.machine.freeze()
driver.machine.restore(snapshot_chunks(driver.machine))
KeyStoreWriter(driver.machine, source).stop(0)
stores.close()
assert b"value" in b"".join(reader.chunks())
"""


def test_replaced_store_stays_readable_until_exit(tmp_path: Path) -> None:
    """Otherwise a thread that is still reading would find the store closed or deleted, and report a disk failure."""
    subprocess.run([sys.executable, "-c", EXIT_PROGRAM, tmp_path / "keys"], check=True)
    assert len(list((tmp_path / "keys").iterdir())) == 2
