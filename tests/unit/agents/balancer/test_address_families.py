"""Tests that a fault of one address family leaves the other one served."""

import pytest

from rocinante.agents.balancer.fault_file import FaultFile
from rocinante.agents.balancer.reachability import DISPUTED, ReachabilityMonitor
from rocinante.agents.balancer.readiness import decide_readiness
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Finding, ServingState, get_ip_version
from rocinante.agents.gateway.announcements import open_route_file, read_routes
from rocinante.agents.gateway.return_addresses import parse_return_address
from rocinante.flows import Backend
from tests.support.gateway_plans import plan_service
from tests.support.serving_hosts import LISTEN, OWN, Director, RoutedGateway
from tests.unit.agents.affinity import pools

ADDRESSES = {4: ("192.0.2.1", "10.255.0.1", "10.255.0.2"), 6: ("2001:db8::1", "2001:db8:ff::1", "2001:db8:ff::2")}
LISTEN6, OWN6, _ = map(parse_return_address, ADDRESSES[6])
FRONTENDS = {4: "192.0.2.1:80", 6: "[2001:db8::1]:80"}
SERVICE = plan_service("tcp", list(FRONTENDS.values()), {"10.0.0.1:80": 1, "[2001:db8:1::1]:80": 1})
FAULTS = {
    "forwarding": ("forwarding is disabled", [None, None, None]),
    "backends": ("reaches no backend", [None, None, None]),
    "return path": ("but not to its return address", [None, 1, None]),
}


class DualStackGateway(RoutedGateway):
    own = frozenset({OWN, OWN6})
    broken = None
    """The part and the family that have a fault."""

    def _observe(self):
        self.plan = {"db": SERVICE}
        self.reported = ADDRESSES[4][1:] + ADDRESSES[6][1:]
        self.host._is_forwarding_enabled = lambda version: self.broken != ("forwarding", version)
        self.return_check._contact = lambda requests, _: {
            item: self.broken != ("return path", get_ip_version(item.address)) for item in requests
        }
        self.backend_path = Finding.combine(
            {version: DISPUTED if self.broken == ("backends", version) else PASSED for version in ADDRESSES}
        )
        self.host.observe([LISTEN, LISTEN6], self.now_s)
        self.upkeep.run_round(self.now_s)

    def read_metrics(self, version):
        routes = dict(read_routes(open_route_file(self.control), self.now_s))
        return [routes.get(address) for address in ADDRESSES[version]]


class DualStackPairMember(DualStackGateway):
    is_vrrp_member = True


def list_faulty_families(host):
    return [version for version, name in ((4, "fault"), (6, "fault6")) if host.control.with_suffix(f".{name}").exists()]


@pytest.mark.parametrize(("broken", "working"), [(4, 6), (6, 4)])
@pytest.mark.parametrize("part", FAULTS)
def test_gateway_withdraws_only_the_broken_family_also_across_a_restart(tmp_path, part, broken, working):
    reason, metrics = FAULTS[part]
    host = DualStackGateway(tmp_path)
    host.run()
    host.broken = part, broken
    for _ in range(10):
        host.run(1)
        assert host.read_metrics(working) == [1, 1, 3]
    assert host.serving.state is ServingState.PREFERRED
    assert not host.replication.is_withdrawn
    assert host.serving.family_fault.startswith(f"IPv{broken} is not served: ")
    assert reason in host.serving.family_fault
    for _ in range(2):
        assert host.read_metrics(broken) == metrics
        assert host.read_metrics(working) == [1, 1, 3]
        assert list_faulty_families(host) == [broken]
        host.backend_path = UNKNOWN
        host.start_agent()
        host.decide()
    host.broken = None
    host.run()
    assert host.read_metrics(4) == host.read_metrics(6) == [1, 1, 3]
    assert not list_faulty_families(host)
    assert not host.serving.family_fault


@pytest.mark.parametrize("broken", [4, 6])
def test_pair_member_gives_up_only_the_addresses_of_the_broken_family(tmp_path, broken):
    host = DualStackPairMember(tmp_path)
    host.broken = "forwarding", broken
    host.run()
    assert list_faulty_families(host) == [broken]
    assert host.serving.state.can_serve


@pytest.mark.parametrize(("versions", "faulty"), [([4], [4, 6]), ([4, 6], [4])])
def test_director_serves_the_family_that_needs_no_forwarding(tmp_path, versions, faulty):
    host = Director(tmp_path)
    host.backend_path = Finding.combine(dict.fromkeys(versions, PASSED))
    host.is_forwarding = False
    host.run()
    assert list_faulty_families(host) == faulty
    assert host.serving.state.can_serve == (6 in versions)


def test_host_that_serves_only_ipv6_writes_the_usual_fault_file(tmp_path):
    host = Director(tmp_path)
    host.real_server = "CB007115:0050 Route"
    host.backend_path = Finding.combine({6: DISPUTED})
    host.run()
    assert not host.passes_keepalived_script


@pytest.mark.parametrize(("versions", "state"), [([4], "active"), ([4, 6], "degraded"), ([6], "failed")])
def test_each_service_reports_the_state_of_its_own_families(tmp_path, versions, state):
    host = DualStackGateway(tmp_path)
    host.broken = "forwarding", 6
    host.run()
    config = plan_service("tcp", [FRONTENDS[version] for version in versions], {"10.0.0.1:80": 1}).config
    readiness = decide_readiness(host.serving, host.host.collect_takeover_facts(), config, "")
    assert readiness.state == state
    assert ("net.ipv6.conf.all.forwarding=1" in readiness.reason) == (6 in versions)
    file = FaultFile(None)
    file.update(host.serving)
    assert file.problem.startswith("IPv6 is not served: IPv6 forwarding is disabled")


@pytest.mark.parametrize(("verdict", "finding"), [(pools.SUSPECT, DISPUTED), (None, PASSED)])
def test_backends_of_one_family_are_unreachable_only_if_others_reach_them(monkeypatch, verdict, finding):
    backends = Backend("10.0.0.1", 80), Backend("2001:db8:1::1", 80)
    monkeypatch.setattr(pools, "BACKENDS", backends)
    host, monitor = pools.Host(*backends, listen=SERVICE.config.listen), ReachabilityMonitor()
    host.hear({backends[1]: verdict} if verdict else {})
    for _ in range(20):
        host.check("+t")
        found = monitor.check_path([host.pool], host.now_s)
    assert found.families == {4: PASSED, 6: finding}
