"""Fixtures that provide data directories."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.storage.helpers import append, opened


@pytest.fixture
def used(tmp_path: Path) -> Path:
    """Provides a data directory whose log has ten entries."""
    engine, _ = opened(tmp_path / "data")
    append(engine, 1, 10, commit=5)
    engine.close()
    return tmp_path / "data"
