"""Tests of memory-mapped arrays on systems other than Linux, where a client's mirror uses them."""

import mmap
import runpy
import sys
from typing import Any

import numpy as np
import pytest

from rocinante.tables import mmap_array


def test_macos_arrays_use_no_linux_constants(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[str, int]] = []

    class RecordingMmap(mmap.mmap):
        def __new__(cls, descriptor: int, length: int, flags: int) -> Any:
            calls.append(("mmap", flags))
            return super().__new__(cls, descriptor, length, flags)

        def madvise(self, option: int, *_range: Any) -> None:  # type: ignore[override]
            calls.append(("madvise", option))

    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        module = runpy.run_path(mmap_array.__file__)
    monkeypatch.setattr(mmap, "mmap", RecordingMmap)
    array = module["reserve_array"](10_000, np.uint64)
    module["prefault_pages"](array, 0, array.nbytes)
    module["advise_huge_pages"](array, 0)
    assert calls == [("mmap", mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)]
    assert not array.any()
