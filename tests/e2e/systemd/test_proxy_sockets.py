"""Upgrades an nginx host from the previous release's ports to the sockets, by the steps of the manual."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import packages
from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.tree import SYSTEM_ENV_VAR
from tests.e2e.systemd.systemd_host import UNIT, SystemdHost
from tests.support.tools import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(900)]

AGENTS: Final = "rocinante-affinity rocinante-ratelimit"
BACKENDS: Final = ["127.0.0.1:8101", "127.0.0.1:8102"]
SERVICES: Final = {"web": {"backends": BACKENDS, "cookie": "route", "issued": True}}
SERVICES["blog"] = {"backends": BACKENDS, "cookie": "sid", "learned": True}
SITE: Final = """
proxy_http_version 1.1; proxy_set_header Host $http_host; proxy_set_header Connection "";
server { listen 127.0.0.1:81; location / { proxy_pass http://$rocinante_web; } }
server { listen 127.0.0.1:82; location / { proxy_pass http://$rocinante_blog; } }
"""
USERS: Final = """
import http.cookiejar, os, urllib.request
for port in 81, 82:
    for number in range(12):
        jar = http.cookiejar.MozillaCookieJar(f"/var/tmp/cookies-{port}-{number}")
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(jar))
        if os.path.exists(jar.filename):
            jar.load(ignore_discard=True)
        else:
            browser.open(f"http://127.0.0.1:{port}/login")
        browser.open(f"http://127.0.0.1:{port}/account")  # 403 at another backend
        jar.save(ignore_discard=True)
"""
CONNECT: Final = "import socket, sys; print(socket.socket(socket.AF_UNIX).connect_ex(sys.argv[1]))"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(SYSTEM_ENV_VAR, "proxies")
        with Lab("sockets", {"dc1": ["dc1a"]}) as running_lab:
            yield running_lab


def start_previous_site(host: SystemdHost) -> None:
    packages.build_previous()
    host.install(packages.PACKAGE_DIR / "rocinante_previous.deb")
    host.configure()
    for path, text in {
        "/etc/rocinante/services.yaml": json.dumps({"services": SERVICES}),
        "/etc/rocinante/limits.yaml": "domain: shop\n",
        "/etc/nginx/conf.d/site.conf": SITE,
        "/opt/shop.py": (ROOT / "ansible/extensions/molecule/files/shop.py").read_text().replace("8000", "PORT"),
    }.items():
        host.machine.run("tee", path, stdin=text)
    for port in (backend.partition(":")[2] for backend in BACKENDS):
        host.sh(f"sed s/PORT/{port}/ /opt/shop.py >/opt/shop{port}.py; systemd-run python3 /opt/shop{port}.py")
    host.sh(f"systemctl enable --now {UNIT} {AGENTS}; rocinante agent affinity ready --wait 60")
    host.sh("rocinante proxy config nginx >/etc/nginx/conf.d/rocinante.conf; systemctl restart nginx")


def test_users_stay_logged_in_and_local_users_lose_their_access(lab: Lab, package: Path) -> None:
    def browse_after(script: str) -> None:
        host.sh(script)
        host.machine.run("python3", "-", stdin=USERS)

    def count_listeners(port: int) -> int:
        return len(host.sh(f"ss -Hlt sport {port}").splitlines())

    host = SystemdHost(lab.machine("dc1a"))
    start_previous_site(host)
    browse_after("true")
    host.install(package)
    browse_after(f"systemctl restart {AGENTS}")
    assert count_listeners(8081) == 0
    browse_after("rocinante proxy config nginx --output /etc/nginx/conf.d/rocinante.conf; systemctl reload nginx")
    host.wait(lambda: count_listeners(8082) == 1, "nginx has closed its ports")
    host.sh("rm /etc/systemd/system/rocinante-affinity.service.d/tcp-port.conf; systemctl daemon-reload")
    browse_after(f"systemctl restart {AGENTS}")
    assert count_listeners(8082) == 0
    host.wait(
        lambda: {item["balancers"] for item in json.loads(host.sh("rocinante backend list -o json"))} == {1},
        "the agent has replaced the reports that it made with other listeners",
    )

    sockets = host.sh("find /run/rocinante-proxy -type s").split()
    assert {Path(path).parent.name for path in sockets} == {"affinity", "ratelimit", "nginx"}
    for path in sockets:
        errors = [host.sh(f"runuser -u {user} -- python3 -c '{CONNECT}' {path}") for user in ("www-data", "nobody")]
        assert errors == ["0", "13"], path
    assert "Permission denied" in host.sh("runuser -u nobody -- cat /etc/nginx/conf.d/rocinante.conf 2>&1 || true")

    host.sh("systemctl kill --signal=KILL nginx")
    host.wait(lambda: host.unit_property("ActiveState", "nginx") == "failed", "nginx has ended")
    browse_after("systemctl start nginx")

    host.sh(f"systemctl enable nginx; systemctl disable {AGENTS}")
    lab.reboot("dc1a")
    host.wait(lambda: host.unit_property("ActiveState", "nginx") == "active", "nginx starts without the agents")
