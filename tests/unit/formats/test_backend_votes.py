"""Tests the rule by which observers agree that a backend is down, and the encoding of their reports."""

from __future__ import annotations

import pytest

from rocinante.flows import service_address
from rocinante.flows.key import format_address
from rocinante.flows.session import StatusKind, label_flow
from rocinante.formats.backend_records import (
    BackendIntent,
    BalancerReport,
    decode_intent,
    decode_report,
    encode_intent,
    encode_report,
    merge_report_parts,
)
from rocinante.formats.backend_votes import BackendEntry, Vote, is_agreed_down
from rocinante.formats.backends import BackendState
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX

VOTES = {"D": Vote.DEAD, "F": Vote.FAILING, "P": Vote.PASSING, "A": Vote.ABSTAINING, "?": Vote.UP}
LONGEST_ADDRESS = "[1111:2222:3333:4444:5555:6666:7777:8888]:65535"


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
    assert [is_agreed_down(entries, is_waiting=waits) for waits in (True, False)] == [while_waiting, afterwards]


def test_largest_report_is_split_into_valid_records_and_restored():
    entry = BackendEntry(Vote.DEAD, True, True, True, 1 << 41, "x" * 80, ("t" * 64 + "/" + "s" * 64,) * 4)
    entries = {f"{LONGEST_ADDRESS[:-3]}{number}": entry for number in range(512)}
    report = BalancerReport(2**64 - 1, 3_600_000, entries, "s" * 63, "affinity agent", "h" * 64, 1 << 22, 2**32 - 1)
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
    assert decode_intent(data) is decode_report(data) is None
