"""The differences between HAProxy versions that are visible in the peers protocol."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Version:
    name: str
    marks_seen: bool = False
    """Whether each entry has a flag that it was sent to a peer. Before 3.0, its update ID was compared with the last
    one sent to any peer."""
    pushes_taught: bool = True
    """Whether an entry learned from a peer is pushed when it changes locally. False from 3.0.0 to 3.0.4, and in
    3.2.0."""
    acks_lesson: bool = True
    """Whether HAProxy also acknowledges updates while it is learning."""
    swaps_numbers: bool = False
    """Whether the ID of an incremental update is stored with its bytes swapped."""
    numbers_lesson: bool = False
    """Whether the entries of a resync are numbered from 0. Updates pushed before a resync are then not pushed again
    after it."""


V2_6: Final = Version("2.6")
V3_0_0: Final = Version("3.0.0", marks_seen=True, pushes_taught=False)
V3_1: Final = Version("3.1", marks_seen=True)
V3_3: Final = Version("3.3", marks_seen=True, acks_lesson=False, swaps_numbers=True)
LATER: Final = Version("later", marks_seen=True, acks_lesson=False, numbers_lesson=True)
VERSIONS: Final = {each.name: each for each in (V2_6, V3_0_0, V3_1, V3_3, LATER)}
