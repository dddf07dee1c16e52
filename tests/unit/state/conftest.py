"""Fixtures that shrink the limits of the key store."""

import pytest

from rocinante.state import constants
from rocinante.state.kv import index, mvcc


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrinks the chunk and batch sizes so that tests often cross their boundaries."""
    for name in ("KV_CHUNK_KEYS", "KV_BLOCK_KEYS"):
        monkeypatch.setattr(constants, name, 4)
    for name in ("KV_WRITE_CHANGES", "KV_SWEEP_CHANGES"):
        monkeypatch.setattr(constants, name, 3)
    monkeypatch.setattr(constants, "KV_WRITE_BATCH_BYTES", 600)
    monkeypatch.setattr(constants, "KV_DELETE_STEP_KEYS", 2)
    monkeypatch.setattr(constants, "KV_SYNC_DELETE_KEYS_MAX", 1)
    monkeypatch.setattr(mvcc, "_DELETE_STEP_KEYS_MIN", 1)
    monkeypatch.setattr(index, "_RUN_CHANGES", 5)
    monkeypatch.setattr(index, "_MERGE_BATCH_KEYS", 2)
