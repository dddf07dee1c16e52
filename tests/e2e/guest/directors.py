"""Boots and observes the directors of a test."""

from collections.abc import Callable
from typing import Any, Final

from rocinante.flows import FlowRecord
from rocinante.flows.key import zone_for_group
from tests.e2e.guest.lab import AGENT_USER, SERVICES, VIP, VIP6
from tests.e2e.guest.machine import WAIT_TIMEOUT_S, GuestLab
from tests.support.datacenters import Datacenters
from tests.support.keepalived import has_script_failed, read_priority
from tests.support.polling import wait_until

PERSISTENT: Final = [name for name, service in SERVICES.items() if service.is_persistent]
ENTRIES: Final = len(SERVICES) + len(PERSISTENT)


def wait(condition: Callable[[], object], description: str | Callable[[], str]) -> None:
    wait_until(condition, description, timeout_s=WAIT_TIMEOUT_S, poll_s=0.5)


class Directors:
    """The directors of one test, which have a group of their own."""

    def __init__(self, lab: GuestLab, datacenters: Datacenters, group: str) -> None:
        self.lab, self._datacenters, self._group = lab, datacenters, group
        self.client, self.zone = datacenters.clients("dc1"), zone_for_group(group)
        self._has_booted = False

    def boot(self, name: str, datacenter: str = "dc1", *, agent: bool = True) -> None:
        """Boots a director in the order of the systemd units: keepalived starts once the table is installed.

        All directors but the first begin with the other server, so that no match is a coincidence."""
        self.lab.boot_director(name, self._datacenters[datacenter].nodes[1].grpc)
        if agent:
            self.set_up(name)
            self.start_agent(name)
            self.wait_status(name, problem="the kernel has no virtual service with a real server")
        self.lab.start_keepalived(name, swap_servers=self._has_booted)
        self._has_booted = True

    def set_up(self, name: str, *options: str) -> None:
        status, output = self.lab.rocinante(name, "agent", "ipvs", "setup", "--user", AGENT_USER, *options)
        assert status == 0, output

    def start_agent(self, name: str, *options: str) -> None:
        self.lab.start_agent(name, AGENT_USER, "ipvs", "--group", self._group, *options)

    def wait_status(self, name: str, **expected: object) -> None:
        wait(lambda: expected.items() <= self.lab.status(name).items(), lambda: f"{name}: {self.lab.status(name)}")

    def wait_active(self, name: str) -> None:
        wait(lambda: all(self.lab.has_address(name, address) for address in (VIP, VIP6)), f"{name} has the addresses")

    def wait_priority(self, name: str, priority: int) -> None:
        wait(lambda: read_priority(self.lab.read_keepalived_log(name)) == priority, f"{name} has priority {priority}")

    def stop_agent(self, name: str) -> None:
        """Stops an agent, and waits until keepalived no longer considers the director ready."""
        assert self.lab.stop_agent(name) == 0
        wait(lambda: has_script_failed(self.lab.read_keepalived_log(name), "has_connections"), f"{name} is not ready")

    def table(self, name: str) -> set[tuple[str, ...]]:
        """Returns the protocol and the three endpoints of each entry in a director's kernel."""
        lines = self.lab.read_file(name, "/proc/thread-self/net/ip_vs_conn").splitlines()[1:]
        return {tuple(line.split()[:7]) for line in lines}

    def wait_same_table(self, name: str, other: str) -> None:
        wait(lambda: self.table(name) == self.table(other), lambda: f"{self.table(name) ^ self.table(other)} differ")

    def records(self) -> list[FlowRecord]:
        return [entry.record for entry in self.client.flows.list(zone=self.zone)]

    def start_with_connections(self, standby: str = "director2", datacenter: str = "dc1") -> dict[str, Any]:
        """Boots two directors, opens every kind of connection, and waits until the standby has them."""
        self.boot("director1")
        self.wait_status("director1", healthy=True)
        self.boot(standby, datacenter)
        self.wait_active("director1")
        opened: dict[str, Any] = self.lab.connect(*SERVICES)
        self.wait_status(standby, healthy=True, remote=ENTRIES, uninstalled=0)
        self.wait_same_table("director1", standby)
        return opened

    def assert_all_survive(self) -> None:
        assert self.lab.check_connections() == dict.fromkeys(SERVICES, "alive")
        assert self.lab.check_templates() == dict.fromkeys(PERSISTENT, "alive")
