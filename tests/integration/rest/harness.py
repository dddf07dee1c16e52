"""Serves a `LocalNode` over REST and provides an HTTP client for it."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

from rocinante.errors import Unavailable
from rocinante.server.api.rest import RestServer
from rocinante.state.command import Kind
from tests.support.local_node import LocalNode

NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""A shared TLS context, because creating httpx's default context takes longer than most of these tests."""


@dataclass
class Rest:
    """A node, its REST server on a free port, and an HTTP client for that server."""

    node: LocalNode
    server: RestServer
    http: httpx.Client

    def json(self, method: str, path: str, status: int = 200, **more: Any) -> Any:
        answer = self.http.request(method, path, **more)
        assert answer.status_code == status, answer.text
        return answer.json()

    def error(self, method: str, path: str, status: int, **more: Any) -> str:
        """Sends a request, checks the status and the format of the error, and returns its code and message."""
        answer = self.http.request(method, path, **more)
        assert answer.status_code == status, answer.text
        error = answer.json()["error"]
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
def serving(node: LocalNode | None = None, **options: Any) -> Iterator[Rest]:
    """Serves `node`, or a new `LocalNode`, over REST. `options` are passed to `RestServer`."""
    with ExitStack() as running:
        made = running.enter_context(LocalNode()) if node is None else node
        server = RestServer(made, host="127.0.0.1", port=0, **{"threads": 8, **options})
        server.start()
        running.callback(server.stop)
        client = httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS)
        yield Rest(made, server, running.enter_context(client))


@pytest.fixture
def rest() -> Iterator[Rest]:
    with serving(allowed_hosts=["rocinante.example"]) as made:
        yield made


def interrupt(rest: Rest, monkeypatch: pytest.MonkeyPatch, kind: Kind, after: int = 1) -> None:
    """Makes the node accept `after` commands of this kind, reject the next one, and accept all others."""
    propose, seen = rest.node.propose, []

    def refusing(asked: Kind, *arguments: Any, **more: Any) -> Any:
        if asked is kind:
            seen.append(asked)
            if len(seen) == after + 1:
                raise Unavailable("the leader has changed")
        return propose(asked, *arguments, **more)

    monkeypatch.setattr(rest.node, "propose", refusing)
