"""Queries and changes nftables over netlink (linux/netfilter/nf_tables.h), where the `nft` program is too slow or
cannot do the job. All tables are of the family `inet`."""

import os
import socket
import struct
from collections.abc import Iterable, Sequence
from typing import Final

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.ctnetlink import open_netfilter_socket, read_queued
from rocinante.agents.conntrack.netlink import encode_attribute, encode_nested, encode_request

EVENT_GROUP: Final = 1 << 6
"""NFNLGRP_NFTABLES."""
ATTENDED_PRIORITY: Final = 0x526F636A
"""The `meta priority` by which the owned table tells the rules that an agent is running. A mark is the operator's."""
_NEW_TABLE: Final = 0xA00
_GET_TABLE: Final = 0xA01
_NEW_CHAIN: Final = 0xA03
_NEW_RULE: Final = 0xA06
_NEW_ELEMENTS: Final = 0xA0C
_GET_ELEMENTS: Final = 0xA0D
_GET_GENERATION: Final = 0xA10
_BATCH_BEGIN: Final = 0x10
_BATCH_END: Final = 0x11
_BATCH_HEADER: Final = bytes((0, 0, 0, 10))
"""The nfnetlink header that selects the nftables subsystem."""
_INET_HEADER: Final = bytes((1, 0, 0, 0))
_ATTRIBUTES_OFFSET: Final = netlink.HEADER_BYTES + 4
_OWNER_FLAG: Final = 2
_KEYS_AND_EXPIRATIONS: Final[netlink.AttributeTree] = {3: {1: {1: {1: 0}, 5: 0}}}
_ELEMENTS_PER_MESSAGE: Final = 1_024
"""An attribute has at most 64 KiB."""
_INDEX: Final = struct.Struct("=I")
_INDEX_OFFSET: Final = 3 * netlink.ATTRIBUTE.size


class NftablesSocket:
    """The constructor raises AgentError, and the methods raise DataPlaneError. Not thread-safe."""

    def __init__(self) -> None:
        self._socket = open_netfilter_socket()

    def has_table(self, table: str) -> bool:
        response = self._query(encode_request(_GET_TABLE, 0, _INET_HEADER + _encode_text(1, table)))
        return netlink.peek_message_type(response) == _NEW_TABLE

    def read_generation(self) -> int:
        """Returns the number that each transaction on any table increments."""
        response = self._query(encode_request(_GET_GENERATION, 0, bytes(4)))
        for error, _ in netlink.iter_errors(response):
            raise DataPlaneError(f"cannot read the nftables rules: {os.strerror(error)}")
        return int.from_bytes(netlink.parse_attributes(response, _ATTRIBUTES_OFFSET, {1: 0})[0])

    def list_elements(self, table: str, name: str) -> dict[bytes, float]:
        """Returns the seconds for which each element of a set with timeouts remains. A missing set is empty."""
        body = _INET_HEADER + _encode_text(1, table) + _encode_text(2, name)
        fields = [
            field
            for message in netlink.split_messages(self._query(encode_request(_GET_ELEMENTS, netlink.DUMP, body)))
            if message.kind == _NEW_ELEMENTS
            for _, field in netlink.iter_attributes(message.data, _ATTRIBUTES_OFFSET, _KEYS_AND_EXPIRATIONS)
        ]
        return {key: int.from_bytes(left_ms) / 1000 for key, left_ms in zip(fields[::2], fields[1::2], strict=True)}

    def fill_map(self, table: str, name: str, values: Sequence[bytes]) -> None:
        """Adds the values to a map in one transaction, each with its index as the key."""
        templates = {value: _encode_element(value) for value in set(values)}
        elements = [
            templates[value][0] + _INDEX.pack(index) + templates[value][1] for index, value in enumerate(values)
        ]
        names = _encode_text(1, table) + _encode_text(2, name)
        error = self._create(
            (_NEW_ELEMENTS, names + encode_nested(3, elements[start : start + _ELEMENTS_PER_MESSAGE]))
            for start in range(0, len(elements), _ELEMENTS_PER_MESSAGE)
        )
        if error:
            raise DataPlaneError(f"cannot fill the nftables map {name}: {os.strerror(error)}")

    def create_owned_table(self, name: str) -> int:
        """Creates a table that lasts as long as this socket. Returns the errno, or 0. It has two chains:

        hooks      nat, prerouting:          ct direction original
        attended   filter, prerouting -103:  tcp flags & (fin | rst) != 0 meta priority set ATTENDED_PRIORITY
        """
        table = _encode_text(1, name)
        objects = [(_NEW_TABLE, table + _encode_number(2, _OWNER_FLAG))]
        for chain, kind, priority, rule in (
            ("hooks", "nat", 0, [_encode_expression("ct", 1, 1), _encode_comparison(0, is_equal=True)]),
            ("attended", "filter", -103, _encode_attended_rule()),
        ):
            prerouting = encode_nested(4, [_encode_number(1, 0), _encode_number(2, priority % (1 << 32))])
            objects.append((_NEW_CHAIN, table + _encode_text(3, chain) + prerouting + _encode_text(7, kind)))
            objects.append((_NEW_RULE, table + _encode_text(2, chain) + encode_nested(4, rule)))
        return self._create(objects)

    def close(self) -> None:
        self._socket.close()

    def _create(self, objects: Iterable[tuple[int, bytes]]) -> int:
        """Runs one transaction, and returns its errno, or 0."""
        flags = netlink.CREATE | netlink.EXCLUSIVE
        requests = b"".join(encode_request(kind, flags, _INET_HEADER + body) for kind, body in objects)
        batch = encode_request(_BATCH_BEGIN, 0, _BATCH_HEADER) + requests + encode_request(_BATCH_END, 0, _BATCH_HEADER)
        return next((error for error, _ in netlink.iter_errors(self._query(batch))), 0)

    def _query(self, request: bytes) -> bytes:
        try:
            self._socket.send(request)
            return b"".join(read_queued(self._socket))
        except OSError as error:
            raise DataPlaneError(f"cannot query nftables: {error.strerror}") from None


def affects_table(event: netlink.NetlinkMessage, table: str) -> bool:
    """Every event about a table, or about an object in it, has the table's name as its attribute 1."""
    if event.data[netlink.HEADER_BYTES] != _INET_HEADER[0]:
        return False
    return netlink.parse_attributes(event.data, _ATTRIBUTES_OFFSET, {1: 0}).get(0) == f"{table}\0".encode()


def _encode_element(value: bytes) -> tuple[bytes, bytes]:
    """Returns the bytes of a map element before and after its key."""
    key = encode_nested(1, [_encode_number(1, 0)])
    element = encode_nested(1, [key, encode_nested(2, [encode_attribute(1, value)])])
    return element[:_INDEX_OFFSET], element[_INDEX_OFFSET + _INDEX.size :]


def _encode_attended_rule() -> list[bytes]:
    return [
        _encode_expression("meta", 1, 16),  # l4proto
        _encode_comparison(socket.IPPROTO_TCP, is_equal=True),
        _encode_expression("payload", 1, 2, 13, 1),  # the flags in the transport header
        _encode_expression("bitwise", 1, 1, 1, b"\x05", b"\0"),
        _encode_comparison(0, is_equal=False),
        _encode_expression("immediate", 1, _INDEX.pack(ATTENDED_PRIORITY)),
        _encode_expression("meta", None, 2, 1),  # sets the priority
    ]


def _encode_comparison(byte: int, *, is_equal: bool) -> bytes:
    return _encode_expression("cmp", 1, int(not is_equal), bytes((byte,)))


def _encode_expression(name: str, *values: int | bytes | None) -> bytes:
    """Encodes an expression from the values of its attributes 1, 2 and so on. All use register 1."""
    attributes = [
        _encode_number(kind, value) if isinstance(value, int) else encode_nested(kind, [encode_attribute(1, value)])
        for kind, value in enumerate(values, 1)
        if value is not None
    ]
    return encode_nested(1, [_encode_text(1, name), encode_nested(2, attributes)])


def _encode_text(kind: int, text: str) -> bytes:
    return encode_attribute(kind, f"{text}\0".encode())


def _encode_number(kind: int, number: int) -> bytes:
    return encode_attribute(kind, number.to_bytes(4))
