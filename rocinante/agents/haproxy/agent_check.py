"""Responds to HAProxy's `agent-check` with the shared state of a backend.

    request    SERVICE IP:PORT [TABLE/SERVER], from `agent-send`
    response   ready or drain, and up or down; or maint

HAProxy keeps a server's state if the connection closes without a response, which it does until the states are loaded.
Responses consist of these fixed words only, because HAProxy would execute others, such as `50%`."""

from __future__ import annotations

import asyncio
import re
import time
from collections import defaultdict
from contextlib import closing, suppress
from typing import Final, NamedTuple

from rocinante.agents.control_server import parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.metrics import DeduplicatingLogger
from rocinante.agents.instance import derive_instance
from rocinante.client import Client
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.errors import InvalidArgument
from rocinante.flows.session import abbreviate_service
from rocinante.formats.backend_records import HAPROXY_AGENT, parse_backend_address
from rocinante.formats.backend_votes import BackendEntry
from rocinante.formats.backends import BackendState

_REQUEST: Final = re.compile(r"(\S+) +(\S+)(?: +([!-~]{1,64}/[!-.0-~]{1,64}))?")
_REQUEST_BYTES_MAX: Final = 512
_STICK_SERVERS_MAX: Final = 4
"""Maximum number of names of one backend in a report. With more, its sessions count as unknown."""


class _Server(NamedTuple):
    """A server in one HAProxy."""

    peer: str
    address: str
    stick_server: str


class _Response(NamedTuple):
    state: BackendState | None
    sent_s: float


class _ServiceResponder:
    """Follows one service, and confirms its states once each of HAProxy's servers has been told."""

    def __init__(self, client: Client, service: str, instance: int) -> None:
        self._service = service
        self._instance = instance
        self.responses: dict[_Server, _Response] = {}
        self._connect(client)

    def _connect(self, client: Client) -> None:
        connection = client._connection
        self._follower = StatusFollower(connection, self._service, self._instance, lambda: None)
        self._publisher = StatusPublisher(connection, self._service, HAPROXY_AGENT, self._instance, is_persistent=True)
        self._follower.start()

    def replace_client(self, client: Client) -> None:
        self.close(withdraws=False)
        self._connect(client)

    def respond(self, server: _Server) -> bytes:
        view = self._follower.view
        state = view.states.get(server.address, BackendState.ENABLED) if view.is_loaded else None
        self.responses[server] = _Response(state, time.monotonic())
        if state is None:
            return b""
        if state is BackendState.DISABLED:
            return b"maint\n"
        verdict = view.get_current_verdict(server.address)
        is_draining = state is BackendState.DRAINING or verdict.holds_sessions
        return b"%s %s\n" % (b"drain" if is_draining else b"ready", b"down" if verdict.moves_sessions else b"up")

    def publish(self) -> None:
        oldest_s = time.monotonic() - constants.AGENT_CHECK_IDLE_S
        self.responses = {server: last for server, last in self.responses.items() if last.sent_s > oldest_s}
        if not (view := self._follower.view).is_loaded:
            return
        names: dict[str, set[str]] = defaultdict(set)
        is_confirmed = True
        for server, last in self.responses.items():
            names[server.address].add(server.stick_server)
            is_confirmed &= last.state is view.states.get(server.address, BackendState.ENABLED)
        entries = {
            address: BackendEntry(stick_servers=tuple(sorted(items)) if len(items) <= _STICK_SERVERS_MAX else ("",))
            for address, items in names.items()
        }
        digest = view.intents_digest if is_confirmed else view.intents_digest ^ 1
        self._publisher.publish(entries, digest, disruptions=view.disruptions)

    def close(self, *, withdraws: bool = True) -> None:
        self._follower.close()
        self._publisher.close(constants.WITHDRAW_WAIT_S, withdraws=withdraws)


class AgentCheckServer:
    """Serves `agent-check` on `listen`. A service is followed for as long as HAProxy checks it."""

    def __init__(self, client: Client, listen: str) -> None:
        self._client = client
        self._listen = listen
        self._instance = derive_instance(client, [listen])
        self._services: dict[str, _ServiceResponder] = {}
        self._server: asyncio.Server | None = None
        self._log = DeduplicatingLogger()
        self._publish_due_s = 0.0

    async def start(self) -> None:
        """Raises AgentError if the address is invalid or unavailable."""
        address = parse_address_option(self._listen, "--agent-check")
        try:
            self._server = await asyncio.start_server(self._serve, *address, limit=_REQUEST_BYTES_MAX)
        except OSError as error:
            raise AgentError(f"--agent-check {self._listen}: {error.strerror or error}") from None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            try:
                async with asyncio.timeout(constants.AGENT_CHECK_TIMEOUT_S):
                    line = await reader.readuntil()
                peer = (writer.get_extra_info("peername") or [""])[0]
                writer.write(self._respond(peer, line.decode("latin-1").strip()))
            except (TimeoutError, asyncio.LimitOverrunError):
                self._log.warn("ignoring an agent check without a complete line: agent-send must end with \\n")
            except InvalidArgument as error:
                self._log.warn(f"ignoring the agent check {line!r}: {error}")

    def _respond(self, peer: str, line: str) -> bytes:
        if not (match := _REQUEST.fullmatch(line)):
            raise InvalidArgument("agent-send", "must be SERVICE IP:PORT, optionally followed by TABLE/SERVER")
        name = match[1]
        abbreviate_service(name)
        server = _Server(peer, str(parse_backend_address(match[2])), match[3] or "")
        if self._server is None:
            return b""
        if (service := self._services.get(name)) is None:
            if len(self._services) >= constants.AGENT_CHECK_SERVICES_MAX:
                raise InvalidArgument("service", f"an agent follows at most {len(self._services)} services")
            service = self._services[name] = _ServiceResponder(self._client, name, self._instance)
        if server not in service.responses and len(service.responses) >= constants.AGENT_CHECK_SERVERS_MAX:
            raise InvalidArgument("backend", f"a service has at most {len(service.responses)} servers")
        return service.respond(server)

    async def tick(self) -> None:
        if time.monotonic() < self._publish_due_s:
            return
        self._publish_due_s = time.monotonic() + constants.AGENT_CHECK_PUBLISH_S
        for name, service in list(self._services.items()):
            service.publish()
            if not service.responses:
                await asyncio.to_thread(self._services.pop(name).close)

    def replace_client(self, client: Client) -> None:
        self._client = client
        for service in self._services.values():
            service.replace_client(client)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        await asyncio.gather(*(asyncio.to_thread(service.close) for service in self._services.values()))
