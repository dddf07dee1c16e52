"""Tests the manual's files for BIRD and systemd-networkd with those programs, and without an agent."""

import json
import re
import signal
import subprocess
import sys
import time
from unittest.mock import patch

import pytest

from rocinante.agents.balancer.serving import RouteMetric
from tests.e2e.ansible.directory_host import import_part
from tests.e2e.layer4.routed_lab import RoutedLab
from tests.e2e.layer4.sites import SERVICE, SERVICE_V6, drop_packets
from tests.support.doc_examples import read_example
from tests.support.tools import requires

pytestmark = [pytest.mark.root, pytest.mark.extended, requires("ip", "nft", "bird")]

NETWORKD = "/lib/systemd/systemd-networkd"
ANNOUNCE = f"route add blackhole {SERVICE} table 167 protocol 167 metric 1"
DELAY_S_MAX = 15
"""BIRD's defaults would take 60 s and 240 s."""


class RouterLab(RoutedLab):
    """One gateway, and a router that has the manual's file unchanged."""

    def build(self):
        self.network.add_bridges("gate")
        self.router = self.network.add_host("router", eth0=("gate", "10.1.1.1/24"))
        self.gateway = self.network.add_host("gateway", eth0=("gate", "10.1.1.11/24"))
        self.gateway.run_ip_batch(ANNOUNCE)

    def start(self, *, has_bfd):
        config = read_example("bird-router.conf")
        if not has_bfd:
            drop_packets(self.router, "bfd", arriving="udp dport 3784", leaving="udp dport 3784")
            config = config.replace("    bfd;\n", "")
        self.start_bird(self.router, config)
        self.bird = self.start_bird(self.gateway, read_example("bird.conf"))
        self.wait_for_route(self.router, SERVICE, "10.1.1.11")

    def list_routers_without_bfd(self):
        """Runs the Ansible role's query on the gateway."""

        def execute(_program, *words):
            return subprocess.CompletedProcess((), 0, self.run_birdc(self.gateway, " ".join(words)), "")

        with patch.object(import_part("host"), "execute", execute):
            return import_part("daemons").list_routers_without_bfd()

    def measure_wait_for_route(self, *next_hops):
        started_s = time.monotonic()
        self.wait_for_route(self.router, SERVICE, *next_hops)
        return time.monotonic() - started_s


@pytest.fixture
def lab(tmp_path_factory):
    with RouterLab(tmp_path_factory.mktemp("lab")) as running_lab:
        yield running_lab


def test_router_without_bfd_is_detected_and_drops_a_dead_gateway_within_seconds(lab):
    lab.start(has_bfd=False)
    assert lab.list_routers_without_bfd() == ["10.1.1.1"]
    lab.network.remove_host(lab.gateway)
    assert lab.measure_wait_for_route() < DELAY_S_MAX


def test_route_returns_within_seconds_after_the_gateway_has_paused(lab):
    lab.start(has_bfd=True)
    lab.wait_for("BFD is up", lambda: not lab.list_routers_without_bfd())
    lab.bird.send_signal(signal.SIGSTOP)
    lab.wait_for_route(lab.router, SERVICE)
    lab.bird.send_signal(signal.SIGCONT)
    assert lab.measure_wait_for_route("10.1.1.11") < DELAY_S_MAX


def test_path_length_follows_the_rank_of_an_announced_route(lab):
    lab.start(has_bfd=True)
    script = (
        "import json, sys\n"
        "from rocinante.agents.gateway import announcer, routes\n"
        "desired = {(address, int(sys.argv[1])) for address in sys.argv[2:]}\n"
        "announcer._change_routes(167, announcer._read_routes(167), desired)\n"
        "assert announcer._read_routes(167) == desired\n"
        "print(json.dumps([metric for _, metric in routes.list_announced_routes()]))"
    )

    def count_hops():
        return re.findall(r"as_path: (.*)", lab.run_birdc(lab.router, f"show route all {SERVICE}/32"))[0].count("65010")

    for name, hops in (
        ("BACKUP", 7),
        ("EVACUATED", 9),
        ("BACKUP", 7),
        ("LAST_RESORT", 10),
        ("EVACUATED", 9),
        ("STANDBY", 4),
    ):
        metric = RouteMetric[name].value
        assert (
            json.loads(lab.gateway.run(sys.executable, "-c", script, str(metric), SERVICE, SERVICE_V6)) == [metric] * 2
        )
        lab.wait_for(f"{name} has {hops} hops", lambda hops=hops: count_hops() == hops)


@requires("systemd-analyze")  # its package has networkd
@pytest.mark.parametrize("has_setting", [True, False])
def test_networkd_keeps_the_announced_routes_only_with_the_setting(lab, has_setting):
    directory = lab.directory / "systemd"
    for name in ("network", "networkd.conf.d"):
        (directory / name).mkdir(parents=True)
    (directory / "network/new.network").write_text("[Match]\nName=new0\n[Network]\nAddress=10.7.0.1/24\n")
    if has_setting:
        (directory / "networkd.conf.d/gateway.conf").write_text(read_example("networkd.conf"))
    # Private mounts hide the host's configuration and bus. With a read-only /sys, networkd does not wait for udev.
    script = (
        f"mount -t tmpfs none /run; mount -t tmpfs none /etc/systemd; cp -r {directory}/. /etc/systemd; "
        f"chmod -R a+rX /etc/systemd; mkdir /run/systemd; mount -t sysfs -o ro none /sys; exec {NETWORKD}"
    )
    log = lab.directory / "networkd.log"
    lab.gateway.start("unshare", "--mount", "sh", "-ec", script, log=log)
    lab.wait_for("networkd has started", lambda: "Enumeration completed" in log.read_text())
    lab.gateway.run_ip_batch("link add new0 type veth peer name new1", "link set new1 up")
    lab.wait_for("networkd has configured the interface", lambda: "10.7.0.1" in lab.gateway.run("ip", "address"))

    def has_route():
        return SERVICE in lab.gateway.run("ip", "route", "show", "table", "all")

    lab.wait_for(f"the route exists: {has_setting}", lambda: has_route() == has_setting)
