"""Tests directors.yml with the real keepalived as the validator (`make collection-test`, as root)."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.ansible.overlay_host import OverlayHost, build_package, overlay_host
from tests.support.tools import requires

pytestmark = [
    pytest.mark.extended,
    pytest.mark.root,
    requires("/usr/lib/python3/dist-packages/apt", "keepalived", "nft", "curl"),
]

KEEPALIVED_CONFIG: Final = "/etc/keepalived/keepalived.conf"
SYSCTL_CONFIG: Final = "/etc/sysctl.d/60-rocinante-director.conf"
VARIABLES: Final = {
    "director_interface": "wan0",
    "director_addresses": [
        {"address": "192.0.2.1/24", "interface": "wan0"},
        {"address": "2001:db8::1/64", "interface": "wan0"},
    ],
    "director_virtual_servers": "virtual_server 192.0.2.1 80 {\nprotocol TCP\nlvs_sched rr\nlvs_method NAT\n"
    "real_server 10.1.0.21 8080 {\n}\n}\n",
}


@pytest.fixture
def host(tmp_path: Path) -> Iterator[OverlayHost]:
    """Returns a host with the package. Its sysctl and ipvsadm only log their arguments."""
    with overlay_host(tmp_path) as host:
        host.sh(f"dpkg --install {build_package(host.directory, '0.15.0')}; rm -f {KEEPALIVED_CONFIG}")
        for name in ("ipvsadm", "kmod"):  # the host is offline, so apt must find them installed
            status = f"Package: {name}\\nStatus: install ok installed\\nVersion: 1\\nArchitecture: all\\n\\n"
            host.sh(f"dpkg --status {name} >/dev/null 2>&1 || printf '{status}' >>/var/lib/dpkg/status")
        for name in ("sysctl", "ipvsadm"):
            host.write_file(f"/usr/local/bin/{name}", f'#!/bin/sh\necho {name} "$*" >>/run/test/log\n')
        host.sh("echo 0 >/proc/sys/net/ipv4/ip_forward; rm -f /etc/sysctl.conf /etc/sysctl.d/*")
        host.sh("ip link add wan0 up type bridge; ip address add 192.0.2.11/24 dev wan0")
        host.sh("ip address add 192.0.2.1/24 dev wan0; ip address add 2001:db8::1/64 dev wan0")  # as keepalived would
        host.write_file("/etc/rocinante/rocinante.yaml", "")
        host.write_file("/run/test/state", "inactive")
        local = {"ansible_connection": "local", "ansible_become": False}
        inventory = {"directors": {"hosts": {"lb1": local}}, "rocinante": {"hosts": {}}}
        host.write_file("/run/test/hosts.yml", json.dumps(inventory))
        yield host


def test_director_is_deployed_idempotently_and_uninstalled(host: OverlayHost) -> None:
    status, output = host.run_playbook("directors.yml", "--check", **VARIABLES)
    assert (status, host.existing_paths(KEEPALIVED_CONFIG, SYSCTL_CONFIG)) == (0, []), output
    for is_repeat in (False, True):
        status, output = host.run_playbook("directors.yml", director_group="web", **VARIABLES)
        assert (status, "changed=0" in output) == (0, is_repeat), output
    assert host.sh("tail -n 1 /etc/default/rocinante-ipvs") == "IPVS_OPTIONS=--group web"
    assert "start rocinante-ipvs" in host.sh("cat /run/test/log")
    config = " ".join(host.sh(f"cat {KEEPALIVED_CONFIG}").split())
    assert "virtual_ipaddress { 192.0.2.1/24 dev wan0 } virtual_ipaddress_excluded { 2001:db8::1/64" in config
    assert "real_server 10.1.0.21 8080" in config

    assert "policy drop" in host.sh("nft list table inet rocinante_director")

    host.sh("nft add table ip rocinante-ipvs")
    status, output = host.run_playbook("uninstall.yml", uninstall_confirm="lb1")
    assert (status, host.existing_paths(KEEPALIVED_CONFIG, SYSCTL_CONFIG)) == (0, []), output
    log = host.sh("cat /run/test/log")
    assert log.index("stop keepalived") < log.index("rocinante-ipvs.service") < log.index("--stop-daemon backup")
    assert host.sh("nft list tables; cat /proc/sys/net/ipv4/ip_forward") == "0"


def test_director_without_addresses_gets_only_agent(host: OverlayHost) -> None:
    status, output = host.run_playbook("directors.yml", director_addresses=VARIABLES["director_addresses"])
    assert (status != 0, "set both director_addresses" in output) == (True, True), output
    status, output = host.run_playbook("directors.yml")
    assert (status, host.existing_paths(KEEPALIVED_CONFIG)) == (0, []), output
    assert "ip_forward" not in host.sh(f"cat {SYSCTL_CONFIG}")
    assert "start rocinante-ipvs" in host.sh("cat /run/test/log")
