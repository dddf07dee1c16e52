"""pytest fixtures for testing applications that use the Rocinante client.

    def test_feature_flag(rocinante_client):
        rocinante_client.kv.put("flags/new", "on")
        assert is_on("new")  # a function of the application under test

`rocinante_client` is a `Client` connected to a real single-node cluster with in-memory storage. The cluster is empty at
the start of each test. `Client()` in the application also connects to it, because the fixture sets ROCINANTE_CLUSTER.
The node starts before the first test that needs it, which takes a few seconds, and stops when pytest exits.

pytest loads this module automatically as a plugin of the installed package, so the rest of Rocinante is imported
lazily."""

import random
from collections.abc import Iterator
from typing import Final

import pytest

lazy from rocinante.client import Client
lazy from rocinante.config import StorageEngine
lazy from rocinante.errors import RocinanteError
lazy from rocinante.tools.dev import layout

_START_TIMEOUT_S: Final = 60.0
_STOP_TIMEOUT_S: Final = 10.0
_START_ATTEMPTS: Final = 5
_PORTS: Final = range(20_000, 32_000)
"""Candidate ports, below the kernel's ephemeral port range."""


@pytest.fixture(scope="session")
def rocinante_endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Starts a test node and yields its gRPC address as HOST:PORT. Its data persists between tests."""
    for _ in range(_START_ATTEMPTS):  # a concurrent pytest run may pick the same port
        directory = tmp_path_factory.mktemp("rocinante")
        (node_layout,), _ = layout.plan_layout(directory, 1, 1, StorageEngine.MEMORY, random.choice(_PORTS))
        node = node_layout.create_process()
        node.start()
        try:
            with Client(node_layout.endpoint, timeout_s=_START_TIMEOUT_S) as client:
                while not node.poll():
                    try:
                        client.kv.put("ready", "", timeout_s=1)
                    except RocinanteError:
                        continue
                    yield node_layout.endpoint
                    return
        finally:
            node.terminate()
            if not node.wait(_STOP_TIMEOUT_S):
                node.kill()
    raise RuntimeError(f"failed to start a test node: {node.last_log_line()}")


@pytest.fixture
def rocinante_client(rocinante_endpoint: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Yields a client connected to an empty test cluster."""
    monkeypatch.setenv("ROCINANTE_CLUSTER", rocinante_endpoint)
    with Client() as client:
        client.kv.delete("", prefix=True, everything=True)
        client.flows.delete_where(everything=True)
        for table in {info.table.name for info in client.sticks.tables() if info.entries}:
            client.sticks.clear(table, everything=True)
        yield client
