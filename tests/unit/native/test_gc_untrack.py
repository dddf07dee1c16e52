"""Tests of `gc_untrack_changes`, which hides key versions from the garbage collector."""

from __future__ import annotations

import gc
from typing import Any

import pytest

from rocinante import native
from rocinante.state.kv.backend import Keys
from rocinante.state.kv.versions import Change, Version


def put(keys: Keys, revision: int) -> None:
    key = b"key %d" % (revision % 100)
    keys.extend([Change(key, Version(revision, 0, revision, 1, b"value", 0), keys.newest_all([key])[0])])


def test_the_collector_does_not_look_at_versions_of_keys() -> None:
    keys = Keys()
    gc.collect()
    before = len(gc.get_objects())
    for revision in range(1, 1001):
        put(keys, revision)
    keys.extend([Change(b"key 7", Version(1001, 0, 0, 0, None, 0), keys.newest_all([b"key 7"])[0])])
    assert len(gc.get_objects()) - before < 100
    assert [change.version.main for change in keys.near.history.slice(999, 1001)] == [1000, 1001]
    keys.compact(0, 1001)
    while keys.step(1000, pinned=False):
        pass
    assert len(keys) == 99


@pytest.mark.parametrize(
    ("changes", "message"), [((), "a list of changes"), ([(b"key",)], "3 items"), ([b"key"], "3 items")]
)
def test_what_is_no_list_of_changes_is_refused(changes: Any, message: str) -> None:
    with pytest.raises(TypeError, match=message):
        native.compiled.gc_untrack_changes(changes, {})
