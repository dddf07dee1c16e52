"""Exhaustive tests of small quorums against a brute-force definition. Individual cases are in `tables/`."""

from itertools import combinations, product

from rocinante.raft.quorum import (
    VoteResult,
    joint_commit_index,
    majority_commit_index,
    majority_size,
    tally_joint_votes,
    tally_majority_votes,
)
from rocinante.raft.types import MembershipConfig

Y, N = True, False


def test_vote_tally_matches_brute_force() -> None:
    for size in range(1, 6):
        voters = set(range(size))
        quorums = [set(quorum) for quorum in combinations(voters, size // 2 + 1)]
        for ballots in product((Y, N, None), repeat=size):
            votes = {voter: granted for voter, granted in enumerate(ballots) if granted is not None}
            yes = {voter for voter, granted in votes.items() if granted}
            no = {voter for voter, granted in votes.items() if not granted}
            if any(quorum <= yes for quorum in quorums):
                expected = VoteResult.WON
            elif all(quorum & no for quorum in quorums):
                expected = VoteResult.LOST
            else:
                expected = VoteResult.PENDING
            assert tally_majority_votes(voters, votes) is expected


def test_commit_index_matches_brute_force() -> None:
    for size in range(1, 6):
        voters = set(range(size))
        for match_indexes in product(range(4), repeat=size):
            matches = dict(enumerate(match_indexes))
            expected = max(
                index for index in range(4) if sum(match >= index for match in match_indexes) >= size // 2 + 1
            )
            assert majority_commit_index(voters, matches) == expected


def test_quorums_of_adjacent_configurations_overlap() -> None:
    """This overlap makes single-node changes safe (Raft dissertation, section 4.1)."""
    for size in range(1, 6):
        before, after = set(range(size)), set(range(size + 1))
        for yes in range(1 << (size + 1)):
            votes = {voter: bool(yes >> voter & 1) for voter in after}
            opposite_votes = {voter: not vote for voter, vote in votes.items()}
            assert not (
                tally_majority_votes(before, votes) is VoteResult.WON
                and tally_majority_votes(after, opposite_votes) is VoteResult.WON
            )


def _subsets(ids: range) -> list[frozenset[int]]:
    return [frozenset(subset) for size in range(1, len(ids) + 1) for subset in combinations(ids, size)]


def test_joint_quorum_overlaps_both_halves() -> None:
    """This overlap makes joint consensus safe (Raft dissertation, section 4.3). Checks all pairs of subsets of four
    nodes."""
    voters = range(4)
    for new, old in product(_subsets(voters), repeat=2):
        joint = MembershipConfig(new, old)
        for yes in _subsets(voters):
            votes = {voter: voter in yes for voter in voters}
            opposite_votes = {voter: not vote for voter, vote in votes.items()}
            if tally_joint_votes(joint, votes) is VoteResult.WON:
                assert tally_majority_votes(new, opposite_votes) is not VoteResult.WON
                assert tally_majority_votes(old, opposite_votes) is not VoteResult.WON


def test_joint_commit_requires_both_majorities() -> None:
    for new, old in product(_subsets(range(3)), repeat=2):
        for match_indexes in product(range(3), repeat=3):
            committed = joint_commit_index(MembershipConfig(new, old), dict(enumerate(match_indexes)))
            for half in (new, old):
                assert sum(match_indexes[voter] >= committed for voter in half) >= majority_size(len(half))
            next_index = committed + 1
            assert any(
                sum(match_indexes[voter] >= next_index for voter in half) < majority_size(len(half))
                for half in (new, old)
            )
