"""Tests the procedure that changes or retires a gateway or a director. The backends are real, and the agent is a fake.
The molecule scenarios `routed` and `vrrp` run it with the real programs."""

import json
import re
import socket
from pathlib import Path

import pytest

from tests.e2e.ansible.directory_host import DirectoryHost, HostProblem, complete, import_part
from tests.support.ports import free_port

AGENT = "rocinante-conntrack"
SERVICES = "/etc/rocinante/gateway-services.yaml"
OPTIONS = f"/etc/default/{AGENT}"
KEEPALIVED = "/etc/keepalived/keepalived.conf"
BIRD = "/etc/bird/bird.conf"
NETWORKD = "/etc/systemd/networkd.conf.d/rocinante-gateway.conf"
FORWARDING = "/proc/sys/net/ipv4/ip_forward"
OWN_SYSCTLS = "/etc/sysctl.d/50-router.conf"
FILTER = "/etc/rocinante/gateway-forwarding.nft"
HEADER = "# Written by the gateway role.\n"
HANDWRITTEN = "vrrp_instance database {\n  virtual_ipaddress { 192.0.2.10/24 }\n}\n"
retirement = import_part("retirement")


class GatewayHost(DirectoryHost):
    def __init__(self, root, port):
        super().__init__(root)
        self.port = port
        self.reports = []
        self.tables = {}
        """Each table of the forwarding filter, with the value of the sysctl when it was first loaded."""
        self._loaded = []
        self.write(FORWARDING, "0")

    def build_request(self, name="mqtt", port=0, files=None, address="192.0.2.1:1883", **settings):
        service = {"protocol": "tcp", "listen": address, "backends": [f"127.0.0.1:{port or self.port}"]}
        sysctls = {"/etc/sysctl.d/60-rocinante-gateway.conf": f"{HEADER}net.ipv4.ip_forward = 1\n"}
        return {
            "kind": "gateway",
            "services": json.dumps({"services": {name: service}}),
            "options": f"{HEADER}CONNTRACK_OPTIONS=--virtual-address 192.0.2.1 --services {SERVICES}\n",
            "files": sysctls | ({KEEPALIVED: HEADER} if files is None else files),
            "settings": {"listen": [], **settings},
        }

    def execute(self, program, *arguments):
        if arguments[:2] == ("agent", "list"):
            return complete(json.dumps({"agents": self.reports}))
        if program == "birdc":
            state = "Idle   BGP Error: Bad peer AS" if "wrong" in (self.read(BIRD) or "") else "Established"
            return complete(f"router_1 BGP  ---  up  14:00:00.000  {state}   \n" * ("bird" in self.active))
        if program == "nft" and "rocinante_services" not in arguments[0]:
            return self.run_nft(*arguments)
        if program in ("nft", "ip"):
            self.actions.append(program)
        return super().execute(program, *arguments) if program in ("rocinante", "systemctl") else complete()

    def run_nft(self, command, argument=""):
        if command == "-f":
            self.tables.setdefault(re.findall(r"table inet \w+", Path(argument).read_text())[0], self.read(FORWARDING))
        elif command != "list":
            assert self.read(FORWARDING) == "0" or self.read(OWN_SYSCTLS), "the host would forward everything"
            del self.tables[command.partition("delete ")[2]]
        return complete("\n".join(self.tables))

    def query_agent(self, _target):
        if AGENT not in self.active or not (text := self.read(SERVICES)):
            return 0, b""
        self._loaded += [text] * ([text] != self._loaded[-1:])
        services = json.loads(text)["services"]
        targets = [f"{name}/{service['backends'][0]}" for name, service in services.items()]
        down = [name for name in targets if not name.endswith(f":{self.port}")]
        status = {"services": list(services), "targets": targets, "down": down, "reloads": len(self._loaded)}
        return 200, json.dumps({"balancer": status | {"forwarding": True}})


@pytest.fixture
def host(tmp_path, monkeypatch):
    with (
        socket.create_server(("127.0.0.1", 0)) as backend,
        GatewayHost(tmp_path, backend.getsockname()[1]).select() as host,
    ):
        monkeypatch.setattr(import_part("kernel_balancer").KernelBalancer, "query_agent", host.query_agent)
        monkeypatch.setattr(import_part("kernel_balancer"), "VERIFY_TIMEOUT_S", 0)
        yield host


def test_first_deployment_starts_agent_before_keepalived_and_is_idempotent(host):
    assert host.deploy(host.build_request()) == []
    assert host.actions == [f"restart {AGENT}", "reload-or-restart keepalived"]
    assert host.enabled == {AGENT, "keepalived"}
    assert not host.run_step("plan", host.build_request())["is_due"]


def test_disabled_unit_and_changed_sysctl_are_repaired_without_restart(host):
    host.deploy(host.build_request())
    for damage in (host.enabled.clear, lambda: host.write(FORWARDING, "0")):
        damage()
        assert host.run_step("plan", host.build_request())["is_due"]
        host.deploy(host.build_request())
        assert host.actions == []
        assert host.enabled == {AGENT, "keepalived"}
        assert host.read(FORWARDING) == "1"


@pytest.mark.parametrize("name", ["mqtt", "renamed"])
def test_mistyped_port_is_refused_before_any_change(host, name):
    host.deploy(host.build_request())
    files = host.read_files()
    with pytest.raises(HostProblem, match=rf"the service {name} works now, .*connection refused"):
        host.deploy(host.build_request(name, free_port()))
    assert host.read_files() == files
    assert host.actions == []


@pytest.mark.parametrize("edit", [(":1883", ":1838"), ("192.0.2.1", "192.0.2.2"), None])
def test_removal_of_working_address_needs_an_allowed_outage(host, edit):
    request = host.build_request()
    host.deploy(request)
    files = host.read_files()
    services = request["services"].replace(*edit) if edit else ""
    with pytest.raises(HostProblem, match=r"removes 192.0.2.1:1883/tcp"):
        host.deploy(request | {"services": services})
    assert host.read_files() == files
    host.deploy(request | {"services": services, "allow_outage": True})
    assert host.read(SERVICES) == (services or None)


def test_renamed_service_and_dead_address_may_change(host):
    host.deploy(host.build_request(port=free_port(), address="192.0.2.1:1838"))
    assert host.deploy(host.build_request()) == []
    assert host.deploy(host.build_request("renamed")) == []


def test_intended_outage_is_allowed(host):
    host.deploy(host.build_request())
    request = host.build_request(port=free_port()) | {"allow_outage": True}
    host.deploy(request)
    assert host.read(SERVICES) == request["services"]


def test_dead_backends_block_neither_first_deployment_nor_change(host):
    for _ in range(2):
        request = host.build_request(port=free_port())
        host.deploy(request)
        assert host.read(SERVICES) == request["services"]


def test_new_gateway_without_backend_cannot_join_working_ones(host):
    other = {"host": "lb1", "state": "ready"}
    host.reports = [other | {"kind": "conntrack"}, other | {"kind": "balancer", "name": "mqtt"}]
    with pytest.raises(HostProblem, match="the service mqtt works now"):
        host.deploy(host.build_request(port=free_port()))
    host.reports[1]["state"] = "not ready"
    host.deploy(host.build_request(port=free_port()))
    assert AGENT in host.active


def test_service_that_fails_after_activation_is_restored_even_by_a_later_run(host):
    host.deploy(host.build_request())
    files = host.read_files()
    request = host.build_request(port=free_port())
    for _ in range(2):
        with pytest.raises(HostProblem, match="the service mqtt stopped working"):
            host.run_step("apply", request)
    with pytest.raises(HostProblem, match="the service mqtt works now"):
        host.run_step("plan", request)
    assert host.run_step("restore", request) == {"changed": True}
    assert host.read_files() == files
    assert host.active == {AGENT, "keepalived"}


def test_failed_first_deployment_leaves_nothing_that_attracts_traffic(host):
    files = host.read_files()
    host.run_step("apply", host.build_request())
    host.actions.clear()
    host.run_step("restore", host.build_request())
    assert host.actions == ["stop keepalived", f"stop {AGENT}", "nft"]
    assert host.enabled == set()
    assert host.tables == {}
    assert host.read_files() == files


def test_change_that_ends_bgp_is_restored(host):
    host.write("/usr/share/bird2/bird.conf", "protocol device {}\n")
    host.write(BIRD, "protocol device {}\n")
    assert host.deploy(host.build_request(files={BIRD: HEADER}, announces=True)) == []
    request = host.build_request(files={BIRD: f"{HEADER}wrong"}, announces=True)
    with pytest.raises(HostProblem, match=r"BGP stopped working .*Bad peer AS"):
        host.deploy(request)
    host.run_step("restore", request)
    assert host.read(BIRD) == HEADER
    assert host.actions == ["reload-or-restart bird"] * 2


def test_router_without_bfd_is_named(host, monkeypatch):
    monkeypatch.setattr(import_part("kernel_balancer"), "BFD_TIMEOUT_S", 0)
    monkeypatch.setattr(import_part("kernel_balancer"), "list_routers_without_bfd", lambda: ["192.0.2.9"])
    assert host.deploy(host.build_request(files={}, announces=True)) == []
    (warning,) = host.deploy(host.build_request(files={BIRD: HEADER}, announces=True))
    assert "the router 192.0.2.9 has no BFD session" in warning


def test_running_networkd_needs_a_restart_for_its_new_setting(host):
    (host.root / "etc/systemd").mkdir(exist_ok=True)
    host.active.add("systemd-networkd")
    request = host.build_request(files={NETWORKD: HEADER}, announces=True)
    (warning,) = host.deploy(request)
    assert "systemctl restart systemd-networkd" in warning
    assert host.deploy(request) == []


def test_daemons_that_leave_the_inventory_are_stopped(host):
    host.deploy(host.build_request(files={BIRD: HEADER, KEEPALIVED: ""}, announces=True))
    assert host.active == host.enabled == {AGENT, "bird", "rocinante-announce"}
    host.deploy(host.build_request(files={BIRD: "", KEEPALIVED: HEADER}))
    assert host.active == host.enabled == {AGENT, "keepalived"}
    assert host.read(BIRD) is None


@pytest.mark.parametrize("path", [KEEPALIVED, BIRD])
def test_handwritten_file_is_replaced_only_on_request_and_with_a_copy(host, path):
    host.write(path, HANDWRITTEN)
    files = host.read_files()
    request = host.build_request(files={path: HEADER})
    with pytest.raises(HostProblem, match=f"{path} is not a generated file"):
        host.deploy(request)
    assert host.read_files() == files
    assert host.deploy(request | {"replace": [path]}) == [f"the previous {path} is now {path}.before-rocinante"]
    host.write(path, f"{HEADER}an edit")
    host.deploy(request)
    assert host.read(path) == HEADER
    assert host.read(f"{path}.before-rocinante") == HANDWRITTEN
    assert host.read(f"{path}.before-rocinante.1") == f"{HEADER}an edit"


def test_restored_handwritten_file_stays_private(host):
    host.write(KEEPALIVED, HANDWRITTEN)
    file = host.root / KEEPALIVED[1:]
    file.chmod(0o600)
    host.active.add("keepalived")
    for step in ("apply", "restore"):
        host.run_step(step, host.build_request() | {"replace": [KEEPALIVED]})
    assert file.read_text() == HANDWRITTEN
    assert {path.stat().st_mode & 0o777 for path in file.parent.iterdir()} == {0o600}
    assert host.active == {"keepalived"}


@pytest.mark.parametrize(("value", "is_copied"), [("", False), ("--hold 35", True)])
def test_options_of_a_manual_installation_are_copied(host, value, is_copied):
    host.write(OPTIONS, f"# Options of the agent.\nCONNTRACK_OPTIONS={value}\n")
    host.deploy(host.build_request())
    assert bool(host.read(f"{OPTIONS}.before-rocinante")) == is_copied


def test_own_daemons_are_left_alone(host):
    for path in (KEEPALIVED, BIRD):
        host.write(path, HANDWRITTEN)
    host.active |= {"keepalived", "bird"}
    (warning,) = host.deploy(host.build_request(files={BIRD: ""}, announces=True))
    assert "keepalived will not start at the next boot" in warning
    retirement.check_retirement()
    retirement.withdraw()
    assert host.active == {AGENT, "keepalived", "bird"}
    assert "ip" in host.actions
    assert host.read(KEEPALIVED) == host.read(BIRD) == HANDWRITTEN


def test_director_with_own_keepalived_gets_a_file_to_include(host):
    host.write(KEEPALIVED, "include rocinante.conf\n")
    host.active.add("keepalived")
    host.deploy(host.build_request(method="nat") | {"kind": "director", "files": {}})
    assert f"real_server 127.0.0.1 {host.port}" in host.read("/etc/keepalived/rocinante.conf")
    assert host.actions == ["restart rocinante-ipvs", "reload keepalived"]
    with pytest.raises(HostProblem, match="Your own keepalived"):
        retirement.check_retirement()


@pytest.mark.parametrize(
    ("path", "text", "is_conflict"),
    [
        ("/etc/sysctl.conf", "net.ipv4.ip_forward = 0\n", True),
        ("/etc/sysctl.d/99-cis.conf", " -net/ipv4/ip_forward=0\r\n", True),
        ("/usr/lib/sysctl.d/70-vendor.conf", "net.ipv4.conf.*.forwarding = 0", True),
        ("/etc/modprobe.d/cis.conf", "blacklist nf-conntrack\n", True),
        ("/etc/modprobe.d/cis.conf", "install nf_conntrack /bin/false\n", True),
        ("/etc/modprobe.d/cis.conf", "blacklist nf_conntrack_sip\n", False),
        ("/etc/sysctl.conf", "#net.ipv4.ip_forward=0\n; net.ipv4.ip_forward=0\n", False),
        ("/etc/sysctl.conf", "net.ipv4.ip_forward=0\nnet.ipv4.ip_forward=1\n", False),
        ("/etc/sysctl.d/10-early.conf", "net.ipv4.ip_forward = 0\n", False),
        ("/etc/sysctl.d/99-cis.conf.old", "net.ipv4.ip_forward = 0\n", False),
    ],
)
def test_file_that_would_stop_forwarding_at_next_boot_is_named(host, path, text, is_conflict):
    host.deploy(host.build_request())
    host.write(path, text)
    if is_conflict:
        with pytest.raises(HostProblem, match=f"{path} .* at the next boot"):
            host.run_step("plan", host.build_request())
    else:
        assert host.run_step("plan", host.build_request())["notices"] == []


@pytest.mark.parametrize("kind", ["gateway", "director"])
def test_filter_precedes_forwarding_and_ends_after_it(host, kind):
    sysctls = {f"/etc/sysctl.d/60-rocinante-{kind}.conf": "net.ipv4.ip_forward = 1\n"}
    request = host.build_request(method="nat") | {"kind": kind, "files": sysctls}
    host.deploy(request)
    assert host.tables == {f"table inet rocinante_{kind}": "0"}
    host.tables.clear()
    assert host.run_step("plan", request)["is_due"]
    host.deploy(request)
    retirement.withdraw()
    assert host.read(FORWARDING) == "0"
    assert host.tables == {}
    assert not list(host.root.glob("etc/systemd/system/*/*"))


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (FORWARDING, "1"),
        (OWN_SYSCTLS, "net.ipv4.ip_forward=1"),
        ("/etc/sysctl.d/60-rocinante-gateway.conf", "net.ipv4.ip_forward = 1"),
    ],
)
def test_router_gets_no_filter_and_keeps_forwarding(host, path, text):
    host.write(path, text)
    for _ in range(2):
        host.deploy(host.build_request())
    assert host.tables == {}
    retirement.withdraw()
    assert host.read(FORWARDING) == "1"


def test_gateway_without_services_gets_no_filter(host):
    host.deploy(host.build_request() | {"services": ""})
    assert host.tables == {}


def test_filter_is_added_by_an_empty_file_and_removed_by_an_own_sysctl(host):
    host.write(FORWARDING, "1")
    host.write(FILTER, "")
    host.deploy(host.build_request())
    assert "policy drop" in host.read(FILTER)
    host.write(OWN_SYSCTLS, "net.ipv4.ip_forward=1")
    host.deploy(host.build_request())
    assert host.tables == {}
    assert not host.run_step("plan", host.build_request())["is_due"]


@pytest.mark.parametrize(
    ("listen", "own", "is_filtered"),
    [([], "", False), (["2001:db8::1"], "", True), (["2001:db8::1"], "net.ipv6.conf.all.forwarding=1", False)],
)
def test_ipv6_is_filtered_if_only_the_services_need_it(host, listen, own, is_filtered):
    host.write("/proc/sys/net/ipv6/conf/all/forwarding", "1")
    host.write(OWN_SYSCTLS, own)
    host.deploy(host.build_request(listen=listen))
    assert ("ipv6 accept" not in host.read(FILTER)) == is_filtered
    retirement.withdraw()
    assert host.read("/proc/sys/net/ipv6/conf/all/forwarding") == ("0" if is_filtered else "1")


def test_ipv6_forwarding_is_required_and_made_persistent(host):
    request = host.build_request(listen=["2001:db8::1"])
    with pytest.raises(HostProblem, match="IPv6 services need"):
        host.deploy(request)
    host.write("/proc/sys/net/ipv6/conf/all/forwarding", "1")
    host.deploy(request)
    assert "net.ipv6.conf.all.forwarding = 1" in host.read("/etc/sysctl.d/60-rocinante-gateway.conf")


def test_retired_gateway_gives_up_addresses_and_routes_while_its_agent_runs(host):
    host.deploy(host.build_request(files={BIRD: HEADER, KEEPALIVED: HEADER}, announces=True))
    assert retirement.check_retirement()["has_run_balancer"]
    assert retirement.withdraw() == {"changed": True, "notices": []}
    assert host.active == host.enabled == {AGENT}
    assert not retirement.withdraw()["changed"]


def test_gateway_is_not_retired_while_own_keepalived_could_hold_its_address(host):
    host.deploy(host.build_request(files={}))
    host.write(KEEPALIVED, HANDWRITTEN.replace("192.0.2.10", "192.0.2.1"))
    retirement.check_retirement()
    host.enabled.add("keepalived")
    with pytest.raises(HostProblem, match="Your own keepalived"):
        retirement.check_retirement()
