"""Quorum calculations for simple and joint configurations. All functions are pure.

A decision in a joint configuration needs a majority of both halves (dissertation, section 4.3). An empty half wins
every vote and commits every index, so a simple configuration is a joint one with an empty outgoing half."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import IntEnum
from itertools import repeat
from typing import Final

from .types import Config

EVERYTHING: Final = (1 << 64) - 1
"""The highest possible log index. An empty set of voters is treated as having committed it."""


class Vote(IntEnum):
    """The result of an election. The values are ordered so that the result of a joint vote is the minimum over both
    halves."""

    LOST = 0
    PENDING = 1
    WON = 2


def majority(size: int) -> int:
    """Returns the number of votes that form a majority of `size` voters."""
    return size // 2 + 1


def majority_vote(voters: Collection[int], votes: Mapping[int, bool]) -> Vote:
    """Returns the election result among `voters`. Missing votes are pending, and votes from other nodes are ignored."""
    size = len(voters)
    if not size:
        return Vote.WON
    yes = no = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is True:
            yes += 1
        elif vote is False:
            no += 1
    needed = size // 2 + 1
    if yes >= needed:
        return Vote.WON
    return Vote.LOST if size - no < needed else Vote.PENDING


def majority_commit(voters: Collection[int], matches: Mapping[int, int]) -> int:
    """Returns the highest index stored by a majority of `voters` (figure 2: "a majority of matchIndex[i] >= N")."""
    size = len(voters)
    if not size:
        return EVERYTHING
    held = sorted(map(matches.get, voters, repeat(0)))
    return held[size - size // 2 - 1]


def joint_vote(config: Config, votes: Mapping[int, bool]) -> Vote:
    """Returns the election result under `config`. Winning requires a majority in both halves, and losing either half
    loses the election."""
    incoming = majority_vote(config.voters, votes)
    if not config.voters_outgoing:
        return incoming
    return min(incoming, majority_vote(config.voters_outgoing, votes))


def joint_commit(config: Config, matches: Mapping[int, int]) -> int:
    """Returns the highest index stored by a majority in both halves of `config`."""
    incoming = majority_commit(config.voters, matches)
    if not config.voters_outgoing:
        return incoming
    return min(incoming, majority_commit(config.voters_outgoing, matches))
