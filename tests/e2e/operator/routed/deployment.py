"""Runs the faults and the clients on one thread, and checks the invariants."""

import itertools
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, NoReturn, Self

from tests.e2e.layer4.routed_lab import RoutedLab
from tests.e2e.layer4.sites import Gateway
from tests.e2e.layer4.surroundings import REALISTIC, add_addresses
from tests.e2e.operator.scenario import UserVisibleFailure

from .clients import Client, ClientKind
from .faults import Fault, FaultCatalog, describe_site
from .guarantees import ENTRY_TIMEOUT_S, RECONNECT_S, FlowGuarantee, list_components_between
from .load import LOAD_SOURCES, BackgroundLoad
from .outages import WAN, Outage, OutageLog, Part
from .paths import SOURCES, RouteSnapshot, find_site

DURATIONS_S: Final = (1, 3, 8, 15, 40, 70)
"""The longest faults outlast the reset of a client that gets no response, and the copies of UDP flows."""
QUIET_TIMES_S: Final = (0, 0, 5, 10, 30)
SERVICE_S: Final = 20.0
"""Time after a fault begins or ends within which new flows must work."""
_CONNECT_S_MAX: Final = 5.0
_TICK_S: Final = 0.5
_NEW_FLOW_INTERVAL_S: Final = 2.0
_FIRST_FLOWS: Final = 24
_KINDS: Final = (*ClientKind, ClientKind.IDLE)
"""Their number has no common divisor with that of the clients' ends, so each kind occurs at each end."""
_RECOVERY_S: Final = 200.0
"""After a move, a closed TCP connection can count for three minutes."""
_LOG_LINES: Final = 60


class _ActiveFault(NamedTuple):
    ends_s: float
    """In planned time, which excludes what the actions take, so that a seed always has the same sequence."""
    fault: Fault
    outage: Outage


class RoutedDeployment:
    """`load_per_s` is the rate of short connections to another service of the same gateways and backends. The
    ends then have no delay, which could not carry that load."""

    def __init__(self, random: Random, directory: Path, load_per_s: float = 0.0) -> None:
        self._random = random
        self._load_per_s = load_per_s
        self._lab = RoutedLab(directory, REALISTIC._replace(delay_s=0.0) if load_per_s else REALISTIC)
        self._outages = OutageLog()
        self._active: list[_ActiveFault] = []
        self._planned_s = 0.0
        self._connecting: list[Client] = []
        self._flows: list[FlowGuarantee] = []
        self._clients = zip(itertools.cycle(_KINDS), SOURCES)
        self._next_flow_s = 0.0
        self._is_recovering = False
        self._probed_s = 0.0
        self._forget_commands: dict[str, subprocess.Popen[bytes]] = {}
        self._events: list[tuple[float, str]] = []
        self._suspect: Client | None = None
        self._counts: Counter[str] = Counter()

    def __enter__(self) -> Self:
        lab = self._lab.__enter__()
        try:
            lab.add_backends()
            if has_load := self._load_per_s > 0:
                BackgroundLoad.start_servers(lab)
            self._catalog = FaultCatalog(lab, self._random, self._outages, self._flows, has_load=has_load)
            lab.start_gateways(partial(describe_site, has_load=has_load), timeouts_s=ENTRY_TIMEOUT_S)
            self._load = BackgroundLoad(lab, self._load_per_s) if has_load else None
            for end in lab.client_ends:
                add_addresses(end, [source for source in SOURCES if lab.find_client_end(source) is end])
            self._routes = RouteSnapshot(lab, self._outages)
            for _ in range(_FIRST_FLOWS):
                self._open_flow()
            self.wait(_CONNECT_S_MAX)
        except BaseException:
            lab.close()
            raise
        return self

    def __exit__(self, *_: Any) -> None:
        self._lab.close()

    def perform_action(self) -> str:
        self.wait(self._random.choice(QUIET_TIMES_S))
        affected = frozenset().union(*(item.fault.components for item in self._active))
        while not (fault := self._catalog.choose()).components.isdisjoint(affected):
            pass
        description = fault.description
        self._tick()
        if fault.heal:
            duration_s = self._random.choice(DURATIONS_S)
            description += f" for {duration_s} s"
            self._active.append(
                _ActiveFault(self._planned_s + duration_s, fault, self._outages.begin(fault.components))
            )
        self._record(description)
        fault.inject()
        return description

    def wait(self, seconds: float) -> None:
        """Drives the clients, and heals the faults whose time has come."""
        end_s, offset_s = self._planned_s + seconds, self._planned_s - time.monotonic()
        while self._planned_s < end_s:
            self._tick()
            self._planned_s = min(end_s, time.monotonic() + offset_s)
            for item in [item for item in self._active if item.ends_s <= self._planned_s]:
                self._active.remove(item)
                item.fault.heal()
                item.outage.ended_s = time.monotonic()
                self._record(f"healed: {item.fault.description}")

    def _record(self, event: str) -> None:
        self._events.append((time.monotonic(), event))

    def _fail(self, invariant: str, problem: str, client: Client | None = None) -> NoReturn:
        self._suspect = client
        self._record(f"FAILURE: {problem}")
        raise UserVisibleFailure(f"{invariant}: {problem}")

    # --- Clients

    def _open_flow(self) -> None:
        self._next_flow_s = time.monotonic() + _NEW_FLOW_INTERVAL_S
        for kind, source in itertools.islice(self._clients, 1):
            self._connecting.append(Client(self._lab.find_client_end(source), kind, source))
            self._lab.callback(self._connecting[-1].close)

    def _tick(self, *, wakes_idle: bool = False) -> None:
        """Clients send right after the routes are read, so that their packets take the recorded paths."""
        for gateway in self._lab.gateways:
            name, status = gateway.host.name, gateway.agent.poll()
            if status is not None and not self._outages.has_any((Part.AGENT, name)):
                self._fail("crash", f"the agent of {name} has exited with status {status}")
        self._catalog.throttle_agents()
        self._forget_retired_gateways()
        self._update_guarantees()
        if time.monotonic() >= self._next_flow_s and not self._is_recovering:
            self._open_flow()
        clients = [*self._connecting, *(flow.client for flow in self._flows if not flow.client.error)]
        for client in clients:
            if client.kind is not ClientKind.IDLE or client.identity is None or wakes_idle:
                client.send()
        time.sleep(_TICK_S)
        for client in clients:
            client.receive()
        for client in self._connecting.copy():
            self._check_new_flow(client)
        if any(flow.find_violation() for flow in self._flows):
            self._update_guarantees()  # a route may have changed while the packets were on their way
        for flow in self._flows:
            if problem := flow.find_violation():
                self._fail("survival" if flow.has_moved else "no harm", f"{flow.client}: {problem}", flow.client)

    def _update_guarantees(self) -> None:
        self._routes.refresh()
        gateways = {gateway.host.name: gateway for gateway in self._lab.gateways}
        is_ready = cache(lambda name: name in gateways and gateways[name].status["healthy"])
        for flow in self._flows:
            if not flow.exemption:
                path = self._routes.trace(flow.client.source, flow.backend, flow.return_address)
                flow.update(path, gateways, is_ready)

    def _check_new_flow(self, client: Client) -> None:
        is_required = client.created_s > self._outages.changed_s + SERVICE_S and self._must_serve(client.source)
        if client.identity is not None:
            path = self._routes.trace(client.source, client.identity.backend, client.identity.return_address)
            self._flows.append(FlowGuarantee(client, path, self._outages))
        elif client.error or time.monotonic() > client.created_s + _CONNECT_S_MAX:
            if is_required:
                entry = self._routes.find_entry(client.source)
                self._fail("service", f"{client}: cannot connect through {entry}: {client.error or 'timeout'}", client)
            client.close()
        else:
            return
        self._connecting.remove(client)
        self._counts["new flows that had to work"] += is_required

    def _must_serve(self, source: str) -> bool:
        """A gateway attracts clients even if it reaches no backend, or follows its last rules without its agent. The
        manual states both, so a client that reaches a gateway depends on that one."""
        entry = self._routes.find_entry(source)
        return any(map(self._can_serve, [entry] if entry else [item.host.name for item in self._lab.gateways]))

    def _can_serve(self, gateway: str) -> bool:
        site, has_any = find_site(gateway), self._outages.has_any
        if has_any((Part.HOST, gateway), (Part.AGENT, gateway), (Part.BGP, gateway), (Part.ROUTER, f"dc{site}")):
            return False
        if has_any((Part.UPLINK, f"dc{site}")) and has_any(WAN, (Part.ROUTER, f"dc{3 - site}")):
            return False
        knows_other_site = not has_any((Part.CLUSTER, "dc1"), (Part.CLUSTER, "dc2"))
        backends = (address for address in self._lab.backends if find_site(address) == site or knows_other_site)
        return any(not has_any(*list_components_between(site, item), (Part.CAPACITY, item)) for item in backends)

    def _forget_retired_gateways(self) -> None:
        """Runs `backend forget`, and repeats it while the cluster is unreachable."""
        for name in sorted(self._catalog.retired):
            command = self._forget_commands.get(name)
            if command is not None and command.poll() == 0:
                self._catalog.retired.remove(name)
                self._record(f"{name} is forgotten")
            elif (command is None or command.returncode) and not self._outages.has_any(
                (Part.CLUSTER, f"dc{find_site(name)}"), within_s=RECONNECT_S
            ):
                self._forget_commands[name] = self._lab.nodes[find_site(name)].start_command("backend", "forget", name)

    # --- Recovery

    def heal_and_check(self) -> str:
        while self._active:
            self.wait(_TICK_S)
        lab = self._lab
        self._await("the gateways are healthy", lambda: all(gateway.is_healthy for gateway in lab.gateways))
        self._await("the links are live", lambda: all(node.has_live_links for node in lab.nodes.values()))
        self._await("the retired gateways are forgotten", lambda: not self._catalog.retired)
        self._await("new flows must work", lambda: time.monotonic() > self._outages.changed_s + SERVICE_S + 4)
        self._is_recovering = True
        self._await("the new flows are open", lambda: not self._connecting)
        self._probe_all_flows()
        self._await_all("every gateway has every flow", self._list_missing_entries)
        for site in (2, 1):
            self._record(f"the route moves to dc{site}")
            lab.route_to(site)
            self._probe_all_flows()
        self._counts.update(flow.exemption or "flows that had to survive" for flow in self._flows)
        if self._load is not None:
            self._counts["short connections"] = self._load.stop()
        self._check_drain()
        return ", ".join(f"{name}: {count}" for name, count in self._counts.most_common())

    def _await(self, description: str, condition: Callable[[], object]) -> None:
        if not self._wait_until(condition):
            self._fail("recovery", f"not true after {_RECOVERY_S:g} s: {description}")

    def _await_all(self, description: str, list_exceptions: Callable[[], list[tuple[Client, str]]]) -> None:
        if not self._wait_until(lambda: not list_exceptions()) and (exceptions := list_exceptions()):
            client, gateway = exceptions[0]
            example = f"{len(exceptions)} exceptions, such as {client} on {gateway}"
            self._fail("recovery", f"not true after {_RECOVERY_S:g} s: {description} ({example})", client)

    def _wait_until(self, condition: Callable[[], object]) -> bool:
        deadline_s = time.monotonic() + _RECOVERY_S
        while not condition():
            if time.monotonic() > deadline_s:
                return False
            self.wait(2 * _TICK_S)
        return True

    def _probe_all_flows(self) -> None:
        started_s = time.monotonic()
        self._tick(wakes_idle=True)
        self._await(
            "all flows respond",
            lambda: all(flow.exemption or flow.client.responded_s > started_s for flow in self._flows),
        )
        self._probed_s = started_s

    def _list_working_clients(self) -> list[Client]:
        """Includes those that had no guarantee."""
        clients = (flow.client for flow in self._flows)
        return [client for client in clients if client.responded_s > self._probed_s and not client.error]

    def _list_missing_entries(self) -> list[tuple[Client, str]]:
        clients = self._list_working_clients()
        tables = {gateway.host.name: _list_sources(gateway) for gateway in self._lab.gateways}
        return [(client, name) for client in clients for name, table in tables.items() if client.source not in table]

    def _check_drain(self) -> None:
        """Closes all flows. The entry of one that broke can outlast it, as for any client that vanishes, so an
        operator cuts those."""
        lab, clients = self._lab, self._list_working_clients()
        self._record("the clients close their flows")
        for flow in self._flows:
            flow.exempt("its client closed it")
            flow.client.close()
        broken = sorted({*SOURCES, *LOAD_SOURCES} - {client.source for client in clients})
        lab.nodes[1].start_command("flow", "cut", "--yes", f"--address={','.join(broken)}")
        drains = [
            lab.nodes[site].start_command("backend", "drain", f"10.{site}.0.21", "--wait=5m") for site in lab.nodes
        ]

        def list_stale_entries() -> list[tuple[Client, str]]:
            tables = {gateway.host.name: _list_sources(gateway) for gateway in lab.gateways}
            return [(client, name) for client in clients for name, table in tables.items() if client.source in table]

        self._await_all("no gateway has a closed flow", list_stale_entries)
        self._await("the drains end", lambda: all(drain.poll() == 0 for drain in drains))

    # --- Reports

    def collect_logs(self) -> str:
        """Returns the events and the affected flow's history in the time of the logs, followed by each host's state."""
        flows = [flow for flow in self._flows if flow.client is self._suspect]
        events = self._events + [(at_s, f"    {flow.client}: {text}") for flow in flows for at_s, text in flow.history]
        offset_s = time.time() - time.monotonic()
        lines = [f"{time.strftime('%X', time.localtime(at_s + offset_s))}  {text}" for at_s, text in sorted(events)]
        for router in self._lab.routers.values():
            lines += [f"--- routes of {router.name}", router.run("ip", "-4", "route", "show", "protocol", "bird")]
        for gateway in self._lab.gateways:
            is_responsive = not self._outages.has_any((Part.AGENT, gateway.host.name))
            lines.append(f"--- {gateway.host.name}: {gateway.status if is_responsive else 'its agent is impaired'}")
            lines += [line for line in gateway.list_entries() if self._suspect and f"={self._suspect.source} " in line]
        for log in sorted(self._lab.directory.rglob("*.log")):
            if not log.stem.endswith("-bird") and not log.stem.isdigit():  # those with numbers are LevelDB's
                tail = log.read_text(errors="replace").splitlines()[-_LOG_LINES:]
                lines += [f"--- {log.relative_to(self._lab.directory)}", *tail]
        return "\n".join(lines)


def _list_sources(gateway: Gateway) -> set[str]:
    """Returns the clients that have an established flow. Each has its own address."""
    return {flow[0].removeprefix("src=") for flow in gateway.list_flows()}
