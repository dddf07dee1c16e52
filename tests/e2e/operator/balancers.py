"""Operator scenario for unmodified HAProxys under client traffic. Each HAProxy has an agent, and all processes run on
the loopback interface."""

from __future__ import annotations

import http.client
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Final, Self

from rocinante.agents.control_client import ask
from rocinante.agents.errors import AgentError
from rocinante.client import Client
from rocinante.state.versions import NEWEST
from tests.integration.agents.haproxy.processes import ADDRESS, STICKY, LoadBalancer, servers
from tests.support.cluster import Cluster
from tests.support.ports import free_port

from .scenario import Broken

_TABLE: Final = "app"
_BALANCERS: Final = 3
_SERVERS: Final = 4
_CLIENTS: Final = [f"127.0.1.{number}" for number in range(1, 121)]
_PAUSES_S: Final = (0.02, 0.1, 0.3)
"""Possible intervals between two client requests."""
_WAIT_S: Final = 90.0
"""Timeout that is only reached on failure."""
_POLL_S: Final = 0.1


def _wait(noise: Callable[[], str]) -> None:
    """Polls until `pending_reason` returns "". Raises `UserVisibleFailure` with the last reason on timeout."""
    deadline = time.monotonic() + _WAIT_S
    while why := noise():
        if time.monotonic() > deadline:
            raise Broken(f"after {_WAIT_S:.0f} s: {why}")
        time.sleep(_POLL_S)


class _Agent:
    """An HAProxy agent running as a separate process, as in production."""

    def __init__(self, directory: Path, name: str, cluster: Cluster) -> None:
        self.name, self.port = name, free_port()
        self.control, self.log = directory / f"{name}.control", directory / f"{name}.log"
        # The kernel kills the agent when this process exits, even after SIGKILL.
        self._command = ["setpriv", "--pdeathsig", "KILL", "--", sys.executable, "-m", "rocinante.cli.main"]
        self._command += ["-c", ",".join(cluster.endpoints()), "agent", "haproxy", "--quiet"]
        self._command += ["--listen", f"{ADDRESS}:{self.port}", "--control", str(self.control)]
        self._process: subprocess.Popen[bytes] | None = None
        self.is_paused = False

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def pause(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        self.is_paused = True

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._process, self.is_paused = None, False

    def stop(self) -> None:
        """Stops the agent with SIGTERM, as systemd does. Raises `UserVisibleFailure` if it fails or leaves its control
        socket behind."""
        assert self._process is not None
        self._process.terminate()
        status = self._process.wait(_WAIT_S)
        self._process = None
        if status or self.control.exists():
            raise Broken(f"{self.name} exited with status {status}; control socket left behind: {self.control.exists()}")

    def heal(self) -> None:
        if self._process is None:
            self.start()
        elif self.is_paused:
            self._process.send_signal(signal.SIGCONT)
            self.is_paused = False

    def noise(self) -> str:
        """Returns the reason why the agent is not up to date, or "" if it is."""
        if self._process is None or self._process.poll() is not None:
            return f"{self.name} is not running"
        try:
            _, figures = ask(self.control, "GET", "/status", 5.0)
        except AgentError as error:
            return str(error)
        if not figures["ready"] or figures["waiting"] or figures["load_balancers"] != 1:
            return f"{self.name} is not up to date: {figures}"
        return ""

    def wait_ready(self) -> None:
        _wait(self._unready)

    def _unready(self) -> str:
        with suppress(AgentError):
            if ask(self.control, "GET", "/ready", 5.0)[0] == 200:
                return ""
        return f"{self.name} is not ready"


class _Balancer(LoadBalancer):
    """An HAProxy that supports reloads and draining a server."""

    def __init__(self, directory: Path, name: str, agent: _Agent, ports: Mapping[str, int]) -> None:
        super().__init__(directory, name, agent.port, STICKY, ports)
        self.agent, self.log = agent, self._log
        self._whole = self._config.read_text()
        self._old: list[subprocess.Popen[bytes]] = []

    def configure(self, drained: str) -> None:
        """Rewrites the configuration so that the server `drained` gets no new clients after the next start."""
        line = f"  server {drained} "
        lines = (f"{each} weight 0" if each.startswith(line) else each for each in self._whole.splitlines())
        self._config.write_text("\n".join(lines) + "\n")

    def reload(self) -> None:
        """Starts a new HAProxy process that takes over from the old one, which then exits by itself."""
        assert self._process is not None
        self._old.append(self._process)
        with self._log.open("ab") as log:
            command = ["haproxy", "-db", "-f", str(self._config), "-sf", str(self._process.pid)]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        pid = f"\nPid: {self._process.pid}\n"
        _wait(lambda: "" if self._says(pid) else f"{self.name} has not finished reloading")

    def _says(self, text: str) -> bool:
        with suppress(OSError):
            return text in self.ask("show info")
        return False

    def terminate(self) -> None:
        assert self._process is not None
        self._process.terminate()
        self._process.wait(_WAIT_S)

    def stop(self) -> None:
        super().stop()
        for each in self._old:
            each.kill()
            each.wait()
        self._old.clear()

    def homes(self) -> dict[str, str]:
        """Returns the server that each client sticks to, skipping entries without a server.

        When a cleared client returns, its entry has no server until one responds. A reload at that moment preserves the
        incomplete entry."""
        return {key: server for key, columns in self.table(_TABLE).items() if (server := columns["server_key"])}

    def noise(self) -> str:
        if "last_status=ESTA" not in self.ask("show peers"):
            return f"{self.name} is not connected to its agent"
        if any(each.poll() is None for each in self._old):
            return f"an old process of {self.name} is still running"
        return ""


class _Clients:
    """Sends periodic requests from random clients to random load balancers, and counts the outcomes, including no
    response."""

    def __init__(self, random: Random, balancers: list[_Balancer]) -> None:
        self._random, self._balancers = random, balancers
        self._pause_s = random.choice(_PAUSES_S)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._come, name="clients", daemon=True)
        self.found: Counter[str] = Counter()

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._ended.set()
        if self._thread.is_alive():
            self._thread.join()

    def _come(self) -> None:
        while not self._ended.wait(self._pause_s):
            balancer = self._random.choice(self._balancers)
            try:
                status, _ = balancer.get(self._random.choice(_CLIENTS))
                self.found[f"{status}"] += 1
            except (OSError, http.client.HTTPException):
                self.found["no answer"] += 1


class Balancers:
    """Load balancer deployment for operator scenarios: HAProxys with agents, a cluster, backend servers and clients."""

    def __init__(self, random: Random, directory: Path) -> None:
        self._random, self._directory = random, directory
        self._stack = ExitStack()
        self._cluster = Cluster(directory / "nodes")
        self._servers, self._ports = servers(directory, _SERVERS)
        self._agents = [_Agent(directory, f"agent{number + 1}", self._cluster) for number in range(_BALANCERS)]
        self._balancers = [
            _Balancer(directory, f"lb{number + 1}", agent, self._ports) for number, agent in enumerate(self._agents)
        ]
        self._clients = _Clients(Random(random.random()), self._balancers)
        self._homes: dict[str, str] = {}
        """Expected server by client. Clients whose entry was cleared are absent."""
        self._drained = ""
        self._acts = (
            self._restart_balancer, self._restart_balancer, self._reload_balancer, self._restart_agent,
            self._pause_agent, self._kill_agent, self._kill_node, self._cut_power, self._clear_client, self._drain,
        )  # fmt: skip

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(self._cluster)
            self._cluster.start()
            self._cluster.wait_rules(NEWEST.number)
            for agent in self._agents:
                stack.callback(agent.kill)
                agent.start()
            for agent in self._agents:
                agent.wait_ready()
            for each in (self._servers, *self._balancers):
                stack.callback(each.stop)
                each.start()
            self._client = stack.enter_context(Client(self._cluster.endpoints()))
            self._homes = {client: self._random.choice(self._balancers).get(client)[1] for client in _CLIENTS}
            self._calm()
            stack.callback(self._clients.stop)
            self._clients.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def act(self) -> str:
        return self._random.choice(self._acts)()

    def settle(self) -> None:
        self._clients.stop()
        if refused := self._clients.found.keys() - {"200", "no answer"}:
            raise Broken(f"clients received unexpected statuses: {refused}")
        self._heal()
        self._calm()
        if self._drained:
            self._clear_drained()
            self._calm()
        self._check()
        self._end()

    def logs(self) -> str:
        files = [log for each in self._balancers for log in (each.agent.log, each.log)]
        texts = [f"{file.name}\n{file.read_text(errors='replace')}" for file in files if file.exists()]
        return "\n".join([*texts, f"responses: {dict(self._clients.found)}"])

    # --- Operator actions and faults

    def _restart_balancer(self) -> str:
        balancer = self._random.choice(self._balancers)
        if is_killed := self._random.random() < 0.5:
            balancer.stop()
        else:
            balancer.terminate()
        balancer.start()
        return f"{balancer.name} is {'killed' if is_killed else 'stopped'} and restarted"

    def _reload_balancer(self) -> str:
        balancer = self._random.choice(self._balancers)
        balancer.reload()
        return f"{balancer.name} is reloaded"

    def _restart_agent(self) -> str:
        agent = self._random.choice(self._agents)
        agent.heal()
        agent.wait_ready()
        agent.stop()
        agent.start()
        return f"{agent.name} is restarted"

    def _pause_agent(self) -> str:
        agent = self._random.choice(self._agents)
        agent.heal()
        agent.pause()
        return f"{agent.name} is paused"

    def _kill_agent(self) -> str:
        agent = self._random.choice(self._agents)
        agent.kill()
        return f"{agent.name} is killed"

    def _kill_node(self) -> str:
        """Kills a random node after restarting any that is down, so that a majority is always running."""
        self._heal_nodes()
        number = self._random.choice(list(self._cluster.nodes))
        self._cluster.kill(number)
        return f"node{number} is killed"

    def _cut_power(self) -> str:
        """Kills and restarts all HAProxys and agents. As at boot, each HAProxy waits for its agent."""
        for balancer in self._balancers:
            balancer.stop()
        for agent in self._agents:
            agent.kill()
        for agent in self._agents:
            agent.start()
        for balancer in self._balancers:
            balancer.agent.wait_ready()
            balancer.start()
        return "all load balancers and their agents lost power and restarted"

    def _clear_client(self) -> str:
        client = self._random.choice(_CLIENTS)
        self._homes.pop(client, None)
        self._client.sticks.clear(_TABLE, client)
        return f"stick clear {_TABLE} {client}"

    def _drain(self) -> str:
        """Drains a random server and re-enables the previously drained one."""
        before, self._drained = self._drained, self._random.choice(list(self._ports))
        for balancer in self._balancers:
            balancer.configure(self._drained)
            if before:
                balancer.ask(f"set server {_TABLE}/{before} state ready")
                balancer.ask(f"set server {_TABLE}/{before} weight 1")  # Its weight is 0 if HAProxy has restarted.
            balancer.ask(f"set server {_TABLE}/{self._drained} state drain")
        self._homes = {client: server for client, server in self._homes.items() if server != self._drained}
        return f"stick clear {_TABLE} --server {self._drained}: {self._clear_drained()} entries"

    # --- Helpers

    def _clear_drained(self) -> int:
        """Clears the entries of the drained server until none remains, and returns their number."""
        cleared = 0
        while found := self._client.sticks.clear(_TABLE, server=self._drained).cleared:
            cleared += found
        return cleared

    def _heal_nodes(self) -> None:
        for number, node in self._cluster.nodes.items():
            if not node.running:
                self._cluster.start(number)
        self._cluster.wait_leader()

    def _heal(self) -> None:
        self._heal_nodes()
        for agent in self._agents:
            agent.heal()

    def _calm(self) -> None:
        """Waits until no updates are pending and every HAProxy's table matches the cluster."""
        _wait(self._noise)

    def _noise(self) -> str:
        for balancer in self._balancers:
            if why := balancer.agent.noise() or balancer.noise():
                return why
        there = {entry.key_text: str(entry.values().get("server_key")) for entry in self._client.sticks.list(_TABLE)}
        for balancer in self._balancers:
            if others := there.items() ^ balancer.homes().items():
                return f"{balancer.name} and the cluster differ: {sorted(others)[:6]}"
        return ""

    def _check(self) -> None:
        """Checks that every client reaches its expected server, first through one load balancer and then through
        all."""
        for client in _CLIENTS:
            self._ask(client, self._random.choice(self._balancers))
        self._calm()
        for client in _CLIENTS:
            for balancer in self._balancers:
                self._ask(client, balancer)

    def _ask(self, client: str, balancer: _Balancer) -> None:
        status, server = balancer.get(client)
        if status != 200:
            raise Broken(f"{balancer.name} responded to {client} with status {status}")
        home = self._homes.setdefault(client, server)
        if server != home:
            raise Broken(f"{client} is assigned to {home}, but {balancer.name} sent it to {server}")
        if server == self._drained:
            raise Broken(f"{balancer.name} sent {client} to the drained server {server}")

    def _end(self) -> None:
        """Checks that clearing the table leaves no entries and that stopped agents leave nothing behind."""
        self._calm()
        self._client.sticks.clear(_TABLE)
        self._calm()
        if left := self._balancers[0].homes():
            raise Broken(f"{_TABLE} still has {len(left)} entries after being cleared")
        for agent in self._agents:
            agent.stop()
