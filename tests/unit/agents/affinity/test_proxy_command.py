"""Tests `rocinante proxy config` and `rocinante proxy check`."""

from __future__ import annotations

import pytest

from rocinante.cli.main import run

WEB = "cookie: route, issued: true"


@pytest.fixture
def run_with(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def run_command(settings, command):
        (tmp_path / "services.yaml").write_text(f"services: {{web: {{{settings}, backends: ['10.0.0.5:80']}}}}")
        return run([*command.split(), f"--services={tmp_path}/services.yaml"]), capsys.readouterr()

    return run_command


@pytest.mark.parametrize("command", ["proxy config caddy", "proxy check"])
@pytest.mark.parametrize(
    ("settings", "warns"),
    [("ttl: 1h", True), ("cookie: sid", True), ("cookie: sid, learned: true", False), ("header: X-Tenant", False)],
)
def test_service_that_loses_logins_gets_a_warning(run_with, command, settings, warns):
    status, output = run_with(settings, command)
    assert status == 0
    assert ("browsers will lose their logins" in output.err) == warns


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "expected the output"),
        ("[]", "expected the output"),
        ('{"apps": {"http": {"servers": {}}}}', "no site imports"),
    ],
)
def test_check_rejects_other_input_for_caddy(run_with, tmp_path, text, cause):
    (tmp_path / "adapted").write_text(text)
    status, output = run_with(WEB, f"proxy check --caddy {tmp_path}/adapted")
    assert status == 2
    assert cause in output.err
