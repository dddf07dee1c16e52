"""Tests how often a wait repeats its causes, and what it says about idle connections."""

from unittest import mock

from rocinante.cli import backend, backend_wait
from rocinante.coded_text import CodedText
from tests.unit.server.monitoring.idle_gateways import Gateways


def test_idle_time_is_not_printed_at_each_change(monkeypatch, capsys):
    monkeypatch.setattr(backend_wait, "POLL_INTERVAL_S", 0)
    wait = backend_wait.Wait(mock.Mock(), 60)
    for count, age in (4, "30 s"), (3, "39 s"), (3, "2 min"):
        cause = CodedText("connections-idle", f"the remaining {count} connections have had no packet for {age}")
        wait.pause(backend_wait.Obstacle("a backend", [cause]))
    assert capsys.readouterr().err.count("no packet") == 1


def test_outcome_and_list_mention_the_idle_connections():
    fleet = Gateways()
    fleet.count(1, 3, 750, ttl_ms=600_000)
    service = fleet.describe()
    mention = "3 connections remain without a packet for at least 12 min, which delays no drain"
    outcome = backend_wait.describe_outcome(backend_wait.Observation(service, service.backends[0]))
    assert outcome == f", and safe to stop: {mention}"
    assert any(note.endswith(mention) for note in backend._list_notes([service]))
