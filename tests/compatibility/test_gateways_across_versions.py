"""Runs a gateway of the previous release beside a current one in the gateway simulation."""

import importlib
import inspect
import sys
from unittest import mock

import pytest

import rocinante
from rocinante import agents
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackStatus
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.flows import parse_address
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.sim.conntrack import gateway as simulated_gateway
from tests.sim.conntrack.fake_cluster import FakeFlowCluster
from tests.sim.conntrack.kernel.table import KernelSettings
from tests.sim.conntrack.scenario import SNAT_ADDRESS
from tests.sim.scheduler import Scheduler
from tests.support.conntrack_entries import IPV6_ADDRESSES, STATUS_ASSURED, entry

pytestmark = pytest.mark.slow

BACKEND = parse_address("10.0.0.5", "")
TCP = entry(reply_source=BACKEND, status=STATUS_ASSURED | ConntrackStatus.DST_NAT, timeout_s=432_000)
TCP = TCP._replace(reply_destination=TCP.source)
TCP_V6 = TCP._replace(**IPV6_ADDRESSES | {"reply_source": parse_address("2001:db8:1::5", "")})
UDP = TCP._replace(protocol=17, tcp_state=NO_STATE, timeout_s=120)
OLD, NEW = 0, 1
OLD_PACKAGES = ("rocinante.agents.conntrack", "rocinante.flows")


@pytest.fixture(scope="module")
def old_gateway_class():
    """The `Gateway` of the previous release, with its own packages for conntrack and for flows."""
    path = extract_release(PREVIOUS_RELEASE) / "rocinante"
    with mock.patch.dict(sys.modules), mock.patch.dict(vars(rocinante)), mock.patch.dict(vars(agents)):
        for name in [name for name in sys.modules if name.startswith(OLD_PACKAGES)]:
            del sys.modules[name]
        rocinante.__path__ = [str(path)]
        agents.__path__ = [str(path / "agents")]
        module = importlib.import_module("rocinante.agents.conntrack.gateway")
    assert module.__file__.startswith(str(path))

    def create_gateway(scope, install, **options):
        known = options.keys() & inspect.signature(module.Gateway).parameters.keys()
        return module.Gateway(scope, module.InstallMode(install), **{name: options[name] for name in known})

    return create_gateway


class MixedPair:
    """An old and a current gateway. Without `has_address`, both are active."""

    def __init__(self, old_gateway_class, install, *, has_address):
        self.scheduler = Scheduler(1)
        self.site = FakeFlowCluster(self.scheduler, "dc1", 0)
        self.writes = 0
        self.site.on_write = self._count_write
        options = simulated_gateway.AgentOptions(install, 0.0, 0.002, (0,))
        self.hosts = []
        for name, gateway_class in ("old", old_gateway_class), ("new", Gateway):
            host = simulated_gateway.GatewayHost(
                self.scheduler, name, self.site, SNAT_ADDRESS, KernelSettings(), options
            )
            host.boot()

            def create(scope, *arguments, gateway_class=gateway_class, **options):
                return gateway_class(scope if has_address else ReplicationScope(), *arguments, **options)

            with mock.patch.object(simulated_gateway, "Gateway", create):
                host.agent.start()
            self.hosts.append(host)
        self.kernels = [CtnetlinkClient(host.netlink.open) for host in self.hosts]

    def _count_write(self, *_):
        self.writes += 1

    def run(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def activate(self, index):
        self.hosts[1 - index].set_active(False)
        self.hosts[index].set_active(True)
        self.run(1)

    def get_record(self, connection):
        return self.site.get(entry_to_record(connection, 0, 0)[0])

    def find_backends(self, index, *connections):
        return [item.reply_source for item in self.kernels[index].look_up(connections).values()]


@pytest.mark.parametrize("install", InstallMode)
@pytest.mark.parametrize("first", [OLD, NEW], ids=["from-old", "from-new"])
def test_takeover_installs_the_other_versions_flows_and_settles(old_gateway_class, install, first):
    pair = MixedPair(old_gateway_class, install, has_address=True)
    pair.activate(first)
    assert pair.kernels[first].create([TCP, TCP_V6]) == {}
    for active in 1 - first, first:
        pair.run(25)
        pair.activate(active)
        assert pair.find_backends(active, TCP, TCP_V6) == [BACKEND, TCP_V6.reply_source]
    pair.run(25)
    writes = pair.writes
    pair.run(120)
    assert pair.writes == writes


@pytest.mark.parametrize("first", [OLD, NEW], ids=["from-old", "from-new"])
def test_active_gateways_stop_rewriting_and_let_an_idle_flow_expire(old_gateway_class, first):
    pair = MixedPair(old_gateway_class, InstallMode.ALWAYS, has_address=False)
    pair.run(1)
    assert pair.kernels[first].create([TCP, TCP_V6, UDP]) == {}
    pair.run(1)
    assert pair.find_backends(1 - first, TCP, TCP_V6, UDP) == [BACKEND, TCP_V6.reply_source, BACKEND]
    pair.run(200)
    assert pair.get_record(UDP) is None
    writes = pair.writes
    pair.run(120)
    assert pair.writes == writes
    pair.kernels[first].delete([TCP])
    pair.run(90)
    restored = [BACKEND] * (first == NEW)  # only the previous release takes a deleted entry for a cut
    assert pair.find_backends(1 - first, TCP, TCP_V6, UDP) == [*restored, TCP_V6.reply_source]
