"""Tests what an agent's unit changes on its host: the conntrack sysctls, and the restart of keepalived."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import packages
from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.names import USER
from tests.e2e.hosts.tree import SYSTEM_ENV_VAR
from tests.e2e.systemd.systemd_host import UNIT, SystemdHost

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(900)]

AGENT: Final = "rocinante-conntrack"
NEEDED: Final = {
    "acct": "1",
    "events": "1",
    "tcp_loose": "0",
    "tcp_be_liberal": "1",
    "tcp_timeout_close_wait": "900",
    "tcp_timeout_fin_wait": "900",
}
ADDRESS: Final = "192.0.2.1"
KEEPALIVED_CONFIG: Final = f"""
global_defs {{
  vrrp_version 3
}}
vrrp_instance test {{
  interface eth0
  virtual_router_id 51
  advert_int 0.1
  virtual_ipaddress {{
    {ADDRESS}/24
  }}
}}
"""
STRICT_FIREWALL: Final = """
table inet filter {
  chain input {
    type filter hook input priority 0; policy drop;
    iif lo accept
    ct state established,related accept
    ct state new tcp dport 22 accept
  }
}
"""


@pytest.fixture(params=["agents", "agents13"], ids=["debian12", "debian13"])
def lab(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    monkeypatch.setenv(SYSTEM_ENV_VAR, request.param)
    with Lab("settings", {"dc1": ["dc1a"]}) as running_lab:
        yield running_lab


@pytest.fixture
def host(lab: Lab) -> SystemdHost:
    """Returns a new host without the package."""
    return SystemdHost(lab.machine("dc1a"))


def set_up_gateway(host: SystemdHost, package: Path) -> None:
    host.install(package)
    host.configure()
    host.sh(f"echo CONNTRACK_OPTIONS=--virtual-address {ADDRESS} >/etc/default/{AGENT}; systemctl enable --now {UNIT}")


def read_sysctls(host: SystemdHost) -> dict[str, str]:
    return {name: host.sh(f"sysctl -n net.netfilter.nf_conntrack_{name}") for name in NEEDED}


def read_restart(host: SystemdHost) -> str:
    return host.unit_property("Restart", "keepalived")


def test_settings_apply_only_while_the_agent_is_enabled(lab: Lab, host: SystemdHost, package: Path) -> None:
    defaults = read_sysctls(host)
    assert defaults["tcp_loose"] == "1"
    set_up_gateway(host, package)
    assert (read_sysctls(host), read_restart(host)) == (defaults, "no")
    lab.reboot("dc1a")
    assert (read_sysctls(host), read_restart(host)) == (defaults, "no")

    host.sh(f"systemctl enable --now {AGENT}")
    assert (read_sysctls(host), read_restart(host)) == (NEEDED, "on-failure")
    lab.reboot("dc1a")
    assert (read_sysctls(host), read_restart(host)) == (NEEDED, "on-failure")
    applied_us = int(host.unit_property("InactiveEnterTimestampMonotonic", f"{AGENT}-sysctl"))
    for later in "systemd-sysctl.service", "network-pre.target":
        assert 0 < applied_us <= int(host.unit_property("InactiveExitTimestampMonotonic", later))
    assert "ordering cycle" not in host.sh("journalctl --no-pager --boot")

    host.sh(f"systemctl stop {AGENT}")
    assert (read_sysctls(host), read_restart(host)) == (NEEDED, "on-failure")
    host.sh(f"systemctl disable {AGENT}")
    assert read_restart(host) == "no"
    lab.reboot("dc1a")
    assert (read_sysctls(host), read_restart(host)) == (defaults, "no")

    host.sh("systemctl enable rocinante-ipvs")
    assert (read_sysctls(host), read_restart(host)) == (defaults, "on-failure")
    host.sh("dpkg --remove rocinante")
    assert read_restart(host) == "no"


def test_operator_settings_take_precedence(lab: Lab, host: SystemdHost, package: Path) -> None:
    set_up_gateway(host, package)
    host.sh(
        "echo net.netfilter.nf_conntrack_tcp_loose = 1 >/etc/sysctl.d/10-own.conf; "
        "echo net.netfilter.nf_conntrack_udp_timeout = 41 >>/etc/sysctl.d/10-own.conf; "
        "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=42; "
        "mkdir /etc/systemd/system/keepalived.service.d; "
        r"printf '[Service]\nRestart=always\n' >/etc/systemd/system/keepalived.service.d/override.conf"
    )
    expected = NEEDED | {"tcp_loose": "1"}, "always"
    host.sh(f"systemctl enable --now {AGENT}")
    assert (read_sysctls(host), read_restart(host)) == expected
    assert host.sh("sysctl -n net.netfilter.nf_conntrack_udp_timeout") == "42", "other settings are not applied again"
    lab.reboot("dc1a")
    assert (read_sysctls(host), read_restart(host)) == expected


def test_upgrade_provides_settings_without_restarting_the_agent(host: SystemdHost, package: Path) -> None:
    packages.build_previous()
    set_up_gateway(host, packages.PACKAGE_DIR / "rocinante_previous.deb")
    host.sh(f"systemctl enable --now {AGENT}; sysctl -qw net.netfilter.nf_conntrack_acct=0")
    pid = host.unit_property("MainPID", AGENT)
    host.install(package)
    assert (read_sysctls(host), read_restart(host)) == (NEEDED, "on-failure")
    assert host.unit_property("MainPID", AGENT) == pid


def test_keepalived_is_restarted_after_a_crash_but_not_after_a_stop(host: SystemdHost, package: Path) -> None:
    def has_address() -> bool:
        return bool(host.sh(f"ip -o address show to {ADDRESS}"))

    def count_restarts() -> int:
        is_active = host.unit_property("ActiveState", "keepalived") == "active"
        return int(host.unit_property("NRestarts", "keepalived")) if is_active else -1

    set_up_gateway(host, package)
    host.machine.run("tee", "/etc/keepalived/keepalived.conf", stdin=KEEPALIVED_CONFIG)
    host.sh(f"systemctl start keepalived; systemctl enable --now {AGENT}")
    host.wait(has_address, "keepalived adds the address")
    for crashes in range(1, 7):  # more than systemd's default start limit
        host.sh("systemctl kill --signal=KILL keepalived")
        host.wait(lambda crashes=crashes: count_restarts() == crashes, "systemd restarts keepalived")
    host.wait(has_address, "keepalived adds the address again")
    host.sh("systemctl stop keepalived")
    assert host.unit_property("ActiveState", "keepalived") == "inactive"
    assert not has_address()


def test_ssh_session_behind_a_strict_firewall_survives_the_settings(lab: Lab, host: SystemdHost, package: Path) -> None:
    """The session is older than the firewall, so the kernel has picked it up while that was still allowed."""
    set_up_gateway(host, package)
    command = [str(lab.ssh), "-o", "ServerAliveInterval=10", f"{USER}@{host.machine.address}", "cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as session:

        def is_echoed() -> bool:
            assert session.stdin
            assert session.stdout
            session.stdin.write(b"x")
            return bool(session.stdout.read(1) == b"x")

        assert is_echoed()
        host.machine.run("nft", "-f", "-", stdin=STRICT_FIREWALL)
        assert is_echoed()
        host.sh(f"systemctl enable --now {AGENT}")
        assert read_sysctls(host) == NEEDED
        assert is_echoed()
