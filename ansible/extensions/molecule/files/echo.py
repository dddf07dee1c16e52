"""A TCP and UDP backend on the given port. Each response identifies this process, so that a client notices any move."""

import contextlib
import os
import socket
import socketserver
import sys
import threading

PORT = int(sys.argv[1])
IDENTITY = f"{socket.gethostname()} {os.getpid()}\n".encode()


class StreamHandler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(OSError):
            for _ in self.rfile:
                self.wfile.write(IDENTITY)


class DatagramHandler(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(IDENTITY)


socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer.request_queue_size = 128
threading.Thread(target=socketserver.UDPServer(("", PORT), DatagramHandler).serve_forever).start()
socketserver.ThreadingTCPServer(("", PORT), StreamHandler).serve_forever()
