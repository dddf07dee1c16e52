"""Manages a node's links to other datacenters and implements `rocinante.server.interfaces.LinksPort`. Only the leader
pulls from other datacenters, but every node can report the status of the links.

All methods except `views` and `control` run on the driver's event loop. About once a second, the leader sends the
status of its inbound links to the other nodes along with its own status, and every node does the same for the
datacenters that replicate from it. Any node can therefore report all links."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import replace
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.config import ClusterConfig, Datacenter
from rocinante.errors import NotFound, RocinanteError
from rocinante.formats.dataclass_convert import message_of, view_of
from rocinante.formats.links import KeyConflicts, LinkAction, LinkDone, LinkState, LinkView
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import LinkPoint, NodePort, NodeStatus, ReadPoint
from rocinante.server.links.admin import act, keep_prefixes, key_conflicts, propose
from rocinante.server.links.dialer import Dialer, Reaching
from rocinante.server.links.progress import PullFigures, unheard_ms
from rocinante.server.links.puller import LINK_RULES, Puller
from rocinante.server.links.recovery import Recovery
from rocinante.server.links.subscribers import Arrivals, IndexTimes, Reader, Readers
from rocinante.state.command import Kind
from rocinante.state.links.commands import encode_incarnation, encode_sweep

logger = logging.getLogger(__name__)

_LOOK_S: Final = 0.25
_RECOVER_S_MAX: Final = 3.0
"""Maximum backoff between attempts to recover the local datacenter's flows while no other datacenter responds."""
_UPGRADE_S: Final = 5.0
"""How long a new leader waits for the cluster version upgrade before it falls back to the recovery of older versions,
which cannot compare replicas."""
_RATE_S: Final = 2.0
"""Length of the window over which link throughput is averaged."""


class Links:
    """Runs a node's links to other datacenters and reports their status.

    `peer_reports` returns the link statuses that each peer last reported (`NodeInfo.links`), with the leader's
    first."""

    def __init__(
        self, node: NodePort, config: ClusterConfig, dialer: Dialer, told: Callable[[], Mapping[int, bytes]]
    ) -> None:
        self._node = node
        self._config = config
        self._dialer = dialer
        self._monotonic = dialer.around.monotonic
        self._told = told
        self._readers = Readers(self._update_views, dialer.around)
        self._written = IndexTimes()
        self._reaching = Reaching(node, config, dialer)
        self._figures: dict[str, PullFigures] = {}
        """Metrics of the links that this node pulls, by datacenter. Empty unless this node is the leader."""
        self._rates: dict[str, _Rate] = {}
        self._views: tuple[LinkView, ...] = ()
        self._arrivals = Arrivals(self._monotonic())
        self._task: asyncio.Task[None] | None = None
        self._pulling: dict[str, _Pulling] = {}
        self._leader_tasks: list[asyncio.Task[None]] = []
        self._leads = False

    # --- thread-safe methods

    def views(self) -> tuple[LinkView, ...]:
        mine = {view.datacenter: view for view in self._views}
        told = list(self._told().values())
        if not self._leads and told:
            mine |= {view.datacenter: _merged(view, mine.get(view.datacenter)) for view in _decoded(told[0])}
        for message in told:
            for view in _decoded(message):
                known = mine.get(view.datacenter)
                if known is not None:
                    mine[view.datacenter] = _merged(known, view)
        views = (mine.get(each.name) or self._blank(each) for each in self._config.datacenters)
        return tuple(self._with_pause(replace(view, arrived=view.datacenter in self._arrivals.names)) for view in views)

    def _with_pause(self, view: LinkView) -> LinkView:
        """Marks a link as paused if the state machine has it paused, even if its puller has not stopped yet."""
        imported = self._node.state.imports.get(view.datacenter)
        if imported is None or not imported.paused or view.state is LinkState.PAUSED:
            return view
        return replace(view, state=LinkState.PAUSED, problem="", since_ms=0)

    def _blank(self, datacenter: Datacenter) -> LinkView:
        return LinkView(datacenter.name, self._source_of(datacenter).name)

    def encoded(self) -> bytes:
        """Encodes the status of the links for sending to this node's peers."""
        if not self._config.datacenters:
            return b""
        message: bytes = pb.ListLinksResponse(
            links=[message_of(pb.LinkStatus, view) for view in self._views]
        ).SerializeToString()
        return message

    def conflicts(self) -> KeyConflicts:
        return key_conflicts(self._node)

    def control(self, datacenter: str, action: LinkAction) -> Future[LinkDone]:
        self._check(datacenter)
        loop = self._reaching.loop
        return asyncio.run_coroutine_threadsafe(act(self._node, self._config.datacenter, datacenter, action), loop)

    def wait_reached(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        self._check(datacenter)
        view = next((view for view in self.views() if view.datacenter == datacenter), LinkView(datacenter, datacenter))
        return self._reaching.wait(view, index, timeout_s)

    def wait_handed_on(self, hub: str, origin: str, point: LinkPoint, *, timeout_s: float) -> Future[LinkPoint]:
        return self._reaching.wait_handed_on(hub, origin, point, timeout_s)

    def written_since(self, index: int) -> int:
        return self._written.since(index)

    def _check(self, datacenter: str) -> None:
        """Raises NotFound if `datacenter` is unknown. A datacenter that was removed from the configuration stays known
        while the state machine still has its flows."""
        if datacenter not in {*(each.name for each in self._config.datacenters), *self._node.state.imports}:
            raise NotFound(f"datacenter: {datacenter!r:.80} is not in the configuration")

    # --- methods that run on the event loop

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the link tasks on `loop`. May be called from another thread."""
        self._reaching.start(loop)
        loop.call_soon_threadsafe(self._adopt)

    def adopt(self, config: ClusterConfig) -> None:
        """Applies a new configuration, which may change the datacenters and the link options. May be called from
        another thread."""
        before, self._config = self._config, config
        new = {each.name for each in config.datacenters} - {each.name for each in before.datacenters}
        if self._reaching.started:
            self._reaching.loop.call_soon_threadsafe(self._adopt, new)

    def _adopt(self, new: Iterable[str] = ()) -> None:
        """Applies the current configuration on the event loop, without interrupting unchanged links. `/readyz?links`
        does not wait for the flows of the newly `added` datacenters."""
        self._arrivals.excuse(new)
        config = self._config
        self._node.state.links.hold_ms = config.links.hold_seconds * 1000
        self._reaching.adopt(config)
        if config.datacenters and self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="links")
        if self._leads:
            self._pull()

    def stop(self) -> None:
        """Stops all link tasks and closes their connections. Must be called on the event loop."""
        self._lead(leads=False)
        self._reaching.stop()
        if self._task is not None:
            self._task.cancel()

    def reader(self, datacenter: str) -> Reader:
        return self._readers.add(datacenter)

    def beat(self, *, leads: bool) -> None:
        """Starts or stops the leader-only tasks when leadership has changed. The driver calls this periodically."""
        if self._task is not None and leads != self._leads:
            self._lead(leads=leads)

    def _lead(self, *, leads: bool) -> None:
        self._leads = leads
        while self._leader_tasks:
            self._leader_tasks.pop().cancel()
        for name in list(self._pulling):
            self._end_pulling(name)
        if leads:
            loop = asyncio.get_running_loop()
            self._leader_tasks.append(loop.create_task(self._maintain(), name="link-maintenance"))
            self._leader_tasks.append(loop.create_task(self._recover(), name="link-recovery"))
            self._pull()

    def _pull(self) -> None:
        """Ensures that one puller runs for each configured datacenter. A running puller is kept if its source has not
        changed."""
        config = self._config
        wanted = {each.name: self._source_of(each) for each in config.datacenters}
        for name, pulling in list(self._pulling.items()):
            if wanted.get(name) != pulling.puller.source:
                self._end_pulling(name)
            else:
                pulling.puller.config = config
        for name, source in wanted.items():
            if name not in self._pulling:
                figures = self._figures[name] = PullFigures(self._update_views, self._dialer.around)
                puller = Puller(self._node, config, name, source, self._dialer, figures)
                task = asyncio.get_running_loop().create_task(puller.run(), name=f"link-{name}")
                self._pulling[name] = _Pulling(puller, task)

    def _end_pulling(self, name: str) -> None:
        self._pulling.pop(name).task.cancel()
        self._figures.pop(name, None)
        self._rates.pop(name, None)

    def _source_of(self, datacenter: Datacenter) -> Datacenter:
        via = self._config.links.via
        return next((each for each in self._config.datacenters if each.name == via), datacenter)

    async def _run(self) -> None:
        while True:
            for figures in list(self._figures.values()):
                figures.look()
            self._update_views()
            await asyncio.sleep(_LOOK_S)

    def _update_views(self) -> None:
        """Refreshes the cached link statuses. Runs periodically and on every link state change, so that callers never
        see a stale state."""
        try:
            self._look()
        except Exception:  # must not break the caller; the next update may succeed
            logger.exception("failed to update the link status")

    def _look(self) -> None:
        state, now_ms = self._node.state, self._node.now_ms()
        head = state.position.index
        self._written.look(head, now_ms)
        if self._readers.left:
            self._forget_who_reads_elsewhere()
        counts = state.flows_counts()
        views = []
        for each in self._config.datacenters:
            view = self._blank(each)
            figures = self._figures.get(each.name)
            if figures is not None:
                view = self._measured(view, figures, now_ms)
            conflicts = state.key_conflict_counts.get(each.name, 0)
            view = replace(view, flows=counts.get(each.name, 0), conflicts_total=conflicts)
            view = self._readers.shown(view, self._written, head, now_ms)
            if figures is not None and view.via == view.datacenter:
                view = self._with_reverse_link(view, figures)
            views.append(replace(view, arrived=view.datacenter in self._arrivals.names))
        self._views = tuple(views)
        self._look_who_arrived()

    def _with_reverse_link(self, view: LinkView, figures: PullFigures) -> LinkView:
        """Adds the outbound link state that the remote datacenter reports, which is available even if it does not
        replicate from this node."""
        is_unread = view.out_state in (LinkState.STARTING, LinkState.DOWN)
        if is_unread and figures.reverse_state and figures.state is LinkState.LIVE:
            view = replace(view, out_state=LinkState(figures.reverse_state))
        return replace(view, out_ahead=view.out_ahead or not self._node.state.covers(figures.our_copy))

    def _views_of_peers(self, status: NodeStatus) -> Iterator[LinkView]:
        """Yields the link statuses reported by connected peers."""
        told = self._told()
        for peer in status.peers:
            if peer.connected:
                yield from _decoded(told.get(peer.member.id, b""))

    def _forget_who_reads_elsewhere(self) -> None:
        for view in self._views_of_peers(self._node.status()):
            if view.out_state is LinkState.LIVE:
                self._readers.forget(view.datacenter)

    def _look_who_arrived(self) -> None:
        status = self._node.status()
        leader = next((peer for peer in status.peers if peer.member.id == status.leader), None)
        led = status.leader != 0 and (leader is None or leader.applied <= status.applied)
        has_all = all(view.arrived for view in self._views)
        views, told = ((), ()) if has_all else (self.views(), self._views_of_peers(status))
        self._arrivals.look(self._monotonic(), self._config.links.hold_seconds, led=led, views=views, told=told)

    def _measured(self, view: LinkView, figures: PullFigures, now_ms: int) -> LinkView:
        now = self._monotonic()
        rate = self._rates.setdefault(view.datacenter, _Rate(now))
        records, size = rate.of(now, figures)
        state = self._node.state
        imported = state.imports.get(view.datacenter)
        shown = figures.state
        if shown is LinkState.LIVE and imported is not None and (imported.incomplete or imported.sweeping):
            shown = LinkState.SYNCING  # the puller only notices skipped flows at the next message
        lag_ms = figures.lag_ms(now) if figures.heard else 0
        if shown is not LinkState.LIVE:  # only part of the data is arriving; the rest of the replica is older
            lag_ms = max(lag_ms, unheard_ms(imported, now_ms))
        if imported is not None and imported.incomplete:
            lag_ms = max(lag_ms, int((now - figures.complete_s) * 1000))
        else:
            figures.complete_s = now - lag_ms / 1000
        is_recovering = not (state.incarnation and state.covers(figures.our_copy))
        return replace(
            view,
            # A link is not `live` until the local datacenter has recovered its own flows.
            state=LinkState.SYNCING if shown is LinkState.LIVE and is_recovering else shown,
            clock_skew_ms=figures.skew_ms if figures.heard or imported is None else imported.skew_ms,
            verifications_total=figures.verifications,
            mismatches_total=figures.mismatches,
            diverged=figures.diverged,
            problem=figures.problem,
            endpoint=figures.endpoint,
            version=figures.version,
            keys_apart=figures.keys_apart,
            lag_ms=lag_ms,
            lag_records=max(0, figures.head - figures.index) if figures.waits_since_ms else 0,
            records_total=figures.records,
            bytes_total=figures.bytes,
            full_syncs_total=figures.syncs,
            refused_total=imported.refused if imported else 0,
            records_per_second=records,
            bytes_per_second=size,
            since_ms=int((now - figures.since) * 1000),
        )

    # --- leader-only background tasks

    async def _maintain(self) -> None:
        """Runs the leader's link maintenance loop: starts the epoch of this term, updates the replicated key prefixes,
        and deletes flows that were absent from the last full sync."""
        config, began_s, state = self._config, self._monotonic(), self._node.state
        is_first = True  # the state keeps the previous epoch until an entry of this term is applied
        while True:
            try:
                if state.rules.causal_links and (is_first or not state.links.history.current):
                    await propose(self._node, Kind.LINK_EPOCH, self._random_id())
                    is_first = False
                if state.rules.number >= LINK_RULES:
                    await keep_prefixes(self._node, config, self._monotonic() - began_s)
                for origin, imported in state.imports.items():
                    if imported.sweeping:
                        await self._sweep(origin)
            except RocinanteError as error:
                logger.debug("link maintenance failed, will retry: %s", error)
            await asyncio.sleep(_LOOK_S)

    def _random_id(self) -> bytes:
        return encode_incarnation(self._dialer.around.chance.getrandbits(63) + 1)

    async def _recover(self) -> None:
        """Recovers the local datacenter's flows from every remote replica that is ahead of this cluster.

        A cluster that starts empty or from a backup is assigned its incarnation once the first datacenter has
        responded."""
        recovery, state, began_s = Recovery(self._node, self._dialer), self._node.state, self._monotonic()
        pause_s, has_logged = _LOOK_S, False
        while True:
            await asyncio.sleep(pause_s)
            is_upgrading = not state.rules.causal_links and self._monotonic() - began_s < _UPGRADE_S
            sources = self._recovery_sources()
            if not sources or is_upgrading or state.rules.number < LINK_RULES:
                pause_s = _LOOK_S
                continue
            pause_s = min(_RECOVER_S_MAX, 2 * pause_s)
            try:
                copies = await recovery.attempt(self._config, sources)
                if copies and not state.incarnation:
                    await propose(self._node, Kind.LINK_INCARNATION, self._random_id())
            except RocinanteError as error:
                logger.debug("recovery of local flows failed, will retry: %s", error)
                continue
            for pulling in self._pulling.values():
                figures = pulling.puller.figures
                figures.our_copy = copies.get(pulling.puller.source.name, figures.our_copy)
            if copies:
                pause_s = _LOOK_S
            elif not has_logged:
                logger.info("waiting for another datacenter to respond so that local flows can be recovered; remote replicas are preserved")
                has_logged = True

    def _recovery_sources(self) -> list[Datacenter]:
        names = {view.datacenter for view in self.views() if view.out_ahead}
        if not self._node.state.incarnation:
            names |= {self._source_of(each).name for each in self._config.datacenters}
        return [each for each in self._config.datacenters if each.name in names]

    async def _sweep(self, origin: str) -> None:
        cursor = b""
        while True:
            page = self._node.state.flows_marked(origin, cursor)
            if page.rows is not None:
                await propose(self._node, Kind.LINK_SWEEP, encode_sweep(page.rows))
            cursor = page.cursor
            if not cursor:
                return


class _Pulling(NamedTuple):
    puller: Puller
    task: asyncio.Task[None]


class _Rate:
    """Computes the throughput of a link in records and bytes per second."""

    def __init__(self, now: float) -> None:
        self._at, self._records, self._bytes = now, 0, 0
        self._last = (0.0, 0.0)

    def of(self, now: float, figures: PullFigures) -> tuple[float, float]:
        if now - self._at >= _RATE_S:
            span = now - self._at
            # The counters restart at 0 on a new leader.
            records, size = max(0, figures.records - self._records), max(0, figures.bytes - self._bytes)
            self._last = records / span, size / span
            self._at, self._records, self._bytes = now, figures.records, figures.bytes
        return self._last


def _decoded(message: bytes) -> list[LinkView]:
    try:
        return [view_of(LinkView, each) for each in pb.ListLinksResponse.FromString(message).links]
    except DecodeError:
        return []


_KNOWS: Final = dict.fromkeys(LinkState, 0) | {
    LinkState.DOWN: 1,
    LinkState.PAUSED: 2,
    LinkState.REFUSED: 2,
    LinkState.SYNCING: 3,
    LinkState.LIVE: 4,
}


def _merged(view: LinkView, other: LinkView | None) -> LinkView:
    """Merges another node's report of the outbound link into `view`.

    The report of the node that serves the subscriber takes precedence. Until the subscriber has acknowledged a position
    to that node, the lag comes from the node that served it before."""
    if other is None or not _KNOWS[other.out_state]:
        return view
    view = replace(view, out_ahead=view.out_ahead or other.out_ahead)
    less, best = sorted((other, view), key=lambda each: _KNOWS[each.out_state])
    if best.out_state is not LinkState.LIVE and less.out_lag_ms > best.out_lag_ms:
        return replace(view, out_state=best.out_state, out_lag_ms=less.out_lag_ms, out_lag_records=less.out_lag_records)
    return replace(view, out_state=best.out_state, out_lag_ms=best.out_lag_ms, out_lag_records=best.out_lag_records)
