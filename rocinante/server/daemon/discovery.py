"""Startup discovery: determines which configured node this process is, and which cluster it belongs to.

Identifying the node may require waiting, because its hostname may not resolve to a local address until the network, the
resolver or the DNS record is ready. The name may also resolve to a different address later.

A restored cluster has its own ID, derived from the cluster name and datacenter in the YAML and from a label chosen by
the operator (`lineage`, see identity.py). The restore writes it to the data directories. A node without data, whether
new or wiped, queries the other configured nodes for the lineage before it creates its directory. It then waits for the
leader's snapshot, because a restored cluster does not start empty."""

import ipaddress
import json
import logging
import signal
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from queue import Empty, SimpleQueue
from threading import Thread
from time import monotonic, sleep
from types import FrameType
from typing import NamedTuple, NoReturn

from rocinante.config import ClusterConfig, NodeConfig, NodeLock, NodeLockError, claim_node
from rocinante.config.node_lock import is_local_address
from rocinante.errors import EXIT_OK
from rocinante.identity import format_endpoint, format_id, is_ip, is_loopback
from rocinante.net.resolver import RESOLVER
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import bearer_header
from rocinante.server.daemon.startup_probe import StartupProbeServer
from rocinante.server.daemon.systemd import SystemdNotifier
from rocinante.server.node import constants
from rocinante.storage import DirectoryUnavailableError
lazy from rocinante.net.http_client import ConnectFailed, send_request

logger = logging.getLogger(__name__)


def claim_node_with_retry(
    config: ClusterConfig, name: str | None, listen: tuple[str, ...] = (), tls: TlsManager | None = None
) -> NodeLock:
    """Determines which configured node this process is and takes the exclusive lock to run as it, retrying on transient
    errors. Raises `NodeLockError` only for permanent ones. SIGTERM and SIGINT exit the process.

    While it waits, health probes are served if it is known which node this is: on the `listen` addresses, or else on
    the host's primary address."""
    notifier = SystemdNotifier()
    own_node = config.find_node(name) if name else config.controllers[0] if len(config.controllers) == 1 else None
    hosts = listen or (own_node.listen if own_node else ())
    with _exit_on_signals(), StartupProbeServer(own_node.rest if own_node else 0, tls, hosts=hosts) as probe_server:
        while True:
            try:
                node_claim = claim_node(config, name, listen, release_ports=probe_server.close)
                break
            except NodeLockError as error:
                if not error.is_transient:
                    raise
                if str(error) != probe_server.reason:
                    probe_server.reason = str(error)
                    logger.warning("not ready, retrying: %s", error)
                if own_node is not None:
                    probe_server.open(_addresses_sharing_rest_port(config, own_node))
                notifier.set_status(f"not ready: {error}")
                notifier.extend_timeout(constants.STARTUP_TIMEOUT_EXTENSION_S)
            time.sleep(constants.CLAIM_RETRY_S)
    _log_listen_addresses(config, node_claim)
    return node_claim


def _addresses_sharing_rest_port(config: ClusterConfig, own_node: NodeConfig) -> set[str]:
    """Returns the addresses of the other nodes that use the same REST port and may run on this host."""
    peers = [peer for peer in config.controllers if peer is not own_node and peer.rest == own_node.rest]
    # A lookup that completes after the timeout is used by the next attempt.
    lookups = RESOLVER.resolve_all(
        (peer.address for peer in peers if not is_ip(peer.address)), constants.ADDRESS_LOOKUP_TIMEOUT_S
    )
    resolved = [addresses for addresses in lookups.values() if not isinstance(addresses, OSError)]
    return {peer.address for peer in peers}.union(*resolved, *(peer.listen for peer in peers))


def _log_listen_addresses(config: ClusterConfig, node_claim: NodeLock) -> None:
    """Logs the listen addresses if they differ from the node's configured address, and warns if they are only loopback
    addresses."""
    own_address, listen = node_claim.node.address, node_claim.listen
    if listen == (own_address,):
        return
    logger.info("%s is listening on %s", node_claim.node.name, ", ".join(listen))
    is_single_host = len(config.controllers) == 1 or is_loopback(own_address)
    if (
        not is_ip(own_address)
        and not is_single_host
        and all(ipaddress.ip_address(address).is_loopback for address in listen)
    ):
        logger.warning(
            "%s resolves to %s on this host, which other hosts cannot reach: fix /etc/hosts or set `listen`",
            own_address,
            " and ".join(listen),
        )


class HostnameWatcher:
    """Adds listeners when the node's own hostname starts resolving to a new address. Existing listeners stay open,
    because their addresses may return. The main thread calls `poll` continually."""

    def __init__(self, node_claim: NodeLock, *openers: Callable[[str], None]) -> None:
        """Creates the watcher. Each of `openers` opens one of the node's ports on an additional address, and may raise
        `OSError`."""
        self._hostname = node_claim.node.address if node_claim.tracks_dns else ""
        self._listeners = {(opener, address) for opener in openers for address in node_claim.listen}
        self._openers = openers
        self._last_poll_s = time.monotonic()
        self._message = ""

    def poll(self) -> None:
        now_s = time.monotonic()
        if not self._hostname or now_s - self._last_poll_s < constants.ADDRESS_POLL_S:
            return
        self._last_poll_s = now_s
        try:
            # A result that arrives late is used by the next poll.
            addresses = RESOLVER.resolve_blocking(self._hostname, constants.ADDRESS_LOOKUP_TIMEOUT_S)
        except OSError:
            return
        for address in addresses:
            missing = [opener for opener in self._openers if (opener, address) not in self._listeners]
            if missing and is_local_address(address):
                self._open_listeners(missing, address)

    def _open_listeners(self, missing: Sequence[Callable[[str], None]], address: str) -> None:
        try:
            for opener in missing:
                opener(address)
                self._listeners.add((opener, address))
            message = f"{self._hostname} now resolves to {address}; listening on that address as well"
        except OSError as error:
            message = (
                f"{self._hostname} now resolves to {address}, but the node cannot listen there: "
                f"{error.strerror or error}"
            )
        if message != self._message:
            self._message = message
            logger.warning("%s", message)


@contextmanager
def _exit_on_signals() -> Iterator[None]:
    """Exits the process on SIGTERM or SIGINT within the `with` block. Explicit handlers are needed because PID 1 of a
    container does not receive unhandled signals."""

    def exit_process(_signum: int, _frame: FrameType | None) -> NoReturn:
        raise SystemExit(EXIT_OK)

    previous_handlers = {signum: signal.signal(signum, exit_process) for signum in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


class RestoreIdResponse(NamedTuple):
    """One peer's response to a query for the restore ID (`lineage`), which identifies a cluster that was restored from
    a backup."""

    name: str
    lineage: str


def discover_restore_id(config: ClusterConfig, own_node: NodeConfig, token: str, tls: TlsManager | None = None) -> str:
    """Queries the other nodes for the ID that the running cluster received when it was restored from a backup. Returns
    "" if no cluster is running or it was not restored. This node authenticates with `token`.

    Raises `DirectoryUnavailableError` if the responses differ, which means that nodes from before and after a restore
    are both running. Also raises it if a node rejects the token, because the lineage would be unknown and a directory
    created with the wrong one is unusable."""
    peers = [node for node in config.controllers if node.id != own_node.id]
    responses = _query_peers(config, peers, token, tls)
    lineages = {response.lineage for response in responses}
    if len(lineages) > 1:
        raise DirectoryUnavailableError(_format_restore_id_conflict(responses))
    lineage = lineages.pop() if lineages else ""
    if lineage:
        logger.info(
            "cluster %s was restored with lineage %r; this node has no data and will join it", config.name, lineage
        )
    return lineage


def _query_peers(
    config: ClusterConfig, peers: Sequence[NodeConfig], token: str, tls: TlsManager | None
) -> list[RestoreIdResponse]:
    """Queries all peers concurrently and returns the responses that arrive before the timeout. A thread that is blocked
    in the resolver is abandoned."""
    results: SimpleQueue[RestoreIdResponse | DirectoryUnavailableError | None] = SimpleQueue()
    deadline_s = monotonic() + constants.LINEAGE_TOTAL_TIMEOUT_S

    def query_in_thread(peer: NodeConfig) -> None:
        try:
            while (
                is_resolvable := _is_resolvable(peer.address)
            ) is None and monotonic() < deadline_s - constants.LINEAGE_TIMEOUT_S:
                sleep(constants.CLAIM_RETRY_S)
            results.put(_query_lineage(config, peer, token, tls) if is_resolvable else None)
        except DirectoryUnavailableError as error:
            results.put(error)

    for peer in peers:
        Thread(target=query_in_thread, args=(peer,), name="cluster-identity", daemon=True).start()
    responses = []
    try:
        for _ in peers:
            response = results.get(timeout=max(0.0, deadline_s - monotonic()))
            if isinstance(response, DirectoryUnavailableError):
                raise response
            if response is not None:
                responses.append(response)
    except Empty:
        pass
    return responses


def _is_resolvable(address: str) -> bool | None:
    """Returns whether a node's address resolves, or None if the resolver is temporarily unavailable."""
    if is_ip(address):
        return True
    try:
        return bool(RESOLVER.resolve_blocking(address, constants.LINEAGE_TIMEOUT_S))
    except OSError as error:
        is_temporary = isinstance(error, TimeoutError) or error.errno == socket.EAI_AGAIN
        return None if is_temporary else False


def _query_lineage(
    config: ClusterConfig, peer: NodeConfig, token: str, tls: TlsManager | None
) -> RestoreIdResponse | None:
    """Queries one peer for the ID that its cluster received when it was restored from a backup. Returns None if it does
    not respond or belongs to another cluster. In the latter case, the consensus layer rejects the peer later and
    reports the reason."""
    fetch_status = partial(
        send_request,
        "GET",
        (peer.address, peer.rest),
        "/v1/status",
        headers=bearer_header(token),
        timeout_s=constants.LINEAGE_TIMEOUT_S,
        bytes_max=constants.LINEAGE_RESPONSE_BYTES_MAX,
    )
    try:
        try:
            http_status, body = fetch_status(tls=tls.web_client if tls else None)
        except ConnectFailed:
            if tls is None or not tls.allow_plaintext:
                raise
            # The peer may not have TLS enabled yet.
            headers = bearer_header("" if tls.withholds_token_in_plaintext else token)
            http_status, body = fetch_status(tls=None, headers=headers)
        if http_status == HTTPStatus.UNAUTHORIZED:
            raise DirectoryUnavailableError(
                f"this node has no data and cannot identify the running cluster, because {peer.name} "
                f"({format_endpoint(peer.address, peer.rest)}) rejected its access token: "
                "compare the auth.tokenFile files of both nodes"
            )
        status = json.loads(body)
        lineage = status.get("lineage", "")
        if isinstance(lineage, str) and status.get("cluster_id") == format_id(config.cluster_id(lineage)):
            return RestoreIdResponse(peer.name, lineage)
    except OSError, ValueError, AttributeError:
        pass
    return None


def _format_restore_id_conflict(responses: Sequence[RestoreIdResponse]) -> str:
    details = ", ".join(
        f"{response.name} " + (f"was restored as {response.lineage!r}" if response.lineage else "was not restored")
        for response in responses
    )
    return (
        f"this node has no data, and its peers belong to different clusters ({details}): "
        "stop the nodes that predate the restore and move their data directories away"
    )
