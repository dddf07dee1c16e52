"""For tests of programs that use the client, with pytest:

    def test_a_flag(rocinante_client):
        rocinante_client.kv.put("flags/new", "on")
        assert is_on("new")  # a function of the tested program

`rocinante_client` is a `Client` of a real cluster, with one node that keeps its data in memory. The cluster is empty at
the beginning of each test. `Client()` in the tested program uses it, too, because ROCINANTE_CLUSTER names it meanwhile.
The node starts before the first test that needs it, in some seconds, and ends with pytest.

pytest loads this module by itself, as a plugin of the installed package. So it imports the rest only when it is needed.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from rocinante.client import Client

_START_S: Final = 60.0
_STOP_S: Final = 10.0
_TRIES: Final = 5
_PORTS: Final = range(20_000, 32_000)
"""Below those that the kernel gives to outgoing connections."""


@pytest.fixture(scope="session")
def rocinante_endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The gRPC address of the node, as HOST:PORT. Its data stays from test to test."""
    from rocinante.client import Client
    from rocinante.config import StorageEngine
    from rocinante.errors import RocinanteError
    from rocinante.tools.dev import layout

    for _ in range(_TRIES):  # another run of pytest may take the same port at the same moment
        directory = tmp_path_factory.mktemp("rocinante")
        (place,), _ = layout.lay_out(directory, 1, 1, StorageEngine.MEMORY, random.choice(_PORTS))
        node = place.child()
        node.start()
        try:
            with Client(place.endpoint, timeout_s=_START_S) as client:
                while not node.poll():
                    try:
                        client.kv.put("ready", "", timeout_s=1)
                    except RocinanteError:
                        continue
                    yield place.endpoint
                    return
        finally:
            node.terminate()
            if not node.wait(_STOP_S):
                node.kill()
    raise RuntimeError(f"no node could start: {node.last_line()}")


@pytest.fixture
def rocinante_client(rocinante_endpoint: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of an empty cluster."""
    from rocinante.client import Client

    monkeypatch.setenv("ROCINANTE_CLUSTER", rocinante_endpoint)
    with Client() as client:
        client.kv.delete("", prefix=True)
        client.flows.delete_where(everything=True)
        for table in {found.table.name for found in client.sticks.tables() if found.entries}:
            client.sticks.clear(table)
        yield client
