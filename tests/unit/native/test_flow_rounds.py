"""Tests that the C loops over a round's requests and a log entry's commands agree with their Python fallbacks."""

from __future__ import annotations

from collections import OrderedDict, deque
from itertools import islice
from types import SimpleNamespace

import pytest

from rocinante import native
from rocinante.state.command import CommandKind, CommandOutcome, LogCommand, decode_outcome, unpack_commands
from rocinante.tables.flow_commands import encode_delete
from tests.fuzz.targets import flow_rounds
from tests.support.native_backends import require_c_extension


@pytest.fixture(autouse=True)
def _extension():
    require_c_extension()


def iter_corruptions(data, values):
    for offset in range(len(data) + 1):
        yield data[:offset]
        for value in values:
            yield data[:offset] + bytes((value,)) + data[offset + 1 :]


@pytest.mark.slow
def test_loops_agree_on_truncated_and_corrupt_entries():
    for entry in iter_corruptions(flow_rounds.entry_seeds()[0], (1, 4, 0xFF)):
        flow_rounds.check_log_entry(entry)


@pytest.mark.slow
def test_loops_agree_on_rounds_with_unusual_requests():
    for data in islice(iter_corruptions(flow_rounds.round_seeds()[0], (0x12,)), 0, None, 5):
        flow_rounds.check_round(data)


def evaluate_deletions(commands):
    stores = flow_rounds._build_stores()
    return native.compiled.evaluate_flow_deletions(commands, 0, CommandKind.FLOW_DELETE, b"\0", 16, stores)[0]


def test_deletion_counts_each_live_flow_once():
    outcomes = evaluate_deletions(list(unpack_commands(flow_rounds.entry_seeds()[0])))
    assert list(map(decode_outcome, outcomes)) == [1, 1, 0, 1, 1]


def test_run_of_deletions_ends_at_its_key_limit():
    command = LogCommand(CommandKind.FLOW_DELETE, 0, 0, 0, memoryview(encode_delete("", [bytes(16)] * 4096)))
    assert len(evaluate_deletions([command] * 3)) == 2


@pytest.mark.parametrize("item", [None, (), (None,) * 3, (None,) * 5, (1, 1, -1, 1, b""), ((None,) * 8, b"", 0.0)])
def test_malformed_items_raise_errors(item):
    source = SimpleNamespace(queue=deque([item]), responses=[])
    sessions = OrderedDict({1: SimpleNamespace(floor=1, seqs=[])})
    calls = [
        lambda: native.compiled.frame_commands([item]),
        lambda: native.compiled.cache_new_outcomes([item], [b""], [], sessions, {}, 0, 9, 0, CommandOutcome),
        lambda: native.compiled.evaluate_flow_deletions([], 0, 1, b"", 16, (item,)),
        lambda: native.compiled.append_flow_responses([(source, item, None)], [b""], 0, b"", b"", b""),
    ]
    if item != (None,) * 3:  # that is an unusual request
        calls.append(lambda: native.compiled.take_flow_requests(deque([source]), ([],) * 4, {}, None, (9, 9, 9), 1, 0))
    for call in calls:
        with pytest.raises((TypeError, OverflowError)):
            call()
