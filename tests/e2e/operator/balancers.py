"""Operator scenario for unmodified HAProxys under client traffic. Each HAProxy has an agent, and all processes run on
the loopback interface."""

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

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.client import Client
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.agents.haproxy.processes import ADDRESS, STICKY_CONFIG, LoadBalancer, create_backend_servers
from tests.support.cluster import Cluster
from tests.support.ports import free_port

from .scenario import UserVisibleFailure

_TABLE: Final = "app"
_BALANCER_COUNT: Final = 3
_SERVER_COUNT: Final = 4
_CLIENTS: Final = [f"127.0.1.{number}" for number in range(1, 121)]
_PAUSES_S: Final = (0.02, 0.1, 0.3)
"""Possible intervals between two client requests."""
_WAIT_TIMEOUT_S: Final = 90.0
"""Timeout that is only reached on failure."""
_POLL_S: Final = 0.1


def _wait_until_clear(pending_reason: Callable[[], str]) -> None:
    """Polls until `pending_reason` returns "". Raises `UserVisibleFailure` with the last reason on timeout."""
    deadline = time.monotonic() + _WAIT_TIMEOUT_S
    while reason := pending_reason():
        if time.monotonic() > deadline:
            raise UserVisibleFailure(f"after {_WAIT_TIMEOUT_S:.0f} s: {reason}")
        time.sleep(_POLL_S)


class _AgentProcess:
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
        status = self._process.wait(_WAIT_TIMEOUT_S)
        self._process = None
        if status or self.control.exists():
            raise UserVisibleFailure(
                f"{self.name} exited with status {status}; control socket left behind: {self.control.exists()}"
            )

    def heal(self) -> None:
        if self._process is None:
            self.start()
        elif self.is_paused:
            self._process.send_signal(signal.SIGCONT)
            self.is_paused = False

    def pending_reason(self) -> str:
        """Returns the reason why the agent is not up to date, or "" if it is."""
        if self._process is None or self._process.poll() is not None:
            return f"{self.name} is not running"
        try:
            _, status = send_control_request(self.control, "GET", "/status", 5.0)
        except AgentError as error:
            return str(error)
        if not status["ready"] or status["waiting"] or status["load_balancers"] != 1:
            return f"{self.name} is not up to date: {status}"
        return ""

    def wait_ready(self) -> None:
        _wait_until_clear(self._not_ready_reason)

    def _not_ready_reason(self) -> str:
        with suppress(AgentError):
            if send_control_request(self.control, "GET", "/ready", 5.0)[0] == 200:
                return ""
        return f"{self.name} is not ready"


class _ReloadableBalancer(LoadBalancer):
    """An HAProxy that supports reloads and draining a server."""

    def __init__(self, directory: Path, name: str, agent: _AgentProcess, ports: Mapping[str, int]) -> None:
        super().__init__(directory, name, agent.port, STICKY_CONFIG, ports)
        self.agent, self.log = agent, self._log
        self._base_config = self._config_path.read_text()
        self._old_processes: list[subprocess.Popen[bytes]] = []

    def configure(self, drained: str) -> None:
        """Rewrites the configuration so that the server `drained` gets no new clients after the next start."""
        line = f"  server {drained} "
        lines = (
            f"{config_line} weight 0" if config_line.startswith(line) else config_line
            for config_line in self._base_config.splitlines()
        )
        self._config_path.write_text("\n".join(lines) + "\n")

    def reload(self) -> None:
        """Starts a new HAProxy process that takes over from the old one, which then exits by itself."""
        assert self._process is not None
        self._old_processes.append(self._process)
        with self._log.open("ab") as log:
            command = ["haproxy", "-db", "-f", str(self._config_path), "-sf", str(self._process.pid)]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        pid = f"\nPid: {self._process.pid}\n"
        _wait_until_clear(lambda: "" if self._info_contains(pid) else f"{self.name} has not finished reloading")

    def _info_contains(self, text: str) -> bool:
        with suppress(OSError):
            return text in self.run_command("show info")
        return False

    def terminate(self) -> None:
        assert self._process is not None
        self._process.terminate()
        self._process.wait(_WAIT_TIMEOUT_S)

    def stop(self) -> None:
        super().stop()
        for process in self._old_processes:
            process.kill()
            process.wait()
        self._old_processes.clear()

    def sticky_servers(self) -> dict[str, str]:
        """Returns the server that each client sticks to, skipping entries without a server.

        When a cleared client returns, its entry has no server until one responds. A reload at that moment preserves the
        incomplete entry."""
        return {key: server for key, columns in self.table(_TABLE).items() if (server := columns["server_key"])}

    def pending_reason(self) -> str:
        if "last_status=ESTA" not in self.run_command("show peers"):
            return f"{self.name} is not connected to its agent"
        if any(process.poll() is None for process in self._old_processes):
            return f"an old process of {self.name} is still running"
        return ""


class _ClientTraffic:
    """Sends periodic requests from random clients to random load balancers, and counts the outcomes, including no
    response."""

    def __init__(self, random: Random, balancers: list[_ReloadableBalancer]) -> None:
        self._random, self._balancers = random, balancers
        self._pause_s = random.choice(_PAUSES_S)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._send_requests, name="clients", daemon=True)
        self.outcomes: Counter[str] = Counter()

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _send_requests(self) -> None:
        while not self._stopped.wait(self._pause_s):
            balancer = self._random.choice(self._balancers)
            try:
                status, _ = balancer.get(self._random.choice(_CLIENTS))
                self.outcomes[f"{status}"] += 1
            except OSError, http.client.HTTPException:
                self.outcomes["no answer"] += 1


class BalancerDeployment:
    """Load balancer deployment for operator scenarios: HAProxys with agents, a cluster, backend servers and clients."""

    def __init__(self, random: Random, directory: Path) -> None:
        self._random, self._directory = random, directory
        self._stack = ExitStack()
        self._cluster = Cluster(directory / "nodes")
        self._servers, self._ports = create_backend_servers(directory, _SERVER_COUNT)
        self._agents = [
            _AgentProcess(directory, f"agent{number + 1}", self._cluster) for number in range(_BALANCER_COUNT)
        ]
        self._balancers = [
            _ReloadableBalancer(directory, f"lb{number + 1}", agent, self._ports)
            for number, agent in enumerate(self._agents)
        ]
        self._clients = _ClientTraffic(Random(random.random()), self._balancers)
        self._expected_servers: dict[str, str] = {}
        """Expected server by client. Clients whose entry was cleared are absent."""
        self._drained = ""
        self._actions = (
            self._restart_balancer, self._restart_balancer, self._reload_balancer, self._restart_agent,
            self._pause_agent, self._kill_agent, self._kill_node, self._cut_power, self._clear_client, self._drain,
        )  # fmt: skip

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(self._cluster)
            self._cluster.start()
            self._cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
            for agent in self._agents:
                stack.callback(agent.kill)
                agent.start()
            for agent in self._agents:
                agent.wait_ready()
            for process in (self._servers, *self._balancers):
                stack.callback(process.stop)
                process.start()
            self._client = stack.enter_context(Client(self._cluster.endpoints()))
            self._expected_servers = {
                client: self._random.choice(self._balancers).get(client)[1] for client in _CLIENTS
            }
            self._wait_converged()
            stack.callback(self._clients.stop)
            self._clients.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def perform_action(self) -> str:
        return self._random.choice(self._actions)()

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def heal_and_check(self) -> None:
        self._clients.stop()
        if unexpected := self._clients.outcomes.keys() - {"200", "no answer"}:
            raise UserVisibleFailure(f"clients received unexpected statuses: {unexpected}")
        self._heal()
        self._wait_outages_ended()
        if self._drained:
            self._clear_drained()
            self._wait_converged()
        self._check_stickiness()
        self._check_cleanup()

    def collect_logs(self) -> str:
        files = [log for balancer in self._balancers for log in (balancer.agent.log, balancer.log)]
        texts = [f"{file.name}\n{file.read_text(errors='replace')}" for file in files if file.exists()]
        return "\n".join([*texts, f"responses: {dict(self._clients.outcomes)}"])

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
        self._expected_servers.pop(client, None)
        self._client.sticks.clear(_TABLE, client)
        return f"stick clear {_TABLE} {client}"

    def _drain(self) -> str:
        """Drains a random server and re-enables the previously drained one."""
        previous, self._drained = self._drained, self._random.choice(list(self._ports))
        for balancer in self._balancers:
            balancer.configure(self._drained)
            if previous:
                balancer.run_command(f"set server {_TABLE}/{previous} state ready")
                # Its weight is 0 if HAProxy has restarted.
                balancer.run_command(f"set server {_TABLE}/{previous} weight 1")
            balancer.run_command(f"set server {_TABLE}/{self._drained} state drain")
        self._expected_servers = {
            client: server for client, server in self._expected_servers.items() if server != self._drained
        }
        return f"stick clear {_TABLE} --server {self._drained}: {self._clear_drained()} entries"

    # --- Helpers

    def _clear_drained(self) -> int:
        """Clears the entries of the drained server until none remains, and returns their number."""
        cleared = 0
        while count := self._client.sticks.clear(_TABLE, server=self._drained).cleared:
            cleared += count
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

    def _wait_outages_ended(self) -> None:
        """Waits until every HAProxy has received the entries of new clients from the others.

        Equal tables are not enough. A restarted agent first sends the recent clears again, which delete the entries
        that HAProxy has created for those clients until then (docs/internals/agents.md, "Limits of convergence")."""
        self._wait_converged()
        for number, balancer in enumerate(self._balancers, 1):
            self._check_request(f"127.0.2.{number}", balancer)
        self._wait_converged()

    def _wait_converged(self) -> None:
        """Waits until no updates are pending and every HAProxy's table matches the cluster."""
        _wait_until_clear(self._pending_reason)

    def _pending_reason(self) -> str:
        for balancer in self._balancers:
            if reason := balancer.agent.pending_reason() or balancer.pending_reason():
                return reason
        stored = {entry.key_text: str(entry.values().get("server_key")) for entry in self._client.sticks.list(_TABLE)}
        for balancer in self._balancers:
            if differences := stored.items() ^ balancer.sticky_servers().items():
                return f"{balancer.name} and the cluster differ: {sorted(differences)[:6]}"
        return ""

    def _check_stickiness(self) -> None:
        """Checks that every client reaches its expected server, first through one load balancer and then through
        all."""
        for client in _CLIENTS:
            self._check_request(client, self._random.choice(self._balancers))
        self._wait_converged()
        for client in _CLIENTS:
            for balancer in self._balancers:
                self._check_request(client, balancer)

    def _check_request(self, client: str, balancer: _ReloadableBalancer) -> None:
        status, server = balancer.get(client)
        if status != 200:
            raise UserVisibleFailure(f"{balancer.name} responded to {client} with status {status}")
        expected = self._expected_servers.setdefault(client, server)
        if server != expected:
            raise UserVisibleFailure(f"{client} is assigned to {expected}, but {balancer.name} sent it to {server}")
        if server == self._drained:
            raise UserVisibleFailure(f"{balancer.name} sent {client} to the drained server {server}")

    def _check_cleanup(self) -> None:
        """Checks that clearing the table leaves no entries and that stopped agents leave nothing behind."""
        self._wait_converged()
        self._client.sticks.clear(_TABLE, everything=True)
        self._wait_converged()
        if remaining := self._balancers[0].sticky_servers():
            raise UserVisibleFailure(f"{_TABLE} still has {len(remaining)} entries after being cleared")
        for agent in self._agents:
            agent.stop()
