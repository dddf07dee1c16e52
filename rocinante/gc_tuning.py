"""Python's garbage collector, for processes that keep many objects for long.

The collector stops all threads, for up to a microsecond for each object that it looks at. Almost none of ours are
garbage that it alone could find.
"""

from __future__ import annotations

import gc
from typing import Final

_AFTER: Final = (2_000, 0, 2_400)
"""It looks at the youngest objects whenever there are 2,000 more, and every second time also at those from the time
before. So it stops the process for some milliseconds. It looks at all objects when there are 10 million more, so
that garbage cannot pile up."""


def spare_present_objects() -> None:
    """The collector never again looks at the objects that there are now, and at others only a few at a time. Call it
    when a process has loaded its data."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_AFTER)
