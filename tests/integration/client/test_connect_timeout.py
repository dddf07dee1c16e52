"""Tests that the connect timeout grows for a slow node, but not for a dead one while another node responds."""

from typing import Any

import pytest

from rocinante.client import Client
from rocinante.client.channel import ClientChannel
from rocinante.client.constants import CLIENT_CONNECT_TIMEOUT_S
from rocinante.client.retry import AttemptFailed
from tests.integration.client.servers import WAIT_TIMEOUT_S, in_process_cluster


def simulate_slow_connect(monkeypatch: pytest.MonkeyPatch, required_s: float) -> list[float]:
    """Makes connection attempts with a timeout below `required_s` fail immediately. Returns the list that records the
    timeout of each attempt."""
    timeouts_s, connect = list[float](), ClientChannel.open

    def slow_open(endpoint: str, timeout_s: float, *args: Any) -> ClientChannel:
        timeouts_s.append(timeout_s)
        if timeout_s < required_s:
            raise TimeoutError
        return connect(endpoint, timeout_s, *args)

    monkeypatch.setattr(ClientChannel, "open", slow_open)
    return timeouts_s


def test_connect_timeout_grows_for_slow_node(monkeypatch: pytest.MonkeyPatch) -> None:
    with in_process_cluster() as cluster:
        timeouts_s = simulate_slow_connect(monkeypatch, 1.5)
        with Client(cluster.endpoints[:1], timeout_s=WAIT_TIMEOUT_S) as client:
            client.kv.put("key", "value")
    assert timeouts_s[0] == CLIENT_CONNECT_TIMEOUT_S
    assert max(timeouts_s) >= 1.5


def test_connect_timeout_stays_short_for_dead_node(monkeypatch: pytest.MonkeyPatch) -> None:
    with in_process_cluster() as cluster, Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.kv.put("key", "value")
        timeouts_s = simulate_slow_connect(monkeypatch, float("inf"))
        for _ in range(3):
            with pytest.raises(AttemptFailed):
                client._connection.transport._open_shared_channel("127.0.0.1:1", WAIT_TIMEOUT_S)
        assert timeouts_s == [CLIENT_CONNECT_TIMEOUT_S] * 3
