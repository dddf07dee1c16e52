"""Backends that speak TLS, HTTP/2 and gRPC on the loopback interface, in threads of the test."""

import socket
import socketserver
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import h2.config
import h2.connection
import h2.events
from hyperframe.frame import GoAwayFrame

from rocinante.net.tls import TlsFiles


class WebBackend(socketserver.ThreadingTCPServer):
    """Speaks either HTTP/1.1 or HTTP/2. It responds with its address, and with the status in a path such as /503."""

    def __init__(self, *, is_http2: bool = False, tls: TlsFiles | None = None) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self.address = f"127.0.0.1:{self.port}"
        self.hosts: list[str] = []
        """The host of each request."""
        self.is_last_request = False
        """Whether HTTP/2 announces the end of the connection before each response."""
        self._is_http2 = is_http2
        self._connections: list[socket.socket] = []
        self._context = None
        if tls is not None:
            self.use_certificate(tls)
        self._thread = threading.Thread(target=self.serve_forever, args=(0.01,), name="test-backend")
        self._thread.start()

    def use_certificate(self, tls: TlsFiles) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tls.certificate, tls.key)
        context.set_alpn_protocols(["h2" if self._is_http2 else "http/1.1"])
        self._context = context

    def finish_request(self, request, _address) -> None:
        with suppress(OSError), request.dup() as plain:
            self._connections.append(request)
            with self._context.wrap_socket(plain, server_side=True) if self._context else plain as connection:
                (self._serve_http2 if self._is_http2 else self._serve_http1)(connection)

    def _respond(self, host: str, path: str) -> str:
        self.hosts.append(host)
        return path[1:] if path[1:].isdecimal() else "200"

    def _serve_http1(self, connection: socket.socket) -> None:
        head = connection.recv(65536).decode("latin-1").lower()
        if not head.startswith("get "):
            connection.sendall(b"HTTP/1.1 400 -\r\n\r\n")
            return
        status = self._respond(head.partition("\nhost: ")[2].partition("\r")[0], head.split()[1])
        headers = f"Connection: close\r\nContent-Length: {len(self.address)}"
        connection.sendall(f"HTTP/1.1 {status} -\r\n{headers}\r\n\r\n{self.address}".encode())

    def _serve_http2(self, connection: socket.socket) -> None:
        peer = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="ascii"))
        peer.initiate_connection()
        while data := connection.recv(65536):
            events = peer.receive_data(data)
            connection.sendall(peer.data_to_send())
            for event in events:
                if isinstance(event, h2.events.RequestReceived):
                    headers = dict(event.headers)
                    status = self._respond(headers.get(":authority") or headers["host"], headers[":path"])
                    if self.is_last_request:
                        connection.sendall(GoAwayFrame(last_stream_id=event.stream_id).serialize())
                    peer.send_headers(event.stream_id, [(":status", status)])
                    peer.send_data(event.stream_id, self.address.encode(), end_stream=True)
                    connection.sendall(peer.data_to_send())

    def stop(self) -> None:
        self.shutdown()
        self._thread.join()
        for connection in self._connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self.server_close()


class GrpcBackend:
    """Serves /test.Echo/Call and /test.Echo/Stream, which prefix each message with the address. `health` handles the
    calls to the health service."""

    def __init__(self, *, tls: TlsFiles | None = None, health=None) -> None:
        self._executor = ThreadPoolExecutor(4, "test-grpc")
        self._server = grpc.server(self._executor)
        echo = {
            "Call": grpc.unary_unary_rpc_method_handler(self._echo),
            "Stream": grpc.stream_stream_rpc_method_handler(lambda messages, _: map(self._echo, messages)),
        }
        handlers = [grpc.method_handlers_generic_handler("test.Echo", echo)]
        if health is not None:
            check = {"Check": grpc.unary_unary_rpc_method_handler(health)}
            handlers.append(grpc.method_handlers_generic_handler("grpc.health.v1.Health", check))
        self._server.add_generic_rpc_handlers(handlers)
        if tls is None:
            self.port = self._server.add_insecure_port("127.0.0.1:0")
        else:
            credentials = grpc.ssl_server_credentials([(tls.key.read_bytes(), tls.certificate.read_bytes())])
            self.port = self._server.add_secure_port("127.0.0.1:0", credentials)
        self.address = f"127.0.0.1:{self.port}"
        self._server.start()

    def _echo(self, message: bytes, _context=None) -> bytes:
        return f"{self.address} ".encode() + message

    def stop(self) -> None:
        self._server.stop(None).wait()
        self._executor.shutdown()
