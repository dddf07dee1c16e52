"""Opens the agent's listening sockets, and keeps them open across restarts.

Under systemd, each new socket goes into the unit's file descriptor store, and the next process inherits it. Connections
then wait in the socket's queue instead of being refused. Unlike a socket unit, this follows `--listen`. The sockets of
a socket unit are inherited in the same way (sd_listen_fds(3))."""

import ipaddress
import logging
import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from hashlib import sha256
from itertools import zip_longest
from pathlib import Path
from typing import Final

from rocinante.agents.control_server import listen_for_proxy, listen_tcp, parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.errors import EXIT_USAGE

log = logging.getLogger(__name__)
_FIRST_INHERITED_FD: Final = 3
LocalAddress = tuple[str, int] | Path


def parse_local_address(text: str, option: str = "--listen") -> LocalAddress:
    """Parses a loopback address or the path of a Unix socket. Raises AgentError."""
    if "/" in text:
        return Path(text.removeprefix("unix:"))
    host, port = parse_address_option(text, option)
    if not ipaddress.ip_address(host).is_loopback:
        advice = "use a loopback address or a Unix socket, because the agent does not authenticate its callers"
        raise AgentError(f"{option} {text}: {advice}", EXIT_USAGE)
    return host, port


def open_listeners(addresses: Sequence[str], cleanup: ExitStack) -> list[socket.socket]:
    """Returns a listening socket for each address. Raises AgentError."""
    wanted = {parse_local_address(text): text for text in addresses}
    listeners = {}
    for listener, name in _take_inherited_sockets():
        bound = listener.getsockname()
        address = Path(os.fsdecode(bound)) if listener.family == socket.AF_UNIX else bound[:2]
        if address in wanted and (not isinstance(address, Path) or address.is_socket()):
            listeners[address] = listener
        else:
            log.warning("closing the inherited socket %s, which --listen does not name or whose file is gone", address)
            listener.close()
            _notify_systemd(f"FDSTOREREMOVE=1\nFDNAME={name}")
    for address, text in wanted.items():
        if address not in listeners:
            listeners[address] = _open_listener(address, text, cleanup)
    return list(listeners.values())


def _open_listener(address: LocalAddress, text: str, cleanup: ExitStack) -> socket.socket:
    listener = listen_for_proxy(address) if isinstance(address, Path) else listen_tcp(text, "--listen")
    is_stored = _notify_systemd(f"FDSTORE=1\nFDNAME={sha256(os.fsencode(text)).hexdigest()}", listener.fileno())
    if isinstance(address, Path) and not is_stored:
        cleanup.callback(address.unlink, missing_ok=True)
    return listener


def _take_inherited_sockets() -> list[tuple[socket.socket, str]]:
    if os.environ.pop("LISTEN_PID", "") != str(os.getpid()):
        return []
    count = int(os.environ.pop("LISTEN_FDS", "0"))
    names = os.environ.pop("LISTEN_FDNAMES", "").split(":")[:count]
    return [
        (socket.socket(fileno=_FIRST_INHERITED_FD + number), name or "")
        for number, name in zip_longest(range(count), names)
    ]


def _notify_systemd(message: str, *fds: int) -> bool:
    """Sends a notification with file descriptors, which `sdnotify` cannot do. Returns whether it was sent."""
    if not (address := os.environ.get("NOTIFY_SOCKET")):
        return False
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.connect("\0" + address[1:] if address.startswith("@") else address)
            socket.send_fds(connection, [message.encode()], fds)
    except OSError as error:
        log.warning("cannot notify systemd, so connections will be refused during a restart: %s", error)
        return False
    return True
