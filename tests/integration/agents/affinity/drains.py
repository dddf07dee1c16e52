"""Drains backends, and reads their sessions and connections from the cluster."""

from rocinante.flows import FlowRecord, session_flow
from tests.support.polling import wait_until

TTL_S = 3


def find_backend(client, service: str, key: str) -> str | None:
    (entry,) = client.flows.get([session_flow(service, key)])
    return entry and str(entry.backend)


def pass_ttls(client, count: float) -> None:
    """Waits until the cluster has expired a record of that lifetime."""
    client.flows.put([FlowRecord(session_flow("clock", "key"), backend="127.0.0.1:1")], ttl=count * TTL_S)
    wait_until(lambda: find_backend(client, "clock", "key") is None, poll_s=0.1)


def get_backend(client, service: str, address: str):
    services = client.backends.list(service, address)
    return services[0].backends[0] if services and services[0].backends else None


def wait_connections(client, service: str, address: str, expected: int) -> None:
    def get_count() -> int | None:
        backend = get_backend(client, service, address)
        return backend and backend.connections

    wait_until(lambda: get_count() == expected, lambda: str(client.backends.list(service)), poll_s=0.1)


def drain(client, service: str, address: str) -> None:
    wait_until(lambda: get_backend(client, service, address))
    client.backends.change_states([address], "draining", service=service, force=True)
