"""Upgrades the package of a running host from the previous release, and rolls it back, under load.

Each step takes the interpreter or the libraries away from the running processes. The tests share state and run in file
order."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from rocinante.net.tls import CA_CERT_ENV_VAR
from rocinante.net.tokens import TOKEN_ENV_VAR
from tests.e2e.hosts import packages
from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.load import format_report
from tests.e2e.hosts.names import LabError
from tests.e2e.systemd.nginx_site import AGENTS, SERVICES, logged_in_users, proxy_lab, start_site
from tests.e2e.systemd.systemd_host import SystemdHost
from tests.e2e.systemd.three_nodes import NODE_NAMES, background_load, configure_nodes, max_commit_index, read_status

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(1200)]

PREVIOUS_PACKAGE: Final = packages.PACKAGE_DIR / "rocinante_previous.deb"
NODES: Final = [f"rocinante@{name}" for name in NODE_NAMES]
OTHER_AGENTS: Final = ["rocinante-haproxy", "rocinante-conntrack", "rocinante-sniffer@eth0"]
UNITS: Final = [*NODES, *AGENTS.split(), *OTHER_AGENTS]
DROP_IN: Final = "/etc/systemd/system/rocinante-affinity.service.d/tcp-port.conf"
LATE_NUMPY: Final = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
import numpy, sdnotify
assert "numpy.ma" not in sys.modules
sdnotify.SystemdNotifier().notify("READY=1")
signal.sigwait([signal.SIGUSR1])
numpy.unique(numpy.arange(2))
"""
"""Stands for a node of the previous release that first needs `np.unique` after the upgrade."""
FETCH_PAGES: Final = """
import ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/tmp/ca.crt")
for path in ("", "js/getting-started.js", "docs/install.md", "metrics", "v1/status", "v1/flows", "v1/snapshot"):
    for port in (8011, 8012, 8013):
        headers = {"Authorization": f"Bearer {sys.argv[1]}", "Accept-Encoding": "gzip"}
        request = urllib.request.Request(f"https://10.81.1.11:{port}/{path}", headers=headers)
        assert urllib.request.urlopen(request, context=context).read(), path
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with proxy_lab("replace") as running_lab:
        yield running_lab


@pytest.fixture(scope="module")
def host(lab: Lab) -> SystemdHost:
    """Returns a host that runs the previous release: three nodes with TLS, the agents and a site."""
    packages.build_previous()
    host = SystemdHost(lab.machine("dc1a"))
    host.install(PREVIOUS_PACKAGE)
    configure_nodes(host)
    host.sh(f"rocinante secret create; rocinante secret ca >/var/tmp/ca.crt; systemctl start {' '.join(NODES)}")
    host.sh("umask 077; echo ROCINANTE_TOKEN=$(rocinante secret token) >/etc/rocinante/agents.env")
    start_site(host)
    host.sh(f"systemctl start {' '.join(OTHER_AGENTS)}")
    return host


def read_pids(host: SystemdHost) -> dict[str, str]:
    pids = {unit: host.unit_property("MainPID", unit) for unit in UNITS}
    assert "0" not in pids.values(), pids
    return pids


def use_rare_features(host: SystemdHost, label: str) -> None:
    """Makes the processes do what might need a module, a data file or a subprocess that they have not used yet."""
    host.machine.run("python3", "-", host.sh("rocinante secret token"), stdin=FETCH_PAGES)
    for name in NODE_NAMES:
        host.sh(f"rocinante --timeout 60s leader transfer {name}")
    host.sh("systemctl start rocinante-backup; rocinante events; rocinante log; rocinante backend list")
    host.sh("rocinante flow put 'tcp 192.0.2.1:1234 > 198.51.100.7:443' --backend 10.0.0.5:8443")

    services = SERVICES | {label: {"backends": ["127.0.0.1:8101"], "cookie": "route", "issued": True}}
    host.machine.run("tee", "/etc/rocinante/services.yaml", stdin=json.dumps({"services": services}))
    limits = [{"key": key, "rate_limit": {"unit": "year", "requests_per_unit": 1}} for key in sorted(set(label))]
    host.machine.run("tee", "/etc/rocinante/limits.yaml", stdin=json.dumps({"domain": "shop", "descriptors": limits}))
    host.sh(f"systemctl reload {' '.join(UNITS)}")
    host.wait(lambda: label in host.sh("rocinante agent affinity status"), "the new service is loaded")
    host.wait(
        lambda: json.loads(host.sh("rocinante agent ratelimit status -o json"))["limits"] == len(limits),
        "the new limits are loaded",
    )
    host.sh("rocinante agent haproxy status; rocinante agent conntrack status")


def restart_node(host: SystemdHost, name: str) -> None:
    host.sh(f"systemctl restart rocinante@{name}")
    commit = max_commit_index(host)
    host.wait(lambda: int(read_status(host, name).get("commit", 0)) > commit, f"{name} has caught up")


def replace_package(host: SystemdHost, package: Path, label: str) -> None:
    """Installs a package, checks that the running processes do without their files, and then restarts them."""
    pids = read_pids(host)
    host.install(package)
    use_rare_features(host, label)
    assert read_pids(host) == pids
    for unit, pid in pids.items():
        mapped = host.sh(f"grep /opt/rocinante/ /proc/{pid}/maps").splitlines()
        assert [line for line in mapped if not line.endswith("(deleted)")] == [], f"{unit} mixes two releases"
    for name in NODE_NAMES:
        restart_node(host, name)
    host.sh(f"systemctl restart {AGENTS} {' '.join(OTHER_AGENTS)}")


def list_interpreters(host: SystemdHost) -> set[str]:
    return {host.sh(f"readlink /proc/{pid}/exe") for pid in read_pids(host).values()}


def test_upgrade_is_refused_while_the_old_affinity_port_is_kept(host: SystemdHost, package: Path) -> None:
    describe = "dpkg --status rocinante; dpkg --verify rocinante; find /opt/rocinante -name main.*.pyc | sort"
    before = host.sh(describe), read_pids(host)
    host.sh(f"install -D /dev/null {DROP_IN}")
    with pytest.raises(LabError, match=r"finish the upgrade with 0\.11"):
        host.install(package)
    host.sh(f"rm {DROP_IN}")
    assert (host.sh(describe), read_pids(host)) == before


def test_upgrade_and_rollback_lose_no_write_and_no_connection(
    host: SystemdHost, lab: Lab, package: Path, tmp_path: Path
) -> None:
    (tmp_path / "ca.crt").write_text(host.sh("cat /var/tmp/ca.crt"))
    credentials = {CA_CERT_ENV_VAR: str(tmp_path / "ca.crt"), TOKEN_ENV_VAR: host.sh("rocinante secret token")}
    with background_load(lab, tmp_path, **credentials) as report, logged_in_users(lab):
        host.sh(f"systemd-run --unit late-numpy --service-type notify /opt/rocinante/bin/python3 -I -c '{LATE_NUMPY}'")
        replace_package(host, package, "upgraded")
        host.sh("systemctl kill --signal USR1 late-numpy")
        host.wait(lambda: host.unit_property("ActiveState", "late-numpy") != "active", "NumPy has been used")
        assert host.unit_property("Result", "late-numpy") == "success"
        assert list_interpreters(host) == {"/opt/rocinante/bin/python3"}
        remnants = host.sh("find /opt/rocinante/lib/python3.1[1-3] ! -type d").split()
        assert all(Path(name).match("numpy/ma/*.pyc") for name in remnants)

        # The previous release needs the distribution's Python until its restart, and again for a rollback.
        host.sh("apt-mark showmanual | grep python | xargs apt-mark auto; apt-get --yes autoremove")
        replace_package(host, PREVIOUS_PACKAGE, "back")
        assert list_interpreters(host) == {host.sh("realpath /usr/bin/python3")}
        assert host.sh("ls /opt/rocinante").split() == ["bin", "lib", "pyvenv.cfg"]
        assert host.sh("find /opt/rocinante -path '*/numpy/ma/*.pyc' ! -path '*/__pycache__/*'") == ""
    load = json.loads(report.read_text())
    print(format_report(load))
    assert load["acknowledged"] > 0
    assert (load["lost"], load["twice"], load["errors"]) == (0, 0, 0), load["examples"]
    journal = host.sh("journalctl --sync; journalctl --no-pager --unit 'rocinante*' --output cat")
    for symptom in ("Traceback", "No module named", "ImportError", "Main process exited"):
        assert symptom not in journal, journal[journal.find(symptom) :][:4000]
