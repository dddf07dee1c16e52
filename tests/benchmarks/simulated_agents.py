"""Simulates many affinity agents in one thread, for `tests.benchmarks.backends`.

Each sends the nodes what a real agent without users does, over three connections of its own, and checks the real
backends when it is its turn. To stay cheap, they decode each change only once, and reuse their encoded reports."""

from __future__ import annotations

import heapq
import itertools
import random
import select
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from rocinante.agents.services.constants import DEAD_AFTER_HTTP_CHECKS
from rocinante.backends.constants import CHECK_INTERVAL_S, CONNECTION_SETTLE_S
from rocinante.backends.records import (
    ABSENCE_MS_MAX,
    BalancerReport,
    decode_intent,
    digest_intents,
    encode_report,
    extract_votes,
)
from rocinante.backends.verdicts import ServiceVerdict, decode_verdict
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.client import constants
from rocinante.client.affinity.reporter import seconds_until_report
from rocinante.client.flow_messages import FLOW_UPDATE, FLOW_WATCH
from rocinante.client.flow_updates import build_update_request
from rocinante.client.methods import MEMBERS, OPEN_SESSION, REPORT_AGENT
from rocinante.client.session import METADATA_ACK, METADATA_SEQ, METADATA_SESSION
from rocinante.client.streams import RESUMABLE_METADATA
from rocinante.flows import encode_batch, format_address, iter_pairs, service_address
from rocinante.flows.batch import BatchInfo, BatchKind, peek_header
from rocinante.flows.session import SESSION_ZONE, StatusKind, status_flow
from rocinante.flows.value import unpack_variable_fields
from rocinante.formats.backends import BackendState
from rocinante.identity import split_endpoint
from rocinante.net.http2_frames import HEADER_BYTES
from rocinante.pb.v1 import cluster_pb2, flow_pb2
from rocinante.tables.events import FlowKeyBuffer
from rocinante.version import __version__
from tests.benchmarks.fleet.wire import DATA, END_STREAM, HEADERS, GrpcConnection, frame_message
from tests.support.balancers import make_report
from tests.support.seeds import SEED

_DIGEST_FIELD: Final = struct.Struct("<BI")
_DIGEST_TAG: Final = 0x45
_DIGEST_PLACEHOLDER: Final = 0xFEEDFACE
_HEARTBEAT_BYTES_MAX: Final = 100
"""A longer response has a record."""
_MESSAGE_PREFIX_BYTES: Final = 5


class FleetOptions(NamedTuple):
    leader: str
    followers: Sequence[str]
    datacenter: str
    agents: int
    template: BalancerReport
    """The report of a real agent."""
    instance_min: int
    """Above the real checkers, so that they keep their role."""


class _Channel:
    """A connection whose responses are read when the poll reports them."""

    def __init__(self, endpoint: str, on_message: Callable[[bytes], None] | None = None) -> None:
        self.connection = GrpcConnection(endpoint)
        self.received_bytes = 0
        self._on_message = on_message
        self._frames = b""
        self._messages = b""
        self._calls: dict[int, Callable[[], object]] = {}
        self._answered: set[int] = set()

    def call(self, headers: bytes, body: bytes, on_response: Callable[[], object] = bool) -> None:
        self._calls[self.connection.send_call(headers, body)] = on_response

    def read(self) -> None:
        """Raises ConnectionError if a call fails or a watch ends."""
        if not (data := self.connection.socket.recv(1 << 16)):
            raise ConnectionError("a node closed the connection")
        self.received_bytes += len(data)
        data = self._frames + data
        while len(data) >= (end := HEADER_BYTES + int.from_bytes(data[:3])):
            self._handle_frame(data[3], data[4], int.from_bytes(data[5:HEADER_BYTES]), data[HEADER_BYTES:end])
            data = data[end:]
        self._frames = data

    def _handle_frame(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == DATA and stream in self._calls:
            self._answered.add(stream)
        elif kind == DATA and self._on_message:
            self._messages += body
            while len(self._messages) >= (end := _MESSAGE_PREFIX_BYTES + int.from_bytes(self._messages[1:5])):
                self._on_message(self._messages[_MESSAGE_PREFIX_BYTES:end])
                self._messages = self._messages[end:]
        elif kind == HEADERS and flags & END_STREAM:
            if stream not in self._answered:
                raise ConnectionError(f"a node ended a call without a response: {body!r}")
            self._answered.remove(stream)
            self._calls.pop(stream)()
        else:
            self.connection.acknowledge(kind, flags, body)


class _Agent:
    def __init__(self, fleet: _Fleet, number: int) -> None:
        options = fleet.options
        self._fleet = fleet
        instance = fleet.rng.randrange(options.instance_min, 1 << 64)
        self._report = options.template._replace(
            instance=instance, host=f"lb{number}", pid=number, intents_digest=_DIGEST_PLACEHOLDER
        )
        self._votes: dict[str, BackendEntry] = {}
        self._digest = fleet.digest
        self._counted = fleet.closed
        self._bodies: dict[tuple[StatusKind, int], bytes] = {}
        """The encoded writes of the current report and votes, by the skipped repetitions."""
        self._sequence = 0
        self._timer = object()
        self._is_busy = self._has_change = False
        self._has_new_votes = True
        self.sent_bytes = 0
        self.writes = _Channel(options.leader)
        self.writes.connection.start_call(OPEN_SESSION.path, cluster_pb2.OpenSessionRequest())
        self._session = ""
        self._discovery_s = time.monotonic() + fleet.rng.uniform(0, constants.CLIENT_DISCOVERY_INTERVAL_S)
        followers = options.followers
        self.sessions = _Channel(followers[number % len(followers)])
        self.status = _Channel(followers[(number + 1) % len(followers)], self._on_status)
        self._affinity_instance = fleet.rng.getrandbits(63) + 1
        fields: dict[str, Any] = {
            "name": self._report.service,
            "host": self._report.host,
            "pid": number,
            "status_instance": f"{self._report.instance:x}",
        }
        place = f"agent affinity, pid {number}"
        self._affinity_report = frame_message(
            make_report(self._affinity_instance, place=place, version=__version__, **fields)
        )

    def start(self) -> None:
        fleet = self._fleet
        self._session = f"{cluster_pb2.OpenSessionResponse.FromString(self.writes.connection.finish_call()).session:x}"
        service = self._report.service
        status_address = format_address(status_flow(service, StatusKind.INTENT, service).destination)
        kinds = [int(StatusKind.INTENT), int(StatusKind.VERDICT)]
        for channel, selection in (
            (self.sessions, flow_pb2.FlowFilter(address=[service_address(service)])),
            (self.status, flow_pb2.FlowFilter(address=[status_address], port=kinds, zone=SESSION_ZONE)),
        ):
            request = flow_pb2.WatchFlowsRequest(
                filter=selection,
                batches=True,
                pieces=True,
                heartbeats=True,
                merged=True,
                snapshot=True,
                may_reload=True,
                await_links=True,
            )
            headers = channel.connection.encode_headers(FLOW_WATCH.path, *RESUMABLE_METADATA)
            channel.connection.send_call(headers, frame_message(request))
        report_s = constants.AFFINITY_REPORT_INTERVAL_S
        self._schedule_repetition()
        fleet.repeat(seconds_until_report(self._affinity_instance), report_s, self._report_affinity)
        self._write()

    def _call(
        self, path: str, body: bytes, *metadata: tuple[str, str], on_response: Callable[[], object] = bool
    ) -> None:
        headers = self.writes.connection.encode_headers(path, *metadata, timeout_s=self._fleet.timeout_s)
        self.writes.call(headers, body, on_response)

    def _report_affinity(self) -> None:
        if (now_s := time.monotonic()) >= self._discovery_s:
            self._discovery_s = now_s + constants.CLIENT_DISCOVERY_INTERVAL_S
            self._call(MEMBERS.path, frame_message(cluster_pb2.MembersRequest()))
        self._call(REPORT_AGENT.path, self._affinity_report)

    def _schedule_repetition(self) -> None:
        """Replaces the timer of the next repetition."""
        self._timer = timer = object()
        delay_s = seconds_until_report(self._report.instance, self._report.skipped_repetitions)
        self._fleet.call_later(delay_s, lambda: self._timer is timer and self._repeat_report())

    def _repeat_report(self) -> bool:
        self._has_new_votes |= bool(self._votes)
        self._write()
        self._fleet.call_later(constants.BACKEND_REPORT_PAUSE_S, self._schedule_repetition)
        return True

    def _write(self) -> None:
        """Writes the report, after the previous write and its pause."""
        self._has_change = self._is_busy
        if self._is_busy:
            return
        self._is_busy = True
        pause = partial(self._fleet.call_later, constants.BACKEND_REPORT_PAUSE_S, self._end_write)
        self._put(StatusKind.REPORT, partial(self._put, StatusKind.VOTES, pause) if self._has_new_votes else pause)
        self._has_new_votes = False

    def _put(self, kind: StatusKind, on_response: Callable[[], object]) -> None:
        self._sequence += 1
        variant = kind, self._report.skipped_repetitions
        body = self._bodies.get(variant) or self._bodies.setdefault(variant, self._encode_write(kind))
        body = body.replace(
            _DIGEST_FIELD.pack(_DIGEST_TAG, _DIGEST_PLACEHOLDER), _DIGEST_FIELD.pack(_DIGEST_TAG, self._digest)
        )
        self.sent_bytes += len(body)
        sequence = str(self._sequence)
        request_id = (METADATA_SESSION, self._session), (METADATA_SEQ, sequence), (METADATA_ACK, sequence)
        self._call(FLOW_UPDATE.path, body, *request_id, on_response=on_response)

    def _end_write(self) -> None:
        self._is_busy = False
        if self._has_change:
            self._write()

    def _encode_write(self, kind: StatusKind) -> bytes:
        report = self._report._replace(entries={**self._report.entries, **self._votes})
        records = encode_report(report.service, kind, extract_votes(report) if kind is StatusKind.VOTES else report, 0)
        request = build_update_request(origin="", ttl=ABSENCE_MS_MAX / 1000)
        (request.batch,) = encode_batch(records)
        return frame_message(request)

    def _on_status(self, message: bytes) -> None:
        if len(message) <= _HEARTBEAT_BYTES_MAX:
            return
        fleet = self._fleet
        fleet.apply(message)
        for address in self._votes.keys() - fleet.verdict.backends.keys():
            self._vote(address, None)
        for address in fleet.verdict.backends.keys() - self._votes.keys():
            if address in fleet.dead:
                since_ms = int(1000 * time.time())
                failure = BackendEntry(Vote.FAILING, since_ms=since_ms, cause="Connection refused", is_occasional=True)
                self._vote(address, failure)
                declare_dead = partial(self._vote, address, failure._replace(vote=Vote.DEAD))
                fleet.call_later((DEAD_AFTER_HTTP_CHECKS - 1) * CHECK_INTERVAL_S, declare_dead)
            else:
                self._vote(address, BackendEntry(Vote.PASSING, is_occasional=True))
        if fleet.closed <= self._counted:
            self._confirm()
        else:
            fleet.call_later(CONNECTION_SETTLE_S, self._confirm)

    def _confirm(self) -> None:
        fleet = self._fleet
        self._counted = fleet.closed
        group = fleet.verdict.groups.get(self._report.check_group)
        skipped = 0 if group is None or fleet.has_drain else group.skipped_repetitions
        if is_rescheduled := skipped != self._report.skipped_repetitions:
            self._report = self._report._replace(skipped_repetitions=skipped)
            self._has_new_votes |= bool(self._votes)
            self._schedule_repetition()
        if is_rescheduled or self._digest != fleet.digest:
            self._digest = fleet.digest
            self._write()

    def _vote(self, address: str, entry: BackendEntry | None) -> None:
        if entry is None:
            del self._votes[address]
        else:
            self._votes[address] = entry
        self._bodies = {}
        self._has_new_votes = True
        self._write()

    def is_turn_to_check(self, round_number: int) -> bool:
        group = self._fleet.verdict.groups.get(self._report.check_group)
        return group is not None and (round_number + self._report.instance) % group.spacing == 0


class _Fleet:
    def __init__(self, options: FleetOptions) -> None:
        self.options = options
        self.rng = random.Random(SEED)
        self.timeout_s = 60.0
        """Longer than a real agent's, which would repeat the request."""
        self.verdict = ServiceVerdict()
        self.digest = 0
        self.has_drain = False
        self.closed = frozenset[str]()
        """The backends that have a state."""
        self.dead: set[str] = set()
        """The reported backends that fail a check, which one agent runs for all."""
        self._records: dict[bytes, bytes] = {}
        self._index = 0
        self._last_message = b""
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._timer_numbers = itertools.count()
        self._poll = select.epoll()
        self._readers: dict[int, Callable[[], object]] = {}
        self._agents: list[_Agent] = []
        self._rounds = itertools.count()
        self._checks = ThreadPoolExecutor(1)

    def call_later(self, delay_s: float, callback: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._timer_numbers), callback))

    def repeat(self, delay_s: float, interval_s: float, callback: Callable[[], object]) -> None:
        due_times_s = itertools.count(time.monotonic() + delay_s + interval_s, interval_s)

        def run() -> None:
            self.call_later(next(due_times_s) - time.monotonic(), run)
            callback()

        self.call_later(delay_s, run)

    def apply(self, message: bytes) -> None:
        """Updates the view that all agents share, unless another agent has received these changes."""
        if message == self._last_message:
            return
        self._last_message = message
        response = flow_pb2.WatchFlowsResponse.FromString(message)
        if not response.events or (self._records and response.index <= self._index):
            return
        self._index = response.index
        for event in response.events:
            if event.batch:
                pairs = iter_pairs(event.batch, BatchInfo(BatchKind.VARIABLE, peek_header(event.batch).count))
                self._records |= {key: unpack_variable_fields(value)[1] for key, value in pairs}
            else:
                for key in FlowKeyBuffer(event.packed_keys, event.key_bytes):
                    self._records.pop(key, None)
        decoded = (decode_intent(data) for key, data in self._records.items() if key[-1] == StatusKind.INTENT)
        intents = list(filter(None, decoded))
        self.digest = digest_intents(intents)
        self.closed = frozenset(intent.address for intent in intents)
        self.has_drain = any(intent.state is BackendState.DRAINING for intent in intents)
        service = self.options.template.service
        self.verdict = decode_verdict(service, self.options.datacenter, self._records.get) or self.verdict
        self.dead |= {address for address in self.verdict.backends.keys() - self.dead if _is_refusing(address)}

    def _run_check_round(self) -> None:
        round_number = next(self._rounds)
        for agent in self._agents:
            if agent.is_turn_to_check(round_number):
                self._checks.submit(_check_backends, self.options.template.entries)

    def _add_agents(self) -> None:
        """Adds a few agents, whose sessions are opened together."""
        first = len(self._agents) + 1
        agents = [_Agent(self, number) for number in range(first, min(first + 20, self.options.agents + 1))]
        for agent in agents:
            agent.start()
            for channel in agent.writes, agent.sessions, agent.status:
                self._watch(channel.connection.socket.fileno(), channel.read)
        self._agents += agents
        if agents:
            self.call_later(0.05, self._add_agents)

    def _watch(self, descriptor: int, reader: Callable[[], object]) -> None:
        self._readers[descriptor] = reader
        self._poll.register(descriptor, select.EPOLLIN)

    def run(self, pipe: Connection) -> None:
        def send_counters() -> None:
            pipe.recv()
            received = sum(agent.status.received_bytes for agent in self._agents)
            pipe.send(Counter(received=received, sent=sum(agent.sent_bytes for agent in self._agents)))

        self._watch(pipe.fileno(), send_counters)
        self._add_agents()
        self.repeat(0, CHECK_INTERVAL_S, self._run_check_round)
        while True:
            for descriptor, _ in self._poll.poll(max(0.0, self._timers[0][0] - time.monotonic())):
                self._readers[descriptor]()
            now_s = time.monotonic()
            while self._timers[0][0] <= now_s:
                heapq.heappop(self._timers)[2]()


def _check_backends(addresses: Iterable[str]) -> None:
    for address in addresses:
        _is_refusing(address)


def _is_refusing(address: str) -> bool:
    """Checks a backend. Any other error, such as a timeout, is the fault of the busy host."""
    try:
        with socket.create_connection(split_endpoint(address), CHECK_INTERVAL_S) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            connection.recv(4096)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def run_fleet(options: FleetOptions, pipe: Connection) -> None:
    """Runs until it is killed. Answers each message on `pipe` with the status bytes `sent` and `received` so far."""
    _Fleet(options).run(pipe)
