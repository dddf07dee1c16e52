"""Versions of HAProxy that differ as a peer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Version:
    name: str
    marks_seen: bool = False
    """An entry remembers that a peer was told of it. Before 3.0 its number was compared with what any peer had."""
    pushes_taught: bool = True
    """An entry that a peer taught is pushed when it changes here. From 3.0.0 to 3.0.4, and in 3.2.0, it is not."""
    acks_lesson: bool = True
    """Updates are acknowledged while it learns, too."""
    swaps_numbers: bool = False
    """The number behind an incremental update is remembered with its bytes in reverse order."""
    numbers_lesson: bool = False
    """The entries of a lesson are numbered from 0. Those pushed before a lesson are not pushed again after it."""


V2_6: Final = Version("2.6")
V3_0_0: Final = Version("3.0.0", marks_seen=True, pushes_taught=False)
V3_1: Final = Version("3.1", marks_seen=True)
V3_3: Final = Version("3.3", marks_seen=True, acks_lesson=False, swaps_numbers=True)
LATER: Final = Version("later", marks_seen=True, acks_lesson=False, numbers_lesson=True)
VERSIONS: Final = {each.name: each for each in (V2_6, V3_0_0, V3_1, V3_3, LATER)}
