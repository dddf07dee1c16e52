"""Queries and changes nftables over netlink (linux/netfilter/nf_tables.h), where the `nft` program is too slow or
cannot do the job. All tables are of the family `inet`."""

import os
import socket
import struct
from collections.abc import Iterable, Sequence
from itertools import batched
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
_GET_CHAIN: Final = 0xA04
_NEW_RULE: Final = 0xA06
_NEW_SET: Final = 0xA09
_GET_SET: Final = 0xA0A
_NEW_ELEMENTS: Final = 0xA0C
_GET_ELEMENTS: Final = 0xA0D
_DELETE_ELEMENTS: Final = 0xA0E
_GET_GENERATION: Final = 0xA10
_BATCH_BEGIN: Final = 0x10
_BATCH_END: Final = 0x11
_BATCH_HEADER: Final = bytes((0, 0, 0, 10))
"""The nfnetlink header that selects the nftables subsystem."""
_INET_HEADER: Final = bytes((1, 0, 0, 0))
_ATTRIBUTES_OFFSET: Final = netlink.HEADER_BYTES + 4
_OWNER_FLAG: Final = 2
_ANONYMOUS_FLAG: Final = 1
_KEYS_AND_VALUES: Final[netlink.AttributeTree] = {3: {1: {1: {1: 0}, 2: {1: 0}}}}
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

    def list_chains(self, table: str) -> list[str]:
        messages = self._dump(_GET_CHAIN, _encode_text(1, table), _NEW_CHAIN)  # the kernel ignores this filter
        chains = [netlink.parse_attributes(message, _ATTRIBUTES_OFFSET, {1: 0, 3: 1}) for message in messages]
        return [_decode_text(chain[1]) for chain in chains if _decode_text(chain[0]) == table]

    def list_sets(self, table: str) -> list[str]:
        """Returns the names of the sets and maps, except for those that are part of a rule."""
        messages = self._dump(_GET_SET, _encode_text(1, table), _NEW_SET)
        sets = [netlink.parse_attributes(message, _ATTRIBUTES_OFFSET, {2: 0, 3: 1}) for message in messages]
        return [_decode_text(item[0]) for item in sets if not int.from_bytes(item.get(1, b"")) & _ANONYMOUS_FLAG]

    def list_elements(self, table: str, name: str) -> dict[bytes, float]:
        """Returns the seconds for which each element of a set with timeouts remains. A missing set is empty."""
        elements = self._read_elements(table, name, _KEYS_AND_EXPIRATIONS)
        return {key: int.from_bytes(left_ms) / 1000 for key, left_ms in elements.items()}

    def has_values(self, table: str, name: str, values: Sequence[bytes]) -> bool:
        """Returns whether a map has exactly the elements that `fill_map` gives it."""
        expected = {_INDEX.pack(index): value for index, value in enumerate(values)}
        return self._read_elements(table, name, _KEYS_AND_VALUES) == expected

    def fill_map(self, table: str, name: str, values: Sequence[bytes]) -> None:
        """Replaces the elements of a map in one transaction. Each value gets its index as the key, in host byte order,
        like the result of `jhash`."""
        templates = {value: _encode_element(value) for value in set(values)}
        elements = [
            templates[value][0] + _INDEX.pack(index) + templates[value][1] for index, value in enumerate(values)
        ]
        names = _encode_text(1, table) + _encode_text(2, name)
        flush = encode_request(_DELETE_ELEMENTS, 0, _INET_HEADER + names)
        additions = [
            _encode_creation(_NEW_ELEMENTS, names + encode_nested(3, batch))
            for batch in batched(elements, _ELEMENTS_PER_MESSAGE, strict=False)
        ]
        if error := self._commit([flush, *additions]):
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
        return self._commit(_encode_creation(kind, body) for kind, body in objects)

    def close(self) -> None:
        self._socket.close()

    def _read_elements(self, table: str, name: str, pair: netlink.AttributeTree) -> dict[bytes, bytes]:
        """Returns the two attributes of each element that `pair` selects."""
        fields = [
            field
            for message in self._dump(_GET_ELEMENTS, _encode_text(1, table) + _encode_text(2, name), _NEW_ELEMENTS)
            for _, field in netlink.iter_attributes(message, _ATTRIBUTES_OFFSET, pair)
        ]
        return dict(zip(fields[::2], fields[1::2], strict=True))

    def _dump(self, kind: int, attributes: bytes, response_kind: int) -> list[bytes]:
        response = self._query(encode_request(kind, netlink.DUMP, _INET_HEADER + attributes))
        return [message.data for message in netlink.split_messages(response) if message.kind == response_kind]

    def _commit(self, requests: Iterable[bytes]) -> int:
        """Runs one transaction, and returns its errno, or 0."""
        begin, end = (encode_request(kind, 0, _BATCH_HEADER) for kind in (_BATCH_BEGIN, _BATCH_END))
        batch = b"".join([begin, *requests, end])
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


def _encode_creation(kind: int, attributes: bytes) -> bytes:
    return encode_request(kind, netlink.CREATE | netlink.EXCLUSIVE, _INET_HEADER + attributes)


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


def _decode_text(value: bytes) -> str:
    return value.removesuffix(b"\0").decode(errors="replace")


def _encode_number(kind: int, number: int) -> bytes:
    return encode_attribute(kind, number.to_bytes(4))
