"""TLS for the generator's connections. It calls OpenSSL directly, because C code cannot use an `ssl.SSLSocket`."""

import ctypes
import ctypes.util
import socket
from ctypes import c_void_p
from functools import cache
from typing import Final

LIBRARY_NAME: Final = ctypes.util.find_library("ssl") or "libssl.so.3"
_ALPN_PROTOCOLS: Final = b"\x02h2"


@cache
def _load_context() -> tuple[ctypes.CDLL, c_void_p]:
    library = ctypes.CDLL(LIBRARY_NAME)
    for function in (library.TLS_client_method, library.SSL_CTX_new, library.SSL_new):
        function.restype = c_void_p
    context = c_void_p(library.SSL_CTX_new(c_void_p(library.TLS_client_method())))
    library.SSL_CTX_set_alpn_protos(context, _ALPN_PROTOCOLS, len(_ALPN_PROTOCOLS))
    return library, context


class TlsSession:
    """A client session with one of the benchmark's own nodes, whose certificate it does not verify."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._library, context = _load_context()
        self._handle = c_void_p(self._library.SSL_new(context))
        self._library.SSL_set_fd(self._handle, connected.fileno())
        if self._library.SSL_connect(self._handle) != 1:
            self.close()
            raise ConnectionError("the TLS handshake failed")

    def sendall(self, data: bytes) -> None:
        if self._library.SSL_write(self._handle, data, len(data)) != len(data):
            raise ConnectionError("the TLS connection has ended")

    def recv(self, size: int) -> bytes:
        buffer = ctypes.create_string_buffer(size)
        received = self._library.SSL_read(self._handle, buffer, size)
        return buffer.raw[: max(0, received)]

    def make_nonblocking(self) -> c_void_p:
        """Prepares the session for an event loop, and returns its `SSL *`."""
        self._socket.setblocking(False)
        self._library.SSL_set_read_ahead(self._handle, 1)
        return self._handle

    def close(self) -> None:
        self._library.SSL_free(self._handle)
        self._handle = c_void_p()
