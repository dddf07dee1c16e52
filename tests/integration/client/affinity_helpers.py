"""Sample backends and flows for affinity tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from rocinante.client import Client, FlowAffinity
from rocinante.client.transport import GrpcClientTransport
from rocinante.flows import FlowTuple

A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"


def make_flow(number: int = 0) -> FlowTuple:
    return FlowTuple.from_text("tcp", f"192.0.2.1:{1000 + number}", "198.51.100.7:443")


@contextmanager
def unary_writes() -> Iterator[list[str]]:
    """Records the Update and Delete calls of all clients that do not travel on a write stream."""
    names: list[str] = []
    call = GrpcClientTransport.call

    def record(transport: GrpcClientTransport, method: Any, *arguments: Any) -> Any:
        if method.name in ("Update", "Delete"):
            names.append(method.name)
        return call(transport, method, *arguments)

    with mock.patch.object(GrpcClientTransport, "call", record):
        yield names


def claim_move_and_release(client: Client, affinity: FlowAffinity, number: int = 0) -> None:
    """Checks that each step is stored when its call returns."""
    assert affinity.get_or_assign(make_flow(number), lambda: A) == stored_backend(client, number) == A
    assert affinity.reassign(make_flow(number), A, lambda: B) == stored_backend(client, number) == B
    affinity.release(make_flow(number))
    assert stored_backend(client, number) is None


def stored_backend(client: Client, number: int = 0) -> str | None:
    entry = client.flows.get(make_flow(number))
    return None if entry is None else str(entry.backend)
