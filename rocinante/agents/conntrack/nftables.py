"""Maintains the gateway's nftables table with the `nft` program, and detects changes by others over netlink
(linux/netfilter/nf_tables.h)."""

from __future__ import annotations

import errno
import logging
import os
import shutil
import subprocess
from typing import Final

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.constants import DATAGRAM_BYTES, NFT_TIMEOUT_S, NFTABLES_EVENTS_BUFFER_BYTES
from rocinante.agents.conntrack.ctnetlink import NetlinkSocket, open_netfilter_socket
from rocinante.agents.conntrack.netlink import encode_attribute, encode_nested, encode_request
from rocinante.agents.conntrack.ruleset import TABLE_NAME, Chains, render_changes, render_table
from rocinante.agents.errors import AgentError

log = logging.getLogger(__name__)

HOOKS_TABLE_NAME: Final = "rocinante_hooks"
_NEW_TABLE: Final = 0xA00
_GET_TABLE: Final = 0xA01
_NEW_CHAIN: Final = 0xA03
_NEW_RULE: Final = 0xA06
_GET_GENERATION: Final = 0xA10
_BATCH_BEGIN: Final = 0x10
_BATCH_END: Final = 0x11
_BATCH_HEADER: Final = bytes((0, 0, 0, 10))
"""The nfnetlink header that selects the nftables subsystem."""
_INET_HEADER: Final = bytes((1, 0, 0, 0))
_EVENT_GROUP: Final = 1 << 6
"""NFNLGRP_NFTABLES."""
_ATTRIBUTES_OFFSET: Final = netlink.HEADER_BYTES + 4
_OWNER_FLAG: Final = 2


class NftablesTable:
    """The table with the rules of ruleset.py. The constructor raises AgentError, and changes nothing."""

    def __init__(self) -> None:
        program = shutil.which("nft") or shutil.which("nft", path="/usr/sbin:/sbin")
        if program is None:
            raise AgentError("--services needs the program nft: install the package nftables")
        self._program = program
        self._socket = open_netfilter_socket()
        self._events: NetlinkSocket | None = None
        """Receives the changes since the last update. The agent's own thousands of elements are not worth reading."""
        self._chains: Chains | None = None
        """The content of the table, or None if it is unknown."""
        self._holds_hooks = False

    def exists(self) -> bool:
        response = self._query(encode_request(_GET_TABLE, 0, _INET_HEADER + _encode_text(1, TABLE_NAME)))
        return netlink.peek_message_type(response) == _NEW_TABLE

    def update(self, chains: Chains) -> bool:
        """Gives the table this content in one transaction. Returns whether it was replaced, because its previous
        content was unknown. Raises DataPlaneError."""
        if not self._holds_hooks:
            self._read_generation()  # explains a lack of permission
            self._hold_hooks()
        generation = self._read_generation()
        previous = self._chains if self.is_intact() else None
        if not (script := render_table(chains) if previous is None else render_changes(chains, previous)):
            return False
        self._close_events()
        self._run_nft(script)
        try:
            self._events = open_netfilter_socket(_EVENT_GROUP, buffer_bytes=NFTABLES_EVENTS_BUFFER_BYTES)
        except AgentError as error:
            raise DataPlaneError(str(error)) from None
        if self._read_generation() == generation + 1:  # otherwise another transaction may have changed the table
            self._chains = chains
        return previous is None

    def is_intact(self) -> bool:
        """Returns whether the table is known to have the content of the last update."""
        while self._chains is not None and self._events is not None:
            try:
                if any(map(_concerns_table, netlink.split_messages(self._events.recv(DATAGRAM_BYTES)))):
                    self._close_events()
            except BlockingIOError:
                return True
            except (OSError, netlink.MalformedMessage):  # a lost event may have concerned the table
                self._close_events()
        return False

    def close(self) -> None:
        """Leaves the table in place."""
        self._close_events()
        self._socket.close()

    def _close_events(self) -> None:
        if self._events is not None:
            self._events.close()
        self._events = self._chains = None

    def _hold_hooks(self) -> None:
        """Creates a table without any effect on packets, which belongs to this process and so survives `flush ruleset`.

        The kernel tracks and translates connections only while some rule needs that. Until the main table is restored,
        the packets of established connections would otherwise reach this host's own TCP stack, which resets them."""
        error = next((error for error, _ in netlink.iter_errors(self._query(_encode_hooks_table()))), 0)
        if error in (errno.EPERM, errno.EEXIST):
            raise DataPlaneError(
                f"another process has the nftables table {HOOKS_TABLE_NAME}: run only one agent with --services"
            )
        if error:
            log.warning(
                "`nft flush ruleset` can reset connections, because the table %s cannot be created "
                "(it needs Linux 5.12): %s",
                HOOKS_TABLE_NAME,
                os.strerror(error),
            )
        self._holds_hooks = True

    def _read_generation(self) -> int:
        """Returns the number that each transaction on any table increments."""
        response = self._query(encode_request(_GET_GENERATION, 0, bytes(4)))
        for error, _ in netlink.iter_errors(response):
            raise DataPlaneError(f"cannot read the nftables rules: {os.strerror(error)}")
        return int.from_bytes(netlink.parse_attributes(response, _ATTRIBUTES_OFFSET, {1: 0})[0])

    def _query(self, request: bytes) -> bytes:
        """Returns the responses, which the kernel has queued by the time that the request is sent."""
        responses = b""
        try:
            self._socket.send(request)
            while True:
                responses += self._socket.recv(DATAGRAM_BYTES)
        except BlockingIOError:
            return responses
        except OSError as error:
            raise DataPlaneError(f"cannot query nftables: {error.strerror}") from None

    def _run_nft(self, script: str) -> None:
        command = [self._program, "-f", "-"]
        try:
            result = subprocess.run(
                command, input=script, capture_output=True, text=True, timeout=NFT_TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise DataPlaneError(f"cannot run nft: {error}") from None
        if result.returncode:
            cause = result.stderr.strip().partition("\n")[0] or f"exit status {result.returncode}"
            raise DataPlaneError(f"nft failed to update the table {TABLE_NAME}: {cause}")


def _concerns_table(event: netlink.NetlinkMessage) -> bool:
    """Every event about a table, or about an object in it, has the table's name as its attribute 1."""
    if event.data[netlink.HEADER_BYTES] != _INET_HEADER[0]:
        return False
    return netlink.parse_attributes(event.data, _ATTRIBUTES_OFFSET, {1: 0}).get(0) == f"{TABLE_NAME}\0".encode()


def _encode_hooks_table() -> bytes:
    """Encodes a transaction that creates a table with a NAT chain, whose only rule is `ct direction original`."""
    table = _encode_text(1, HOOKS_TABLE_NAME)
    prerouting = encode_nested(4, [_encode_number(1, 0), _encode_number(2, 0)])
    load_direction = _encode_expression("ct", [_encode_number(1, 1), _encode_number(2, 1)])
    original = encode_nested(3, [encode_attribute(1, b"\0")])
    compare = _encode_expression("cmp", [_encode_number(1, 1), _encode_number(2, 0), original])
    objects = {
        _NEW_TABLE: table + _encode_number(2, _OWNER_FLAG),
        _NEW_CHAIN: table + _encode_text(3, "hooks") + prerouting + _encode_text(7, "nat"),
        _NEW_RULE: table + _encode_text(2, "hooks") + encode_nested(4, [load_direction, compare]),
    }
    flags = netlink.CREATE | netlink.EXCLUSIVE
    requests = b"".join(encode_request(kind, flags, _INET_HEADER + body) for kind, body in objects.items())
    return encode_request(_BATCH_BEGIN, 0, _BATCH_HEADER) + requests + encode_request(_BATCH_END, 0, _BATCH_HEADER)


def _encode_expression(name: str, attributes: list[bytes]) -> bytes:
    return encode_nested(1, [_encode_text(1, name), encode_nested(2, attributes)])


def _encode_text(kind: int, text: str) -> bytes:
    return encode_attribute(kind, f"{text}\0".encode())


def _encode_number(kind: int, number: int) -> bytes:
    return encode_attribute(kind, number.to_bytes(4))
