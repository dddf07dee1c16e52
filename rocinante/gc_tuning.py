"""Tunes Python's garbage collector for processes with many long-lived objects.

The collector pauses all threads for up to a microsecond per object that it scans. Almost none of Rocinante's objects
are cyclic garbage that only the collector could free."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
lazy from typing import Final  # not before the thresholds are set

_GC_THRESHOLDS: Final = (2_000, 0, 60)
"""Garbage collector thresholds. The youngest generation is collected after every 2,000 new objects, and every second
run also includes the previous run's survivors, so pauses last a few milliseconds. A full collection runs after
240,000 new objects."""
_SURVIVORS_MAX: Final = 100_000
"""If more objects survive a full collection, they are frozen. No collection therefore scans more than 340,000, however
many keys and leases there are."""
_STARTUP_THRESHOLD: Final = 100_000
"""More objects than the imports of a command create."""


@contextmanager
def short_process() -> Iterator[None]:
    """Avoids the collections during a command's imports and at its exit, which free almost nothing. A process that
    keeps running calls `freeze_existing_objects`."""
    gc.set_threshold(_STARTUP_THRESHOLD)
    try:
        yield
    finally:
        gc.freeze()


@contextmanager
def permanent_allocations() -> Iterator[None]:
    """Speeds up a block that creates only permanent objects, such as imports, by never scanning them."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def freeze_existing_objects() -> None:
    """Excludes all existing objects from garbage collection, and makes later collections small.

    Call this once, after the process has loaded its data. A reference cycle that is frozen is never freed, so a
    connection must break its own when it closes."""
    gc.collect()
    gc.freeze()
    gc.collect()  # the next full collection waits until the new objects are a quarter of those that this one has seen
    gc.set_threshold(*_GC_THRESHOLDS)
    gc.callbacks.append(_freeze_survivors)


def _freeze_survivors(phase: str, statistics: dict[str, int]) -> None:
    is_full = phase == "stop" and statistics["generation"] == 2
    if is_full and statistics["candidates"] - statistics["collected"] > _SURVIVORS_MAX:
        gc.freeze()
