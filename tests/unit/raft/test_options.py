"""Tests that `RaftOptions` rejects invalid values with an error that names the option."""

from dataclasses import fields
from typing import Any

import pytest

from rocinante.raft.options import LeaderRotationPolicy, RaftOptions

INTEGER_OPTIONS = [field.name for field in fields(RaftOptions) if field.type is int]


def test_defaults_are_valid() -> None:
    options = RaftOptions()
    assert options.pre_vote
    assert options.check_quorum
    assert options.rotation is LeaderRotationPolicy.OFF


@pytest.mark.parametrize("name", INTEGER_OPTIONS)
@pytest.mark.parametrize("value", [0, -1, 1.5, "10", None, True])
def test_invalid_integer_option_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=name):
        RaftOptions(**{name: value})


@pytest.mark.parametrize("name", ["pre_vote", "check_quorum", "lazy_commit", "frugal_reads"])
@pytest.mark.parametrize("value", [1, 0, "yes", None])
def test_invalid_boolean_option_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=f"{name}: expected true or false"):
        RaftOptions(**{name: value})


@pytest.mark.parametrize(
    ("values", "pattern"),
    [
        ({"election_ticks": 3, "heartbeat_ticks": 3}, "election_ticks: must be greater than heartbeat_ticks"),
        ({"rotation_min_ticks": 9, "rotation_max_ticks": 8}, "rotation_max_ticks: must be at least"),
        ({"rotation": "sometimes"}, "rotation: expected one of off, delay_heartbeats, transfer"),
    ],
)
def test_inconsistent_options_are_rejected(values: dict[str, Any], pattern: str) -> None:
    with pytest.raises(ValueError, match=pattern):
        RaftOptions(**values)


def test_rotation_mode_accepts_string() -> None:
    values: dict[str, Any] = {"rotation": "transfer"}
    assert RaftOptions(**values).rotation is LeaderRotationPolicy.TRANSFER
