"""One scenario: a site is down for long, its load balancers keep deciding, and it returns before its links do."""

from random import Random
from typing import Final

from tests.sim.affinity.connectivity import LINK_WAIT_S
from tests.sim.affinity.fleet import Balancer, Fleet
from tests.sim.affinity.oracle import AGREEMENT_S, ClientState
from tests.sim.affinity.scenario import AffinityScenario, Fault
from tests.sim.failover.plan import Disk

SHORT_TTL_S: Final = 12
KEEPALIVE_S: Final = 3.0
"""Interval at which an active client sends a request."""
SLOW_LINK_DELAY_S: Final = 0.6


class OutageScenario(AffinityScenario):
    """The first site fails. Its clients stay, leave for the other site, or arrive from it."""

    client_count = 12

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        self._site = self._fleet.sites[0]
        self._local = [balancer for balancer in self._fleet.balancers if balancer.site is self._site]
        self._remote = [balancer for balancer in self._fleet.balancers if balancer.site is self._fleet.sites[-1]]
        self._roaming_share = self._random.choice((0.0, 0.0, 0.2))
        self._release_share = 0.02

    def _create_fleet(self, random: Random) -> Fleet:
        self._ttl_s = random.choice((SHORT_TTL_S, 600))
        (node_counts,) = random.choices([(1, 1), (3, 1), (1,)], (7, 2, 1))
        fleet = Fleet(self.scheduler, len(node_counts), first_site_nodes=node_counts[0])
        for site in range(len(fleet.sites)):
            for _ in range(2):
                options = random.choice(({"mirror": True}, {"mirror": False}, {"is_agent": True}))
                fleet.add_balancer(site, ttl=self._ttl_s, **options)
        return fleet

    def _select_faults(self) -> list[Fault]:
        return [self._fail_over(), *([self._cut_balancer()] if self._random.random() < 0.2 else [])]

    def _fail_over(self) -> Fault:
        random = self._random
        site = self._site
        disk = random.choice((Disk.UNCHANGED, *Disk)) if site.node_count == 1 else None
        saved_s = self.scheduler.now
        site.save(disk or Disk.UNCHANGED)
        self._fail_host(self._local)  # so that some flows have a record of each site
        yield AGREEMENT_S
        if disk is None:
            self._record("quorum lost", site.name)
            self._fleet.crash_nodes(site, random.sample(range(site.node_count), 2))
        else:
            self._crash_site(site, disk, saved_s)
        yield from self._decide_during_outage()
        yield from self._return_site(disk or Disk.UNCHANGED)
        self._keep_alive()

    def _decide_during_outage(self) -> Fault:
        random = self._random
        clients = random.sample(self._oracle.clients, self.client_count * 2 // 3)
        ending = clients[: random.choice((0, 2, 4))]
        leaving = ending[::2]  # their old load balancers do not see them again
        self._failed_hosts.add(self._replace_host())
        sides = [self._local, self._remote] if random.random() < 0.7 else [self._remote, self._local]
        for balancers in sides:
            yield 1
            for client in clients:
                if client in leaving and balancers is not self._remote:
                    continue
                self._homes[client.number] = balancer = random.choice(balancers)
                self._visit(client, balancer)
                if client in ending:
                    self._end_session(client, balancer, starts_again=balancers is self._remote)
        yield 2
        if random.random() < 0.5:
            self._restart(random.choice(self._local))
        is_long = self._ttl_s == SHORT_TTL_S
        if is_long:
            self._record("outage longer than the TTL")
        yield from self._serve_for(SHORT_TTL_S + KEEPALIVE_S if is_long else KEEPALIVE_S)

    def _end_session(self, client: ClientState, balancer: Balancer, *, starts_again: bool) -> None:
        previous = client.backend
        self._release(client, balancer)
        if starts_again:
            is_ambiguous = any(decision.backend for decision in self._oracle.list_permitted(client, balancer))
            is_hashed = not is_ambiguous and self._random.random() < 0.7
            if is_hashed:
                self._record("new session on the same backend", f"client{client.number}")
            self._visit(client, balancer, previous if is_hashed else None)

    def _return_site(self, disk: Disk) -> Fault:
        random = self._random
        fleet = self._fleet
        kinds = ("prompt", "late", "slow", "staggered", "down")
        (link,) = random.choices(kinds, (3, 6, 3, 6, 1)) if len(fleet.sites) > 1 else ("absent",)
        self._record(f"return, link {link}")
        fleet.set_partitioned(link in ("late", "down"))
        if link == "slow":
            fleet.set_link_delay(SLOW_LINK_DELAY_S)
        elif link == "staggered":
            fleet.sites[-1].slow_origin = random.choices(fleet.sites, (1, 3))[0].name
        fleet.restart_site(self._site, disk)
        self.scheduler.record_trace(f"{self._site.name} is back")
        if link == "staggered":  # the load balancers reconnect when only one site's flows have arrived
            self._site.is_reachable = False
            yield 2.5
            self._site.is_reachable = True
        self._oracle.observe()
        if random.random() < 0.3:
            self._restart(balancer := random.choice(self._local))
            for client in random.sample(self._oracle.clients, 3):
                self._visit(client, balancer)
        yield from self._serve_for(LINK_WAIT_S + 9 if link == "down" else KEEPALIVE_S)
        self.scheduler.record_trace("the link is healthy")
        fleet.set_partitioned(False)
        fleet.set_link_delay(None)
        fleet.sites[-1].slow_origin = ""
        yield KEEPALIVE_S

    def _serve_for(self, seconds: float) -> Fault:
        for _ in range(round(seconds / KEEPALIVE_S)):
            self._keep_alive()
            yield KEEPALIVE_S

    def _keep_alive(self) -> None:
        for client in self._oracle.clients[2:]:
            if client.backend is not None:
                self._visit(client, self._homes[client.number])
