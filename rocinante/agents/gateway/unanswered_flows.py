"""Decides which flows leave a dead backend without a reset. Performs no I/O of its own, and takes the time as an
argument.

A failed check does not show that the backend has stopped serving its flows, so each needs evidence of its own: a packet
of its client has passed this gateway, and nothing has come back. A copy has no such packet, and therefore stays.

If a UDP flow's responses pass through another gateway, that one writes its record, whose counters then show them."""

import math
from collections.abc import Iterable, Set
from dataclasses import dataclass

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.layout import SEEN_REPLY, TCP
from rocinante.agents.gateway import constants
from rocinante.flows import TcpState


@dataclass(slots=True)
class _Exchange:
    requests: int
    responses: int
    wait_s: float
    unanswered_since_s: float = math.inf
    reported_s: float = -math.inf


class UnansweredFlows:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._exchanges: dict[tuple[object, ...], _Exchange] = {}

    def select(self, entries: Iterable[ConntrackEntry], own_sources: Set[bytes], now_s: float) -> list[ConntrackEntry]:
        """Returns the entries to delete. Call it regularly with all entries of the dead backends. `own_sources` has
        this gateway's return addresses."""
        previous, self._exchanges = self._exchanges, {}
        selected = []
        for entry in entries:
            if entry.protocol == TCP:  # the client repeats its SYN, and so reaches another backend
                is_handshake = entry.tcp_state in (TcpState.SYN_SENT, TcpState.SYN_RECV)
                is_due = is_handshake and not entry.status & SEEN_REPLY and entry.packets_original > 0
            else:
                is_local = not own_sources or entry.reply_destination in own_sources
                wait_s = constants.UDP_RESPONSE_WAIT_S if is_local else constants.UDP_REMOTE_RESPONSE_WAIT_S
                exchange = self._exchanges[entry[:8]] = self._update(previous.get(entry[:8]), entry, wait_s, now_s)
                is_due = not entry.has_counters or now_s - exchange.unanswered_since_s >= exchange.wait_s
            if is_due:
                selected.append(entry)
        return selected

    def _update(self, exchange: _Exchange | None, entry: ConntrackEntry, wait_s: float, now_s: float) -> _Exchange:
        responses = entry.packets_reply + self._gateway.count_remote_responses(entry)
        if exchange is None:  # the first datagram of a flow without any response is known to be unanswered
            exchange = _Exchange(entry.packets_original if entry.status & SEEN_REPLY else 0, responses, wait_s)
        has_request = entry.packets_original > exchange.requests
        if responses > exchange.responses:
            exchange.unanswered_since_s = math.inf
            exchange.wait_s = constants.STALL_S
            is_report_due = now_s >= exchange.reported_s + constants.UDP_RESPONSE_REPORT_S
            if is_report_due and entry.packets_reply and not has_request:
                exchange.reported_s = now_s
                self._gateway.report_responses(entry)
        elif has_request:
            exchange.unanswered_since_s = min(exchange.unanswered_since_s, now_s)
        exchange.requests, exchange.responses = entry.packets_original, responses
        return exchange
