"""Quorum calculations for simple and joint configurations. All functions are pure.

A decision in a joint configuration needs a majority of both halves (dissertation, section 4.3). An empty half wins
every vote and commits every index, so a simple configuration is a joint one with an empty outgoing half."""

from collections.abc import Collection, Mapping
from enum import IntEnum
from itertools import repeat
from typing import Final

from .types import MembershipConfig

INDEX_MAX: Final = (1 << 64) - 1
"""The highest possible log index. An empty set of voters is treated as having committed it."""


class VoteResult(IntEnum):
    """The result of an election. The values are ordered so that the result in a joint configuration is the minimum over
    the old and new voter sets."""

    LOST = 0
    PENDING = 1
    WON = 2


def majority_size(size: int) -> int:
    """Returns the number of votes that form a majority of `size` voters."""
    return size // 2 + 1


def tally_majority_votes(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """Returns the election result among `voters`. Missing votes are pending, and votes from other nodes are ignored."""
    size = len(voters)
    if not size:
        return VoteResult.WON
    granted = rejected = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is True:
            granted += 1
        elif vote is False:
            rejected += 1
    quorum_size = size // 2 + 1
    if granted >= quorum_size:
        return VoteResult.WON
    return VoteResult.LOST if size - rejected < quorum_size else VoteResult.PENDING


def majority_commit_index(voters: Collection[int], matches: Mapping[int, int]) -> int:
    """Returns the highest index stored by a majority of `voters` (figure 2: "a majority of matchIndex[i] >= N")."""
    size = len(voters)
    if not size:
        return INDEX_MAX
    sorted_matches = sorted(map(matches.get, voters, repeat(0)))
    return sorted_matches[size - size // 2 - 1]


def tally_joint_votes(config: MembershipConfig, votes: Mapping[int, bool]) -> VoteResult:
    """Returns the election result under `config`. In a joint configuration, winning requires a majority of both the old
    and the new voters, and losing either set loses the election."""
    incoming = tally_majority_votes(config.voters, votes)
    if not config.voters_outgoing:
        return incoming
    return min(incoming, tally_majority_votes(config.voters_outgoing, votes))


def joint_commit_index(config: MembershipConfig, matches: Mapping[int, int]) -> int:
    """Returns the highest index stored by a majority of both the old and the new voters in `config`."""
    incoming = majority_commit_index(config.voters, matches)
    if not config.voters_outgoing:
        return incoming
    return min(incoming, majority_commit_index(config.voters_outgoing, matches))
