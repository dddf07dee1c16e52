"""Minimizes a failing scenario."""

from __future__ import annotations

from collections.abc import Callable

from tests.differential.etcd.steps import Life


def shrink(life: Life, differs: Callable[[Life], bool]) -> Life:
    """Returns a minimal scenario that still fails, by removing progressively smaller chunks of steps."""
    size = max(1, len(life) // 2)
    while True:
        at, shorter = 0, False
        while at < len(life):
            left = life[:at] + life[at + size :]
            if left and differs(left):
                life, shorter = left, True
            else:
                at += size
        if size == 1 and not shorter:
            return life
        size = max(1, size // 2)
