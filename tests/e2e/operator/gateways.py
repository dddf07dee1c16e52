"""Operator scenario for conntrack gateways in network namespaces, with real kernels and live client connections."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final, Self

from rocinante.tools.netns.gateway import SERVER, Gateway
from rocinante.tools.netns.topology import is_ready
from tests.e2e.demo.scenes import Stage
from tests.e2e.operator import traffic

from .scenario import Broken

_ADDRESSES: Final = {"lan0": ("10.1.0.1/24",), "wan0": ("10.2.0.1/24",)}
_SCRIPT: Final = traffic.__file__
_KINDS: Final = ("chat", "chat", "load", "call")
_SETTLES_S: Final = 14.0
"""Time to wait for convergence. An agent scans the full table every ten seconds."""
_ANSWERED_S: Final = 20.0
_KNOWN_S: Final = 1.5
"""Time for a new connection to reach the other gateways on a busy host."""


class _Stage(Stage):
    """A gateway lab without keepalived."""

    def hear(self) -> None:
        """Flushes the neighbor caches, so that hosts resolve the new owner of the virtual addresses."""
        for host in (self._user, self._server):
            host.ip("neigh flush dev eth0")

    def talk(self, directory: Path) -> subprocess.Popen[bytes]:
        """Starts the server and the client program, and returns the client process."""
        log = directory / "users.log"
        self._server.python("-I", "-S", _SCRIPT, "serve", SERVER, log=log)
        return self._user.python("-I", "-S", _SCRIPT, "use", SERVER, log=log, pipe=True)


class Gateways:
    """Gateway deployment for operator scenarios: two gateways with agents, a cluster, a server and client
    connections."""

    def __init__(self, random: Random, directory: Path) -> None:
        self._random, self._directory = random, directory
        self._stage = _Stage(directory)
        self._options = random.choice(((), ("--install", "always")))
        self._holder: Gateway
        self._opened = 0
        self._cut: set[str] = set()
        self._unseen: set[str] = set()
        """Connections opened while their gateway's agent was down, which no agent has published yet."""
        self._lost: set[str] = set()
        """Unpublished connections whose traffic has moved to another gateway. They are expected to break (see "What
        does not survive a takeover" in docs/conntrack.md)."""
        self._stopped: dict[str, Callable[[], object]] = {}
        """Callbacks that resume or restart stopped agents, by gateway name."""
        self._dead: set[str] = set()
        """Gateways whose agent was killed and not yet restarted."""
        self._acts = (
            self._move, self._move, self._move_back, self._restart_agent, self._kill_agent, self._pause_agent,
            self._flush_standby, self._cut_one, self._open,
        )  # fmt: skip

    def __enter__(self) -> Self:
        self._stage.__enter__()
        try:
            self._stage.add_datacenters("dc1")
            made = self._stage.add_gateways("dc1", "dc1", moves=False, options=self._options)
            self._give(made[0])
            self._users = self._stage.talk(self._directory)
            self._stage.wait("the server listens", lambda: bool(self._ask_users("open first chat")))
            for _ in range(6):
                self._open()
        except BaseException:
            self._stage.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *error: Any) -> None:
        self._stage.__exit__(*error)

    def act(self) -> str:
        return self._random.choice(self._acts)()

    def settle(self) -> None:
        for go_on in self._stopped.values():
            go_on()
        self._stopped.clear()
        self._stage.wait("the agents are ready", lambda: all(map(is_ready, self._stage.gateways)))
        time.sleep(_SETTLES_S)
        self._check()

    def logs(self) -> str:
        tables = [f"{each.name}\n{each.log()}{each.host.run('conntrack', '-L')}" for each in self._stage.gateways]
        return "\n".join(tables)

    # --- Operator actions and faults

    def _move(self) -> str:
        return self._give(next(each for each in self._stage.gateways if each is not self._holder))

    def _move_back(self) -> str:
        before = self._holder
        self._move()
        time.sleep(self._random.choice((0.3, 2.0, 5.0)))
        return f"{self._give(before)} again"

    def _restart_agent(self) -> str:
        gateway = self._any()
        self._end_agent(gateway, signal.SIGTERM)
        self._start_agent(gateway)
        return f"the agent of {gateway.name} is restarted"

    def _kill_agent(self) -> str:
        gateway = self._any()
        self._end_agent(gateway, signal.SIGKILL)
        self._dead.add(gateway.name)
        self._stopped[gateway.name] = lambda: self._start_agent(gateway)
        return f"the agent of {gateway.name} is killed"

    def _pause_agent(self) -> str:
        gateway = self._any()
        gateway.host.run("kill", "-STOP", str(gateway.agent_pid))
        self._stopped[gateway.name] = lambda: gateway.host.run("kill", "-CONT", str(gateway.agent_pid))
        return f"the agent of {gateway.name} is paused"

    def _flush_standby(self) -> str:
        standby = next(each for each in self._stage.gateways if each is not self._holder)
        standby.host.run("conntrack", "-F")
        return f"conntrack -F on the standby {standby.name}"

    def _cut_one(self) -> str:
        """Deletes the first connection on the active gateway. Opens a connection instead if that gateway's agent is
        stopped."""
        if self._holder.name in self._stopped:
            return self._open()
        port = self._ask_users("port first")
        self._cut.add("first")
        with suppress(Exception):
            self._holder.host.run("conntrack", "-D", "-p", "tcp", "--orig-port-src", str(port))
        return f"conntrack -D of the first connection on {self._holder.name}"

    def _open(self) -> str:
        self._opened += 1
        name, kind = f"{self._opened}", self._random.choice(_KINDS)
        if self._holder.name in self._dead:
            self._unseen.add(name)
        if not self._ask_users(f"open {name} {kind}"):
            raise Broken(f"cannot open a new connection through {self._holder.name}")
        time.sleep(_KNOWN_S)
        return f"connection {name} is opened ({kind})"

    # --- Helpers

    def _any(self) -> Gateway:
        """Resumes all stopped agents and returns a random gateway."""
        for go_on in self._stopped.values():
            go_on()
        self._stopped.clear()
        return self._random.choice(self._stage.gateways)

    def _give(self, to: Gateway) -> str:
        self._lost |= self._unseen
        self._unseen.clear()
        for gateway in self._stage.gateways:
            verb = "replace" if gateway is to else "del"
            for device, addresses in _ADDRESSES.items():
                for address in addresses:
                    with suppress(Exception):  # The gateway may not have the address.
                        gateway.host.ip(f"address {verb} {address} dev {device}")
        self._holder = to
        self._stage.hear()
        return f"{to.name} has the virtual addresses"

    def _end_agent(self, gateway: Gateway, how: signal.Signals) -> None:
        gateway.host.run("kill", f"-{int(how)}", str(gateway.agent_pid))
        self._stage.wait("the agent has exited", lambda: not Path(f"/proc/{gateway.agent_pid}/exe").exists())

    def _start_agent(self, gateway: Gateway) -> None:
        gateway.start_agent("10.9.0.1:35001", *self._options)
        self._stage.wait("the agent is ready", lambda: is_ready(gateway))
        self._dead.discard(gateway.name)
        if gateway is self._holder:
            self._unseen.clear()

    def _ask_users(self, command: str) -> Any:
        assert self._users.stdin is not None
        assert self._users.stdout is not None
        self._users.stdin.write(command.encode() + b"\n")
        self._users.stdin.flush()
        return json.loads(self._users.stdout.readline())

    def _check(self) -> None:
        for name, end in self._ask_users(f"ask {_ANSWERED_S}").items():
            if name in self._cut:
                if end == "answered":
                    raise Broken("the first connection still works after it was deleted")
            elif end != "answered" and name not in self._lost:
                raise Broken(f"connection {name} through {self._holder.name}: {end}")
