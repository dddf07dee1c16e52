"""Pulls the flows of one origin into this cluster's log. Runs on the leader.

It turns the messages of the other cluster's node into commands. Each command has the position in the source's log that
it expects in the state, and the position after it. Several are in flight at a time, and the state machine applies them
in this order or not at all. So if a stream, a command or the leader fails, the next stream continues from the position
in the state.
"""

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
"""A cluster needs these rules (state/versions.py) before it can import flows."""
COMMANDS_MAX: Final = 8
"""Commands in flight."""
_PERSIST_S: Final = 5.0
"""If nothing changes, the position and the source's time are written into the log this often."""
_HANGS_S: Final = 60.0
"""A source whose connection is alive, but that has sent no byte for this long, hangs. The puller then uses another
node."""
_PAUSE_S_MAX: Final = 3.0
_LOOK_S: Final = 0.2
_SAID_MAX: Final = 16
_STEADY_S: Final = 1.0
_BREAKS_MAX: Final = 8
"""The number of consecutive connections that may break before they have lasted _STEADY_S. Further ones count as
failures."""
_MOVED_S: Final = 0.02
"""Pause before the puller continues from a position that another command has set."""
_ROOM: Final = 0.9
"""The share of `flows.max` and `limits.keyBytes` that imported data may fill; the rest is for local writers."""
_NO_ROOM_S: Final = 1.0
_REFILL_S: Final = 30.0
"""Skipped flows are requested again after this time if only some of them fit."""
REFUSALS: Final = (
    Status.NOT_FOUND,
    Status.FAILED_PRECONDITION,
    Status.UNAUTHENTICATED,
    Status.PERMISSION_DENIED,
    Status.INVALID_ARGUMENT,
    Status.UNIMPLEMENTED,
)


class _Moved(Exception):
    """The position in the state is not the one that the command expected."""


class _UnderWay(NamedTuple):
    future: asyncio.Future[Outcome]
    reached: int
    """The position in the source's log after the command; 0 within a table."""
    records: int
    is_whole: bool
    """Whether the command is the last one of a table."""


class End(NamedTuple):
    """The reason why a stream ended."""

    problem: str = ""
    """A description for people, or ""."""
    refused: bool = False
    """Whether the other side rejects this cluster."""
    broke: bool = False
    """Whether the connection broke."""


class Tries:
    """Counts failures in a row. One broken connection does not make a link 'down': the next attempt decides."""

    def __init__(self) -> None:
        self._failures = self._breaks = 0

    def count(self, end: End, heard_s: float) -> int:
        """Counts the end of a stream. Returns the number of consecutive failures. `heard_s`: how long messages arrived
        on the connection."""
        if heard_s >= _STEADY_S:
            self._failures = self._breaks = 0
        if end.broke and heard_s > 0:
            self._breaks += 1
            self._failures = max(1, self._breaks - _BREAKS_MAX)
        else:
            self._failures += 1
        return self._failures


class Puller:
    """Pulls the flows of one origin (see the module). `run` pulls until it is cancelled, because this node no longer
    leads. `once` pulls one whole table, with `label` as its origin."""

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
        """The caller may replace it by a configuration with the same source."""
        self._asked = origin
        self._origin = label or origin
        self._once = bool(label)
        self.source = source
        self._dialer = dialer
        self._monotonic, self._chance = dialer.around.monotonic, dialer.around.chance
        self._endpoints = self._chance.sample(source.endpoints, len(source.endpoints))
        self._place = LinkPlace()
        """The position after the last proposed command."""
        self._under_way: deque[_UnderWay] = deque()
        self._steps: dict[LinkPlace, pb.LinkStep] = {}
        """Position → the progress of a table's transfer at this position. An interrupted transfer continues from it."""
        self._keys_since = 0
        """The index in this cluster's log of the last change of its key prefixes before the stream began."""
        self._incarnation = 0
        """The incarnation of this cluster when the stream began."""
        self._avoided = ""
        """The leader of the other cluster when this puller began. The puller tries the other nodes first."""
        self._new = True
        """Whether this cluster has never had a flow of this origin."""
        self._said: set[str] = set()
        self._persisted = 0.0
        self._paid = 0.0
        """The time until which the received bytes use up `bytesPerSecond`."""
        self._with_keys, self._is_causal = not label, False
        self._round_trips = RoundTrips(figures, 0)
        self._verifier = Verifier(node, self._origin, figures, self._monotonic)
        self._source_state: SourceState | None = None
        """That of the last proposed command of this stream."""
        self.figures = figures

    async def run(self) -> None:
        tries, failures = Tries(), 0
        while True:
            is_old = self._node.state.rules.number < LINK_RULES
            if self._is_paused() or is_old:
                if is_old:
                    self.figures.be(LinkState.STARTING, "it begins when all nodes here run a version that has links")
                else:
                    self.figures.be(LinkState.PAUSED)
                await asyncio.sleep(_LOOK_S)
                continue
            endpoint = self._endpoints[0]
            began = self._monotonic()
            end = await self._run_stream(endpoint, failures)
            if end.problem:
                logger.debug("the link from %s broke (%s): %s", self._origin, endpoint, end.problem)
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
        """Logs each reason once until the link is back, also when several nodes fail for different reasons in turn."""
        if problem not in self._said and len(self._said) < _SAID_MAX:
            self._said.add(problem)
            logger.warning("the link from %s is %s (%s): %s", self._origin, state, endpoint, problem)
        self.figures.be(state, problem)

    async def once(self, *, with_keys: bool = False) -> bool:
        """Pulls one whole table. Returns whether the other side answered: with its table, without one, or with a
        rejection."""
        self._with_keys = with_keys
        for endpoint in self._endpoints:
            end = await self._run_stream(endpoint)
            if end.refused or self.figures.syncs:
                return True
            logger.debug("%s (%s) does not return our flows: %s", self.source.name, endpoint, end.problem)
        return False

    def _is_paused(self) -> bool:
        imported = self._node.state.imports.get(self._origin)
        return imported is not None and imported.paused

    async def _run_stream(self, endpoint: str, failures: int = 0) -> End:
        """Runs one stream until it ends. `failures`: the number of consecutive failures before it."""
        try:
            with closing(await self._dialer.open(endpoint, failures)) as channel:
                self.figures.endpoint = endpoint
                await self._pull(channel)
        except _Moved:
            return End()
        except CallFailed as failure:
            if failure.status is Status.UNIMPLEMENTED:
                return End("its software knows no links: upgrade it", refused=True)
            return End(failure.text or failure.status.name, refused=failure.status in REFUSALS, broke=True)
        except ResourceExhausted as error:
            await asyncio.sleep(_NO_ROOM_S)
            return End(f"no room: {error.message}")
        except RocinanteError as error:
            return End(error.message)
        except Exception as error:  # an unexpected message must not end the link
            logger.exception("the link from %s failed", self._origin)
            return End(f"failed: {error!r:.200}")
        finally:
            self._verifier.cancel()
            for left in self._under_way:
                left.future.cancel()  # its result is in the state
            self._under_way.clear()
        return End("" if self._is_paused() or self._once else "the other side ended the stream")

    async def _pull(self, channel: ClientCarrier) -> None:
        await asyncio.wrap_future(self._node.read(linearizable=True))  # so that the position is the newest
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
        # `once` requests the whole table, even if an earlier leader has received it without using it.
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
                    continue  # a large message arrives over a slow line
                raise Unavailable(f"it has sent nothing for {_HANGS_S:g} s") from None
            came = 0
            if raw is None and self.figures.state is LinkState.SYNCING and self.figures.bytes > received:
                raise _Moved  # the source has recovered its flows, and sends a table now
            if raw is None:
                raise Unavailable("the other side ended the stream")
            await self._limit_rate(len(raw))
            self.figures.bytes += len(raw)
            yield pb.PullResponse.FromString(raw)

    async def _limit_rate(self, size: int) -> None:
        """Waits until the rate of received bytes is within the configured limit, so that the other side sends more
        slowly."""
        most = self.config.links.bytes_per_second
        if most:
            now = self._monotonic()
            self._paid = max(self._paid, now) + size / most
            await asyncio.sleep(self._paid - now - size / most)

    # --- commands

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
            logger.info("%s is recovering its flows; receiving only its new writes until it has them", self._origin)
        if response.mode == pb.PullResponse.WHOLE:
            following = LinkPlace(response.place.incarnation, response.place.index)
            await self._propose(following, response, ImportFlags.WHOLE)
        elif response.changes:
            is_table = response.mode == pb.PullResponse.TABLE or self._place.is_in_table
            part = self._chance.randint(1, CHANGES_PART - 1) + (0 if is_table else CHANGES_PART)
            await self._propose(self._place._replace(part=part), response, ImportFlags(0))
        elif response.mode == pb.PullResponse.CHANGED:
            if not (was_syncing or response.HasField("step")):  # otherwise it only shows that the source is alive
                text = "receiving the changes of %s since %d from %s"
                logger.info(text, self._origin, self._place.index, figures.endpoint)
        else:
            logger.info("receiving the whole table of %s from %s", self._origin, figures.endpoint)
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
            # Our log was rewound. Until the recovery, the source's keys would delete ours that reuse lost numbers.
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
            await self._settle(0)  # the link is not live before its backlog is applied
        await self._report_live(response)
        if response.checkpoint_ms:
            self._verifier.begin(response.checkpoint_ms)
        if self._verifier.has_found_difference(response.digest.buckets):
            await self._resync()

    async def _report_live(self, response: pb.PullResponse) -> None:
        """Sets the state of a link that is receiving live changes. Requests skipped flows again when there is room."""
        figures, imported = self.figures, self._node.state.imports.get(self._origin, Imported())
        if imported.skipped:
            count, most = self._node.state.flows_usage()[0], self._flows_max
            is_due = figures.state is LinkState.DOWN and self._monotonic() - figures.since >= _REFILL_S
            if most - count >= max(1, 0 if is_due else min(imported.skipped, most // 10)):
                await self._resync()
            problem = "no room: new flows are skipped above 90 % of flows.max; updates and deletions still arrive"
            self._log_failure(LinkState.DOWN, figures.endpoint, problem)
            return
        if response.relay_incomplete:
            self._log_failure(
                LinkState.DOWN, figures.endpoint, f"no room in the hub {self.source.name}: it skips new flows"
            )
            return
        if self._said:
            logger.info("the link from %s is live again (%s)", self._origin, figures.endpoint)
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
        here_ms = node.now_ms()  # the lives of stick entries count from this time
        source_ms = as_of_ms(response) if self.source.name == self._asked else response.now_ms
        if following.part and not self._new:
            # The clock of the flows is not updated during a whole table. Otherwise flows that are sent last would end
            # by their old deadline. But if that clock was set back, all of them would end by the old one.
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
            if len(self._steps) > 2 * COMMANDS_MAX:  # positions before that of the state are not needed
                del self._steps[next(iter(self._steps))]

    def _check_room(self, response: pb.PullResponse) -> None:
        """Raises ResourceExhausted when only the share for local writers is left. From rules 5 on, the state machine
        skips new flows instead."""
        state, flows, keys = self._node.state, self.config.flows.max_records, self.config.limits.key_bytes
        if not state.rules.causal_links and response.records and (count := state.flows_usage()[0]) >= self._flows_max:
            full = f"{count} of {flows} flows (flows.max) are here"
        elif (size := state.key_bytes) >= int(keys * _ROOM) and has_values(response.changes):
            full = f"keys take {size} of {keys} bytes (limits.keyBytes)"
        else:
            return
        raise ResourceExhausted(f"{full}, and the last tenth is kept for those who write here")

    async def _settle(self, left: int) -> None:
        """Waits until at most `left` commands are in flight. Raises _Moved, RocinanteError."""
        while self._under_way and (len(self._under_way) > left or self._under_way[0].future.done()):
            first = self._under_way[0]
            outcome = await first.future
            self._under_way.popleft()
            if outcome.result != 1:
                raise _Moved
            self.figures.records += first.records
            self.figures.syncs += first.is_whole
            self.figures.index = first.reached or self.figures.index
