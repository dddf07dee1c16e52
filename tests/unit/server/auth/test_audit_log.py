"""Tests the formatting and the queue of the audit log."""

import json

import pytest

from rocinante.server.auth import constants
from rocinante.server.auth.audit import AuditLog, AuditRecord
from rocinante.server.auth.principal import Principal


@pytest.mark.parametrize("text", ["plain", 'a"b\\c\n\x00\x7f', "é\u2028\u202e", "%s {0}", "\udcff"])
def test_each_record_is_one_line_in_the_format_of_json_dumps(tmp_path, text):
    log = AuditLog()
    log.configure(to_log=False, file=tmp_path / "audit")
    log.submit_all([AuditRecord(Principal(text, text), text, text, text, text, 3, text)] * 2)
    log.close()
    first, second, rest = (tmp_path / "audit").read_text().split("\n")
    content = {"time": json.loads(first)["time"], **dict.fromkeys(("by", "shown_by", "from", "right", "did"), text)}
    content |= {"what": text, "count": 3, "outcome": text}
    assert first == second == json.dumps(content)
    assert not rest


def test_queue_limit_counts_records_and_reports_dropped_ones(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(constants, "AUDIT_LINES_MAX", 5)
    monkeypatch.setattr(constants, "AUDIT_BACKLOG_LINES", 4)
    log = AuditLog()
    records = [AuditRecord(Principal("a", "token"), "", "", "")] * 3
    log.submit_all(records)
    assert not log.is_backlogged
    log.submit_all(records)
    log.submit(records[0])
    assert log.is_backlogged
    log.configure(to_log=False, file=tmp_path / "audit")
    log.close()
    assert not log.is_backlogged
    assert len((tmp_path / "audit").read_text().splitlines()) == 5
    assert "dropped 2 audit records" in caplog.text
