"""Static checks of the systemd units: syntax and security exposure. tests/e2e/systemd tests them on real hosts."""

from __future__ import annotations

import re
import subprocess

import pytest

from rocinante.errors import EXIT_DATA, EXIT_STORAGE, EXIT_USAGE
from tests.support.tools import ROOT, requires

UNITS = ROOT / "systemd"
EXPOSURE_MAX = {
    "rocinante@.service": 1.5,
    "rocinante-sniffer@.service": 2.0,
    "rocinante-conntrack.service": 2.0,
    "rocinante-haproxy.service": 1.5,
    "rocinante-backup.service": 1.5,
    "rocinante-ratelimit.service": 1.5,
}


@requires("systemd-analyze")
@pytest.mark.parametrize("unit", EXPOSURE_MAX)
def test_exposure(unit: str) -> None:
    command = ["systemd-analyze", "--no-pager", "security", "--offline=true", str(UNITS / unit)]
    said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    found = re.search(r"Overall exposure level for .*: ([0-9.]+)", said)
    assert found is not None, said
    assert float(found[1]) <= EXPOSURE_MAX[unit], said


@requires("systemd-analyze")
@pytest.mark.parametrize("unit", [*EXPOSURE_MAX, "rocinante.target", "rocinante-backup.timer"])
def test_systemd_understands_every_line(unit: str) -> None:
    command = ["systemd-analyze", "--man=no", "verify", str(UNITS / unit)]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    wrong = [line for line in said.splitlines() if "rocinante" in line and "is not executable" not in line]
    assert not wrong


def test_what_a_restart_does_not_mend_is_not_restarted() -> None:
    text = (UNITS / "rocinante@.service").read_text()
    found = re.search(r"^RestartPreventExitStatus=(.*)$", text, re.MULTILINE)
    assert found is not None
    assert {int(word) for word in found[1].split()} == {EXIT_USAGE, EXIT_DATA, EXIT_STORAGE}


@pytest.mark.parametrize("unit", ["rocinante@.service", "rocinante-haproxy.service"])
def test_who_asks_which_host_this_is_gets_an_answer(unit: str) -> None:
    """getifaddrs uses netlink, and the boot ID is in /proc/sys. Without them, the HAProxy agent exits immediately."""
    lines = (UNITS / unit).read_text().splitlines()
    (families,) = (line for line in lines if line.startswith("RestrictAddressFamilies="))
    assert "AF_NETLINK" in families.split()
    assert "ProcSubset=all" in lines
