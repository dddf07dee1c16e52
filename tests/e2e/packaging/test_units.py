"""Static checks of the systemd units: syntax and security exposure. tests/e2e/systemd tests them on real hosts."""

import re
import subprocess

import pytest

from rocinante.errors import EXIT_DATA, EXIT_STORAGE, EXIT_USAGE
from tests.support.doc_examples import read_example
from tests.support.tools import ROOT, requires

UNIT_DIR = ROOT / "systemd"
EXPOSURE_MAX = {
    "rocinante@.service": 1.5,
    "rocinante-sniffer@.service": 2.0,
    "rocinante-conntrack.service": 2.0,
    "rocinante-haproxy.service": 1.5,
    "rocinante-ipvs.service": 1.5,
    "rocinante-ipvs-guard.service": 1.5,
    "rocinante-announce.service": 2.0,
    "rocinante-backup.service": 1.5,
    "rocinante-ratelimit.service": 1.5,
    "rocinante-affinity.service": 1.5,
}


@requires("systemd-analyze")
@pytest.mark.parametrize("unit", EXPOSURE_MAX)
def test_systemd_security_exposure_score_is_within_limit(unit: str) -> None:
    command = ["systemd-analyze", "--no-pager", "security", "--offline=true", str(UNIT_DIR / unit)]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    match = re.search(r"Overall exposure level for .*: ([0-9.]+)", output)
    assert match is not None, output
    assert float(match[1]) <= EXPOSURE_MAX[unit], output


@requires("systemd-analyze")
@pytest.mark.parametrize(
    "unit", [*EXPOSURE_MAX, "rocinante-conntrack-sysctl.service", "rocinante.target", "rocinante-backup.timer"]
)
def test_unit_passes_systemd_verify(unit: str) -> None:
    command = ["systemd-analyze", "--man=no", "verify", str(UNIT_DIR / unit)]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    errors = [line for line in output.splitlines() if "rocinante" in line and "is not executable" not in line]
    assert not errors


def test_permanent_failures_prevent_restart() -> None:
    text = (UNIT_DIR / "rocinante@.service").read_text()
    match = re.search(r"^RestartPreventExitStatus=(.*)$", text, re.MULTILINE)
    assert match is not None
    assert {int(status) for status in match[1].split()} == {EXIT_USAGE, EXIT_DATA, EXIT_STORAGE}


@pytest.mark.parametrize("unit", ["rocinante-conntrack.service", "rocinante-ipvs.service"])
def test_fault_file_outlasts_a_stopped_agent(unit: str) -> None:
    assert "RuntimeDirectoryPreserve=yes" in (UNIT_DIR / unit).read_text().splitlines()


@pytest.mark.parametrize("unit", ["rocinante@.service", "rocinante-haproxy.service"])
def test_unit_allows_host_identity_lookup(unit: str) -> None:
    """getifaddrs uses netlink, and the boot ID is in /proc/sys. Without them, the HAProxy agent exits immediately."""
    lines = (UNIT_DIR / unit).read_text().splitlines()
    (families,) = (line for line in lines if line.startswith("RestrictAddressFamilies="))
    assert "AF_NETLINK" in families.split()
    assert "ProcSubset=all" in lines


def test_unit_applies_the_conntrack_sysctls_of_the_manual() -> None:
    assignment = re.compile(r"^(net\.netfilter\.\w+) = (\d+)", re.MULTILINE)
    settings = dict(assignment.findall((UNIT_DIR / "conntrack-sysctl.conf").read_text()))
    assert settings == dict(assignment.findall(read_example("gateway/sysctl.conf")))
    overridable = re.findall(r"--prefix=(\S+)", (UNIT_DIR / "rocinante-conntrack-sysctl.service").read_text())
    assert overridable == list(settings)


def test_units_make_the_agents_token_private():
    assert re.search(r"(?m)^z /etc/rocinante/agents.env +0600 root ", (UNIT_DIR / "rocinante.tmpfiles").read_text())
    units = [text for path in UNIT_DIR.glob("*.service") if "=-/etc/rocinante/agents.env" in (text := path.read_text())]
    assert units
    assert all("systemd-tmpfiles --create --prefix=/etc/rocinante/agents.env" in text for text in units)
