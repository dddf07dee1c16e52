"""The MQTT and TURN services of docs/tcp-udp.md: their backends and their clients."""

import json
import shlex
import subprocess
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from rocinante.identity import format_endpoint, split_endpoint
from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.layer4 import clients
from tests.e2e.layer4.pair_lab import BACKENDS, PairLab
from tests.e2e.layer4.sites import RESET_TIMEOUT_S, SERVICE, TIMEOUT_S, Gateway
from tests.support.doc_examples import read_commands, read_example
from tests.support.polling import wait_until

KINDS: Final = ("mqtt", "turn")
"""The names of the example's services, and the kinds of clients."""


class ClientState(NamedTuple):
    source: str
    seen_as: str
    """The address that the server reports for the client. Only TURN servers do."""
    backends: list[str]
    """The backend of each session so far."""
    errors: list[str]
    """The cause for each session that broke."""
    exchanges: int


class Clients:
    """Controls the process that runs all clients. Each has its own address, because that is the key of a session."""

    def __init__(self, host: NamespaceHost, log: Path, service: str, prefix: str) -> None:
        """`prefix` begins the addresses of the clients. The peer of the TURN clients is on the same network."""
        self._host = host
        self._prefix = prefix
        host.start_python("-I", "-S", clients.__file__, "echo", f"{prefix}2", log=log)
        self._process = host.start_python(
            "-I", "-S", clients.__file__, "run", service, f"{prefix}2", log=log, pipe=True
        )

    def read(self, command: str = "status") -> dict[str, ClientState]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{command}\n".encode())
        self._process.stdin.flush()
        return {name: ClientState(**state) for name, state in json.loads(self._process.stdout.readline()).items()}

    def join(self, count: int) -> dict[str, str]:
        """Starts `count` more clients of each kind, and returns their backends."""
        first = 100 + len(self.read()) // len(KINDS)
        sources = {f"{kind}{n}": (kind, f"{self._prefix}{n}") for n in range(first, first + count) for kind in KINDS}
        self._host.run_ip_batch(*(f"address replace {source}/24 dev eth0" for _, source in sources.values()))
        for name, (kind, source) in sources.items():
            self.read(f"join {name} {kind} {source}")
        self.wait_for_traffic()
        return {name: backend for name, backend in self.read_backends().items() if name in sources}

    def renew(self, names: Collection[str]) -> None:
        """Makes these clients end their sessions, and waits for their next ones."""
        before = self.read()
        for name in names:
            self.read(f"renew {name}")
        self.wait_for_new_sessions(before, names)

    def read_backends(self) -> dict[str, str]:
        return {name: state.backends[-1] for name, state in self.read().items()}

    def list_clients_of(self, backend: str) -> list[str]:
        return [name for name, current in self.read_backends().items() if current == backend]

    def read_errors(self) -> dict[str, list[str]]:
        return {name: state.errors for name, state in self.read().items() if state.errors}

    def wait_for_new_sessions(self, before: dict[str, ClientState], names: Collection[str]) -> None:
        self._wait_for_all(
            "a new session",
            lambda name, state: name not in names or len(state.backends) > len(before[name].backends),
            RESET_TIMEOUT_S,
        )
        self.wait_for_traffic()

    def wait_for_traffic(self) -> None:
        """Waits until every client has completed an exchange that began after this call."""
        before = self.read()
        self._wait_for_all("traffic", lambda name, state: state.exchanges >= before[name].exchanges + 2)

    def _wait_for_all(
        self, description: str, condition: Callable[[str, ClientState], bool], timeout_s: float = TIMEOUT_S
    ) -> None:
        def find_missing() -> dict[str, ClientState]:
            return {name: state for name, state in self.read().items() if not condition(name, state)}

        wait_until(
            lambda: not find_missing(), lambda: f"{description}: {find_missing()}", timeout_s=timeout_s, poll_s=0.1
        )


class Backend:
    """A host that runs Mosquitto and coturn."""

    def __init__(self, host: NamespaceHost, address: str, directory: Path, setup: str = "") -> None:
        self._setup = setup
        self.address = address
        self._host, self._directory = host, directory
        directory.mkdir()

    def start(self) -> None:
        self._host.run_ip_batch("link set eth0 up")
        self._host.run("sh", "-c", self._setup)
        config = self._directory / "mosquitto.conf"
        # A process that changes its user would outlive a test run that is killed.
        settings = ["user root", f"auto_id_prefix broker-{self.address}-", "allow_anonymous true", "log_type error"]
        config.write_text("\n".join([*settings, f"listener {clients.MQTT_PORT} {self.address}\n"]))
        self._host.start("mosquitto", "-c", str(config), log=self._directory / "mosquitto.log")
        options = ["-n", "--no-auth", "--no-cli", "--no-tcp", "--no-tls", "--no-dtls", "--relay-threads=0"]
        options += [f"--listening-ip={self.address}", f"--relay-ip={self.address}", "--log-file=stdout"]
        options += [f"--pidfile={self._directory}/coturn.pid", f"--userdb={self._directory}/coturn.db"]
        self._host.start("turnserver", *options, log=self._directory / "coturn.log")

    def restart(self) -> None:
        self._host.kill()
        self.start()

    def power_off(self) -> None:
        """Stops the host without a packet to its clients."""
        self._host.run_ip_batch("link set eth0 down")
        self._host.kill()


class ExampleServices:
    """Runs the example's services in a lab with two datacenters. The operator works in dc2."""

    def __init__(self, lab: PairLab) -> None:
        self._lab = lab
        self.node = lab.nodes[1]
        self._services = yaml.safe_load(read_example("gateway/services.yaml"))["services"]
        self.backends = [self._start_backend(*item) for item in zip(lab.backends, BACKENDS, strict=True)]
        lab.clients.run_ip_batch(f"route add default via {SERVICE}")  # for the responses of the TURN clients' peer
        self.clients = Clients(lab.clients, lab.directory / "clients.log", SERVICE, "192.0.2.")

    def _start_backend(self, host: NamespaceHost, address: str) -> Backend:
        backend = Backend(host, address, self._lab.directory / address, read_commands("on a backend"))
        backend.start()
        return backend

    def add_balancer(self, number: int) -> Gateway:
        """Boots a host with the services file, but starts no process."""
        gateway = self._lab.add_gateway(number)
        gateway.write_services(self._services)
        return gateway

    def add_backend(self, address: str) -> None:
        """Starts a backend, and adds it to both services on all balancers."""
        self.backends.append(self._start_backend(self._lab.add_backend_host(address), address))
        for service in self._services.values():
            service["backends"].append(format_endpoint(address, split_endpoint(service["listen"])[1]))
        for gateway in self._lab.gateways:
            gateway.write_services(self._services)
        self.wait_for_backends()

    def start_command(self, line: str) -> subprocess.Popen[bytes]:
        program, *arguments = shlex.split(line)
        assert program == "rocinante"
        return self.node.start_command(*arguments)

    def wait_for_status(self, addresses: Iterable[str], **expected: object) -> None:
        for address in addresses:
            self.wait_for(
                f"{address} has {expected} in both services",
                lambda address=address: (
                    sum(expected.items() <= status.items() for status in self.node.read_backend(address)) == len(KINDS)
                ),
            )

    def wait_for_backends(self) -> None:
        """Waits until both balancers send new clients to all backends."""
        addresses = [backend.address for backend in self.backends]
        self.wait_for_status(addresses, gets_new_sessions=True, observers=2, datacenters=["dc1", "dc2"])

    def wait_for(self, description: str, condition: Callable[..., object]) -> None:
        wait_until(condition, lambda: f"{description}: {self.node.read_services()}", timeout_s=TIMEOUT_S, poll_s=0.2)
