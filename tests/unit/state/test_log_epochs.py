"""Tests that a history token is accepted exactly by the logs that contain its position."""

import pytest

from rocinante.errors import InvalidArgument
from rocinante.state.cluster_versions import encode_cluster_version
from rocinante.state.command import CommandKind, encode_command, pack_commands
from rocinante.state.machine import StateMachine


def open_session(session):
    return pack_commands([encode_command(CommandKind.SESSION_OPEN, session, 0, 0, b"")])


def set_clock(now_ms):
    return pack_commands([encode_command(CommandKind.CLOCK, 0, 0, 0, now_ms.to_bytes(8))])


def build(*entries, version=6):
    """Returns a state machine that has applied a common start, and then entries given as (term, data)."""
    machine = StateMachine()
    machine.upgrade_cluster_version(1, 1, encode_cluster_version(version))
    for index, (term, data) in enumerate([(1, set_clock(1000)), *entries], 2):
        machine.apply(index, term, data)
    return machine


def copy(machine):
    with machine.freeze() as frozen:
        (restored := StateMachine()).restore(frozen.chunks())
    return restored


def test_tokens_stay_valid_across_terms_nodes_and_snapshots():
    entries = [(1, open_session(1)), (2, b""), (2, open_session(2)), (2, set_clock(2000)), (3, b"")]
    tokens = [build(*entries[:count]).history_token(2 + count) for count in range(len(entries) + 1)]
    assert all(map(copy(build(*entries)).is_in_history, tokens))
    assert not build().is_in_history(tokens[1])


@pytest.mark.parametrize(
    ("lost", "replacement"),
    [
        ([(1, open_session(1))], [(2, b"")]),
        ([(2, b""), (2, open_session(1))], [(2, b""), (2, open_session(2))]),
        ([(2, open_session(1)), (2, set_clock(2000))], [(2, open_session(1)), (2, set_clock(3000))]),
    ],
    ids=["new term", "same term", "same first command"],
)
def test_rolled_back_log_rejects_a_lost_position(lost, replacement):
    original, rolled_back = build(*lost), build(*replacement, (2, b""))
    assert not rolled_back.is_in_history(original.history_token(original.position.index))
    assert rolled_back.is_in_history(original.history_token(2))


def test_restored_cluster_rejects_every_earlier_position():
    machine = build()
    token = machine.history_token(2)
    machine.apply(machine.advance_index_and_revision(1000, 1000).index + 1, 1, b"")
    assert not machine.is_in_history(token)
    assert machine.is_in_history(machine.history_token(machine.position.index))


def test_cluster_version_5_has_no_tokens():
    assert build(version=5).history_token(2) == b""
    assert not build(version=5).is_in_history(build().history_token(2))


def test_malformed_token_is_rejected():
    with pytest.raises(InvalidArgument, match="history: has 3 bytes"):
        build().is_in_history(b"abc")
