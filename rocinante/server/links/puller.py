"""Replicates the flows of one origin into this cluster's log. Runs on the leader.

The puller converts messages from a node of the source cluster into commands. Each command carries the source log
position that it expects in the state machine, and the position after it. Several commands are in flight at a time, and
the state machine applies them in order or not at all. If a stream, a command or the leader fails, the next stream
resumes from the position in the state machine."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Final, NamedTuple, NoReturn

from rocinante.config import ClusterConfig, Datacenter
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.formats.links import LinkState
from rocinante.net.client import CallFailed, ClientCarrier, OutgoingCall
from rocinante.net.codes import Status
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import NodePort, Outcome
from rocinante.server.links.dialer import Dialer
from rocinante.server.links.progress import SKEW_MS_MIN, PullFigures, RoundTrips, apart, as_of_ms
from rocinante.server.links.verification import Verifier
from rocinante.state.command import Kind
from rocinante.state.links.commands import (
    SOURCE_LATE_MS_MAX,
    ImportFlags,
    LinkSet,
    SourceState,
    checked_changes,
    encode_import,
    encode_link_set,
    has_values,
)
from rocinante.state.links.history_messages import copy_from_message, copy_to_message, positions_from_messages
from rocinante.tables.link_history import Copy
from rocinante.tables.links import CHANGES_PART, Imported, LinkPlace

logger = logging.getLogger(__name__)

PULL: Final = "/rocinante.v1.Link/Pull"
VERSION: Final = 1
LINK_RULES: Final = 2
"""Minimum cluster version (`state/versions.py`) that can import flows over a link."""
COMMANDS_MAX: Final = 8
"""Maximum number of import commands in flight."""
_PERSIST_S: Final = 5.0
"""How often an idle link writes its position and the source's time to the log."""
_HANGS_S: Final = 60.0
"""A source that keeps its connection alive but sends no data for this long is considered hung, and the puller switches
to another node."""
_PAUSE_S_MAX: Final = 3.0
_LOOK_S: Final = 0.2
_SAID_MAX: Final = 16
_STEADY_S: Final = 1.0
_BREAKS_MAX: Final = 8
"""Number of consecutive connections that may break within `_STABLE_CONNECTION_S` before further breaks count as
failures."""
_MOVED_S: Final = 0.02
"""Delay before the puller restarts its stream from a position that another command has set."""
_ROOM: Final = 0.9
"""Fraction of `flows.max` and `limits.keyBytes` that imported data may fill. The rest is reserved for local writers."""
_NO_ROOM_S: Final = 1.0
_REFILL_S: Final = 30.0
"""Delay before skipped flows are requested again when there is capacity for only some of them."""
REFUSALS: Final = (
    Status.NOT_FOUND,
    Status.FAILED_PRECONDITION,
    Status.UNAUTHENTICATED,
    Status.PERMISSION_DENIED,
    Status.INVALID_ARGUMENT,
    Status.UNIMPLEMENTED,
)


class _Moved(Exception):
    """Restarts the stream, typically because the link position in the state machine is not the one that a command
    expected."""


class _UnderWay(NamedTuple):
    """An import command that has been proposed but whose outcome has not been processed yet."""
    future: asyncio.Future[Outcome]
    reached: int
    """The index in the source's log after this command, or 0 during a full sync."""
    records: int
    is_whole: bool
    """Whether this command completes a full sync."""


class End(NamedTuple):
    """The reason why a pull stream ended."""

    problem: str = ""
    """Human-readable error, or "" if the stream ended normally."""
    refused: bool = False
    """Whether the source rejected this cluster."""
    broke: bool = False
    """Whether the connection broke."""


class Tries:
    """Counts consecutive stream failures. A single broken connection does not mark a link as down; the next attempt
    decides."""

    def __init__(self) -> None:
        self._failures = self._breaks = 0

    def count(self, end: End, heard_s: float) -> int:
        """Records the end of a stream and returns the number of consecutive failures. `active_s` is how long the
        connection delivered messages."""
        if heard_s >= _STEADY_S:
            self._failures = self._breaks = 0
        if end.broke and heard_s > 0:
            self._breaks += 1
            self._failures = max(1, self._breaks - _BREAKS_MAX)
        else:
            self._failures += 1
        return self._failures


class Puller:
    """Replicates the flows of one origin from a source datacenter into this cluster's log.

    `run` replicates continuously until it is canceled because this node has lost leadership. `pull_once` performs a
    single full sync and stores the flows under `temporary_origin`."""

    def __init__(
        self,
        node: NodePort,
        config: ClusterConfig,
        origin: str,
        source: Datacenter,
        dialer: Dialer,
        figures: PullFigures,
        label: str = "",
    ) -> None:
        self._node = node
        self.config = config
        """The cluster configuration. The caller may replace it with one that has the same source."""
        self._asked = origin
        self._origin = label or origin
        self._once = bool(label)
        self.source = source
        self._dialer = dialer
        self._monotonic, self._chance = dialer.around.monotonic, dialer.around.chance
        self._endpoints = self._chance.sample(source.endpoints, len(source.endpoints))
        self._place = LinkPlace()
        """The link position after the last proposed command."""
        self._under_way: deque[_UnderWay] = deque()
        self._steps: dict[LinkPlace, pb.LinkStep] = {}
        """Progress of the full sync at each recent link position, from which an interrupted sync resumes."""
        self._keys_since = 0
        """Local log index of the last change to the replicated key prefixes before the stream started."""
        self._incarnation = 0
        """The incarnation of this cluster when the stream started."""
        self._avoided = ""
        """Endpoint of the source cluster's leader when this puller started. The puller tries the other nodes first."""
        self._new = True
        """Whether this cluster has never imported a flow of this origin."""
        self._said: set[str] = set()
        self._persisted = 0.0
        self._paid = 0.0
        """Time until which the bytes received so far use up the `bytesPerSecond` limit."""
        self._with_keys, self._is_causal = not label, False
        self._round_trips = RoundTrips(figures, 0)
        self._verifier = Verifier(node, self._origin, figures, self._monotonic)
        self._source_state: SourceState | None = None
        """The source state sent with the last command proposed on this stream."""
        self.figures = figures

    async def run(self) -> None:
        tries, failures = Tries(), 0
        while True:
            is_old = self._node.state.rules.number < LINK_RULES
            if self._is_paused() or is_old:
                if is_old:
                    self.figures.be(LinkState.STARTING, "waiting for all nodes of this cluster to run a version that supports links")
                else:
                    self.figures.be(LinkState.PAUSED)
                await asyncio.sleep(_LOOK_S)
                continue
            endpoint = self._endpoints[0]
            began = self._monotonic()
            end = await self._run_stream(endpoint, failures)
            if end.problem:
                logger.debug("link from %s was interrupted (%s): %s", self._origin, endpoint, end.problem)
                self._endpoints.append(self._endpoints.pop(0))
                failures = tries.count(end, self.figures.heard - began)
                if failures >= max(2, min(3, len(self._endpoints))) or end.refused:
                    self._log_failure(LinkState.REFUSED if end.refused else LinkState.DOWN, endpoint, end.problem)
                pause_s = min(_PAUSE_S_MAX, 0.05 * 2 ** min(failures, 8))
                await asyncio.sleep(self._chance.uniform(0.5, 1.0) * pause_s)
            else:
                failures = 0
                await asyncio.sleep(_MOVED_S)

    def _log_failure(self, state: LinkState, endpoint: str, problem: str) -> None:
        """Sets a failure state and logs each distinct error once until the link recovers, even if several nodes
        alternately fail with different errors."""
        if problem not in self._said and len(self._said) < _SAID_MAX:
            self._said.add(problem)
            logger.warning("link from %s is %s (%s): %s", self._origin, state, endpoint, problem)
        self.figures.be(state, problem)

    async def once(self, *, with_keys: bool = False) -> bool:
        """Performs a single full sync. Returns whether the source responded, whether with a table, without one, or with
        a rejection."""
        self._with_keys = with_keys
        for endpoint in self._endpoints:
            end = await self._run_stream(endpoint)
            if end.refused or self.figures.syncs:
                return True
            logger.debug("failed to fetch the replica of local flows from %s (%s): %s", self.source.name, endpoint, end.problem)
        return False

    def _is_paused(self) -> bool:
        imported = self._node.state.imports.get(self._origin)
        return imported is not None and imported.paused

    async def _run_stream(self, endpoint: str, failures: int = 0) -> End:
        """Runs one pull stream until it ends and returns the reason. `failures` is the number of consecutive failures
        so far."""
        try:
            with closing(await self._dialer.open(endpoint, failures)) as channel:
                self.figures.endpoint = endpoint
                await self._pull(channel)
        except _Moved:
            return End()
        except CallFailed as failure:
            if failure.status is Status.UNIMPLEMENTED:
                return End("the remote node runs a version that does not support links: upgrade it", refused=True)
            return End(failure.text or failure.status.name, refused=failure.status in REFUSALS, broke=True)
        except ResourceExhausted as error:
            await asyncio.sleep(_NO_ROOM_S)
            return End(f"out of capacity: {error.message}")
        except RocinanteError as error:
            return End(error.message)
        except Exception as error:  # an unexpected message must not stop the link permanently
            logger.exception("unexpected error on the link from %s", self._origin)
            return End(f"unexpected error: {error!r:.200}")
        finally:
            self._verifier.cancel()
            for left in self._under_way:
                left.future.cancel()  # the next stream reads its effect from the state machine
            self._under_way.clear()
        return End("" if self._is_paused() or self._once else "the remote node closed the stream")

    async def _pull(self, channel: ClientCarrier) -> None:
        await asyncio.wrap_future(self._node.read(linearizable=True))  # ensures that the stored position is current
        imported = self._node.state.imports.get(self._origin)
        self._place = imported.place if imported else LinkPlace()
        self._new = not (imported and imported.source_ms)
        began = self._node.state.keys_since, self._node.state.incarnation
        if began != (self._keys_since, self._incarnation):
            self._steps.clear()
            self._keys_since, self._incarnation = began
        self._round_trips, self._source_state = RoundTrips(self.figures, imported.skew_ms if imported else 0), None
        call = channel.call(PULL, self._dialer.metadata() or ())
        self.figures.partial_bytes = lambda: call.unfinished_bytes
        try:
            await call.write(self._first_request(imported or Imported()))
            async for response in self._responses(call):
                await self._take(response)
                whole = self._once and response.mode == pb.PullResponse.WHOLE
                await self._settle(0 if whole else COMMANDS_MAX - 1)
                is_live = self.figures.state is LinkState.LIVE
                verify = is_live and self._verifier.request(self.config.links.verify_seconds)
                place = pb.LinkPlace(index=self.figures.index)
                await call.write(pb.PullRequest(place=place, sent_ms=self._now_ms(), verify=verify).SerializeToString())
                if whole or self._is_paused():
                    return
            await self._settle(0)
        finally:
            call.cancel()

    def _now_ms(self) -> int:
        return int(self._monotonic() * 1000) + 1

    def _first_request(self, imported: Imported) -> bytes:
        # `pull_once` always requests a full sync, even if a previous leader received the table but did not use it.
        state, at, place = self._node.state, self._place, pb.LinkPlace()
        if not (self._once or at.is_in_table):
            epoch = imported.position.epoch
            place = pb.LinkPlace(incarnation=at.incarnation, index=at.index, partly=at.part > 0, epoch=epoch)
        return pb.PullRequest(
            cluster=self.config.name,
            datacenter=self.config.datacenter,
            origin=self._asked,
            link_version=VERSION,
            place=place,
            prefixes=state.linked_prefixes if self._with_keys else (),
            copy=copy_to_message(state.copy_of_origin(self.source.name)) if state.rules.causal_links else None,
            origin_ms=imported.source_ms if imported.position.epoch else 0,
            sent_ms=self._now_ms(),
            incarnation=self._incarnation,
            step=self._steps.get(self._place),
        ).SerializeToString()

    async def _responses(self, call: OutgoingCall) -> AsyncIterator[pb.PullResponse]:
        came, received = 0, self.figures.bytes
        while True:
            try:
                async with asyncio.timeout(_HANGS_S):
                    raw = await call.read()
            except TimeoutError:
                before, came = came, call.unfinished_bytes
                if came != before:
                    continue  # a large message is still arriving over a slow network
                raise Unavailable(f"the remote node has sent no data for {_HANGS_S:g} s") from None
            came = 0
            if raw is None and self.figures.state is LinkState.SYNCING and self.figures.bytes > received:
                raise _Moved  # the source has recovered its flows and will now send a full sync
            if raw is None:
                raise Unavailable("the remote node closed the stream")
            await self._limit_rate(len(raw))
            self.figures.bytes += len(raw)
            yield pb.PullResponse.FromString(raw)

    async def _limit_rate(self, size: int) -> None:
        """Sleeps as needed to keep the receive rate within the configured limit. The resulting backpressure slows down
        the source."""
        most = self.config.links.bytes_per_second
        if most:
            now = self._monotonic()
            self._paid = max(self._paid, now) + size / most
            await asyncio.sleep(self._paid - now - size / most)

    # --- import commands

    async def _take(self, response: pb.PullResponse) -> None:
        if (self._node.state.keys_since, self._node.state.incarnation) != (self._keys_since, self._incarnation):
            raise _Moved
        figures = self.figures
        figures.heard = self._monotonic()
        self._round_trips.add(response, self._now_ms(), self._node.now_ms())
        figures.reverse_state = response.reverse_state
        if response.version:
            await self._take_first(response)
        await self._settle(COMMANDS_MAX)
        self._check_room(response)
        if response.mode == pb.PullResponse.LIVE:
            await self._take_live(response)
            return
        was_syncing = figures.state is LinkState.SYNCING
        figures.be(LinkState.SYNCING)
        if not was_syncing and self._is_source_recovering(response):
            logger.info("%s is recovering its flows; only its new writes are replicated until the recovery completes", self._origin)
        if response.mode == pb.PullResponse.WHOLE:
            following = LinkPlace(response.place.incarnation, response.place.index)
            await self._propose(following, response, ImportFlags.WHOLE)
        elif response.changes:
            is_table = response.mode == pb.PullResponse.TABLE or self._place.is_in_table
            part = self._chance.randint(1, CHANGES_PART - 1) + (0 if is_table else CHANGES_PART)
            await self._propose(self._place._replace(part=part), response, ImportFlags(0))
        elif response.mode == pb.PullResponse.CHANGED:
            if not (was_syncing or response.HasField("step")):  # otherwise the message is only a keepalive
                text = "starting incremental sync of %s after index %d from %s"
                logger.info(text, self._origin, self._place.index, figures.endpoint)
        else:
            logger.info("starting full sync of %s from %s", self._origin, figures.endpoint)
            following = LinkPlace(self._keys_since, self._chance.getrandbits(63) + 1, 1)
            await self._propose(following, response, ImportFlags.BEGIN)

    def _is_source_recovering(self, response: pb.PullResponse) -> bool:
        return self._is_causal and response.HasField("step") and not response.step.incarnation

    async def _take_first(self, response: pb.PullResponse) -> None:
        figures, state = self.figures, self._node.state
        figures.version, self._is_causal = response.version, response.HasField("copy")
        figures.keys_apart = apart(state.linked_prefixes, response.prefixes, self.source.name)
        if self._once:
            return
        if response.leads and not self._avoided and len(self._endpoints) > 1:
            self._avoided = figures.endpoint
            self._endpoints.append(self._endpoints.pop(0))
            raise _Moved
        copy = copy_from_message(response.copy, self.source.name) if state.rules.causal_links else Copy()
        if not state.covers(copy):
            await asyncio.wrap_future(self._node.read(linearizable=True))
        figures.our_copy = copy
        history = state.links.history
        if not state.covers(copy) and (history.fork(copy) or copy.history[-1].epoch == history.current):
            # The local log was rewound. Until recovery completes, the source's keys would delete local keys that reuse
            # the lost sequence numbers.
            figures.be(LinkState.SYNCING)
            await asyncio.sleep(_LOOK_S)
            raise _Moved

    async def _take_live(self, response: pb.PullResponse) -> None:
        figures, last = self.figures, self._source_state
        figures.head, figures.waits_since_ms, figures.source_ms = response.head, response.since_ms, response.now_ms
        following = LinkPlace(response.place.incarnation, response.place.index)
        is_same = last is not None and last.epoch == response.place.epoch and not (response.history or self._place.part)
        is_idle = is_same and not (response.changes or response.checkpoint_ms)
        has_skew = last is not None and abs(last.skew_ms - self._round_trips.skew_ms) > SKEW_MS_MIN
        if not is_idle or has_skew or self._monotonic() - self._persisted >= _PERSIST_S:
            await self._propose(following, response, ImportFlags(0))
        elif not self._under_way:
            figures.index = following.index
        if response.checkpoint_ms or figures.state is not LinkState.LIVE:
            await self._settle(0)  # the link is not live until its backlog has been applied
        await self._report_live(response)
        if response.checkpoint_ms:
            self._verifier.begin(response.checkpoint_ms)
        if self._verifier.has_found_difference(response.digest.buckets):
            await self._resync()

    async def _report_live(self, response: pb.PullResponse) -> None:
        """Updates the state of a link that is receiving live changes, and requests skipped flows again once there is
        capacity."""
        figures, imported = self.figures, self._node.state.imports.get(self._origin, Imported())
        if imported.skipped:
            count, most = self._node.state.flows_usage()[0], self._flows_max
            is_due = figures.state is LinkState.DOWN and self._monotonic() - figures.since >= _REFILL_S
            if most - count >= max(1, 0 if is_due else min(imported.skipped, most // 10)):
                await self._resync()
            problem = "out of capacity: new flows are skipped above 90 % of flows.max; updates and deletions are still replicated"
            self._log_failure(LinkState.DOWN, figures.endpoint, problem)
            return
        if response.relay_incomplete:
            self._log_failure(
                LinkState.DOWN, figures.endpoint, f"the hub {self.source.name} is out of capacity and is skipping new flows"
            )
            return
        if self._said:
            logger.info("link from %s is live again (%s)", self._origin, figures.endpoint)
            self._said.clear()
        figures.be(LinkState.LIVE)

    async def _resync(self) -> NoReturn:
        await asyncio.wrap_future(self._node.propose(Kind.LINK_SET, encode_link_set(self._origin, LinkSet.RESYNC)))
        self.figures.be(LinkState.SYNCING)
        raise _Moved

    @property
    def _flows_max(self) -> int:
        return max(1, int(self.config.flows.max_records * _ROOM))

    async def _propose(self, following: LinkPlace, response: pb.PullResponse, flags: ImportFlags) -> None:
        node = self._node
        here_ms = node.now_ms()  # the lifetimes of stick table entries are relative to this time
        source_ms = as_of_ms(response) if self.source.name == self._asked else response.now_ms
        if following.part and not self._new:
            # Do not advance the flows' expiry clock during a full sync, or the flows that are sent last would expire on
            # their old deadlines. The exception is a source clock that was set back: the old time would then expire all
            # flows.
            known_ms = node.state.imports[self._origin].source_ms
            source_ms = source_ms if 0 < source_ms < known_ms - SOURCE_LATE_MS_MAX else known_ms
        if self._once:
            self._source_state = SourceState(
                is_causal=self._is_causal, copy=copy_from_message(response.copy, self.source.name)
            )
        else:
            history = Copy(positions_from_messages(response.history))
            numbers = response.place.epoch, self._round_trips.skew_ms, self._flows_max
            self._source_state = SourceState(*numbers, self._is_causal, self._is_source_recovering(response), history)
        body = encode_import(
            self._origin,
            self.source.name,
            self._place,
            following,
            source_ms=source_ms,
            here_ms=here_ms,
            flags=flags,
            changes=checked_changes(response.changes),
            source_state=self._source_state if node.state.rules.causal_links else None,
        )
        future = asyncio.wrap_future(node.propose(Kind.LINK_IMPORT, body))
        index = 0 if following.part else following.index
        self._under_way.append(_UnderWay(future, index, response.records, flags == ImportFlags.WHOLE))
        self._place, self._persisted = following, self._monotonic()
        if response.HasField("step"):
            self._steps[following] = response.step
            if len(self._steps) > 2 * COMMANDS_MAX:  # positions older than the applied one are no longer needed
                del self._steps[next(iter(self._steps))]

    def _check_room(self, response: pb.PullResponse) -> None:
        """Raises ResourceExhausted if only the capacity reserved for local writers remains. From cluster version 5 on,
        the state machine skips new flows instead."""
        state, flows, keys = self._node.state, self.config.flows.max_records, self.config.limits.key_bytes
        if not state.rules.causal_links and response.records and (count := state.flows_usage()[0]) >= self._flows_max:
            full = f"the cluster holds {count} of {flows} flows (flows.max)"
        elif (size := state.key_bytes) >= int(keys * _ROOM) and has_values(response.changes):
            full = f"keys use {size} of {keys} bytes (limits.keyBytes)"
        else:
            return
        raise ResourceExhausted(f"{full}, and the last 10 % is reserved for local writers")

    async def _settle(self, left: int) -> None:
        """Waits until at most `in_flight_max` commands are in flight. Raises `_RestartStream` or RocinanteError."""
        while self._under_way and (len(self._under_way) > left or self._under_way[0].future.done()):
            first = self._under_way[0]
            outcome = await first.future
            self._under_way.popleft()
            if outcome.result != 1:
                raise _Moved
            self.figures.records += first.records
            self.figures.syncs += first.is_whole
            self.figures.index = first.reached or self.figures.index
