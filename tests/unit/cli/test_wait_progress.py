"""Tests how often a wait repeats its causes."""

from unittest import mock

from rocinante.cli import backend_wait


def test_idle_time_is_not_printed_at_each_change(monkeypatch, capsys):
    monkeypatch.setattr(backend_wait, "POLL_INTERVAL_S", 0)
    wait = backend_wait.Wait(mock.Mock(), 60)
    for count, age in (4, "30 s"), (3, "39 s"), (3, "2 min"):
        cause = f"the remaining {count} connections have had no packet for at least {age}"
        wait.pause(backend_wait.Obstacle("a backend", [cause]))
    assert capsys.readouterr().err.count("no packet") == 1
