"""Serves a `LocalNode` over REST and provides an HTTP client for it."""

import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

from rocinante.errors import Unavailable
from rocinante.server.api.rest import RestServer
from rocinante.state.command import CommandKind
from tests.support.local_node import LocalNode

NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""A shared TLS context, because creating httpx's default context takes longer than most of these tests."""


@dataclass
class RestHarness:
    """A node, its REST server on a free port, and an HTTP client for that server."""

    node: LocalNode
    server: RestServer
    http: httpx.Client

    def json(self, method: str, path: str, status: int = 200, **kwargs: Any) -> Any:
        response = self.http.request(method, path, **kwargs)
        assert response.status_code == status, response.text
        return response.json()

    def error(self, method: str, path: str, status: int, **kwargs: Any) -> str:
        """Sends a request, checks the status and the format of the error, and returns its code and message."""
        response = self.http.request(method, path, **kwargs)
        assert response.status_code == status, response.text
        error = response.json()["error"]
        assert set(error) <= {"code", "message", "leader"}
        return f"{error['code']} {error['message']}"

    def pages(self, method: str, path: str, **query: Any) -> Iterator[Any]:
        """Yields every page of a response, repeating the request with the previous page's cursor."""
        cursor = ""
        while True:
            page = self.json(method, path, params=query | {"cursor": cursor})
            yield page
            cursor = page["cursor"]
            if not cursor:
                return


@contextmanager
def serve_rest(node: LocalNode | None = None, **options: Any) -> Iterator[RestHarness]:
    """Serves `node`, or a new `LocalNode`, over REST. `options` are passed to `RestServer`."""
    with ExitStack() as stack:
        served_node = stack.enter_context(LocalNode()) if node is None else node
        server = RestServer(served_node, host="127.0.0.1", port=0, **{"threads": 8, **options})
        server.start()
        stack.callback(server.stop)
        client = httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS)
        yield RestHarness(served_node, server, stack.enter_context(client))


@pytest.fixture
def rest() -> Iterator[RestHarness]:
    with serve_rest(allowed_hosts=["rocinante.example"]) as harness:
        yield harness


def fail_one_proposal(rest: RestHarness, monkeypatch: pytest.MonkeyPatch, kind: CommandKind, after: int = 1) -> None:
    """Makes the node accept `after` commands of this kind, reject the next one, and accept all others."""
    propose, seen = rest.node.propose, []

    def propose_or_reject(proposed_kind: CommandKind, *arguments: Any, **kwargs: Any) -> Any:
        if proposed_kind is kind:
            seen.append(proposed_kind)
            if len(seen) == after + 1:
                raise Unavailable("the leader has changed")
        return propose(proposed_kind, *arguments, **kwargs)

    monkeypatch.setattr(rest.node, "propose", propose_or_reject)
