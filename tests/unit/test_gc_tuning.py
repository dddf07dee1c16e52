"""Tests that the work of a garbage collection does not grow with the data. The settings are global, so it runs in
another process."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc
from rocinante.gc_tuning import freeze_existing_objects

gc.disable()
loaded = [[] for _ in range(2_000_000)]
gc.enable()
freeze_existing_objects()
scanned = []
gc.callbacks.append(lambda phase, statistics: scanned.append(statistics["candidates"]))
added = [[] for _ in range(1_000_000)]
gc.collect()
print(max(scanned))
"""


@pytest.mark.slow
def test_no_collection_scans_all_objects() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM])) < 350_000
