"""Operator scenario for conntrack gateways in network namespaces, with real kernels and live client connections."""

import json
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final, Self

from rocinante.tools.netns.gateway import SERVER, LabGateway
from rocinante.tools.netns.network import NamespaceHost, NetnsError
from rocinante.tools.netns.topology import GatewayLab
from tests.e2e.layer4.surroundings import REALISTIC, Nat, locate
from tests.e2e.operator import traffic

from .scenario import UserVisibleFailure

_CLIENT: Final = "10.1.0.2"
_SCRIPT: Final = traffic.__file__
_CONNECTION_KINDS: Final = ("chat", "chat", "load", "call")
_SETTLE_S: Final = 14.0
"""Time to wait for convergence. An agent scans the full table every ten seconds."""
_RESPONSE_TIMEOUT_S: Final = 20.0
_REPLICATION_S: Final = 1.5
"""Time for a new connection to reach the other gateways on a busy host."""


def _start_traffic(lab: GatewayLab, random: Random) -> subprocess.Popen[bytes]:
    """Starts the server and the client program, each behind NAT or a firewall, and returns the client process."""

    def surround(host: NamespaceHost, address: str, *published_ports: int) -> tuple[NamespaceHost, str]:
        REALISTIC.add_delay(lab, lab.network, host)
        if random.random() < 0.5:
            return locate(REALISTIC.add_firewall(host), address)
        nat = Nat(lab.network, host, published_ports)
        nat.translate([address])
        return locate(nat, address)

    log = lab.directory / "users.log"
    server, address = surround(lab.server, SERVER, *traffic.PORTS.values())
    server.start_python("-I", "-S", _SCRIPT, "serve", address, log=log)
    client, _ = surround(lab.client, _CLIENT)
    return client.start_python("-I", "-S", _SCRIPT, "use", SERVER, log=log, pipe=True)


class GatewayDeployment:
    """Gateway deployment for operator scenarios: two gateways with agents, a cluster, a server and client
    connections."""

    def __init__(self, random: Random, directory: Path) -> None:
        self._random = random
        self._lab = GatewayLab(directory)
        self._options = random.choice(((), ("--install", "always")))
        self._active: LabGateway
        self._opened_count = 0
        self._cut: set[str] = set()
        self._unpublished: set[str] = set()
        """Connections opened while their gateway's agent was down, which no agent has published yet."""
        self._lost: set[str] = set()
        """Connections that may break: unpublished ones whose traffic has moved to another gateway (see "What does not
        survive a takeover" in docs/conntrack.md), and those whose entry an operator has deleted."""
        self._resume_callbacks: dict[str, Callable[[], object]] = {}
        """Callbacks that resume or restart stopped agents, by gateway name."""
        self._killed_agents: set[str] = set()
        """Gateways whose agent was killed and not yet restarted."""
        self._actions = (
            self._fail_over,
            self._fail_over,
            self._fail_over_and_back,
            self._restart_agent,
            self._kill_agent,
            self._pause_agent,
            self._flush_standby,
            self._cut_connection,
            self._delete_entry,
            self._open_connection,
        )

    def __enter__(self) -> Self:
        self._lab.__enter__()
        try:
            self._lab.add_datacenters("dc1")
            gateways = self._lab.add_gateways("dc1", "dc1", keepalived=False, options=self._options)
            self._move_addresses(gateways[0])
            self._client_process = _start_traffic(self._lab, self._random)
            self._lab.wait_until("the server listens", lambda: bool(self._send_client_command("open first chat")))
            for _ in range(6):
                self._open_connection()
        except BaseException:
            self._lab.close()
            raise
        return self

    def __exit__(self, *_: Any) -> None:
        self._lab.close()

    def perform_action(self) -> str:
        return self._random.choice(self._actions)()

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def heal_and_check(self) -> None:
        for resume in self._resume_callbacks.values():
            resume()
        self._resume_callbacks.clear()
        self._lab.wait_until("the agents are ready", lambda: all(item.is_agent_ready for item in self._lab.gateways))
        time.sleep(_SETTLE_S)
        self._check_connections()

    def collect_logs(self) -> str:
        tables = [
            f"{gateway.name}\n{gateway.read_agent_log()}{gateway.host.run('conntrack', '-L')}"
            for gateway in self._lab.gateways
        ]
        return "\n".join(tables)

    # --- Operator actions and faults

    def _fail_over(self) -> str:
        return self._move_addresses(next(gateway for gateway in self._lab.gateways if gateway is not self._active))

    def _fail_over_and_back(self) -> str:
        previous = self._active
        self._fail_over()
        time.sleep(self._random.choice((0.3, 2.0, 5.0)))
        return f"{self._move_addresses(previous)} again"

    def _restart_agent(self) -> str:
        gateway = self._pick_gateway()
        self._stop_agent(gateway, signal.SIGTERM)
        self._start_agent(gateway)
        return f"the agent of {gateway.name} is restarted"

    def _kill_agent(self) -> str:
        gateway = self._pick_gateway()
        self._stop_agent(gateway, signal.SIGKILL)
        self._killed_agents.add(gateway.name)
        self._resume_callbacks[gateway.name] = lambda: self._start_agent(gateway)
        return f"the agent of {gateway.name} is killed"

    def _pause_agent(self) -> str:
        gateway = self._pick_gateway()
        gateway.host.run("kill", "-STOP", str(gateway.agent_pid))
        self._resume_callbacks[gateway.name] = lambda: gateway.host.run("kill", "-CONT", str(gateway.agent_pid))
        return f"the agent of {gateway.name} is paused"

    def _flush_standby(self) -> str:
        standby = next(gateway for gateway in self._lab.gateways if gateway is not self._active)
        standby.host.run("conntrack", "-F")
        return f"conntrack -F on the standby {standby.name}"

    def _cut_connection(self) -> str:
        """Cuts the first connection. Opens a connection instead if an agent is stopped."""
        if self._resume_callbacks or self._cut:
            return self._open_connection()
        source = f"{_CLIENT}:{self._send_client_command('port first')}"
        if (
            self._lab.nodes["dc1"]
            .start_command("flow", "cut", "--yes", f"--address={source}")
            .wait(_RESPONSE_TIMEOUT_S)
        ):
            raise UserVisibleFailure("`flow cut` of the first connection has failed")
        self._cut.add("first")
        time.sleep(_REPLICATION_S)
        return "the first connection is cut"

    def _delete_entry(self) -> str:
        """Deletes a connection on the active gateway, which must affect no other one. It works again if the other
        gateway takes over while its copy lasts."""
        name = str(self._random.randint(1, self._opened_count))
        self._lost.add(name)
        port = self._send_client_command(f"port {name}")
        for protocol in ("tcp", "udp"):
            with suppress(NetnsError):  # There is no such entry.
                self._active.host.run("conntrack", "-D", "-p", protocol, "--orig-port-src", str(port))
        return f"conntrack -D of connection {name} on {self._active.name}"

    def _open_connection(self) -> str:
        self._opened_count += 1
        name, kind = f"{self._opened_count}", self._random.choice(_CONNECTION_KINDS)
        if self._active.name in self._killed_agents:
            self._unpublished.add(name)
        if not self._send_client_command(f"open {name} {kind}"):
            raise UserVisibleFailure(f"cannot open a new connection through {self._active.name}")
        time.sleep(_REPLICATION_S)
        return f"connection {name} is opened ({kind})"

    # --- Helpers

    def _pick_gateway(self) -> LabGateway:
        """Resumes all stopped agents and returns a random gateway."""
        for resume in self._resume_callbacks.values():
            resume()
        self._resume_callbacks.clear()
        return self._random.choice(self._lab.gateways)

    def _move_addresses(self, target: LabGateway) -> str:
        self._lost |= self._unpublished
        self._unpublished.clear()
        self._lab.move_addresses(target)
        self._active = target
        return f"{target.name} has the virtual addresses"

    def _stop_agent(self, gateway: LabGateway, signal_number: signal.Signals) -> None:
        gateway.host.run("kill", f"-{int(signal_number)}", str(gateway.agent_pid))
        self._lab.wait_until("the agent has exited", lambda: not Path(f"/proc/{gateway.agent_pid}/exe").exists())

    def _start_agent(self, gateway: LabGateway) -> None:
        gateway.start_agent(self._lab.nodes["dc1"].endpoint, *self._options)
        self._lab.wait_until("the agent is ready", lambda: gateway.is_agent_ready)
        self._killed_agents.discard(gateway.name)
        if gateway is self._active:
            self._unpublished.clear()

    def _send_client_command(self, command: str) -> Any:
        assert self._client_process.stdin is not None
        assert self._client_process.stdout is not None
        self._client_process.stdin.write(command.encode() + b"\n")
        self._client_process.stdin.flush()
        return json.loads(self._client_process.stdout.readline())

    def _check_connections(self) -> None:
        for name, outcome in self._send_client_command(f"ask {_RESPONSE_TIMEOUT_S}").items():
            if name in self._cut:
                if outcome == "answered":
                    raise UserVisibleFailure("the first connection still works after it was cut")
            elif outcome != "answered" and name not in self._lost:
                raise UserVisibleFailure(f"connection {name} through {self._active.name}: {outcome}")
