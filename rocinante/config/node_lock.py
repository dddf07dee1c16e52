"""Claims one of the configured nodes for this process, so that no two processes run as the same node.

A claim has two parts. First, the names of both endpoints are bound in Linux's abstract socket namespace. This is
atomic, is released however the process exits, leaves no file behind, works the same for root and other users, and is
scoped to the same network namespace as the ports. Second, both ports are tested by binding them. The process holds the
claim for its lifetime. The servers later bind the ports themselves, without SO_REUSEPORT, so that another program's
listener is still detected.

A node listens on its own address, or on those in `listen`. If its address is a host name, that name must resolve to a
local address. This may only happen once the network or the resolver is ready, so the caller may retry
(`ClaimError.is_transient`)."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from rocinante.config import bounds
from rocinante.config.model import ClusterConfig, Controller
from rocinante.config.parsers import did_you_mean
from rocinante.identity import endpoint, is_ip
from rocinante.net.resolver import RESOLVER, why_unknown

_NAMESPACE: Final = "\0rocinante/claim/"


class ClaimError(Exception):
    """No node could be claimed for this process. The one-line message gives the reason for each node that was tried."""

    def __init__(self, message: str, *, may_pass: bool = False) -> None:
        """Creates the error. `is_transient` means that a node's host name merely does not resolve to a local address
        yet."""
        super().__init__(message)
        self.may_pass = may_pass


class Claim:
    """An exclusive claim to run as `node`, held until `close` is called or the process exits.

    `listen` holds the addresses to listen on."""

    def __init__(
        self,
        controller: Controller,
        holds: list[socket.socket],
        listen: tuple[str, ...] = (),
        *,
        follows_name: bool = False,
    ) -> None:
        self.controller = controller
        self.listen = listen or (controller.address,)
        self.follows_name = follows_name
        """Whether the node listens on the addresses that its host name resolves to, which may change."""
        self._holds = holds

    def close(self) -> None:
        """Releases the claim, so that another process can run as this node."""
        for hold in self._holds:
            hold.close()

    def __enter__(self) -> Claim:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _TakenError(Exception):
    """A specific node cannot be claimed. The message gives the reason."""


class _AwayError(_TakenError):
    """The node's host name does not currently resolve to an address of this host."""


class _UnknownError(_AwayError):
    """The node's host name does not currently resolve at all."""


def claim(
    config: ClusterConfig,
    name: str | None = None,
    listen: tuple[str, ...] = (),
    *,
    free: Callable[[], object] = lambda: None,
) -> Claim:
    """Claims the node `name`, or by default the first node whose address is local and whose ports are free.

    `listen` overrides the listen addresses in the file. If listen addresses are set in either place, and the cluster
    has several nodes, a node with a host name must be selected by `name`. `release_ports` is called before the ports
    are tested, to free those that this process uses.

    Raises ClaimError."""
    if name is not None:
        controller = config.controller(name)
        if controller is None:
            names = [known.name for known in config.controllers]
            raise ClaimError(
                f"no node is named {name!r}{did_you_mean(name, names)}: the configured nodes are {', '.join(names)}"
            )
        try:
            return _claim(controller, listen or controller.listen, free)
        except _TakenError as reason:
            may_pass = isinstance(reason, _AwayError)
            raise ClaimError(f"cannot run as {name}: {reason}", may_pass=may_pass) from None
    reasons, may_pass = [], False
    for controller in config.controllers:
        places = listen or controller.listen
        try:
            if places and len(config.controllers) > 1 and not is_ip(controller.address):
                # Addresses change in such setups. A stale DNS record may point to this host, and two processes would
                # then run as the same node.
                raise _TakenError("cannot identify this node by its host name, which may resolve to another host: use --name")
            if places:
                _own(controller.address)  # skips the nodes of other hosts
            return _claim(controller, places, free)
        except _TakenError as reason:
            reasons.append(f"{controller.name}: {reason}")
            may_pass = may_pass or isinstance(reason, _UnknownError)
    said = f"no node of cluster {config.name} is available on this host ({'; '.join(reasons)})"
    raise ClaimError(said, may_pass=may_pass)


def _claim(controller: Controller, listen: tuple[str, ...], free: Callable[[], object]) -> Claim:
    """Locks a node's endpoints and tests its ports. `listen` is empty if the node listens on its own address."""
    holds: list[socket.socket] = []
    follows_name = not listen and not is_ip(controller.address)
    try:
        if listen:
            for address in listen:
                _test_address(address)
        else:
            listen = _own(controller.address)
        free()
        for port in (controller.port, controller.rest):
            holds.append(_hold(controller.address, port))
            for address in listen:
                _test_port(address, port)
    except _TakenError:
        for hold in holds:
            hold.close()
        raise
    return Claim(controller, holds, listen, follows_name=follows_name)


def _own(address: str) -> tuple[str, ...]:
    """Returns the local IP addresses that a node's address resolves to. Raises `_NodeUnavailableError` if there are
    none."""
    if is_ip(address):
        _test_address(address)
        return (address,)
    try:
        found = RESOLVER.resolve_now(address, bounds.RESOLVE_S)
    except OSError as error:
        raise _UnknownError(f"{address} cannot be resolved yet: {why_unknown(error)}") from None
    own = tuple(each for each in found if is_of_this_host(each))
    if not own:
        raise _AwayError(f"{address} resolves to {' and '.join(found)}, which is not an address of this host")
    return own


def _hold(address: str, port: int) -> socket.socket:
    place = endpoint(address, port)
    hold = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        hold.bind(_NAMESPACE + place)
    except OSError as error:
        hold.close()
        if error.errno == errno.EADDRINUSE:
            raise _TakenError(f"{place} is claimed{_holder(place)}") from None
        raise _TakenError(f"{place} cannot be claimed: {error.strerror}") from None
    return hold


def _test_address(address: str) -> None:
    try:
        _bind(address, 0)
    except OSError as error:
        if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
            raise _TakenError(f"{address} is not an address of this host") from None
        raise _TakenError(f"{address} cannot be used: {error.strerror}") from None


def is_of_this_host(address: str) -> bool:
    """Returns whether an IP address or host name refers to this host, so that a node with that address can run here."""
    try:
        _own(address)
    except _TakenError:
        return False
    return True


def addresses_here(config: ClusterConfig) -> list[str]:
    """Returns the addresses of the configured nodes that can run on this host.

    All host names are resolved concurrently, so that an unresponsive resolver causes only one timeout."""
    own = [controller.address for controller in config.controllers]
    looked = RESOLVER.resolve_all((address for address in own if not is_ip(address)), bounds.RESOLVE_S)
    found = []
    for address in own:
        gives = looked.get(address, (address,))
        if not isinstance(gives, OSError) and any(map(is_of_this_host, gives)):
            found.append(address)
    return found


def _test_port(address: str, port: int) -> None:
    place = endpoint(address, port)
    try:
        _bind(address, port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise _TakenError(f"{place} is in use{_user(address, port)}") from None
        if error.errno == errno.EACCES:
            raise _TakenError(f"{place} is a privileged port (below 1024), which this process may not bind") from None
        raise _TakenError(f"{place} cannot be used: {error.strerror}") from None


def _bind(address: str, port: int) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as test:
        # As in gRPC and waitress: an earlier process's connections in TIME_WAIT are ignored, but a listener is not.
        test.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            test.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address != "::"))  # `::` also covers IPv4
        test.bind((address, port))


def _holder(place: str) -> str:
    """Returns a message suffix that names the process holding an endpoint's lock, as far as /proc reveals it."""
    name = "@" + _NAMESPACE[1:] + place
    return _process(next((c.pid for c in _connections("unix") if str(c.laddr) == name), None))


def _user(address: str, port: int) -> str:
    """Returns a message suffix that names the process using a port, as far as /proc reveals it."""
    wildcards = {"0.0.0.0", "::"}
    pids = (
        c.pid
        for c in _connections("tcp")
        if c.laddr and c.laddr.port == port and c.pid and (c.laddr.ip == address or {c.laddr.ip, address} & wildcards)
    )
    return _process(next(pids, None))


def _connections(kind: str) -> list[psutil._ntuples.sconn]:
    try:
        return psutil.net_connections(kind)
    except (psutil.Error, OSError):
        return []


def _process(pid: int | None) -> str:
    if pid is None:
        return " by another process"
    if pid == os.getpid():
        return " by this process"
    try:
        return f" by process {pid} ({psutil.Process(pid).name()})"
    except psutil.Error:
        return f" by process {pid}"


_UP: Final = 1
"""The route flag RTF_UP from linux/route.h."""


def default_interface(ipv4: str | None = None, ipv6: str | None = None) -> str:
    """Returns the interface of the default route, preferring IPv4, or "" if there is none.

    `ipv4` and `ipv6` override the contents of /proc/net/route and /proc/net/ipv6_route."""
    ipv4 = _read("/proc/net/route") if ipv4 is None else ipv4
    best: tuple[int, str] | None = None
    for line in ipv4.splitlines()[1:]:
        name, destination, _, flags, _, _, metric, mask, *_ = line.split()
        if destination == mask == "00000000" and int(flags, 16) & _UP:
            best = min(best or (int(metric), name), (int(metric), name))
    if best is not None:
        return best[1]
    ipv6 = _read("/proc/net/ipv6_route") if ipv6 is None else ipv6
    for line in ipv6.splitlines():
        destination, length, *_, flags, name = line.split()
        if int(destination, 16) == 0 and length == "00" and int(flags, 16) & _UP and name != "lo":
            return name
    return ""


def _read(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError:
        return ""
