"""Tests of `gc_untrack_changes`, which hides key versions from the garbage collector."""

from __future__ import annotations

import gc
from typing import Any

import pytest

from rocinante import native
from rocinante.state.kv.backend import KeyBackend
from rocinante.state.kv.versions import Version, VersionChange

pytestmark = pytest.mark.usefixtures("compiled")


def put(keys: KeyBackend, revision: int) -> None:
    key = b"key %d" % (revision % 100)
    keys.extend([VersionChange(key, Version(revision, 0, revision, 1, b"value", 0), keys.get_latest_many([key])[0])])


def test_key_versions_are_not_gc_tracked() -> None:
    keys = KeyBackend()
    gc.collect()
    before = len(gc.get_objects())
    for revision in range(1, 1001):
        put(keys, revision)
    keys.extend([VersionChange(b"key 7", Version(1001, 0, 0, 0, None, 0), keys.get_latest_many([b"key 7"])[0])])
    assert len(gc.get_objects()) - before < 100
    assert [change.version.main for change in keys.overlay.history.get_slice(999, 1001)] == [1000, 1001]
    keys.compact(0, 1001)
    while keys.run_maintenance(1000, pinned=False):
        pass
    assert len(keys) == 99


@pytest.mark.parametrize(
    ("changes", "message"), [((), "a list of changes"), ([(b"key",)], "3 items"), ([b"key"], "3 items")]
)
def test_gc_untrack_rejects_invalid_changes(changes: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        native.compiled.gc_untrack_changes(changes, {})
