"""Tests whether the other routed gateways could continue this one's flows, and lets them test the same. Performs no I/O
of its own, and takes the time as an argument.

A flow keeps the return address of its *owner*. A *successor* therefore sends packets with a source that is not routed
to it, which a WAN may filter or translate. Their responses go to the owner, so the successor sends, and the owner
judges:

| The successor sends | From | To | The owner concludes |
| --- | --- | --- | --- |
| a *probe*: a SYN, or the datagram of the check | the owner's address | a backend | nothing yet |
| a *notice* of that probe | its host's address | the owner's address | it was filtered, if no response has arrived |
| a *source test* | the owner's address | the owner's address | it was translated, if it has another source |

A response cannot reveal a translation, because the translator reverses it.

Silence is no fault. An agent that is stopped, slow or older sends no notice, and one that is lost only delays the
result. Two *controls* exclude the other causes of a missing response, such as a dead backend or a firewall that blocks
low ports. The successor sends the same probe from its host's address, and gives notice only after a response. The owner
sends it from its return address, and believes a notice only after a response.

Nor is silence a success. A successor has *passed* for a service only if its source test has arrived unchanged, and each
backend of the owner's flows has recently responded to its probe. Any other path without a fault is untested.

The ports lie below those of the clients' flows. The owner's rules record what arrives on them (return_rules.py) and
then drop it, so nothing is tracked, forwarded or responded to."""

import socket
import struct
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import count
from math import ceil, inf
from typing import Final, NamedTuple, Protocol

from rocinante.agents.balancer.serving import get_ip_version
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.packets import RST, SYN, Packet
from rocinante.agents.gateway.return_rules import NOTICE_PORT, PROBE_PORTS, SOURCE_TEST_PORT, ReturnPaths
from rocinante.backends.flow_planner import Plan, ServicePlan
from rocinante.backends.readiness import PathFault, PathResults, hash_return_address
from rocinante.backends.settings import Protocol as ServiceProtocol
from rocinante.flows import Backend, format_address

_TCP: Final = int(socket.IPPROTO_TCP)
_UDP: Final = int(socket.IPPROTO_UDP)
_NOTICE: Final = struct.Struct(">III")
"""The hashes of the successor's return address and of the target, and the probe's port."""
_NOTICE_DELAY_S_MAX: Final = 6.0
"""A later notice could outlast the owner's record of the response."""
_FAILURES: Final = 3
_EXPIRY_ROTATIONS: Final = 5
"""Number of turns of a target without a notice, after which its results are forgotten."""
_SOURCE_TEST_PORTS: Final = range(32_768, 61_000)


type _Sources = Mapping[tuple[int, int, bytes], bytes]
"""The source with which a source test has arrived, by the successor's hash, the protocol and the own address."""


class Target(NamedTuple):
    protocol: int
    backend: Backend

    @property
    def digest(self) -> int:
        return zlib.crc32(bytes((self.protocol,)) + self.backend.address + self.backend.port.to_bytes(2))


class _Failures(NamedTuple):
    in_a_row: int
    last_s: float


class ProbeNetwork(Protocol):
    """`SystemQueries` describes the methods."""

    def list_set(self, name: str) -> Mapping[bytes, float]: ...

    def find_host_address(self, destination: bytes) -> bytes | None: ...

    def send_packet(self, packet: Packet) -> bool: ...


class WanProbe:
    """A *cycle* takes two rounds. The first judges the notices and sends probes, and the second ends the probes."""

    def __init__(self, network: ProbeNetwork) -> None:
        self._network = network
        self._cycles = count()
        self._started_s = -inf
        self._last_turns: dict[Target, int] = {}
        self._sent: list[list[Packet]] = []
        """For each target, the control from the host's address and then the other probes."""
        self._responsive: set[Target] = set()
        """The targets that responded to the last control from this gateway's return address."""
        self._notices: set[bytes] = set()
        self._failures: dict[tuple[int, Target], _Failures] = {}
        self._passed_s: dict[tuple[int, Target], float] = {}
        """The last notice of a probe that got its response. Both are by the successor's hash."""
        self.results = PathResults()
        """Any thread may read it."""

    def run_round(
        self,
        plan: Plan,
        paths: ReturnPaths,
        carried: Mapping[str, Mapping[Backend, int]],
        now_s: float,
        *,
        is_urgent: bool = False,
    ) -> None:
        """`carried` has the number of this gateway's connections to each backend. An urgent round begins a cycle even
        if none is due."""
        if self._sent:
            self._finish_probes(paths, is_timely=now_s - self._started_s <= _NOTICE_DELAY_S_MAX)
        if not (plan and paths.others):
            self.results = PathResults()
        elif is_urgent or now_s - self._started_s >= constants.WAN_PROBE_INTERVAL_S:
            self._started_s = now_s
            own = {len(address): address for address in paths.own}
            datagrams = {
                _make_target(service, backend): _get_datagram(service)
                for service in plan.values()
                for backend in (*service.targets, *service.kept)
                if len(backend.address) in own
            }
            self._judge_notices(datagrams, own, now_s)
            self.results = self._collect_results(plan, paths, carried)
            cycle = next(self._cycles)
            self._send_probes(datagrams, paths, cycle)
            self._send_source_tests(plan, paths, cycle)

    def _send_probes(self, datagrams: Mapping[Target, bytes], paths: ReturnPaths, cycle: int) -> None:
        turns = {target: self._last_turns.get(target, -1) for target in datagrams}
        self._responsive &= turns.keys()
        for target in sorted(turns, key=turns.__getitem__)[: constants.WAN_PROBE_TARGETS]:
            turns[target] = cycle
            address = target.backend.address
            own, others = _select_family(paths, len(address))
            if not others or (host := self._network.find_host_address(address)) is None:
                continue
            port = _choose_port(own, others, cycle)
            sequence = zlib.crc32(repr((self._started_s, target.digest)).encode()) >> 1
            control = Packet(
                target.protocol, host, address, port, target.backend.port, SYN, sequence, datagrams[target]
            )
            if self._network.send_packet(control):
                probes = (control._replace(source=source) for source in (own, *others))
                self._sent.append([control, *filter(self._network.send_packet, probes)])
        self._last_turns = turns

    def _send_source_tests(self, plan: Plan, paths: ReturnPaths, cycle: int) -> None:
        """Each has a new port, because a router translates a flow as it did that flow's first packet."""
        port = _SOURCE_TEST_PORTS[cycle % len(_SOURCE_TEST_PORTS)]
        for own in sorted(paths.own):
            sender = _hash_address(own)
            for protocol in sorted({_get_protocol(service) for service in plan.values()}):
                for owner in _select_family(paths, len(own))[1]:
                    test = Packet(protocol, owner, owner, port, SOURCE_TEST_PORT, SYN, sender, sender.to_bytes(4))
                    self._network.send_packet(test)

    def _finish_probes(self, paths: ReturnPaths, *, is_timely: bool) -> None:
        sent, self._sent = self._sent, []
        responses = self._read_responses({len(probes[0].source) for probes in sent})
        for control, *probes in sent:
            target = Target(control.protocol, Backend(control.destination, control.destination_port))
            own, _ = _select_family(paths, len(control.source))
            if _make_response_key(target, own, control.source_port) in responses:
                self._responsive.add(target)
            else:
                self._responsive.discard(target)
            if is_timely and _make_response_key(target, control.source, control.source_port) in responses:
                payload = _NOTICE.pack(_hash_address(own), target.digest, control.source_port)
                for owner in (probe.source for probe in probes if probe.source != own):
                    notice = Packet(_UDP, control.source, owner, control.source_port, NOTICE_PORT, payload=payload)
                    self._network.send_packet(notice)
            # An earlier reset could overtake the response at a backend's NAT, which would then not translate that.
            for probe in (control, *probes) if control.protocol == _TCP else ():
                self._network.send_packet(probe._replace(flags=RST, sequence=probe.sequence + 1))

    def _judge_notices(self, targets: Collection[Target], own: Mapping[int, bytes], now_s: float) -> None:
        notices = set(self._network.list_set("notices"))
        responses = self._read_responses(own)  # they precede their notices, and outlast them
        by_digest = {target.digest: target for target in targets} if notices else {}
        for notice in sorted(notices - self._notices):
            successor, digest, port = _NOTICE.unpack(notice)
            if (target := by_digest.get(digest)) is None or port not in PROBE_PORTS:
                continue
            previous = self._failures.pop((successor, target), _Failures(0, now_s))
            has_response = _make_response_key(target, own[len(target.backend.address)], port) in responses
            if has_response:
                self._passed_s[successor, target] = now_s
            elif target in self._responsive:
                self._failures[successor, target] = _Failures(previous.in_a_row + 1, now_s)
        self._notices = notices
        rotation_s = ceil(len(targets) / constants.WAN_PROBE_TARGETS) * constants.WAN_PROBE_INTERVAL_S
        oldest_s = now_s - _EXPIRY_ROTATIONS * rotation_s
        self._failures = {key: item for key, item in self._failures.items() if item.last_s >= oldest_s}
        self._passed_s = {key: time_s for key, time_s in self._passed_s.items() if time_s >= oldest_s}

    def _read_responses(self, address_sizes: Collection[int]) -> set[bytes]:
        names = (f"responses{4 if size == 4 else 6}" for size in sorted(address_sizes))
        return {key for name in names for key in self._network.list_set(name)}

    def _read_sources(self, paths: ReturnPaths) -> _Sources:
        """Returns the newest source of each test, so that a fault and its repair show at once."""
        known = set(map(_hash_address, paths.others))
        sources: dict[tuple[int, int, bytes], bytes] = {}
        for own in sorted(paths.own):
            lifetimes_s = self._network.list_set(f"sources{get_ip_version(own)}")
            for key in sorted(lifetimes_s, key=lifetimes_s.__getitem__):
                source, protocol = key[: len(own)], key[len(own)]
                header = key[len(own) + 4 :]
                successor = int.from_bytes(header[4:8] if protocol == _TCP else header[8:12])
                if successor in known:
                    sources[successor, protocol, own] = source
        return sources

    def _collect_results(
        self, plan: Plan, paths: ReturnPaths, carried: Mapping[str, Mapping[Backend, int]]
    ) -> PathResults:
        sources = self._read_sources(paths)
        faults, passed = {}, {}
        for name, service in plan.items():
            # A successor may learn of a backend only from its first connection, and cannot probe it before.
            connected = {_make_target(service, backend) for backend, flows in carried.get(name, {}).items() if flows}
            used = connected | {_make_target(service, backend) for backend in service.targets}
            if reasons := dict(self._describe_faults(service, used, paths, sources)):
                faults[name] = PathFault(tuple(sorted(reasons)), reasons[min(reasons)])
            passed[name] = tuple(sorted(set(self._list_passed(service, connected, paths, sources)) - reasons.keys()))
        return PathResults(faults, passed)

    def _describe_faults(
        self, service: ServicePlan, used: Collection[Target], paths: ReturnPaths, sources: _Sources
    ) -> Iterator[tuple[int, str]]:
        """Yields the hash of each successor that has a fault, with its cause and remedy."""
        sizes = {len(item.address) for item in service.config.listen}
        for (successor, protocol, own), source in sources.items():
            if source != own and protocol == _get_protocol(service) and len(own) in sizes:
                cause = f"the network translates their source {format_address(own)} to {format_address(source)}"
                yield successor, f"{cause}: exempt the return addresses from NAT"
        for (successor, target), failures in self._failures.items():
            if failures.in_a_row >= _FAILURES and target in used:
                own, _ = _select_family(paths, len(target.backend.address))
                cause = f"its packets from {format_address(own)} do not reach {target.backend.host}"
                yield successor, f"{cause}: let the routers and firewalls pass all return addresses as sources"

    def _list_passed(
        self, service: ServicePlan, connected: Collection[Target], paths: ReturnPaths, sources: _Sources
    ) -> Iterator[int]:
        """Yields the hashes of the return addresses that have passed. One of another family has nothing to pass."""
        sizes = {len(item.address) for item in service.config.listen}
        own = {len(address): address for address in paths.own if len(address) in sizes}
        for address in paths.others:
            size, successor = len(address), _hash_address(address)
            if size in own:
                has_source_test = (successor, _get_protocol(service), own[size]) in sources
                targets = (target for target in connected if len(target.backend.address) == size)
                if not (has_source_test and all((successor, target) in self._passed_s for target in targets)):
                    continue
            yield successor


def _hash_address(address: bytes) -> int:
    return hash_return_address(format_address(address))


def _get_protocol(service: ServicePlan) -> int:
    return _TCP if service.config.protocol is ServiceProtocol.TCP else _UDP


def _get_datagram(service: ServicePlan) -> bytes:
    check = service.config.check
    return check.send if _get_protocol(service) == _UDP and check and not check.port else b""


def _make_target(service: ServicePlan, backend: Backend) -> Target:
    """A UDP service without a known request gets a SYN, to which its host may respond with a reset."""
    return Target(_UDP if _get_datagram(service) else _TCP, backend)


def _select_family(paths: ReturnPaths, size: int) -> tuple[bytes, list[bytes]]:
    """Returns the own return address of this size, and the others."""
    (own,) = (address for address in paths.own if len(address) == size)
    return own, sorted(address for address in paths.others if len(address) == size)


def _choose_port(own: bytes, others: Sequence[bytes], cycle: int) -> int:
    """Each gateway has its own part of the ports, so that a response to one does not hide the loss of another's probe.
    It uses them in turn, because a firewall may pass an old flow and refuse a new one."""
    share = len(PROBE_PORTS) // (len(others) + 1)
    rank = sum(address < own for address in others)
    return PROBE_PORTS[rank * share + cycle % share]


def _make_response_key(target: Target, address: bytes, port: int) -> bytes:
    ports = target.backend.port.to_bytes(2) + port.to_bytes(2)
    return target.backend.address + address + ports + bytes((target.protocol, 0, 0, 0))
