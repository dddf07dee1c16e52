"""Gives a Python balancer an identity that its successor takes over, so that a crash leaves no report behind.

Several processes of a host may track one service. Each holds the lowest free *slot*, which is the name of an abstract
socket. The kernel frees it however the process ends, and scopes it to the network namespace, as `identity.py` does."""

import errno
import secrets
import socket
from itertools import count

from rocinante.backends.records import BalancerIdentity
from rocinante.client.backends.identity import derive_identity


class ProcessSlot:
    """Without abstract sockets, as outside Linux or in a sandbox, the identity is random and has no successor."""

    def __init__(self, service: str) -> None:
        self._socket: socket.socket | None = None
        try:
            self.identity = derive_identity([self._bind(service)])
        except OSError:
            self.release()
            self.identity = BalancerIdentity(secrets.randbits(64) or 1)

    def _bind(self, service: str) -> str:
        self._socket = socket.socket(socket.AF_UNIX)
        for slot in count():
            name = f"rocinante/track/{service}/{slot}"
            try:
                self._socket.bind(f"\0{name}")
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                break
        return name

    def release(self) -> None:
        """Frees the slot. In a forked child, it closes only that process's copy of the socket."""
        if self._socket is not None:
            self._socket.close()
