"""Tests that the connect timeout grows for a slow node, but not for a dead one while another node responds."""

from __future__ import annotations

from typing import Any

import pytest

from rocinante.client import Client
from rocinante.client.bounds import CLIENT_CONNECT_S
from rocinante.client.channel import Channel
from rocinante.client.retry import Failed
from tests.integration.client.servers import PATIENCE_S, serving


def slow_down(monkeypatch: pytest.MonkeyPatch, needed_s: float) -> list[float]:
    """Makes connection attempts with a timeout below `required_s` fail immediately. Returns the list that records the
    timeout of each attempt."""
    timeouts_s, connect = list[float](), Channel.open

    def slow(endpoint: str, timeout_s: float, *more: Any) -> Channel:
        timeouts_s.append(timeout_s)
        if timeout_s < needed_s:
            raise TimeoutError
        return connect(endpoint, timeout_s, *more)

    monkeypatch.setattr(Channel, "open", slow)
    return timeouts_s


def test_client_reaches_node_that_needs_over_a_second_to_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as cluster:
        timeouts_s = slow_down(monkeypatch, 1.5)
        with Client(cluster.endpoints[:1], timeout_s=PATIENCE_S) as client:
            client.kv.put("key", "value")
    assert timeouts_s[0] == CLIENT_CONNECT_S
    assert max(timeouts_s) >= 1.5


def test_timeout_for_dead_node_stays_short_while_another_is_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as cluster, Client(cluster.endpoints, timeout_s=PATIENCE_S) as client:
        client.kv.put("key", "value")
        timeouts_s = slow_down(monkeypatch, float("inf"))
        for _ in range(3):
            with pytest.raises(Failed):
                client._connection.transport._open("127.0.0.1:1", PATIENCE_S)
        assert timeouts_s == [CLIENT_CONNECT_S] * 3
