"""Tests that `proxy check` finds a CA file that the agent cannot read."""

import json
import os
import tempfile
from pathlib import Path

import pytest

from rocinante.cli import ca_check
from rocinante.cli.main import run

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can test another user's access")


@pytest.fixture
def check(monkeypatch, capsys):
    """Yields a readable CA file, and a function that returns the command's errors."""

    def run_check():
        status = run(["proxy", "check", f"--services={services}"])
        errors = capsys.readouterr().err
        assert status == (2 if errors else 0)
        return errors

    monkeypatch.setattr(ca_check, "_AFFINITY_USER", "nobody")
    with tempfile.TemporaryDirectory() as name:  # no other user can enter the parent of `tmp_path`
        (directory := Path(name)).chmod(0o755)
        (ca := directory / "ca.pem").touch()
        ca.chmod(0o644)
        service = {"protocol": "https", "tls": {"ca": str(ca), "serverName": "app"}, "backends": ["10.0.0.5:443"]}
        (services := directory / "services.yaml").write_text(json.dumps({"services": {"web": service}}))
        yield ca, run_check


def test_proxy_check_reports_a_ca_that_only_root_can_read(check, monkeypatch):
    ca, run_check = check
    monkeypatch.setattr(ca_check, "_HIDDEN_DIRECTORIES", ())
    assert run_check() == ""
    ca.chmod(0o640)
    assert "the agent's user cannot read" in run_check()
    ca.unlink()
    assert "does not exist" in run_check()


def test_proxy_check_reports_a_ca_that_systemd_hides(check, monkeypatch):
    ca, run_check = check
    monkeypatch.setattr(ca_check, "_HIDDEN_DIRECTORIES", (str(ca.resolve().parent),))
    assert "systemd hides" in run_check()
