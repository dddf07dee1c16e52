"""Claims one controller of the file for this process, so that no two processes run as the same one.

A claim has two parts. The names of both endpoints are bound in Linux's abstract socket namespace: this is atomic, ends
with the process however it ends, leaves no file behind, works the same for root and other users, and spans the same
network namespace as the ports. And both ports are tested: they can be bound. The process holds the claim for its life.
The servers bind the ports themselves afterwards, without SO_REUSEPORT, so that another program's listener is still
noticed.

A node listens on its own address, or on those that `listen` says. If its own address is a host name, that must give an
address of this host by then. It may do so a moment later, when the network or the resolver is ready, so the caller may
try again (`ClaimError.may_pass`)."""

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
    """No controller can be claimed. The message has one line with the reason for each that was tried."""

    def __init__(self, message: str, *, may_pass: bool = False) -> None:
        """`may_pass`: only the name of a controller gives no address of this host yet."""
        super().__init__(message)
        self.may_pass = may_pass


class Claim:
    """This process is `controller` until `close`, or until it ends, and listens on the addresses `listen`."""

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
        """It listens where its own host name leads, which may change."""
        self._holds = holds

    def close(self) -> None:
        """Ends the claim, so that another process may have the controller."""
        for hold in self._holds:
            hold.close()

    def __enter__(self) -> Claim:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _TakenError(Exception):
    """This controller cannot be claimed; the message says why."""


class _AwayError(_TakenError):
    """The controller's name gives no address of this host now."""


class _UnknownError(_AwayError):
    """The controller's name gives no address at all now."""


def claim(
    config: ClusterConfig,
    name: str | None = None,
    listen: tuple[str, ...] = (),
    *,
    free: Callable[[], object] = lambda: None,
) -> Claim:
    """Claims the controller `name`, or without a name the first one whose address is on this host and whose ports are
    free. `listen` stands instead of the addresses that the file says. Where either is given, a node with a host name
    among several needs `name`. `free` is called before the ports are tested, and frees those that this process uses.

    Raises ClaimError.
    """
    if name is not None:
        controller = config.controller(name)
        if controller is None:
            names = [known.name for known in config.controllers]
            raise ClaimError(
                f"no controller is named {name!r}{did_you_mean(name, names)}: there are {', '.join(names)}"
            )
        try:
            return _claim(controller, listen or controller.listen, free)
        except _TakenError as reason:
            may_pass = isinstance(reason, _AwayError)
            raise ClaimError(f"cannot be {name}: {reason}", may_pass=may_pass) from None
    reasons, may_pass = [], False
    for controller in config.controllers:
        places = listen or controller.listen
        try:
            if places and len(config.controllers) > 1 and not is_ip(controller.address):
                # Addresses change there. An old record may lead to this host, and two nodes would be the same one.
                raise _TakenError("a name that may lead elsewhere does not tell which node this is: say it by --name")
            if places:
                _own(controller.address)  # another host's controller is not this one
            return _claim(controller, places, free)
        except _TakenError as reason:
            reasons.append(f"{controller.name}: {reason}")
            may_pass = may_pass or isinstance(reason, _UnknownError)
    said = f"no controller of cluster {config.name} is free on this host ({'; '.join(reasons)})"
    raise ClaimError(said, may_pass=may_pass)


def _claim(controller: Controller, listen: tuple[str, ...], free: Callable[[], object]) -> Claim:
    """`listen` is empty if the node listens on its own address."""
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
    """The IP addresses that a node's address gives on this host."""
    if is_ip(address):
        _test_address(address)
        return (address,)
    try:
        found = RESOLVER.resolve_now(address, bounds.RESOLVE_S)
    except OSError as error:
        raise _UnknownError(f"{address} has no address yet: {why_unknown(error)}") from None
    own = tuple(each for each in found if is_of_this_host(each))
    if not own:
        raise _AwayError(f"{address} is {' and '.join(found)}, which is not an address of this host")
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
    """Whether a node with this address can run here. A host name is looked up."""
    try:
        _own(address)
    except _TakenError:
        return False
    return True


def addresses_here(config: ClusterConfig) -> list[str]:
    """The addresses of the controllers that can run on this host. All names are looked up at the same time, so that a
    resolver that does not answer is waited for once."""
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
            raise _TakenError(f"{place} needs a privilege that this process does not have (ports below 1024)") from None
        raise _TakenError(f"{place} cannot be used: {error.strerror}") from None


def _bind(address: str, port: int) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as test:
        # As gRPC and waitress do: connections in TIME_WAIT of an earlier process do not count, a listener does.
        test.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            test.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address != "::"))  # `::` is every address
        test.bind((address, port))


def _holder(place: str) -> str:
    """The process that claimed it, as far as /proc tells."""
    name = "@" + _NAMESPACE[1:] + place
    return _process(next((c.pid for c in _connections("unix") if str(c.laddr) == name), None))


def _user(address: str, port: int) -> str:
    """The process that uses the port, as far as /proc tells."""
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
"""RTF_UP of linux/route.h"""


def default_interface(ipv4: str | None = None, ipv6: str | None = None) -> str:
    """The interface of the default route, IPv4 before IPv6 (the texts of /proc/net/route and ipv6_route); "" when
    there is none."""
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
