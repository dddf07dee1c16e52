"""The site of docs/tcp-udp.md in network namespaces: clients, two balancers in two datacenters, and the backends."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final, NamedTuple, Self

import yaml

from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES, LabGateway
from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.layer4 import clients
from tests.e2e.layer4.sites import RESET_TIMEOUT_S, TIMEOUT_S, print_logs
from tests.support.balancer_lab import BalancerLab
from tests.support.doc_examples import read_commands, read_example
from tests.support.polling import wait_until

SERVICES_PATH: Final = "/etc/rocinante/services.yaml"
KINDS: Final = ("mqtt", "turn")
"""The names of the example's services, and the kinds of clients."""
_POLL_S: Final = 0.2


def use_lab_addresses(example: str) -> str:
    return example.replace("192.0.2.", "10.1.0.").replace("198.51.100.", "10.2.0.")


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


class ServiceLab(BalancerLab):
    """Starts the clusters of dc1 and dc2, and the example's backends. The test adds a balancer in each datacenter."""

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self.add_datacenters("dc1", "dc2")
            self.services_file = self.directory / "services.yaml"
            self.services_file.write_text(use_lab_addresses(read_example("gateway/services.yaml")))
            entries = yaml.safe_load(self.services_file.read_text())["services"]["mqtt"]["backends"]
            self.backends = [self._start_backend(entry.partition(":")[0]) for entry in entries]
            self.clients = Clients(self._user, self.directory / "clients.log", VIRTUAL_ADDRESSES[0], "10.1.0.")
        except BaseException:
            super().__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        if any(error):
            print_logs(self.directory)

    def _start_backend(self, address: str) -> Backend:
        backend = Backend(
            self.add_backend_host(address),
            address,
            self.directory / address,
            use_lab_addresses(read_commands("on a backend")),
        )
        backend.start()
        return backend

    def add_backend(self, address: str) -> None:
        """Starts a backend, and adds it to both services in the file."""
        self.backends.append(self._start_backend(address))
        document = yaml.safe_load(self.services_file.read_text())
        for service in document["services"].values():
            service["backends"].append(f"{address}:{service['listen'].partition(':')[2]}")
        (temporary := self.directory / "new.yaml").write_text(yaml.safe_dump(document))
        temporary.replace(self.services_file)
        self.wait_for_backends()

    def add_balancer_host(self, number: int) -> LabGateway:
        """Adds a host without firewall rules, or replaces the one that had this number. It belongs to the datacenter
        with the same number."""
        gateway = LabGateway(self._network, number, self.directory)
        gateway.host.run("nft", "flush", "ruleset")
        self.gateways[number - 1 : number] = [gateway]
        return gateway

    def lose_dc1(self) -> None:
        self._network.remove_host(self._nodes["dc1"])
        self.gateways[0].power_off()

    def wait_for_active(self, gateway: LabGateway) -> None:
        self.wait_for(
            f"only {gateway.name} has the virtual address",
            lambda: [other for other in self.gateways if other.alive and other.active] == [gateway],
        )

    def start_example_command(self, line: str) -> subprocess.Popen[bytes]:
        program, *arguments = shlex.split(line)
        assert program == "rocinante"
        return self.start_command("dc2", *arguments)

    def wait_for_status(self, addresses: Iterable[str], **expected: object) -> None:
        for address in addresses:
            self.wait_for(
                f"{address} has {expected} in both services",
                lambda address=address: (
                    sum(expected.items() <= status.items() for status in self.read_confirmed_status("dc2", address))
                    == len(KINDS)
                ),
            )

    def wait_for_backends(self) -> None:
        """Waits until both balancers send new clients to all backends."""
        addresses = [backend.address for backend in self.backends]
        self.wait_for_status(addresses, gets_new_sessions=True, observers=2, datacenters=["dc1", "dc2"])

    def wait_for(self, description: str, condition: Callable[..., object]) -> None:
        wait_until(
            condition, lambda: f"{description}: {self.read_services('dc2')}", timeout_s=TIMEOUT_S, poll_s=_POLL_S
        )
