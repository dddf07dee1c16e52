"""Three gateways that follow moves as the agents do, a node that runs them, and traffic that a test can break."""

from collections import defaultdict
from itertools import count

from rocinante.backends.evacuation.follower import MoveFollower
from rocinante.backends.evacuation.run import MoveRun
from rocinante.backends.evacuation.window import Event, TrafficWindow
from rocinante.backends.readiness import Readiness
from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.evacuation import MoveAction, MoveRequest, TrafficMove
from rocinante.formats.failover import BalancerState
from tests.unit.backends.evacuation.packets import TCP, WORKS, Meter
from tests.unit.server.monitoring.status_records import A, B, StatusNode

DATACENTERS = {1: "dc1", 2: "dc1", 3: "dc2"}
READY = Readiness(BalancerState.ACTIVE, is_replicated=True, has_bgp_session=True, has_passed_forward_probe=True)
STEP_S = 0.5


class Sites(StatusNode):
    """lb1 and lb2 in dc1 share the clients. lb3 in dc2 gets them if both are evacuated."""

    def __init__(self):
        super().__init__()
        self.link_views = [LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE)]
        self.followers = {number: MoveFollower(f"lb{number}", {}) for number in DATACENTERS}
        self.readiness = dict.fromkeys(DATACENTERS, READY)
        self.carriers = dict.fromkeys(DATACENTERS, WORKS)
        """The packets that a gateway sees of each connection that is routed to it."""
        self.connections = 10
        self.changes = {number: {} for number in DATACENTERS}
        """The fields of a gateway's windows that differ from its measurement."""
        self.faulty = {}
        """The packets of single connections, instead of those."""
        self.kind = CONNTRACK_AGENT
        self._meters = defaultdict(Meter)
        self._windows = {}
        self._rejected = set()
        self.services = {"web": self.carriers}
        self.stuck = set()
        """The gateways whose traffic does not move."""
        self.cut_off = set()
        self.runs = []
        self._ids = count()
        self._views = {}
        self.advance(STEP_S)

    @property
    def evacuated(self):
        return [number for number, follower in self.followers.items() if follower.is_evacuated]

    def begin(self, action, place, *, force=False, reason="", owner=""):
        move = TrafficMove(str(next(self._ids)), MoveAction(action), place, owner=owner)
        services = self.directory.read_movable_services()
        self.runs.append(run := MoveRun(MoveRequest(move, reason, force), services, self.now_s, self.now_ms()))
        return run

    def finish(self, run):
        self.advance_until(lambda: run.has_ended)
        return run.move

    def move(self, action, place, **options):
        return self.finish(self.begin(action, place, **options))

    def advance_until(self, condition):
        end_s = self.now_s + 120
        while not condition():
            assert self.now_s < end_s
            self.advance(STEP_S)

    def advance(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            for run in (run for run in self.runs if not run.has_ended):
                if records := run.step(self.directory.read_movable_services(), self.now_s, self.now_ms()):
                    self.put(records)
            shares = self._route()  # a measurement lags behind the routes
            for number in DATACENTERS:
                self._run_agent(number, shares.get(number, ()))

    def _route(self):
        attracting = [number for number in DATACENTERS if number in self.stuck or number not in self.evacuated]
        chosen = [number for number in attracting if number < 3] or attracting or [1, 2]
        return {number: range(index, self.connections, len(chosen)) for index, number in enumerate(chosen)}

    def _run_agent(self, number, share):
        follower = self.followers[number]
        if number not in self.cut_off:
            self._views[number] = {
                facts.name: ServiceView(True, move_records=tuple(facts.move_records), datacenter=DATACENTERS[number])
                for facts in self.directory.read_movable_services()
            }
        follower.update(self._views[number], self.now_s)
        if number in self.cut_off:
            return
        for service, carriers in self.services.items():
            self._report(number, service, share, carriers[number])

    def _report(self, number, service, share, events):
        follower = self.followers[number]
        readiness = self.readiness[number]._replace(is_evacuated=follower.is_evacuated)
        if (move := follower.move) and (sampling := follower.samplings.get(service)):
            key = number, service, move.id, sampling
            for name in set(share[::sampling]) - self._rejected if events else ():
                self._meters[key].record(name, TCP, self.faulty.get(name, events), self.now_s)
                self._rejected |= {name} if Event.REJECTION in events else set()
            if self.now_s % 1 == 0:
                self._windows[key] = self._meters[key].read(self.now_s, sampling)._replace(**self.changes[number])
            window = self._windows.get(key, TrafficWindow())
            readiness = readiness._replace(move_id=move.id, move_phase=move.phase, window=window, sync_delay_ms=0)
        flows = self.connections
        entry = BackendEntry(Vote.UP, is_guest=number == 3, flows=flows, carried_flows=len(share))
        entries = {A: entry} | ({B: BackendEntry(Vote.UP)} if number == 3 else {})
        self.report(number, entries, DATACENTERS[number], service=service, kind=self.kind, readiness=readiness)

    def check(self):
        return self.directory.check_failover(None)

    def find(self, place):
        (scenario,) = (item for item in self.check().services[0].scenarios if item.place == place)
        return scenario
