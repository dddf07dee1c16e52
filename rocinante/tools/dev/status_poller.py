"""Polls GET /v1/status on the nodes of a development cluster. Each node has its own thread (`status-node1`, …), so a
hung node does not delay the others."""

import socket
import threading
import time
from dataclasses import dataclass
from typing import Any, Final

import httpx

from rocinante.formats.datacenter_links import LinkView, link_from_json

STATUS_INTERVAL_S: Final = 0.5
STATUS_TIMEOUT_S: Final = 1.0
_JOIN_TIMEOUT_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class PolledNodeStatus:
    """The fields of a node's latest status that the `rocinante dev` table displays."""

    role: str
    term: int
    commit: int
    applied: int
    entries_per_s: float
    flows: int
    keys: int
    reason: str
    """Reason why the node is not ready, or "" if it is ready."""
    links: tuple[LinkView, ...] = ()


class NodeStatusPoller:
    """Polls the status of one node and of its datacenter links in a background thread until `close` is called."""

    def __init__(self, name: str, url: str, *, linked: bool = False) -> None:
        self._url = f"{url}v1/status"
        self._links_url = f"{url}v1/links" if linked else ""
        self._stop = threading.Event()
        self._latest: PolledNodeStatus | None = None
        self._generation = 0
        self._previous_sample: tuple[float, int] | None = None
        self._thread = threading.Thread(target=self._run_poll_loop, name=f"status-{name}", daemon=True)
        self._thread.start()

    @property
    def latest(self) -> PolledNodeStatus | None:
        """The most recent status, or None if the node does not respond."""
        return self._latest

    def discard_status(self) -> None:
        """Discards the latest status and any response still in flight. Call this when the node has exited."""
        self._generation += 1
        self._latest = None

    def close(self) -> None:
        self._stop.set()

    def join(self) -> None:
        self._thread.join(_JOIN_TIMEOUT_S)

    def _run_poll_loop(self) -> None:
        # If the node is not listening yet, the kernel may connect this socket to itself on the node's port.
        # SO_REUSEADDR lets the node bind the port anyway.
        transport = httpx.HTTPTransport(socket_options=[(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)], trust_env=False)
        with httpx.Client(timeout=STATUS_TIMEOUT_S, trust_env=False, transport=transport) as client:
            while not self._stop.is_set():
                generation, status = self._generation, self._fetch_status(client)
                if generation == self._generation:
                    self._latest = status
                self._stop.wait(STATUS_INTERVAL_S)

    def _fetch_status(self, client: httpx.Client) -> PolledNodeStatus | None:
        try:
            response = client.get(self._url)
            response.raise_for_status()
            return self._parse_status(response.json(), self._fetch_links(client) if self._links_url else ())
        except httpx.HTTPError, ValueError, KeyError, TypeError:
            # The node is not running or not ready to respond, or another program is listening on its port.
            self._previous_sample = None
            return None

    def _fetch_links(self, client: httpx.Client) -> tuple[LinkView, ...]:
        """Returns the node's links to other datacenters, or an empty tuple if it responds with an error."""
        response = client.get(self._links_url)
        if not response.is_success:
            return ()
        return tuple(map(link_from_json, response.json()["links"]))

    def _parse_status(self, status: dict[str, Any], links: tuple[LinkView, ...]) -> PolledNodeStatus:
        now, applied = time.monotonic(), int(status["applied"])
        rate = 0.0
        if self._previous_sample is not None and applied >= self._previous_sample[1]:
            rate = (applied - self._previous_sample[1]) / max(now - self._previous_sample[0], 1e-3)
        self._previous_sample = (now, applied)
        return PolledNodeStatus(
            role=str(status["role"]),
            term=int(status["term"]),
            commit=int(status["commit"]),
            applied=applied,
            entries_per_s=rate,
            flows=int(status["flows"]),
            keys=int(status["keys"]),
            reason=str(status.get("not_ready_reason") or ""),
            links=links,
        )
