"""The on-disk key store at process exit."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

ENDS: Final = """
import sys
from pathlib import Path
from rocinante.server.node.persistence.key_writer import DiskSource
from rocinante.server.node.persistence.key_writer import KeyWriter
from rocinante.storage.leveldb import OrderedStores
from tests.unit.state.harness import Driver, content
from tests.unit.state.two_stores import begun

stores = OrderedStores(Path(sys.argv[1]))
source = DiskSource(stores, 0)
driver = Driver(begun(source))
driver.put(b"key", b"value")
reader = driver.machine.freeze()
driver.machine.restore(content(driver.machine))
KeyWriter(driver.machine, source).stop(0)
stores.close()
assert b"value" in b"".join(reader.chunks())
"""


def test_a_replaced_store_can_be_read_until_the_process_has_ended(tmp_path: Path) -> None:
    """A thread that reads it then would find it closed, or without its files, and take that for a broken disk."""
    subprocess.run([sys.executable, "-c", ENDS, tmp_path / "keys"], check=True)
    assert len(list((tmp_path / "keys").iterdir())) == 2
