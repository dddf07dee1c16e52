"""Startup discovery: determines which configured node this process is.

Identifying the node may require waiting, because its hostname may not resolve to a local address until the network, the
resolver or the DNS record is ready. The name may also resolve to a different address later."""

import ipaddress
import logging
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

from rocinante.config import ClusterConfig, NodeConfig, NodeLock, NodeLockError, claim_node
from rocinante.config.node_lock import is_local_address
from rocinante.errors import EXIT_OK
from rocinante.identity import is_ip, is_loopback
from rocinante.net.resolver import RESOLVER
from rocinante.net.tls_manager import TlsManager
from rocinante.server.daemon.startup_probe import StartupProbeServer
from rocinante.server.daemon.systemd import SystemdNotifier
from rocinante.server.node import constants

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
