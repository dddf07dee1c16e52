"""Fixtures that provide data directories."""

from pathlib import Path

import pytest

from tests.unit.storage.helpers import append_entries, open_and_load


@pytest.fixture
def populated_dir(tmp_path: Path) -> Path:
    """Provides a data directory whose log has ten entries."""
    engine, _ = open_and_load(tmp_path / "data")
    append_entries(engine, 1, 10, commit=5)
    engine.close()
    return tmp_path / "data"
