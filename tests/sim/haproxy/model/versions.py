"""The differences between HAProxy versions that are visible in the peers protocol."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class HaproxyVersion:
    name: str
    has_seen_flag: bool = False
    """Whether each entry has a flag that it was sent to a peer. Before 3.0, its update ID was compared with the last
    one sent to any peer."""
    pushes_learned_entries: bool = True
    """Whether an entry learned from a peer is pushed when it changes locally. False from 3.0.0 to 3.0.4, and in
    3.2.0."""
    acks_while_learning: bool = True
    """Whether HAProxy also acknowledges updates while it is learning."""
    swaps_update_ids: bool = False
    """Whether the ID of an incremental update is stored with its bytes swapped."""
    renumbers_resync: bool = False
    """Whether the entries of a resync are numbered from 0. Updates pushed before a resync are then not pushed again
    after it."""


V2_6: Final = HaproxyVersion("2.6")
V3_0_0: Final = HaproxyVersion("3.0.0", has_seen_flag=True, pushes_learned_entries=False)
V3_1: Final = HaproxyVersion("3.1", has_seen_flag=True)
V3_3: Final = HaproxyVersion("3.3", has_seen_flag=True, acks_while_learning=False, swaps_update_ids=True)
LATER: Final = HaproxyVersion("later", has_seen_flag=True, acks_while_learning=False, renumbers_resync=True)
VERSIONS: Final = {each.name: each for each in (V2_6, V3_0_0, V3_1, V3_3, LATER)}
