"""MQTT and TURN clients that exchange messages without a pause. Runs as a script, and uses only the standard library.

    clients.py run SERVICE-ADDRESS PEER-ADDRESS
    clients.py echo PEER-ADDRESS

`run` reads commands, and responds to each with the state of all clients as a line of JSON:

    join NAME KIND SOURCE-ADDRESS    starts a client of the kind `mqtt` or `turn`
    renew NAME                       makes it end its session in an orderly way, and start another one
    status

`echo` is the peer to which the TURN clients relay their datagrams.

A client has no timeout on an established session, so a slow machine cannot cause a reconnect. It reconnects only if its
connection is closed or reset, or if the server does not know its allocation."""

import itertools
import json
import os
import re
import socket
import struct
import sys
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

MQTT_PORT: Final = 1883
TURN_PORT: Final = 3478
PEER_PORT: Final = 7000
_PAUSE_S: Final = 0.1
_RETRANSMIT_S: Final = 0.3
_CONNECT_TIMEOUT_S: Final = 5.0
_MAGIC_COOKIE: Final = bytes.fromhex("2112a442")
_CHANNEL: Final = 0x4000
_ALLOCATE, _REFRESH, _CHANNEL_BIND = 0x003, 0x004, 0x009
_SUCCESS: Final = 0x100
_ERROR_CLASS: Final = 0x110
_ERROR_CODE, _CHANNEL_NUMBER, _LIFETIME = 0x09, 0x0C, 0x0D
_XOR_PEER_ADDRESS, _XOR_RELAYED_ADDRESS, _REQUESTED_TRANSPORT, _XOR_MAPPED_ADDRESS = 0x12, 0x16, 0x19, 0x20


class MqttSession:
    """An MQTT 5 connection that is subscribed to its own topic."""

    def __init__(self, sock: socket.socket, service: str, _peer: str) -> None:
        self._socket = sock
        self._topic = _encode_string(os.urandom(8).hex().encode())
        self.seen_as = ""
        sock.settimeout(_CONNECT_TIMEOUT_S)
        sock.connect((service, MQTT_PORT))
        # Without a client ID, the broker assigns one. The lab's brokers begin it with their address.
        self._send(0x10, _encode_string(b"MQTT") + struct.pack("!BBHB", 5, 2, 3600, 0) + _encode_string(b""))
        self.backend = re.findall(rb"broker-([\d.]+)-", self._receive())[0].decode()
        self._send(0x82, struct.pack("!HB", 1, 0) + self._topic + b"\0")
        self._receive()
        sock.settimeout(None)

    def exchange(self, message: bytes) -> None:
        self._send(0x30, self._topic + b"\0" + message)
        if not self._receive().endswith(message):
            raise ConnectionError("received another message than it published")

    def end(self) -> None:
        self._send(0xE0, b"")

    def _send(self, header: int, body: bytes) -> None:
        self._socket.sendall(bytes((header, len(body))) + body)

    def _receive(self) -> bytes:
        """Returns the body of the next packet. All are shorter than 128 bytes, so their length takes one byte."""
        return self._read(self._read(2)[1])

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            if not (chunk := self._socket.recv(size - len(data))):
                raise ConnectionError("the connection was closed")
            data += chunk
        return data


class TurnSession:
    """A TURN allocation with a channel to the peer."""

    def __init__(self, sock: socket.socket, service: str, peer: str) -> None:
        self._socket = sock
        sock.settimeout(_RETRANSMIT_S)
        sock.connect((service, TURN_PORT))
        response = self._request(_ALLOCATE, {_REQUESTED_TRANSPORT: bytes((socket.IPPROTO_UDP, 0, 0, 0))})
        self.backend = socket.inet_ntoa(_mask(response[_XOR_RELAYED_ADDRESS][4:]))
        self.seen_as = socket.inet_ntoa(_mask(response[_XOR_MAPPED_ADDRESS][4:]))
        address = b"\0\1" + _mask(PEER_PORT.to_bytes(2)) + _mask(socket.inet_aton(peer))
        self._request(_CHANNEL_BIND, {_CHANNEL_NUMBER: struct.pack("!H2x", _CHANNEL), _XOR_PEER_ADDRESS: address})

    def exchange(self, message: bytes) -> None:
        """Refreshes the allocation before each attempt, because a server ignores the data of an unknown client."""
        datagram = struct.pack("!HH", _CHANNEL, len(message)) + message
        while True:
            self._request(_REFRESH, {})
            if self._transmit(datagram, datagram):
                return

    def end(self) -> None:
        self._request(_REFRESH, {_LIFETIME: bytes(4)}, may_fail=True)  # A retransmission finds no allocation.

    def _request(self, method: int, attributes: dict[int, bytes], *, may_fail: bool = False) -> dict[int, bytes]:
        body = b"".join(struct.pack("!HH", kind, len(value)) + value for kind, value in attributes.items())
        transaction = os.urandom(12)
        request = struct.pack("!HH", method, len(body)) + _MAGIC_COOKIE + transaction + body
        while not (response := self._transmit(request, transaction)):
            pass
        attributes = _parse_attributes(response[20:])
        if int.from_bytes(response[:2]) & _ERROR_CLASS != _SUCCESS and not may_fail:
            hundreds, number = attributes[_ERROR_CODE][2:4]
            raise ConnectionError(f"TURN error {100 * hundreds + number}")
        return attributes

    def _transmit(self, datagram: bytes, expected: bytes) -> bytes:
        """Returns the response that contains `expected`, or nothing if it is time to retransmit. Ignores ICMP errors,
        as many UDP clients do, so only the balancer can take this client off a dead backend."""
        try:
            self._socket.send(datagram)
            while expected not in (response := self._socket.recv(2048)):
                pass
        except TimeoutError:
            return b""
        except OSError:
            time.sleep(_RETRANSMIT_S)
            return b""
        return response


def _encode_string(text: bytes) -> bytes:
    return len(text).to_bytes(2) + text


def _mask(value: bytes) -> bytes:
    return bytes(byte ^ mask for byte, mask in zip(value, _MAGIC_COOKIE, strict=False))


def _parse_attributes(data: bytes) -> dict[int, bytes]:
    attributes = {}
    while data:
        kind, size = struct.unpack_from("!HH", data)
        attributes[kind] = data[4 : 4 + size]
        data = data[4 + size + -size % 4 :]
    return attributes


class Client:
    """Keeps one session open, and records how each one went."""

    def __init__(self, kind: str, source: str, service: str, peer: str) -> None:
        self._kind, self._source, self._service, self._peer = kind, source, service, peer
        self.must_renew = threading.Event()
        self._backends: list[str] = []
        self._errors: list[str] = []
        self._seen_as = ""
        self._exchanges = 0

    def describe(self) -> dict[str, object]:
        return {
            "source": self._source,
            "seen_as": self._seen_as,
            "backends": self._backends.copy(),
            "errors": self._errors.copy(),
            "exchanges": self._exchanges,
        }

    def run(self) -> NoReturn:
        is_mqtt = self._kind == "mqtt"
        while True:
            with socket.socket(type=socket.SOCK_STREAM if is_mqtt else socket.SOCK_DGRAM) as sock, suppress(OSError):
                sock.bind((self._source, 0))
                self._use((MqttSession if is_mqtt else TurnSession)(sock, self._service, self._peer))
            time.sleep(_PAUSE_S)

    def _use(self, session: MqttSession | TurnSession) -> None:
        self._seen_as = session.seen_as
        self._backends.append(session.backend)
        try:
            for number in itertools.count():
                session.exchange(number.to_bytes(8))
                self._exchanges += 1
                if self.must_renew.wait(_PAUSE_S):
                    self.must_renew.clear()
                    session.end()
                    return
        except OSError as error:
            self._errors.append(f"{session.backend}: {error}")


def run_clients(service: str, peer: str) -> None:
    clients: dict[str, Client] = {}
    for line in sys.stdin:
        match line.split():
            case ["join", name, kind, source]:
                clients[name] = Client(kind, source, service, peer)
                threading.Thread(target=clients[name].run, name=name, daemon=True).start()
            case ["renew", name]:
                clients[name].must_renew.set()
        print(json.dumps({name: client.describe() for name, client in clients.items()}), flush=True)


def echo(address: str) -> NoReturn:
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind((address, PEER_PORT))
    while True:
        sock.sendto(*sock.recvfrom(2048))


if __name__ == "__main__":
    if sys.argv[1] == "echo":
        echo(sys.argv[2])
    else:
        run_clients(sys.argv[2], sys.argv[3])
