"""Tests the rule by which observers agree that a backend is down, and the encoding of their reports."""

import pytest

from rocinante.backends.records import (
    BackendIntent,
    BalancerReport,
    decode_intent,
    decode_report,
    encode_intent,
    encode_report,
    extract_votes,
    merge_report_parts,
)
from rocinante.backends.verdicts import ServiceVerdict, choose_checkers, decode_verdict, encode_verdict
from rocinante.backends.votes import BackendEntry, BackendVerdict, Vote, VoteCounter, tally_ballots
from rocinante.client.constants import AFFINITY_REPORT_INTERVAL_S
from rocinante.flows import service_address
from rocinante.flows.key import format_address
from rocinante.flows.session import StatusKind, label_flow
from rocinante.formats.backends import BackendState
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX

VOTES = {"D": Vote.DEAD, "F": Vote.FAILING, "P": Vote.PASSING, "A": Vote.ABSTAINING, "?": Vote.UP}
LONGEST_ADDRESS = "[1111:2222:3333:4444:5555:6666:7777:8888]:65535"


def count(counter, entries, now_s):
    ballots = tally_ballots({"a": entry} for entry in entries)
    return counter.count(ballots, len(entries), 3000, now_s).get("a")


@pytest.mark.parametrize(
    ("votes", "while_waiting", "afterwards"),
    [
        # A lowercase vote is a guest's.
        ("D", True, True),
        ("F", False, False),
        ("DF", True, True),
        ("DP", False, False),
        ("D?", False, True),
        ("DPP", False, False),
        ("DFP", True, True),
        ("DF?", True, True),
        ("DP?", False, False),
        ("FFF", False, False),
        ("DFPP", False, False),
        ("Daaa", True, True),
        ("Dpp", False, False),
        ("dddP", False, False),
        ("DddPP", False, False),
        ("dF", True, True),
        ("ddd?", False, True),
    ],
)
def test_backend_is_down_only_if_most_live_observers_agree(votes, while_waiting, afterwards):
    entries = [BackendEntry(VOTES[vote.upper()], is_guest=vote.islower()) for vote in votes]
    counter = VoteCounter()
    assert [count(counter, entries, now_s).is_down for now_s in (10, 12.9, 13)] == [while_waiting] * 2 + [afterwards]


@pytest.mark.parametrize(
    ("local", "remote", "while_waiting", "afterwards"),
    [
        ("P", "DD", False, False),
        ("?", "DD", False, True),
        ("FP", "DD", False, False),
        ("F?", "DD", True, True),
        ("DFP", "D", True, True),
        ("A", "D", True, True),
        ("", "DF?", True, True),
        ("D", "P", False, False),
        ("D", "??", False, True),
    ],
)
def test_other_datacenters_cannot_outvote_local_observers(local, remote, while_waiting, afterwards):
    ballots = tally_ballots(*([{"a": BackendEntry(VOTES[vote])} for vote in votes] for votes in (local, remote)))
    counter = VoteCounter()
    results = [
        counter.count(ballots, len(local + remote), 3000, now_s, local_observers=len(local))["a"].is_down
        for now_s in (10, 13)
    ]
    assert results == [while_waiting, afterwards]


@pytest.mark.parametrize(
    ("first_vote", "age_ms", "is_new_counter", "is_delayed"),
    [("D", 3001, False, True), ("D", 3000, False, False), ("F", 3001, False, False), ("D", 3001, True, False)],
)
def test_failure_that_arrives_late_must_be_checked_again(first_vote, age_ms, is_new_counter, is_delayed):
    def is_down(vote, now_s):
        ballots = tally_ballots([{"a": BackendEntry(VOTES[vote])}])
        return counter.count(ballots, 1, 3000, now_s, find_age_ms=lambda _: age_ms)["a"].is_down

    counter = VoteCounter()
    if not is_new_counter:
        count(counter, [], 0)
    is_down(first_vote, 10)
    assert is_down("D", 15.9) != is_delayed
    assert (counter.due_s == 16) == is_delayed
    assert is_down("D", 16)


def test_each_failure_and_each_resumption_start_the_wait_again():
    counter = VoteCounter()
    entries = [BackendEntry(Vote.DEAD), BackendEntry(Vote.UP)]
    count(counter, entries, 0)
    assert count(counter, entries[1:], 10) is None
    assert not count(counter, entries, 20).is_down
    counter.resume(100)
    assert not count(counter, entries, 105.9).is_down
    assert counter.due_s == 106
    assert count(counter, entries, 106).is_down


def test_observer_that_takes_back_its_response_gets_time_for_another():
    counter = VoteCounter()
    count(counter, [BackendEntry(Vote.DEAD), BackendEntry(Vote.PASSING)], 0)
    restarted = [BackendEntry(Vote.DEAD), BackendEntry(Vote.UP)]
    assert [count(counter, restarted, now_s).is_down for now_s in (100, 102.9, 103)] == [False, False, True]


@pytest.mark.parametrize(("holding", "moves"), [(0, True), (1, True), (2, False), (4, False)])
def test_sessions_of_a_down_backend_move_only_if_most_observers_want_that(holding, moves):
    verdict = count(VoteCounter(), [BackendEntry(Vote.DEAD, holds_sessions=n < holding) for n in range(4)], 0)
    assert verdict.is_down
    assert verdict.moves_sessions == moves


@pytest.mark.parametrize(
    ("votes", "moves"), [("L", False), ("LM", True), ("LLM", True), ("LLH", False), ("LHM", False)]
)
def test_observer_that_missed_the_start_of_a_failure_follows_the_others(votes, moves):
    """Each observer is late, holds the sessions, or wants them moved."""
    entries = [BackendEntry(Vote.DEAD, holds_sessions=vote != "M", is_late=vote == "L") for vote in votes]
    assert count(VoteCounter(), entries, 0).moves_sessions == moves


def test_only_the_regular_checkers_change_the_revision_and_watch_a_backend():
    dead, passing = BackendEntry(Vote.DEAD), BackendEntry(Vote.PASSING)
    others = [dead._replace(is_occasional=True)] * 9
    verdict = count(VoteCounter(), [dead, dead, *others], 0)
    assert verdict.is_watched
    assert count(VoteCounter(), [dead, dead, *others[:3]], 0) == verdict
    recovering = count(VoteCounter(), [dead, passing, *others], 0)
    assert recovering.revision != verdict.revision
    assert not recovering.is_watched
    assert not count(VoteCounter(), others, 0).is_watched


@pytest.mark.parametrize("size", [6, 7, 16, 200, 1000])
def test_group_of_any_size_checks_four_to_five_times_per_round(size):
    groups = choose_checkers({0: range(size), 1: range(5), 2: range(1, size + 1)})
    assert list(groups) == [2], "observers without a group, and those of a small one, all check"
    checkers, spacing = groups[2]
    assert checkers == {1, 2, 3, 4}
    assert 4 < len(checkers) + (size - len(checkers)) / spacing <= 5


@pytest.mark.parametrize(("size", "interval_s"), [(36, 9), (37, 18), (200, 72), (10_000, 72)])
def test_large_group_repeats_its_reports_less_often(size, interval_s):
    skipped = choose_checkers({1: range(size)})[1].skipped_repetitions
    assert AFFINITY_REPORT_INTERVAL_S * (1 + skipped) == interval_s
    report = BalancerReport(1, 1000, {"10.0.0.5:80": BackendEntry(Vote.DEAD)}, skipped_repetitions=skipped)
    assert report.silent_after_ms / 1000 == extract_votes(report).silent_after_ms / 1000 == interval_s + 21
    assert extract_votes(report._replace(entries={})).skipped_repetitions == 0, "empty votes need no new write"


def test_largest_verdict_is_split_into_valid_records_and_needs_all_of_them():
    backends = {f"{LONGEST_ADDRESS[:-3]}{n}": BackendVerdict(True, True, 2**32 - 1, True) for n in range(512)}
    groups = choose_checkers(dict.fromkeys(range(1, 100), range(2**64 - 9, 2**64)))
    verdict = ServiceVerdict(backends, groups, 3_602_000, 2**64 - 1)
    stored = {record.key: record.application_data for record in encode_verdict("web", "dc1", verdict)}
    assert max(map(len, stored.values())) <= FLOW_APPLICATION_DATA_BYTES_MAX
    assert decode_verdict("web", "dc1", stored.get) == verdict
    stored.popitem()
    assert decode_verdict("web", "dc1", stored.get) is None
    stored |= {record.key: record.application_data for record in encode_verdict("web", "dc1", ServiceVerdict())}
    assert decode_verdict("web", "dc1", stored.get) == ServiceVerdict()


def test_largest_report_is_split_into_valid_records_and_restored():
    entry = BackendEntry(
        Vote.DEAD, True, True, True, 1 << 41, "x" * 80, ("t" * 64 + "/" + "s" * 64,) * 4, True, True, True
    )
    entries = {f"{LONGEST_ADDRESS[:-3]}{number}": entry for number in range(512)}
    report = BalancerReport(
        2**64 - 1, 3_600_000, entries, "s" * 63, "affinity agent", "h" * 64, 1 << 22, 2**32 - 1, True, 1
    )
    records = encode_report(report.service, StatusKind.REPORT, report, 0)
    assert max(len(record.application_data) for record in records) <= FLOW_APPLICATION_DATA_BYTES_MAX
    left_behind = decode_report(
        encode_report("web", StatusKind.REPORT, report._replace(entries={"a": entry}), 0)[0].application_data
    )
    parts = [(0, left_behind), *((9_000, decode_report(record.application_data)) for record in records)]
    assert merge_report_parts(parts) == {report.instance: (9_000, report)}
    shorter = encode_report(report.service, StatusKind.REPORT, report._replace(entries={}), len(records))
    assert [record.key for record in shorter] == [record.key for record in records]


def test_largest_intent_fits_and_stays_out_of_the_session_mirror():
    intent = BackendIntent("s" * 63, LONGEST_ADDRESS, BackendState.DISABLED, "\U0001f40e" * 200, "c" * 64, 1 << 41)
    record = encode_intent(intent)
    assert len(record.application_data) <= FLOW_APPLICATION_DATA_BYTES_MAX
    assert decode_intent(record.application_data) == intent
    assert format_address(record.original.destination) != service_address(intent.service)
    assert label_flow(record.original).protocol == "status"


@pytest.mark.parametrize("data", [b"", b"\xff", b"RFX1\x02\x08abcdefgh"])
def test_foreign_data_is_ignored(data):
    assert decode_intent(data) is decode_report(data) is decode_verdict("web", "dc1", lambda _: data) is None
