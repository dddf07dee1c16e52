"""One scenario: clients visit load balancers during overlapping faults, and finally all load balancers must agree."""

import itertools
import logging
import re
from collections.abc import Iterable, Iterator
from random import Random
from typing import Final

from tests.sim.affinity.fleet import BATCH_RECORDS, Balancer, Fleet
from tests.sim.affinity.oracle import AGREEMENT_S, ClientOracle, ClientState
from tests.sim.affinity.site import ServingSite
from tests.sim.failover.plan import Disk
from tests.sim.runner import Simulation
from tests.sim.scheduler import SimulationFailure

STEP_S: Final = 0.5
BACKEND_HOSTS: Final = 3
CONVERGENCE_S_MAX: Final = 90.0
Fault = Iterator[float]
"""Injects a fault in stages, and yields the seconds between them."""


class AffinityScenario(Simulation):
    subject_pattern = re.compile(r"\bclient\d+\b")
    client_count = 8

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        random = self._random = Random(f"affinity {seed}")
        fleet = self._fleet = self._create_fleet(random)
        self._oracle = ClientOracle(fleet, self.client_count, self._ttl_s)
        self._homes = [random.choice(fleet.balancers) for _ in range(self.client_count)]
        self._connectivity = self._oracle.connectivity
        self._roaming_share = 0.5
        """The probability that a request arrives at a random load balancer."""
        self._release_share = 0.1
        self._serials = itertools.count(10)
        self._hosts = [f"10.0.0.{number + 1}" for number in range(BACKEND_HOSTS)]
        """The backend hosts that get new clients."""
        self._new_hosts = (f"10.0.1.{number}" for number in itertools.count(1))
        self._failed_hosts: set[str] = set()
        self._is_site_at_risk = False
        """Whether a site is yet to return with an older disk, which may hold a full table."""

    def _create_fleet(self, random: Random) -> Fleet:
        self._ttl_s = random.choice((12, 18, 600))
        fleet = Fleet(self.scheduler, random.choice((1, 2)))
        kinds = [{"mirror": True}, {"is_agent": True}, {"mirror": False}, {"bytes_max": 1}]
        for site in range(len(fleet.sites)):
            has_dead_node = random.random() < 0.5
            for _ in range(3 if len(fleet.sites) == 1 else 2):
                (options,) = random.choices(kinds, (4, 1, 4, 1))
                fleet.add_balancer(site, ttl=self._ttl_s, **options).network.has_dead_node = has_dead_node
        return fleet

    def describe(self) -> list[str]:
        return [f"ttl {self._ttl_s} s"] + [
            f"{lb.name}: {lb.site.name}, mirror {lb.affinity.is_mirroring}, agent {lb.state_store is not None}, "
            f"dead node {lb.network.has_dead_node}"
            for lb in self._fleet.balancers
            if hasattr(lb, "affinity")
        ]

    def simulate(self) -> None:
        if not self.scheduler.verbose:
            logging.disable(logging.ERROR)  # Full tables raise alarms. `Simulation.run` restores the level.
        with self._fleet.running():
            for balancer in self._fleet.balancers:
                balancer.start()
            for client in self._oracle.clients[2:]:
                self._visit(client, self._homes[client.number])
            self._run_faults()
            self._check_agreement()

    def _select_faults(self) -> Iterable[Fault]:
        kinds = [
            (self._restart_balancer, 0.5),
            (self._restart_balancer, 0.2),
            (self._cut_balancer, 0.4),
            (self._fail_backend, 0.5),
            (self._fail_backend, 0.2),
            (self._drain_backend, 0.3),
            (self._partition_sites, 0.6 * (len(self._fleet.sites) > 1)),
            (self._fill_table, 0.25),
            (self._lose_site, 0.5),
        ]
        return (kind() for kind, share in kinds if self._random.random() < share)

    def _run_faults(self) -> None:
        due_s = {fault: self.scheduler.now + self._random.uniform(1, 6) for fault in self._select_faults()}
        while due_s:
            for fault in [fault for fault, at_s in due_s.items() if at_s <= self.scheduler.now]:
                if (delay_s := next(fault, None)) is None:
                    del due_s[fault]
                else:
                    due_s[fault] = self.scheduler.now + delay_s
                self._oracle.observe()
            self._send_random_request()
            self._step()

    def _check_agreement(self) -> None:
        deadline_s = self.scheduler.now + CONVERGENCE_S_MAX
        while self._connectivity.calm_s < 0:
            if self.scheduler.now > deadline_s:
                raise SimulationFailure(f"[link unhealthy] {[site.link_alerts() for site in self._fleet.sites]}")
            if self._random.random() < 0.5:
                self._send_random_request()
            self._step()
        self._failed_hosts.clear()
        self._settle()
        for client in self._oracle.clients:  # a released or expired flow needs a backend to agree on
            self._visit(client, self._random.choice(self._fleet.balancers))
        self._settle()
        for client in self._oracle.clients:
            started_s = self.scheduler.now
            backends = self._visit_all(client)
            if any(decision.decided_s >= started_s for decision in client.decisions):
                self._settle()  # the flow has ended meanwhile, as the oracle permits, and its new claim must spread
                backends = self._visit_all(client)
            if len(set(backends.values())) > 1:
                raise SimulationFailure(f"[diverged] client{client.number}: {backends}")

    def _visit_all(self, client: ClientState) -> dict[str, str]:
        return {balancer.name: self._visit(client, balancer) for balancer in self._fleet.balancers}

    def _settle(self) -> None:
        for _ in range(round(AGREEMENT_S / STEP_S) + 1):
            self._step()

    def _step(self) -> None:
        self._fleet.run(STEP_S)
        for site in self._fleet.sites:
            # A deletion has no effect on flows that were still crossing a link, so these can fill the table again.
            if not self._connectivity.is_full and site.has_fillers():
                self._connectivity.is_full = True
                self._oracle.observe()
                site.free_table()
                self._connectivity.is_full = False
        self._oracle.observe()

    def _record(self, event: str, subject: str = "") -> None:
        self.scheduler.count(f"event: {event}")
        self.scheduler.record_trace(f"{event} {subject}")

    # --- traffic

    def _choose(self) -> str:
        """Returns a backend with a unique port, so that no wrong choice can be right by chance."""
        return f"{self._random.choice(self._hosts)}:{next(self._serials)}"

    def _send_random_request(self) -> None:
        random = self._random
        client = random.choice(self._oracle.clients)
        if random.random() < self._roaming_share:
            self._homes[client.number] = random.choice(self._fleet.balancers)
        balancer = self._homes[client.number]
        self._visit(client, balancer)
        if random.random() < self._release_share:
            self._release(client, balancer)

    def _release(self, client: ClientState, balancer: Balancer) -> None:
        called_s = self.scheduler.now
        balancer.release(client.number)
        self.scheduler.record_trace(f"{balancer.name}: released client{client.number}")
        self._oracle.on_release(client, balancer, called_s)

    def _visit(self, client: ClientState, balancer: Balancer, choice: str | None = None) -> str:
        choice = choice or self._choose()
        called_s = self.scheduler.now
        backend = balancer.assign(client.number, choice)
        self.scheduler.record_trace(
            f"{balancer.name}: client{client.number} > {backend}{' (new)' * (backend == choice)}"
        )
        self._oracle.on_lookup(client, balancer, backend, choice, called_s)
        while backend.partition(":")[0] in self._failed_hosts:
            choice = self._choose()
            called_s = self.scheduler.now
            backend = balancer.reassign(client.number, backend, choice)
            self.scheduler.record_trace(f"{balancer.name}: moved client{client.number} > {backend}")
            self._oracle.on_move(client, balancer, backend, choice, called_s)
        return backend

    # --- faults

    def _restart_balancer(self) -> Fault:
        yield self._random.choice((0, 4))
        self._restart(self._random.choice(self._fleet.balancers))

    def _restart(self, balancer: Balancer) -> None:
        is_graceful = self._random.random() < 0.5
        program = "balancer" if balancer.state_store is None else "agent"
        self._record(f"{program} {'restart' if is_graceful else 'crash'}", balancer.name)
        self._oracle.on_balancer_stopped(balancer, is_graceful=is_graceful)
        balancer.stop(is_graceful=is_graceful)
        is_ready = balancer.start()
        self._oracle.observe()
        if is_ready and balancer.state_store is None and not self._connectivity.is_in_service(balancer.site):
            raise SimulationFailure(f"[ready early] {balancer.name} is ready before {balancer.site.name} has caught up")
        self._visit(self._random.choice(self._oracle.clients), balancer)

    def _cut_balancer(self) -> Fault:
        balancer = self._random.choice(self._fleet.balancers)
        self._record("balancer cut off", balancer.name)
        balancer.set_cut(True)
        yield self._random.choice((1, 4, 8))
        if balancer.site.is_serving and self._random.random() < 0.5:
            self._record("stream gap", balancer.site.name)
            balancer.site.discard_event_history()
        self.scheduler.record_trace(f"{balancer.name} is connected")
        balancer.set_cut(False)

    def _replace_host(self) -> str:
        self._hosts.append(next(self._new_hosts))
        return self._hosts.pop(0)

    def _fail_host(self, balancers: list[Balancer]) -> None:
        """Lets a backend host fail. Its clients reconnect at once, through these load balancers."""
        self._failed_hosts.add(host := self._replace_host())
        self._record("backend failure", host)
        self._oracle.observe()
        for client in self._oracle.clients:
            if str(client.backend).startswith(f"{host}:"):
                self._visit(client, self._random.choice(balancers))

    def _fail_backend(self) -> Fault:
        self._fail_host(self._fleet.balancers)
        yield 3

    def _drain_backend(self) -> Fault:
        self._record("backend drained", self._replace_host())
        yield 1

    def _partition_sites(self) -> Fault:
        for client in self._oracle.clients:  # so that renewals are outstanding
            self._visit(client, self._homes[client.number])
        self._record("partition")
        self._fleet.set_partitioned(True)
        if self._random.random() < 0.7:
            self._fail_host([balancer for balancer in self._fleet.balancers if balancer.site is self._fleet.sites[0]])
        yield self._random.choice((2, 6, 8))
        self.scheduler.record_trace("the partition ends")
        self._fleet.set_partitioned(False)

    def _fill_table(self) -> Fault:
        balancer = self._random.choice(self._fleet.balancers)
        while not balancer.site.is_serving:
            yield STEP_S
        self._record("full table", balancer.name)
        self._connectivity.is_full = True
        balancer.site.fill_table()
        yield 1
        for number in range(2 * BATCH_RECORDS):
            balancer.assign(self.client_count + number, self._choose())
        client = self._random.choice(self._oracle.clients)
        self._visit(client, balancer)
        self._release(client, balancer)
        self._fail_host([balancer])
        yield self._random.choice((3, 6))
        for client in self._oracle.clients:
            self._visit(client, self._random.choice(self._fleet.balancers))
        while self._is_site_at_risk:
            yield STEP_S
        for site in self._fleet.sites:
            site.free_table()
        self.scheduler.record_trace("the table has space")
        self._connectivity.is_full = False

    def _lose_site(self) -> Fault:
        site = self._random.choice(self._fleet.sites)
        disk = self._random.choice(list(Disk))
        self._is_site_at_risk = True
        site.save(disk)
        saved_s = self.scheduler.now
        self.scheduler.record_trace(f"{site.name} is saved")
        self._visit(self._oracle.clients[0], self._random.choice(self._fleet.balancers))  # usually a new client
        yield self._random.choice((1, 4))
        lost_index = site.log_index
        self._crash_site(site, disk, saved_s)
        yield self._random.choice((0, 2))
        # Other writers may take the new log past the positions of the mirrors before these reconnect.
        self._fleet.restart_site(site, disk, self._random.choice((0, lost_index, lost_index)))
        self.scheduler.record_trace(f"{site.name} is back")
        self._is_site_at_risk = False

    def _crash_site(self, site: ServingSite, disk: Disk, saved_s: float) -> None:
        self._record(f"site lost, disk {disk}", site.name)
        self._fleet.crash_site(site)
        if disk is not Disk.UNCHANGED:
            self._oracle.on_data_lost(site, None if disk is Disk.EMPTY else saved_s)
