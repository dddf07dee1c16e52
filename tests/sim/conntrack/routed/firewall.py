"""The kernel of a balancing gateway, and fakes of the objects through which the agent changes its rules and entries.

The kernel follows the plan and the return paths from which `ruleset.py` would render the rules. Its own firewall is the
one in docs/tcp-udp.md."""

import asyncio
import struct
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache
from math import inf
from operator import attrgetter
from random import Random
from socket import SO_PRIORITY
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.gateway.buckets import BUCKETS, assign_buckets
from rocinante.agents.gateway.constants import RETURN_PORTS, STALL_SAMPLE_S
from rocinante.agents.gateway.entry_filter import EntryFilter
from rocinante.agents.gateway.meter_rules import TABLE_NAME as METER_TABLE_NAME
from rocinante.agents.gateway.return_rules import PROBE_PRIORITY, ReturnPaths
from rocinante.agents.gateway.tcp_reset import REPEATED_PROBE_ACKS
from rocinante.backends.flow_planner import Plan
from rocinante.flows import Backend
from tests.sim.conntrack.kernel.packet import ACK, FIN, RST, SYN, TCP, UDP, ConntrackTuple, Packet
from tests.sim.conntrack.kernel.table import KernelEntry, KernelModel

from .meter import MeterTable

if TYPE_CHECKING:
    from .host import RoutedGateway

SERVICE_ADDRESS: Final = bytes((192, 0, 2, 1))
SERVICE_PORT: Final = 7000
SERVICE_NAMES: Final = {TCP: "stream", UDP: "datagram"}
_CONNECTION_KEY: Final = struct.Struct(">4sH2x4sH2x")
_SEGMENT_KEY: Final = struct.Struct(">4s4sHHII")
_PROBE: Final = struct.Struct(">12x4s4sHHII")
_get_route: Final = attrgetter("protocol", "destination", "destination_port", "reply_source", "reply_source_port")


class Rules(NamedTuple):
    plan: Plan
    paths: ReturnPaths


@cache
def _list_bucket_owners(targets: frozenset[tuple[Backend, int]]) -> list[Backend]:
    return assign_buckets(dict(targets))


def build_reset(packet: Packet) -> Packet:
    """Returns the reset with which a host, or `reject with tcp reset`, responds to a segment."""
    addresses = TCP, packet.destination, packet.source, packet.destination_port, packet.source_port
    return (
        Packet(*addresses, RST, packet.acknowledged)
        if packet.flags & ACK
        else Packet(*addresses, RST | ACK, 0, packet.end)
    )


class BalancingKernel(KernelModel):
    rules: Rules | None = None
    """The content of the agent's table, if that exists."""
    random: Random
    cut: set[ConntrackTuple]
    probed: set[ConntrackTuple]
    closed: dict[ConntrackTuple, float]
    segments: dict[ConntrackTuple, tuple[float, Packet]]
    """The last sample of each connection, with its time."""
    probe_sets: dict[str, dict[bytes, float]]
    """The deadlines of the elements that probes.py has recorded."""
    is_attended: Callable[[], bool]
    """Whether an agent's process exists, which owns the second table."""
    meter: MeterTable | None = None
    packet_at = busy_since = -inf
    """The time of the last packet that a meter would count, and since when no window has been without one."""
    on_new_table: Callable[[], object] | None = None

    def replace_table(self, rules: Rules | None) -> None:
        self.rules = rules
        if self.on_new_table:
            self.on_new_table()
        self.cut, self.probed, self.closed = set(), set(), {}
        self.segments = {}
        self.probe_sets = {}

    def choose_backend(self, protocol: int, client: bytes) -> Backend | None:
        targets = self.rules.plan[SERVICE_NAMES[protocol]].targets if self.rules else None
        return _list_bucket_owners(frozenset(targets.items()))[crc32(client) % BUCKETS] if targets else None

    def receive(self, packet: Packet) -> Packet | None:
        """Returns the translated packet, or a reset for its sender, or None."""
        result = None if self.meter and self.meter.drops(packet) else self._apply_rules(packet)
        for item in packet, result:
            if item and (item.destination if item is packet else item.source) == SERVICE_ADDRESS:
                if not item.flags & RST:
                    self.busy_since = self.busy_since if self.now() < self.packet_at + 0.9 else self.now()
                    self.packet_at = self.now()
                if self.meter and (item is packet or item.destination != packet.source):
                    self.meter.record(item, is_request=item is packet)
        return result

    def _apply_rules(self, packet: Packet) -> Packet | None:
        forwarded, connection = self.forward(packet), packet.ct_tuple
        if packet.protocol != TCP or self.rules is None:
            return forwarded
        if forwarded is not None and packet.flags != SYN:
            if packet.flags & (FIN | RST) and not self.is_attended():
                self.closed[connection] = self.now()
            dead = {backend.address for backend in self.rules.plan[SERVICE_NAMES[TCP]].dead}
            if forwarded.destination in dead and packet.end != packet.sequence:
                self._sample(packet)
            return forwarded
        if packet.flags & SYN or (packet.flags & RST and packet.sequence == REPEATED_PROBE_ACKS[-1]):
            self.probed.discard(connection)
        if packet.flags & SYN:
            self.cut.discard(connection)
        elif not packet.flags & RST and connection in self.cut:
            return build_reset(packet)
        elif not packet.flags & RST and packet.destination == SERVICE_ADDRESS:
            self._sample(packet)
        return forwarded

    def _sample(self, packet: Packet) -> None:
        if self.now() >= self.segments.get(packet.ct_tuple, (-inf,))[0] + STALL_SAMPLE_S:
            self.segments[packet.ct_tuple] = self.now(), packet

    def _choose_reply_tuple(self, packet: Packet) -> ConntrackTuple | None:
        backend = self.choose_backend(packet.protocol, packet.source) if packet.destination == SERVICE_ADDRESS else None
        if backend is None or self.rules is None:
            return None
        (address,) = self.rules.paths.own
        while True:
            reply = packet.protocol, backend.address, address, backend.port, self.random.choice(RETURN_PORTS)
            if (0, reply) not in self.by_tuple:
                return reply


class FakeNftables:
    """Replaces `NftablesTable` and `NftablesSocket`."""

    transactions = 0

    def __init__(self, host: RoutedGateway) -> None:
        self._host = host
        self._kernel = host.kernel
        self._rules: Rules | None = None

    def exists(self) -> bool:
        return self._kernel.rules is not None

    def is_intact(self) -> bool:
        return self._rules is not None and self._kernel.rules is self._rules

    async def wait_for_change(self) -> None:
        if self.is_intact():
            changed = asyncio.Event()
            self._kernel.on_new_table = changed.set
            await changed.wait()

    def update(self, rules: Rules) -> bool:
        is_replaced = not self.is_intact()
        if is_replaced:
            self._kernel.replace_table(rules)
        self._kernel.rules = self._rules = rules
        self._host.on_new_rules()
        return is_replaced

    def run_script(self, script: str) -> None:
        """Creates, changes or deletes the meter's table."""
        if not script.startswith("flush set"):
            self._kernel.meter = MeterTable(self._kernel.now) if "chain" in script else None
        elif self._kernel.meter:
            self._kernel.meter.hold(script)

    def has_table(self, name: str) -> bool:
        return self._kernel.meter is not None if name == METER_TABLE_NAME else self.exists()

    def read_generation(self) -> int:
        return 0

    def list_elements(self, table: str, name: str) -> dict[bytes, float]:
        if table == METER_TABLE_NAME:
            return self._kernel.meter.list_elements(name) if self._kernel.meter else {}
        if name in self._kernel.probe_sets:
            return self._host.probes.list_elements(name)
        return {
            _SEGMENT_KEY.pack(*packet.ct_tuple[1:], packet.sequence, packet.acknowledged): left_s
            for seen_at, packet in (self._kernel.segments.values() if name == "segments4" else ())
            if (left_s := seen_at + STALL_SAMPLE_S - self._kernel.now()) > 0
        }

    def list_closes(self) -> dict[bytes, float]:
        offset_s = self._host.scheduler.monotonic() - self._kernel.now()
        return {
            _CONNECTION_KEY.pack(source, source_port, destination, destination_port): closed_s + offset_s
            for (_, source, destination, source_port, destination_port), closed_s in self._kernel.closed.items()
        }

    def close(self) -> None:
        """The table stays."""


class FakeFilteredTable:
    """Replaces `FilteredTable`, because the netlink model has no filtered dumps."""

    def __init__(self, host: RoutedGateway) -> None:
        self._kernel = host.kernel
        self.port = host.netlink.open().port

    def list_entries(self, filters: Collection[EntryFilter], **_: object) -> Iterator[ConntrackEntry]:
        now, protocols = self._kernel.now(), {item.protocol for item in filters}
        entries = self._kernel.entries.values()
        return iter(
            [_convert(item, now) for item in entries if item.original[0] in protocols and item.deadline_s > now]
        )

    def delete_matching(self, filters: Collection[EntryFilter]) -> list[ConntrackEntry]:
        entries = [entry for entry in self.list_entries(filters) if _get_route(entry) in filters]
        self.delete(entries)
        return entries

    def delete(self, entries: Sequence[ConntrackEntry]) -> None:
        for entry in entries:
            if found := self._kernel.find((entry.protocol, *entry[:4])):
                self._kernel.remove(found[0], self.port)

    def close(self) -> None:
        """The process' exit closes the socket."""


def _convert(entry: KernelEntry, now: float) -> ConntrackEntry:
    state = entry.tcp.state if entry.tcp else NO_STATE
    timeout_s = int(entry.deadline_s - now)
    fields = *entry.original[1:], *entry.reply[1:], entry.original[0], 0, entry.status, timeout_s, 0, state
    return ConntrackEntry(*fields, *entry.counters or (), has_counters=entry.counters is not None)


class FakeRawSocket:
    """Passes the probes of `ResetSender` through the rules of the chain `output`, and the WAN probes to probes.py."""

    def __init__(self, host: RoutedGateway, family: int) -> None:
        self._host = host
        self.family = family
        self._priority = 0

    def setsockopt(self, _level: int, option: int, value: int) -> None:
        if option == SO_PRIORITY:
            self._priority = value

    def sendto(self, data: bytes, _address: object) -> None:
        if self._priority == PROBE_PRIORITY:
            self._host.probes.send(data)
            return
        source, destination, source_port, destination_port, sequence, ack = _PROBE.unpack_from(data)
        kernel = self._host.kernel
        response = TCP, destination, source, destination_port, source_port
        if kernel.rules is not None:
            if ack and response not in kernel.probed:
                raise PermissionError
            kernel.cut.add(response)
            kernel.probed.add(response)
        self._host.send_probe(Packet(TCP, source, destination, source_port, destination_port, ACK, sequence, ack))

    def settimeout(self, *_: object) -> None:
        """The socket never blocks."""

    close = settimeout
