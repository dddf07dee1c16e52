"""Opens the short connections of the gateway benchmark through the lab, while the scenario checks its own clients."""

from typing import Any, Final

from tests.benchmarks.gateway_deployment import LOAD_SCRIPT, describe_load_services
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, RoutedLab, read_site_settings
from tests.e2e.layer4.sites import SERVICE, TIMEOUT_S, Gateway

LOAD_SOURCES: Final = [f"{CLIENT_PREFIX}{number}" for number in range(3, 10)]


def describe_load_service(backends: list[str]) -> dict[str, Any]:
    service = describe_load_services(SERVICE, backends)["closing"]
    return {"load": service | read_site_settings() | {"balance": "connection"}}


def shorten_time_wait(gateway: Gateway) -> None:
    """With the default, one return address allows only about 500 connections per second to each backend."""
    gateway.set_sysctls("net.netfilter.nf_conntrack_tcp_timeout_time_wait = 30\n")


class BackgroundLoad:
    def __init__(self, lab: RoutedLab, rate: float) -> None:
        for gateway in lab.gateways:
            shorten_time_wait(gateway)
        lab.clients.run_ip_batch(*(f"address add {source} dev eth0" for source in LOAD_SOURCES))
        arguments = ("open", "short", SERVICE, str(rate), *LOAD_SOURCES)
        self._client = lab.clients.start_python(*LOAD_SCRIPT, *arguments, log=lab.directory / "load.log", pipe=True)

    @staticmethod
    def start_servers(lab: RoutedLab) -> None:
        for address, host in lab.backends.items():
            host.start_python(*LOAD_SCRIPT, "serve", address, log=lab.directory / "load.log")

    def stop(self) -> int:
        """Returns the number of connections that have received a response."""
        return int(self._client.communicate(b"\n", TIMEOUT_S)[0])
