"""Tests that the status names the hosts that hold a virtual address at the same time, and no others."""

import os
import signal
import sys
from contextlib import closing

import pytest

from rocinante.tools.netns.network import NamespaceNetwork
from tests.e2e.layer4.echo import describe_services
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.sites import SERVICE, Gateway, drop_packets, pass_packets
from tests.support.doc_examples import ROOT
from tests.support.ipvs_kernel import FakeKernel
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "keepalived", "curl")]

CONFLICT = "at the same time"
BOTH = f"lb1 and lb2 hold {SERVICE} {CONFLICT}: "
KILLED = BOTH + "keepalived is not running on lb1"
BLOCKED = BOTH + "each is a VRRP master"
INNER = "198.51.100.1"
INSTANCE = """vrrp_instance v{number} {{
  interface lan0
  virtual_router_id {number}
  priority {priority}
  virtual_ipaddress {{
    {address}/24 dev lan0
  }}
}}
"""


def start_agent(lab, host, *arguments):
    script = f'echo {host.name} >/proc/sys/kernel/hostname && cd {ROOT} && exec "$@"'
    command = ["unshare", "--uts", "sh", "-c", script, "-", sys.executable, "-m", *arguments]
    host.start(*command, log=lab.directory / f"{host.name}-agent.log")


def start_keepalived(lab, host, priorities):
    """Starts one VRRP instance for each address."""
    base = lab.directory / host.name
    items = enumerate(priorities.items(), 1)
    text = "".join(INSTANCE.format(number=n, address=address, priority=value) for n, (address, value) in items)
    base.with_suffix(".conf").write_text(text)
    files = [f"--{name}={base}-{name}.pid" for name in ("pid", "vrrp_pid")]
    host.start("keepalived", "-nlP", f"--use-file={base}.conf", *files, log=base.with_suffix(".log"))


def run_cli(lab, *arguments):
    output = lab.node.host.run(sys.executable, "-m", "rocinante", "-c", lab.node.endpoint, *arguments)
    return " ".join(output.split())


def list_agents(lab):
    return [item for item in lab.node.get("agents").get("agents", ()) if item["kind"] != "balancer"]


def wait_for_problem(lab, text):
    lab.wait_for(text, lambda: [text in item["problem"] for item in list_agents(lab)] == [True, True])


def wait_for_holders(lab, hosts, address, *expected):
    def list_holders():
        return tuple(host for host in hosts if host.run("ip", "-o", "address", "show", "to", address))

    lab.wait_for(f"{address} has settled", lambda: list_holders() == expected)


def assert_no_conflict_so_far(lab):
    """Waits until each agent has reported over a longer time than a conflict needs."""
    lab.wait_for("both agents report", lambda: len(list_agents(lab)) == 2)
    due_ms = [item["up_ms"] + item["heard_ms"] + 12_000 for item in list_agents(lab)]
    lab.wait_for("more reports", lambda: all(a["up_ms"] > ms for a, ms in zip(list_agents(lab), due_ms, strict=True)))
    logs = [path.read_text() for path in lab.directory.rglob("*agent.log")]
    assert len(logs) == 2
    assert not any(CONFLICT in log for log in logs)


@pytest.fixture
def lab(tmp_path_factory):
    return PairLab(tmp_path_factory.mktemp("lab"))


def add_hosts(lab):
    return [lab.add_balancer_host(number, "lb") for number in (1, 2)]


def kill_keepalived(gateway):
    """Stops both processes first, because either would clean up after the other."""
    paths = [gateway.directory / name for name in ("pid.pid", "vrrp_pid.pid")]
    for number in signal.SIGSTOP, signal.SIGKILL:
        for path in paths:
            os.kill(int(path.read_text()), number)
    for path in paths:
        path.unlink()  # it names a zombie, which the next keepalived would take for a running one


@pytest.mark.extended
def test_gateway_pair_reports_a_killed_keepalived_but_no_takeover(lab):
    def list_balancers():
        services = lab.node.get("failover/status?service=stream").get("services", ())
        return [(item["state"], KILLED in item["reason"]) for service in services for item in service["balancers"]]

    with lab:
        hosts = add_hosts(lab)
        options = [f"--virtual-address={SERVICE}", f"--virtual-address={INNER}"]
        first, second = lab.gateways = [Gateway(host, lab.directory, lab.node, options) for host in hosts]
        for gateway in lab.gateways:
            gateway.write_services(describe_services(["198.51.100.21"], check=False))
            gateway.start_agent()
        second.start_keepalived(100)
        wait_for_holders(lab, hosts, SERVICE, second.host)
        assert_no_conflict_so_far(lab)
        first.start_keepalived(110)
        wait_for_holders(lab, hosts, SERVICE, first.host)
        assert_no_conflict_so_far(lab)

        kill_keepalived(first)
        wait_for_problem(lab, KILLED)
        lab.wait_for("both are degraded", lambda: list_balancers() == [("degraded", True)] * 2)
        lab.wait_for("the alarm", lambda: f"is not ready: {KILLED}" in run_cli(lab, "status"))
        assert KILLED in run_cli(lab, "failover", "status")
        assert KILLED in (first.directory / "agent.log").read_text()

        first.start_keepalived(110)
        lab.wait_for("the pair is ready", lambda: list_balancers() == [("active", False), ("standby", False)])
        assert all(item["ready"] for item in list_agents(lab))


@pytest.mark.extended
def test_firewalls_that_share_the_load_report_only_blocked_vrrp(lab):
    with lab:
        hosts = add_hosts(lab)
        for host, priorities in zip(hosts, [(110, 100), (100, 110)], strict=True):
            options = [
                f"--virtual-address={SERVICE}",
                "--virtual-address=192.0.2.5",
                f"--control={lab.directory / host.name}",
            ]
            start_keepalived(lab, host, dict(zip([SERVICE, "192.0.2.5"], priorities, strict=True)))
            start_agent(lab, host, "rocinante", "-c", lab.node.endpoint, "agent", "conntrack", *options)
        wait_for_holders(lab, hosts, SERVICE, hosts[0])
        wait_for_holders(lab, hosts, "192.0.2.5", hosts[1])
        assert_no_conflict_so_far(lab)

        drop_packets(hosts[1], "vrrp", arriving="ip protocol 112")
        wait_for_problem(lab, BLOCKED)
        assert BLOCKED in run_cli(lab, "agent", "list")
        pass_packets(hosts[1], "vrrp")
        lab.wait_for("both are ready", lambda: all(item["ready"] for item in list_agents(lab)))


@pytest.mark.extended
def test_directors_report_blocked_vrrp_but_not_an_address_on_lo(lab):
    """IPVS is a model, and the addresses and keepalived are real."""
    with lab:
        hosts = add_hosts(lab)
        for host, priority in zip(hosts, (110, 100), strict=True):
            model = lab.enter_context(closing(FakeKernel(lab.directory / f"{host.name}-proc")))
            model.set_servers("198.51.100.21", virtual=SERVICE)
            ipvs = model.ipvs
            host.run_ip_batch(f"address add {SERVICE}/32 dev lo")
            start_keepalived(lab, host, {SERVICE: priority})
            kernel = [str(item) for item in (ipvs.proc, ipvs.master_port, ipvs.backup_port)]
            command = ["-c", lab.node.endpoint, "agent", "ipvs", f"--control={ipvs.proc}/control"]
            start_agent(lab, host, "tests.support.ipvs_agent", *kernel, *command)
        assert_no_conflict_so_far(lab)
        drop_packets(hosts[1], "vrrp", arriving="ip protocol 112")
        wait_for_problem(lab, BLOCKED)


TRACK = """
import ipaddress, subprocess, sys
from rocinante.agents.held_addresses import HeldAddressTracker
tracker = HeldAddressTracker(lambda: [ipaddress.ip_address(text).packed for text in sys.argv[1:]], 0)
tracker.build_report(0)
for now_s, verb in (3, "delete"), (4, "add"):
    subprocess.run(["ip", "address", verb, "192.0.2.2/24", "dev", "eth0"], check=True)
    tracker.sample(now_s)
print(sorted(tracker.build_report(10).held_ms.items()))
"""


def test_address_is_held_only_on_a_working_interface_with_neighbors():
    with NamespaceNetwork() as network:
        network.add_bridges("lan")
        host = network.add_host(
            "lb",
            eth0=("lan", "192.0.2.1/24", "192.0.2.2/24", "192.0.2.9/24", "2001:db8::1/64", "fe80::1/64"),
            noarp0=("lan", "192.0.2.4/32", "2001:db8::4/128"),
            down0=("lan", "192.0.2.5/32"),
        )
        host.run_ip_batch(
            "link set noarp0 arp off",
            "link set down0 down",
            "address add 192.0.2.3/32 dev eth0 label eth0:1",
            "address add 192.0.2.6/32 dev lo label lo:0",
        )
        virtual = [*(f"192.0.2.{number}" for number in range(1, 8)), "2001:db8::1", "2001:db8::4", "fe80::1"]
        expected = [("192.0.2.1", 10_000), ("192.0.2.2", 6_000), ("192.0.2.3", 10_000), ("2001:db8::1", 10_000)]
        assert host.run(sys.executable, "-c", TRACK, *virtual).strip() == str(expected)
