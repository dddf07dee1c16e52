"""A datacenter with one real node, accessed only through the operations that are available to clients and operators."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, TypeVar

from rocinante.config import ClusterConfig, Controller, Datacenter, FlowOptions, LinkOptions, Timers
from rocinante.flows import FlowRecord
from rocinante.formats.links import LinkAction, LinkView
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.handlers import flows, sticks
from rocinante.server.auth.principal import ANYBODY
from rocinante.server.interfaces import Outcome, ReadPoint
from rocinante.server.monitoring.health_checks import link_concerns
from rocinante.server.node.node import Node
from rocinante.server.node.restore import fill
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.sticks import TYPES, Column, KeyType, StickEntry, StickTable, table_bytes
from rocinante.sticks.batch import encode_entries, read_columns
from tests.sim.cluster.disk import Storage
from tests.sim.cluster.host import Host
from tests.sim.cluster.network import Network
from tests.sim.cluster.params import Weather
from tests.sim.cluster.restore import SKIP, save
from tests.sim.cluster.wan import Wan
from tests.sim.failover.plan import FLOWS_MAX, Disk, Plan
from tests.sim.scheduler import SimulationFailure, World

T = TypeVar("T")
KEY_PREFIX: Final = "shared/"
STICK_TABLE: Final = StickTable("sessions", KeyType.INT, 4, 0, (Column(TYPES[4]),))
TIMERS: Final = Timers(tick_ms=250, heartbeat_ms=250, election_ms=1_000)
WEATHER: Final = Weather(disk_max=0.002, apply_max=0.0005, apply_aside=0.0)
REQUEST_TIMEOUT_S: Final = 10.0
CONFIRM_TIMEOUT_S: Final = 3.0
POLL_S: Final = 0.004


def _ignore(*_arguments: object, **_options: object) -> None:
    """Does nothing. Replaces a check of the cluster simulator's oracle."""


def _no_oracle() -> Any:
    """Returns a stub for the white-box oracle that `Host` reports to."""
    return SimpleNamespace(
        hosts={},
        on_message_sent=_ignore,
        durability=SimpleNamespace(check_recovered_state=_ignore, record_shutdown=_ignore),
        log_matching=SimpleNamespace(check_appended_entries=_ignore),
        states=SimpleNamespace(links=None),
    )


def _controller(name: str) -> Controller:
    return Controller(name, f"10.{name.removeprefix('dc')}.0.1", 35001, 8001)


def _config(name: str, plan: Plan) -> ClusterConfig:
    return ClusterConfig(
        name="failover",
        controllers=(_controller(name),),
        datacenter=name,
        datacenters=tuple(Datacenter(other, (_controller(other).endpoint,)) for other in plan.sites if other != name),
        timers=TIMERS,
        flows=FlowOptions(max_records=FLOWS_MAX),
        links=LinkOptions(via="" if plan.hub == name else plan.hub, keys=(KEY_PREFIX,)),
    )


class Request:
    """A fake `RequestContext` with the subset that small writes need."""

    by = ANYBODY

    def __init__(self, node: Node, datacenter: str) -> None:
        self.node, self.datacenter = node, datacenter

    def read(self, *, linearizable: bool) -> Awaitable[ReadPoint]:
        return asyncio.wrap_future(self.node.read(linearizable=linearizable))

    def propose(self, kind: Kind, body: bytes) -> Awaitable[Outcome]:
        return asyncio.wrap_future(self.node.propose(kind, body))


class Site:
    """One simulated datacenter. A write runs the simulation until the node responds, and raises an error if it is
    rejected."""

    def __init__(self, world: World, wan: Wan, name: str, plan: Plan) -> None:
        self.name, self._world = name, world
        config = _config(name, plan)
        host = self._host = Host(world, Network(world), _no_oracle(), config, config.controllers[0], WEATHER)
        host.parts = replace(host.parts, state=StateMachine)
        host.wan, host.rate = wan, 1.0
        host.wall_ns += plan.clock_offsets_s[name] * 1_000_000_000
        host.storage = self._empty_disk()
        wan.hosts[host.controller.endpoint] = host
        self._disk_copy: Storage
        self._backup = b""

    # --- operator actions

    @property
    def applied(self) -> tuple[int, int]:
        """The number of restarts and the applied log index. Together they identify the node's state."""
        return self._host.life, self._host.node.state.position.index

    @property
    def is_ready(self) -> bool:
        """Whether the node accepts requests. A site with an empty disk keeps no tombstones before its first epoch."""
        return self._host.leads and self._host.node.state.links.tracks_changes

    def start(self) -> None:
        self._host.start()

    def crash(self) -> None:
        self._world.run_now(self._host, "crash", self._host.crash)

    def save(self, disk: Disk) -> None:
        """Takes the volume snapshot or the backup that `replace_disk` needs."""
        storage = self._host.storage
        if disk is Disk.OLDER_COPY:
            self._disk_copy = deepcopy(storage, {id(self._world): self._world, id(storage.log): None})
            self._disk_copy.files.crash()
        elif disk is Disk.BACKUP:
            self._backup = save(self._host.node.state)

    def replace_disk(self, disk: Disk) -> None:
        """Prepares the disk with which the stopped node returns."""
        host = self._host
        if disk is Disk.OLDER_COPY:
            host.storage = self._disk_copy
        elif disk is not Disk.UNCHANGED:
            host.storage = self._empty_disk()
        if disk is Disk.BACKUP:
            state, lineage = StateMachine(), "restored"
            state.restore([self._backup])
            state.skip(SKIP, SKIP)
            host.lineage, host.join = lineage, True
            self._world.run_now(
                host,
                "restore",
                lambda: fill(Path("/simulated"), host.config, host.controller, state, lineage, host.parts),
            )

    def _empty_disk(self) -> Storage:
        storage = Storage(self._world)
        storage.keys = None  # A separate key store holds callbacks into the node, so it cannot be copied.
        return storage

    def take_over(self, lost: str) -> None:
        self._call(lambda ask: asyncio.wrap_future(ask.node.links.control(lost, LinkAction.TAKEOVER)))

    def links(self) -> tuple[LinkView, ...]:
        return self._world.seen_by(self._host, self._host.node.links.views)

    def concerns(self) -> list[str]:
        """Returns the link alerts that `rocinante status` would show. Omits clock skew, which does not excuse a stale
        replica."""
        concerns = link_concerns(self.links(), self._now_ms())
        return [concern.text for concern in concerns if concern.kind != "link-clock-skew"]

    # --- writes; each returns its log index

    def put_flows(self, records: Sequence[FlowRecord]) -> int:
        return int(self._call(lambda ask: flows.put(ask, lambda: records, size_bytes=0, origin="")).index)

    def delete_flows(self, keys: Sequence[bytes]) -> int:
        return int(self._call(lambda ask: flows.delete(ask, keys, origin="")).index)

    def put_key(self, key: bytes, version: int) -> int:
        body = rpc_pb2.PutRequest(key=key, value=b"%d" % version).SerializeToString()
        return int(self._call(lambda ask: ask.propose(Kind.KV_PUT, body)).index)

    def delete_key(self, key: bytes) -> int:
        body = rpc_pb2.DeleteRangeRequest(key=key).SerializeToString()
        return int(self._call(lambda ask: ask.propose(Kind.KV_DELETE, body)).index)

    def put_stick(self, key: bytes, version: int) -> int:
        """Writes a stick entry. `version` must be below 240, so that its varint is one byte."""
        batch = encode_entries([StickEntry(key, bytes([version]), None)])
        return int(self._call(lambda ask: sticks.put(ask, table_bytes(STICK_TABLE), "", "", batch)).index)

    def clear_stick(self, key: bytes) -> int:
        return int(self._call(lambda ask: sticks.clear(ask, STICK_TABLE.name, str(int.from_bytes(key)), None)).index)

    def confirm(self, other: str, index: int, on_confirmed: Callable[[], None]) -> None:
        """Waits in the background as `until="applied:OTHER"` does, and calls `on_confirmed` if that succeeds."""

        def finished(future: Future[ReadPoint]) -> None:
            if not future.cancelled() and future.exception() is None:
                on_confirmed()

        def wait() -> None:
            future = self._host.node.links.wait_reached(other, index, timeout_s=CONFIRM_TIMEOUT_S)
            future.add_done_callback(finished)

        self._host.ask(f"until applied:{other}", wait)

    def _call(self, operation: Callable[[Any], Awaitable[T]]) -> T:
        world, host = self._world, self._host

        async def request() -> T:
            return await operation(Request(host.node, self.name))

        task: asyncio.Task[T] = host.loop.create_task(request())
        deadline = world.now + REQUEST_TIMEOUT_S
        while not task.done():
            if world.now > deadline:
                raise SimulationFailure(f"{self.name} did not respond to a request within {REQUEST_TIMEOUT_S:g} s")
            world.run_until(world.now + POLL_S)
        return task.result()

    # --- lookups; each returns only what exists

    def get_flows(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Returns the encoded value of each flow."""
        entries = self._host.node.state.flows_get(keys, self._now_ms())
        return {entry.key: entry.value for entry in entries if entry is not None}

    def get_keys(self) -> dict[bytes, int]:
        """Returns the version of each replicated key."""
        request = rpc_pb2.RangeRequest(key=KEY_PREFIX.encode(), range_end=KEY_PREFIX.encode() + b"\xff")
        return {pair.key: int(pair.value) for pair in self._host.node.state.kv_range(request).kvs}

    def get_sticks(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        """Returns the version of each stick entry."""
        typed = [(int(KeyType.INT), key) for key in keys]
        pieces = self._host.node.state.sticks_get(STICK_TABLE.name, typed, self._now_ms())
        return {entry.key: entry.data[0] for piece in pieces for entry in read_columns(piece.batch).entries()}

    def _now_ms(self) -> int:
        return self._world.seen_by(self._host, self._host.node.now_ms)
