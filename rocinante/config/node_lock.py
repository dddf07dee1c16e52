"""Claims one of the configured nodes for this process, so that no two processes run as the same node.

A claim has two parts. First, the names of both endpoints are bound in Linux's abstract socket namespace. This is
atomic, is released however the process exits, leaves no file behind, works the same for root and other users, and is
scoped to the same network namespace as the ports. Second, both ports are tested by binding them. The process holds the
claim for its lifetime. The servers later bind the ports themselves, without SO_REUSEPORT, so that another program's
listener is still detected.

A node listens on its own address, or on those in `listen`. If its address is a host name, that name must resolve to a
local address. This may only happen once the network or the resolver is ready, so the caller may retry
(`NodeLockError.is_transient`)."""

import errno
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from rocinante.config import constants
from rocinante.config.model import ClusterConfig, NodeConfig
from rocinante.config.parsers import format_spelling_hint
from rocinante.identity import format_endpoint, is_ip
from rocinante.net.resolver import RESOLVER, describe_lookup_error

_LOCK_NAME_PREFIX: Final = "\0rocinante/claim/"


class NodeLockError(Exception):
    """No node could be claimed for this process. The one-line message gives the reason for each node that was tried."""

    def __init__(self, message: str, *, is_transient: bool = False) -> None:
        """Creates the error. `is_transient` means that a node's host name merely does not resolve to a local address
        yet."""
        super().__init__(message)
        self.is_transient = is_transient


class NodeLock:
    """An exclusive claim to run as `node`, held until `close` is called or the process exits.

    `listen` holds the addresses to listen on."""

    def __init__(
        self,
        node: NodeConfig,
        lock_sockets: list[socket.socket],
        listen: tuple[str, ...] = (),
        *,
        tracks_dns: bool = False,
    ) -> None:
        self.node = node
        self.listen = listen or (node.address,)
        self.tracks_dns = tracks_dns
        """Whether the node listens on the addresses that its host name resolves to, which may change."""
        self._lock_sockets = lock_sockets

    def close(self) -> None:
        """Releases the claim, so that another process can run as this node."""
        for lock_socket in self._lock_sockets:
            lock_socket.close()

    def __enter__(self) -> NodeLock:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _NodeUnavailableError(Exception):
    """A specific node cannot be claimed. The message gives the reason."""


class _NonLocalAddressError(_NodeUnavailableError):
    """The node's host name does not currently resolve to an address of this host."""


class _UnresolvedHostError(_NonLocalAddressError):
    """The node's host name does not currently resolve at all."""


def claim_node(
    config: ClusterConfig,
    name: str | None = None,
    listen: tuple[str, ...] = (),
    *,
    release_ports: Callable[[], object] = lambda: None,
) -> NodeLock:
    """Claims the node `name`, or by default the first node whose address is local and whose ports are free.

    `listen` overrides the listen addresses in the file. If listen addresses are set in either place, and the cluster
    has several nodes, a node with a host name must be selected by `name`. `release_ports` is called before the ports
    are tested, to free those that this process uses.

    Raises NodeLockError."""
    if name is not None:
        node = config.find_node(name)
        if node is None:
            names = [candidate.name for candidate in config.controllers]
            raise NodeLockError(
                f"no node is named {name!r}{format_spelling_hint(name, names)}: "
                f"the configured nodes are {', '.join(names)}"
            )
        try:
            return _try_claim(node, listen or node.listen, release_ports)
        except _NodeUnavailableError as reason:
            is_transient = isinstance(reason, _NonLocalAddressError)
            raise NodeLockError(f"cannot run as {name}: {reason}", is_transient=is_transient) from None
    reasons, is_transient = [], False
    for node in config.controllers:
        listen_addresses = listen or node.listen
        try:
            if listen_addresses and len(config.controllers) > 1 and not is_ip(node.address):
                # Addresses change in such setups. A stale DNS record may point to this host, and two processes would
                # then run as the same node.
                raise _NodeUnavailableError(
                    "cannot identify this node by its host name, which may resolve to another host: use --name"
                )
            if listen_addresses:
                _resolve_local_addresses(node.address)  # skips the nodes of other hosts
            return _try_claim(node, listen_addresses, release_ports)
        except _NodeUnavailableError as reason:
            reasons.append(f"{node.name}: {reason}")
            is_transient = is_transient or isinstance(reason, _UnresolvedHostError)
    message = f"no node of cluster {config.name} is available on this host ({'; '.join(reasons)})"
    raise NodeLockError(message, is_transient=is_transient)


def _try_claim(node: NodeConfig, listen: tuple[str, ...], release_ports: Callable[[], object]) -> NodeLock:
    """Locks a node's endpoints and tests its ports. `listen` is empty if the node listens on its own address."""
    lock_sockets: list[socket.socket] = []
    tracks_dns = not listen and not is_ip(node.address)
    try:
        if listen:
            for address in listen:
                _check_local_address(address)
        else:
            listen = _resolve_local_addresses(node.address)
        release_ports()
        for port in (node.port, node.rest):
            lock_sockets.append(_lock_endpoint(node.address, port))
            for address in listen:
                _check_port_free(address, port)
    except _NodeUnavailableError:
        for lock_socket in lock_sockets:
            lock_socket.close()
        raise
    return NodeLock(node, lock_sockets, listen, tracks_dns=tracks_dns)


def _resolve_local_addresses(address: str) -> tuple[str, ...]:
    """Returns the local IP addresses that a node's address resolves to. Raises `_NodeUnavailableError` if there are
    none."""
    if is_ip(address):
        _check_local_address(address)
        return (address,)
    try:
        resolved = RESOLVER.resolve_blocking(address, constants.RESOLVE_TIMEOUT_S)
    except OSError as error:
        raise _UnresolvedHostError(f"{address} cannot be resolved yet: {describe_lookup_error(error)}") from None
    local = tuple(ip for ip in resolved if is_local_address(ip))
    if not local:
        raise _NonLocalAddressError(
            f"{address} resolves to {' and '.join(resolved)}, which is not an address of this host"
        )
    return local


def _lock_endpoint(address: str, port: int) -> socket.socket:
    address_port = format_endpoint(address, port)
    lock_socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        lock_socket.bind(_LOCK_NAME_PREFIX + address_port)
    except OSError as error:
        lock_socket.close()
        if error.errno == errno.EADDRINUSE:
            raise _NodeUnavailableError(f"{address_port} is claimed{_describe_lock_holder(address_port)}") from None
        raise _NodeUnavailableError(f"{address_port} cannot be claimed: {error.strerror}") from None
    return lock_socket


def _check_local_address(address: str) -> None:
    try:
        _try_bind(address, 0)
    except OSError as error:
        if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
            raise _NodeUnavailableError(f"{address} is not an address of this host") from None
        raise _NodeUnavailableError(f"{address} cannot be used: {error.strerror}") from None


def is_local_address(address: str) -> bool:
    """Returns whether an IP address or host name refers to this host, so that a node with that address can run here."""
    try:
        _resolve_local_addresses(address)
    except _NodeUnavailableError:
        return False
    return True


def local_node_addresses(config: ClusterConfig) -> list[str]:
    """Returns the addresses of the configured nodes that can run on this host.

    All host names are resolved concurrently, so that an unresponsive resolver causes only one timeout."""
    addresses = [node.address for node in config.controllers]
    results = RESOLVER.resolve_all(
        (address for address in addresses if not is_ip(address)), constants.RESOLVE_TIMEOUT_S
    )
    local = []
    for address in addresses:
        resolved = results.get(address, (address,))
        if not isinstance(resolved, OSError) and any(map(is_local_address, resolved)):
            local.append(address)
    return local


def _check_port_free(address: str, port: int) -> None:
    address_port = format_endpoint(address, port)
    try:
        _try_bind(address, port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise _NodeUnavailableError(f"{address_port} is in use{_describe_port_owner(address, port)}") from None
        if error.errno == errno.EACCES:
            raise _NodeUnavailableError(
                f"{address_port} is a privileged port (below 1024), which this process may not bind"
            ) from None
        raise _NodeUnavailableError(f"{address_port} cannot be used: {error.strerror}") from None


def _try_bind(address: str, port: int) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # As in gRPC and waitress: an earlier process's connections in TIME_WAIT are ignored, but a listener is not.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address != "::"))  # `::` also covers IPv4
        probe.bind((address, port))


def _describe_lock_holder(address_port: str) -> str:
    """Returns a message suffix that names the process holding an endpoint's lock, as far as /proc reveals it."""
    name = "@" + _LOCK_NAME_PREFIX[1:] + address_port
    return _describe_process(next((c.pid for c in _list_host_sockets("unix") if str(c.laddr) == name), None))


def _describe_port_owner(address: str, port: int) -> str:
    """Returns a message suffix that names the process using a port, as far as /proc reveals it."""
    wildcards = {"0.0.0.0", "::"}
    pids = (
        c.pid
        for c in _list_host_sockets("tcp")
        if c.laddr and c.laddr.port == port and c.pid and (c.laddr.ip == address or {c.laddr.ip, address} & wildcards)
    )
    return _describe_process(next(pids, None))


def _list_host_sockets(kind: str) -> list[psutil._ntuples.sconn]:
    try:
        return psutil.net_connections(kind)
    except psutil.Error, OSError:
        return []


def _describe_process(pid: int | None) -> str:
    if pid is None:
        return " by another process"
    if pid == os.getpid():
        return " by this process"
    try:
        return f" by process {pid} ({psutil.Process(pid).name()})"
    except psutil.Error:
        return f" by process {pid}"


_RTF_UP: Final = 1
"""The route flag RTF_UP from linux/route.h."""


def default_interface(ipv4: str | None = None, ipv6: str | None = None) -> str:
    """Returns the interface of the default route, preferring IPv4, or "" if there is none.

    `ipv4` and `ipv6` override the contents of /proc/net/route and /proc/net/ipv6_route."""
    ipv4 = _read_proc_file("/proc/net/route") if ipv4 is None else ipv4
    best: tuple[int, str] | None = None
    for line in ipv4.splitlines()[1:]:
        name, destination, _, flags, _, _, metric, mask, *_ = line.split()
        if destination == mask == "00000000" and int(flags, 16) & _RTF_UP:
            best = min(best or (int(metric), name), (int(metric), name))
    if best is not None:
        return best[1]
    ipv6 = _read_proc_file("/proc/net/ipv6_route") if ipv6 is None else ipv6
    for line in ipv6.splitlines():
        destination, length, *_, flags, name = line.split()
        if int(destination, 16) == 0 and length == "00" and int(flags, 16) & _RTF_UP and name != "lo":
            return name
    return ""


def _read_proc_file(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError:
        return ""
