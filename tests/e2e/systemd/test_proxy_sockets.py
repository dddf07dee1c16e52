"""Tests the sockets between nginx and the agents on a host with systemd."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts.lab import Lab
from tests.e2e.systemd.nginx_site import AGENTS, logged_in_users, proxy_lab, start_site
from tests.e2e.systemd.systemd_host import UNIT, SystemdHost

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(900)]

CONNECT: Final = "import socket, sys; print(socket.socket(socket.AF_UNIX).connect_ex(sys.argv[1]))"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with proxy_lab("sockets") as running_lab:
        yield running_lab


def test_sockets_admit_only_the_proxy_and_never_block_its_start(lab: Lab, host: SystemdHost) -> None:
    host.sh(f"systemctl enable --now {UNIT}")
    start_site(host)
    with logged_in_users(lab):
        host.sh(f"systemctl restart {AGENTS}")
    assert host.sh("ss -Hlt sport 8081 or sport 8082") == ""

    sockets = host.sh("find /run/rocinante-proxy -type s").split()
    assert {Path(path).parent.name for path in sockets} == {"affinity", "ratelimit", "nginx"}
    for path in sockets:
        errors = [host.sh(f"runuser -u {user} -- python3 -c '{CONNECT}' {path}") for user in ("www-data", "nobody")]
        assert errors == ["0", "13"], path
    assert "Permission denied" in host.sh("runuser -u nobody -- cat /etc/nginx/conf.d/rocinante.conf 2>&1 || true")

    host.sh("systemctl kill --signal=KILL nginx")
    host.wait(lambda: host.unit_property("ActiveState", "nginx") == "failed", "nginx has ended")
    host.sh("systemctl start nginx")
    with logged_in_users(lab):
        host.sh("rocinante agent affinity ready")

    host.sh(f"systemctl enable nginx; systemctl disable {AGENTS}")
    lab.reboot("dc1a")
    host.wait(lambda: host.unit_property("ActiveState", "nginx") == "active", "nginx starts without the agents")
