"""Evaluates the rows of the tables in `tables/`. Each row is one quorum or membership calculation.

    vote    (1 2 3)&&(3 4 5) yes=1,2 no=3         the result of an election
    commit  (1 2 3) 1=9 2=5 3=1                   the commit index for these match indexes
    quorum  5                                     the majority size for five voters
    change  (1 2 3) v4 r1 explicit                the configuration after a change, or why it is rejected
    config  (1 2) learners=(2)                    whether the configuration is valid

Configurations use the same syntax as in scripts: voters, outgoing voters after `&&`, learners, staged learners (`next`)
and `autoleave`."""

import re
from collections.abc import Callable
from typing import Final

from rocinante.raft.membership import check_config, decode_config, encode_change, next_config
from rocinante.raft.quorum import INDEX_MAX, joint_commit_index, majority_size, tally_joint_votes
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    ConfigTransition,
    InvalidChange,
    MembershipConfig,
    SingleConfigChange,
)

from .script import format_config

_CONFIG_PATTERN: Final = re.compile(
    r"\((?P<voters>[\d ]*)\)(?:&&\((?P<outgoing>[\d ]*)\))?(?: learners=\((?P<learners>[\d ]*)\))?"
    r"(?: next=\((?P<staged>[\d ]*)\))?(?P<auto> autoleave)?"
)
_KINDS: Final = {"v": ConfigChangeKind.ADD_VOTER, "l": ConfigChangeKind.ADD_LEARNER, "r": ConfigChangeKind.REMOVE}
_TRANSITIONS: Final = {
    "implicit": ConfigTransition.JOINT_IMPLICIT,
    "explicit": ConfigTransition.JOINT_EXPLICIT,
    "leave": ConfigTransition.LEAVE,
}


def evaluate_row(text: str) -> str:
    """Evaluates one table row and returns the result. Raises ValueError if the row is malformed."""
    command, _, rest = text.partition(" ")
    if command not in _COMMANDS:
        raise ValueError(f"{text!r}: expected one of {', '.join(_COMMANDS)}")
    try:
        return _COMMANDS[command](rest.strip())
    except InvalidChange as error:
        return f"refused: {error}"


def parse_config(text: str) -> tuple[MembershipConfig, list[str]]:
    """Parses the configuration at the start of `text` and returns it with the remaining words."""
    match = _CONFIG_PATTERN.match(text)
    if match is None:
        raise ValueError(f"{text!r}: expected a configuration such as (1 2 3)&&(1) learners=(4) next=(3) autoleave")
    sets = [frozenset(map(int, (match[name] or "").split())) for name in ("voters", "outgoing", "learners", "staged")]
    return MembershipConfig(sets[0], sets[1], sets[2], sets[3], bool(match["auto"])), text[match.end() :].split()


def parse_change(words: list[str]) -> ConfigChange:
    transition = ConfigTransition.AUTO
    if words and words[-1] in _TRANSITIONS:
        transition = _TRANSITIONS[words[-1]]
        words = words[:-1]
    return ConfigChange(tuple(SingleConfigChange(_KINDS[word[0]], int(word[1:])) for word in words), transition)


def _evaluate_vote(text: str) -> str:
    config, words = parse_config(text)
    votes: dict[int, bool] = {}
    for word in words:
        vote, _, voters = word.partition("=")
        votes |= dict.fromkeys(map(int, voters.split(",")), {"yes": True, "no": False}[vote])
    return tally_joint_votes(config, votes).name.lower()


def _evaluate_commit(text: str) -> str:
    config, words = parse_config(text)
    matches = {int(voter): int(index) for voter, index in (word.split("=") for word in words)}
    index = joint_commit_index(config, matches)
    return "everything" if index == INDEX_MAX else str(index)


def _evaluate_quorum(text: str) -> str:
    return str(majority_size(int(text)))


def _evaluate_change(text: str) -> str:
    config, words = parse_config(text)
    change = parse_change(words)
    new_config = next_config(config, change)
    # The log entry must contain the configuration that the leader computed.
    assert decode_config(encode_change(change, new_config)) == new_config
    return format_config(new_config)


def _evaluate_config(text: str) -> str:
    config, words = parse_config(text)
    if words:
        raise ValueError(f"{text!r}: trailing words {words} after the configuration")
    return f"{format_config(check_config(config))} holds"


_COMMANDS: Final[dict[str, Callable[[str], str]]] = {
    "vote": _evaluate_vote,
    "commit": _evaluate_commit,
    "quorum": _evaluate_quorum,
    "change": _evaluate_change,
    "config": _evaluate_config,
}
