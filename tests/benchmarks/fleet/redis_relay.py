"""Merges Redis' publications as a follower merges changes for its mirrors: `redis_relay.py HOST:PORT PAUSE_S`."""

import socket
import sys
import time

from rocinante.identity import split_endpoint

_PREFIX = b"*3\r\n$7\r\nmessage\r\n$5\r\nflows\r\n$"


def split_messages(data: bytes) -> tuple[list[bytes], bytes]:
    """Returns the payloads of the complete messages, and the rest."""
    payloads = []
    start = 0
    while (line_end := data.find(b"\r\n", start + len(_PREFIX))) > 0:
        end = line_end + 2 + int(data[start + len(_PREFIX) : line_end])
        if end + 2 > len(data):
            break
        payloads.append(data[line_end + 2 : end])
        start = end + 2
    return payloads, data[start:]


def main(endpoint: str, pause_s: str) -> None:
    address = split_endpoint(endpoint)
    with socket.create_connection(address) as source, socket.create_connection(address) as sink:
        source.sendall(b"SUBSCRIBE flows\r\n")
        source.recv(1024)
        print("subscribed", flush=True)
        rest = b""
        while data := source.recv(1 << 22):
            payloads, rest = split_messages(rest + data)
            merged = b"".join(payloads)
            sink.sendall(b"*3\r\n$7\r\nPUBLISH\r\n$5\r\nmerge\r\n$%d\r\n%b\r\n" % (len(merged), merged))
            sink.recv(1024)
            time.sleep(float(pause_s))


if __name__ == "__main__":
    main(*sys.argv[1:])
