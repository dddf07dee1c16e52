"""A VRRP gateway, a routed gateway and a director, with the real decisions and a fake kernel. The time is virtual."""

from dataclasses import dataclass

from rocinante.agents.balancer.fault_file import FaultFile
from rocinante.agents.balancer.readiness import BgpState
from rocinante.agents.balancer.serving import PASSED, Finding
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import DST_NAT, SEEN_REPLY, TCP
from rocinante.agents.gateway.announcements import open_route_file
from rocinante.agents.gateway.announcer import RouteSelector
from rocinante.agents.gateway.host import GatewayHost
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses, parse_return_address
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.return_rules import NO_RETURN_PATHS
from rocinante.agents.gateway.upkeep import GatewayUpkeep
from rocinante.agents.ipvs.data_plane import IpvsDataPlane
from rocinante.agents.ipvs.host import DirectorHost
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.agents.ipvs.services import BalancerLink
from rocinante.agents.state_file import JsonStateFile
from rocinante.errors import Unavailable
from rocinante.formats.backends import ServiceStatus
from tests.support.gateway_plans import plan_service
from tests.support.ipvs_kernel import set_forwarding

ADDRESSES = ("192.0.2.1", "10.255.0.1", "10.255.0.2")
LISTEN, OWN, OTHER = map(parse_return_address, ADDRESSES)
CLIENT = bytes((203, 0, 113, 1))
PLAN = {"db": plan_service("tcp", ["192.0.2.1:80"], {"10.0.0.1:80": 1})}


class Host:
    """Its attributes are the situation. `run` lets the agent work, as `BalancerRunner` does."""

    def __init__(self, directory):
        self.control = directory / "control"
        self.now_s = 1000.0
        self.has_rules = self.is_forwarding = self.gets_responses = True
        self.backend_path = PASSED
        self.is_evacuated = False
        self.start_agent()

    def start_agent(self):
        self.host = self._create_host()
        self._fault_file = FaultFile(self.control)
        self.serving = self.host.resume(self._fault_file.load())

    def decide(self):
        self.serving = self.host.decide(
            self.serving, self.backend_path, has_rules=self.has_rules, is_evacuated=self.is_evacuated
        )
        self._fault_file.update(self.serving)

    def run(self, seconds=10):
        for _ in range(seconds):
            self.now_s += 1
            self._observe()
            self.decide()

    @property
    def fault(self):
        path = self.control.with_name("control.fault")
        return path.read_text() if path.exists() else None

    @property
    def passes_keepalived_script(self):
        return self.has_rules and self.fault is None


class Director(Host):
    real_server = "CB007115:0050 Masq"
    """As /proc/net/ip_vs shows it."""

    def _create_host(self):
        self._proc = self.control.with_name("proc")
        (self._proc / "net").mkdir(parents=True, exist_ok=True)
        self._plane = IpvsDataPlane(IpvsKernel(self._proc), self._proc, BalancerLink())
        return DirectorHost(self._plane)

    def _observe(self):
        set_forwarding(self._proc, is_enabled=self.is_forwarding)
        (self._proc / "net/ip_vs").write_text(f"\n\n\nTCP C0000201:0050 wlc\n  -> {self.real_server} 1 0 0\n")
        self._plane.has_rules()


@dataclass
class FakeReplication:
    is_withdrawn: bool = False
    is_standby: bool = False
    has_all_flows: bool = True
    finished_takeovers: int = 1
    is_replicated: bool = True
    problem: str = ""
    sync_delay_ms: int = 0

    @property
    def facts(self):
        return self

    is_taking_over = False

    def carries_traffic(self, _address):
        return not self.is_standby

    def was_cut(self, _entry):
        return False

    def suspend_sync_delay(self):
        self.sync_delay_ms = 0

    def hasten_scan(self):
        """It has no table."""

    def find_takeover_problem(self):
        return self.problem


class Gateway(Host):
    """Also stands in for the data plane and for the queries of its upkeep."""

    own = frozenset()
    is_vrrp_member = True

    def __init__(self, directory):
        self.replication = FakeReplication()
        self.reaches_cluster = True
        self.reported = ADDRESSES[1:]
        self.shared = self.retired = ()
        self.allows_prefixes = True
        self.links = []
        self.drops_requests = False
        self.firewall_generation = 0
        self.frozen_routes = set()
        self.is_announcer_running = True
        self.bgp = BgpState.ESTABLISHED
        self.segments = []
        self.entries = {}
        self.stalled = []
        self.resets = []
        self.left_out = {}
        self.carried_counts = {}
        self.used_return_addresses = frozenset()
        super().__init__(directory)
        self._selector = RouteSelector(open_route_file(self.control), self.now_s, has_routes=False)

    def _create_host(self):
        self.plan = None
        self.return_paths = NO_RETURN_PATHS
        self.return_check = ReturnPathCheck(self.own, lambda requests, _: dict.fromkeys(requests, self.gets_responses))
        host = GatewayHost(
            self.replication,
            self,
            self.return_check,
            open_route_file(self.control),
            lambda _: self.is_forwarding,
            virtual_addresses=frozenset([LISTEN] if self.is_vrrp_member else ()),
        )
        addresses = KnownReturnAddresses(self.own, JsonStateFile(self.control.with_name("addresses")))
        self.upkeep = GatewayUpkeep(self.replication, host, self, addresses, self.return_check, self, self)
        return host

    def _observe(self):
        self.plan = PLAN
        self.host.observe([LISTEN], self.now_s)
        self.upkeep.run_round(self.now_s)

    @property
    def metrics(self):
        """The announced metrics of the listen address, the own return address and another gateway's."""
        held = frozenset(() if self.replication.is_standby else [LISTEN])
        routes = dict(self._selector.select(self.now_s, has_rules=self.has_rules, host_addresses=held))
        return [routes.get(address) for address in ADDRESSES]

    def list_announced_routes(self):
        return self.frozen_routes

    def read_firewall_generation(self):
        return self.firewall_generation

    def list_entries(self, _frontends):
        return [ConntrackEntry(CLIENT, LISTEN, 50_000, 80, protocol=TCP, status=SEEN_REPLY | DST_NAT)]

    def list_admitting_addresses(self, _version):
        return ()

    def inject(self, _flow, _kind):
        return Finding.failed("repair the firewall") if self.drops_requests else PASSED

    def list_set(self, _name):
        return {}

    def find_host_address(self, _destination):
        return None

    def send_packet(self, _packet):
        return True

    def has_announcer(self):
        return self.is_announcer_running

    def has_vrrp_daemon(self):
        return True

    def find_down_interface(self, _addresses):
        return ""

    def read_bgp_state(self):
        return self.bgp

    def set_return_paths(self, paths):
        self.return_paths = paths

    def reset_connections(self, deleted):
        self.resets += deleted

    def cut_stalled(self, entries):
        self.stalled += entries

    def read_service(self, name):
        self._check_cluster()
        return [
            ServiceStatus(
                name,
                1,
                (),
                (),
                return_addresses=self.reported,
                shared_return_addresses=self.shared,
                retired_return_addresses=self.retired,
                allows_return_prefixes=self.allows_prefixes,
            )
        ]

    def list_links(self):
        self._check_cluster()
        return self.links

    def _check_cluster(self):
        if not self.reaches_cluster:
            raise Unavailable("no node responds")

    def find_transit_interfaces(self, _return_addresses):
        return frozenset()

    def list_segments(self):
        return self.segments

    def change_entries(self, _deleted, created):
        """Keeps the last guess, to which no backend responds."""
        self.entries = dict(enumerate(created)) or self.entries

    def look_up(self, entries):
        return self.entries if entries else {}


class RoutedGateway(Gateway):
    own = frozenset({OWN})
    is_vrrp_member = False


class RoutedPairMember(RoutedGateway):
    is_vrrp_member = True
