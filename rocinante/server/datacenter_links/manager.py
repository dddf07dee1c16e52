"""Manages a node's links to other datacenters and implements `rocinante.server.interfaces.DatacenterLinksInterface`.
Only the leader pulls from other datacenters, but every node can report the status of the links.

All methods except `link_statuses` and `control_link` run on the driver's event loop. About once a second, the leader
sends the status of its inbound links to the other nodes along with its own status, and every node does the same for the
datacenters that replicate from it. Any node can therefore report all links."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import replace
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.backoff import Backoff
from rocinante.config import ClusterConfig, DatacenterConfig
from rocinante.errors import NotFound, Reason, RocinanteError, Unavailable
from rocinante.formats.datacenter_links import KeyConflicts, LinkAction, LinkActionResult, LinkState, LinkView
from rocinante.formats.dataclass_convert import dataclass_to_message, message_to_dataclass
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.admin import (
    execute_link_action,
    list_key_conflicts,
    propose_command,
    sync_replicated_prefixes,
)
from rocinante.server.datacenter_links.catch_up import GATE_S_MAX, CatchUpTracker
from rocinante.server.datacenter_links.dialer import LinkDialer, ReplicationWaiter
from rocinante.server.datacenter_links.key_expiry import RemoteKeyExpiry
from rocinante.server.datacenter_links.progress import InboundLinkMetrics, stored_replica_age_ms
from rocinante.server.datacenter_links.recovery import FlowRecovery
from rocinante.server.datacenter_links.subscriber import LinkSubscriber
from rocinante.server.datacenter_links.subscriber_registry import (
    LogIndexTimeline,
    RemoteSubscriber,
    SubscriberRegistry,
)
from rocinante.server.interfaces import NodeInterface, ObservedPeerStatus, ReadPoint, RemoteLogPosition
from rocinante.state.command import CommandKind, encode_framed_command
from rocinante.state.datacenter_links.commands import encode_incarnation, encode_link_sweep, encode_replicated_prefixes
from rocinante.tables import constants as table_constants
from rocinante.tables.datacenter_links import is_recovery_origin

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S: Final = 0.25
_RECOVERY_BACKOFF_S_MAX: Final = 3.0
"""Maximum backoff between attempts to recover the local datacenter's flows while no other datacenter responds."""
_PARTLY_LIVE_LAG_MS_MAX: Final = 5_000
"""The lag that a drain allows for a live link."""
_RATE_WINDOW_S: Final = 2.0
"""Length of the window over which link throughput is averaged."""


class LinkManager:
    """Runs a node's links to other datacenters and reports their status.

    `peer_reports` returns the link statuses that each peer last reported (`NodeInfo.links`), with the leader's
    first."""

    def __init__(
        self,
        node: NodeInterface,
        config: ClusterConfig,
        dialer: LinkDialer,
        peer_reports: Callable[[], Mapping[int, bytes]],
    ) -> None:
        self._node = node
        node.state.links.hold_ms = config.links.hold_seconds * 1000  # before the first flow can expire
        node.state.links.has_pending_links = bool(config.datacenters)
        self._config = config
        self._dialer = dialer
        self._monotonic = dialer.env.monotonic
        self._peer_reports = peer_reports
        self._remote_subscribers = SubscriberRegistry(self._refresh_link_views, dialer.env)
        self._index_times = LogIndexTimeline()
        self._replication_waiter = ReplicationWaiter(node, config, dialer)
        self._metrics: dict[str, InboundLinkMetrics] = {}
        """Metrics of the links that this node pulls, by datacenter. Empty unless this node is the leader."""
        self._rates: dict[str, _ThroughputMeter] = {}
        self._views: tuple[LinkView, ...] = ()
        self._catch_up = CatchUpTracker()
        self._task: asyncio.Task[None] | None = None
        self._running_subscribers: dict[str, _RunningSubscriber] = {}
        self._leader_tasks: list[asyncio.Task[None]] = []
        self._is_leader = False

    # --- thread-safe methods

    def link_statuses(self) -> tuple[LinkView, ...]:
        """Returns the status of each replication link to another datacenter."""
        by_datacenter = {view.datacenter: view for view in self._views}
        peer_reports = list(self._peer_reports().values())
        if not self._is_leader and peer_reports:
            by_datacenter |= {
                view.datacenter: _merge_outbound_status(view, by_datacenter.get(view.datacenter))
                for view in _decode_link_views(peer_reports[0])
            }
        for message in peer_reports:
            for view in _decode_link_views(message):
                existing = by_datacenter.get(view.datacenter)
                if existing is not None:
                    by_datacenter[view.datacenter] = _merge_outbound_status(existing, view)
        views = (
            by_datacenter.get(remote.name) or self._default_link_view(remote) for remote in self._config.datacenters
        )
        return tuple(
            self._apply_paused_state(replace(view, arrived=view.datacenter in self._catch_up.synced_datacenters))
            for view in views
        )

    def check_caught_up(self) -> None:
        if self._config.datacenters and (awaited := self._catch_up.list_awaited(self._monotonic(), self._config)):
            raise Unavailable(
                f"this datacenter is catching up with {', '.join(awaited)} after a start or outage, "
                f"which takes at most {GATE_S_MAX:.0f} s once it has a leader",
                reason=Reason.DATACENTER_CATCHING_UP,
            )

    def removed_link_statuses(self) -> tuple[LinkView, ...]:
        """Returns the status of each datacenter that is no longer configured, but whose flows are still served."""
        state = self._node.state
        removed = state.imports.keys() - {remote.name for remote in self._config.datacenters}
        stored = state.count_flows_by_origin() if removed else {}
        counts = state.count_flows_by_origin(with_status=False) if removed else {}
        problem = "it is no longer in the configuration; its flows stay until they expire or `link forget` deletes them"
        return tuple(
            LinkView(name, name, LinkState.PAUSED, problem, flows=counts.get(name, 0), arrived=True)
            for name in sorted(removed)
            if stored.get(name) and not is_recovery_origin(name)
        )

    def _apply_paused_state(self, view: LinkView) -> LinkView:
        """Reports a replication link as paused if the state machine has it paused, even if its replication task has not
        stopped yet."""
        import_state = self._node.state.imports.get(view.datacenter)
        if import_state is None or not import_state.paused or view.state is LinkState.PAUSED:
            return view
        return replace(view, state=LinkState.PAUSED, problem="", out_of_capacity=False, partly_live=False, since_ms=0)

    def _default_link_view(self, datacenter: DatacenterConfig) -> LinkView:
        return LinkView(datacenter.name, self._get_source_datacenter(datacenter).name)

    def encode_status(self) -> bytes:
        """Encodes the status of the links for sending to this node's peers."""
        if not self._config.datacenters:
            return b""
        message: bytes = pb.ListLinksResponse(
            links=[dataclass_to_message(pb.LinkStatus, view) for view in self._views]
        ).SerializeToString()
        return message

    def encode_setup_commands(self) -> bytes:
        """Returns the commands that begin the leader's entries until the cluster has an epoch, or b"". A write that
        preceded them would get no timestamp or tombstone, and lose to older ones of other datacenters."""
        config = self._config
        if not config.datacenters or self._node.state.links.tracks_changes:
            return b""
        prefixes = encode_replicated_prefixes(config.datacenter, sorted(key.encode() for key in config.links.keys))
        # The apply thread sets the prefixes first, so a caller that gets b"" finds them in the state.
        commands = (CommandKind.LINK_KEYS, prefixes), (CommandKind.LINK_EPOCH, self._generate_random_id())
        return b"".join(encode_framed_command(kind, 0, 0, 0, body) for kind, body in commands)

    def conflicts(self) -> KeyConflicts:
        """Returns the recent write conflicts on keys that are replicated between datacenters."""
        return list_key_conflicts(self._node)

    def control_link(self, datacenter: str, action: LinkAction) -> Future[LinkActionResult]:
        """Executes an administrative action, such as pause or resume, on the replication link from `datacenter`."""
        self._check_datacenter(datacenter)
        loop = self._replication_waiter.loop
        return asyncio.run_coroutine_threadsafe(
            execute_link_action(self._node, self._config.datacenter, datacenter, action), loop
        )

    def wait_remote_applied(self, datacenter: str, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        self._check_datacenter(datacenter)
        view = next(
            (view for view in self.link_statuses() if view.datacenter == datacenter), LinkView(datacenter, datacenter)
        )
        return self._replication_waiter.wait(view, index, timeout_s)

    def wait_for_relayed_position(
        self, hub: str, origin: str, point: RemoteLogPosition, *, timeout_s: float
    ) -> Future[RemoteLogPosition]:
        return self._replication_waiter.wait_for_relayed_position(hub, origin, point, timeout_s)

    def first_write_after_ms(self, index: int) -> int:
        return self._index_times.first_time_after(index)

    def _check_datacenter(self, datacenter: str) -> None:
        """Raises NotFound if `datacenter` is unknown. A datacenter that was removed from the configuration stays known
        while the state machine still has its flows."""
        if datacenter not in {*(remote.name for remote in self._config.datacenters), *self._node.state.imports}:
            raise NotFound(f"datacenter: {datacenter!r:.80} is not in the configuration")

    # --- methods that run on the event loop

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the link tasks on `loop`. May be called from another thread."""
        self._replication_waiter.start(loop)
        loop.call_soon_threadsafe(self._apply_config_on_loop)

    def apply_config(self, config: ClusterConfig) -> None:
        """Applies a new configuration, which may change the datacenters and the link options. May be called from
        another thread."""
        old_config, self._config = self._config, config
        added = {remote.name for remote in config.datacenters} - {remote.name for remote in old_config.datacenters}
        if self._replication_waiter.started:
            self._replication_waiter.loop.call_soon_threadsafe(self._apply_config_on_loop, added)

    def _apply_config_on_loop(self, added: Iterable[str] = ()) -> None:
        """Applies the current configuration on the event loop, without interrupting unchanged links. `/readyz?links`
        does not wait for the flows of the newly `added` datacenters."""
        self._catch_up.mark_synced(added)
        config = self._config
        self._node.state.links.hold_ms = config.links.hold_seconds * 1000
        self._replication_waiter.apply_config(config)
        if config.datacenters:
            self._start_status_loop()
        if self._is_leader:
            self._reconcile_subscribers()

    def _start_status_loop(self) -> None:
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run_status_loop(), name="links")

    def stop(self) -> None:
        """Stops all link tasks and closes their connections. Must be called on the event loop."""
        self._set_leader(is_leader=False)
        self._replication_waiter.stop()
        if self._task is not None:
            self._task.cancel()

    def register_subscriber(self, datacenter: str, incarnation: int) -> RemoteSubscriber:
        return self._remote_subscribers.add(datacenter, incarnation)

    def update_leadership(self, *, is_leader: bool) -> None:
        """Starts or stops the leader-only tasks when leadership has changed. The driver calls this periodically."""
        if is_leader and len(self._node.state.key_writers) > 1:
            self._start_status_loop()  # the keys of the last retired datacenter must expire after a restart too
        if self._task is not None and is_leader != self._is_leader:
            self._set_leader(is_leader=is_leader)

    def _set_leader(self, *, is_leader: bool) -> None:
        self._is_leader = is_leader
        while self._leader_tasks:
            self._leader_tasks.pop().cancel()
        for name in list(self._running_subscribers):
            self._stop_subscriber(name)
        if is_leader:
            loop = asyncio.get_running_loop()
            self._leader_tasks.append(loop.create_task(self._run_maintenance(), name="link-maintenance"))
            self._leader_tasks.append(loop.create_task(self._run_recovery(), name="link-recovery"))
            self._reconcile_subscribers()

    def _reconcile_subscribers(self) -> None:
        """Ensures that one inbound replication task runs for each configured datacenter. A running task is kept if its
        source has not changed."""
        config = self._config
        sources = {remote.name: self._get_source_datacenter(remote) for remote in config.datacenters}
        for name, running in list(self._running_subscribers.items()):
            if sources.get(name) != running.subscriber.source:
                self._stop_subscriber(name)
            else:
                running.subscriber.config = config
        for name, source in sources.items():
            if name not in self._running_subscribers:
                metrics = self._metrics[name] = InboundLinkMetrics(self._refresh_link_views, self._dialer.env)
                subscriber = LinkSubscriber(self._node, config, name, source, self._dialer, metrics)
                task = asyncio.get_running_loop().create_task(subscriber.run(), name=f"link-{name}")
                self._running_subscribers[name] = _RunningSubscriber(subscriber, task)

    def _stop_subscriber(self, name: str) -> None:
        self._running_subscribers.pop(name).task.cancel()
        self._metrics.pop(name, None)
        self._rates.pop(name, None)

    def _get_source_datacenter(self, datacenter: DatacenterConfig) -> DatacenterConfig:
        via = self._config.links.via
        return next((remote for remote in self._config.datacenters if remote.name == via), datacenter)

    async def _run_status_loop(self) -> None:
        while True:
            for metrics in list(self._metrics.values()):
                metrics.check_liveness()
            self._remote_subscribers.detect_duplicates(self.link_statuses, self._node.state.imports)
            self._refresh_link_views()
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _refresh_link_views(self) -> None:
        """Refreshes the cached link statuses. Runs periodically and on every link state change, so that callers never
        see a stale state."""
        try:
            self._rebuild_link_views()
        except Exception:  # must not break the caller; the next update may succeed
            logger.exception("failed to update the link status")

    def _rebuild_link_views(self) -> None:
        state, now_ms = self._node.state, self._node.now_ms()
        last_index = state.position.index
        self._index_times.record_sample(last_index, now_ms)
        if self._remote_subscribers.disconnected_datacenters:
            self._forget_moved_subscribers()
        counts = state.count_flows_by_origin(with_status=False)
        views = []
        for remote in self._config.datacenters:
            view = self._default_link_view(remote)
            metrics = self._metrics.get(remote.name)
            if metrics is not None:
                view = self._add_inbound_metrics(view, metrics, now_ms)
            conflicts = state.key_conflict_counts.get(remote.name, 0)
            view = replace(view, flows=counts.get(remote.name, 0), conflicts_total=conflicts)
            view = self._remote_subscribers.add_outbound_status(view, self._index_times, last_index, now_ms)
            if metrics is not None and view.via == view.datacenter:
                view = self._add_outbound_state(view, metrics)
            views.append(replace(view, arrived=view.datacenter in self._catch_up.synced_datacenters))
        self._views = tuple(views)
        state.links.has_pending_links = any(view.state is not LinkState.LIVE for view in views)
        self._update_catch_up()

    def _add_outbound_state(self, view: LinkView, metrics: InboundLinkMetrics) -> LinkView:
        """Adds the outbound link state that the remote datacenter reports, which is available even if it does not
        replicate from this node."""
        has_no_subscriber = view.out_state in (LinkState.STARTING, LinkState.DOWN)
        if has_no_subscriber and metrics.reverse_state and metrics.state is LinkState.LIVE:
            view = replace(view, out_state=LinkState(metrics.reverse_state))
        return replace(view, out_ahead=view.out_ahead or not self._node.state.covers_replica(metrics.remote_replica))

    def _iter_peer_link_views(self, peers: Iterable[ObservedPeerStatus]) -> Iterator[LinkView]:
        """Yields the link statuses reported by connected peers."""
        peer_reports = self._peer_reports()
        for peer in peers:
            if peer.connected:
                yield from _decode_link_views(peer_reports.get(peer.member.id, b""))

    def _forget_moved_subscribers(self) -> None:
        for view in self._iter_peer_link_views(self._node.status().peers):
            if view.out_state is LinkState.LIVE:
                self._remote_subscribers.forget_subscriber(view.datacenter)

    def _update_catch_up(self) -> None:
        status = self._node.status()
        # A report from an earlier term may predate an outage.
        peers = [peer for peer in status.peers if peer.term == status.term]
        leader = next((peer for peer in peers if peer.member.id == status.leader), None)
        is_current = self._is_leader if leader is None else leader.applied <= status.applied
        self._catch_up.update(
            self._monotonic(),
            self._config,
            has_leader=status.leader != 0,
            is_current=status.leader != 0 and is_current,
            views=self.link_statuses(),
            peer_views=self._iter_peer_link_views(peers),
        )

    def _add_inbound_metrics(self, view: LinkView, metrics: InboundLinkMetrics, now_ms: int) -> LinkView:
        now = self._monotonic()
        rate = self._rates.setdefault(view.datacenter, _ThroughputMeter(now))
        records, size = rate.update(now, metrics)
        state = self._node.state
        import_state = state.imports.get(view.datacenter)
        link_state = metrics.state
        if (
            link_state is LinkState.LIVE
            and import_state is not None
            and (import_state.lacks_data or import_state.sweeping)
        ):
            link_state = LinkState.SYNCING  # the subscriber only notices skipped flows at the next message
        lag_ms = metrics.lag_ms(now) if metrics.last_message_s else 0
        if link_state is not LinkState.LIVE:  # only part of the data is arriving; the rest of the replica is older
            lag_ms = max(lag_ms, stored_replica_age_ms(import_state, now_ms))
        if import_state is not None and import_state.lacks_data:
            lag_ms = max(lag_ms, int((now - metrics.complete_until_s) * 1000))
        else:
            metrics.complete_until_s = now - lag_ms / 1000
        is_recovering = not (state.incarnation and state.covers_replica(metrics.remote_replica))
        return replace(
            view,
            # A link is not `live` until the local datacenter has recovered its own flows.
            state=LinkState.SYNCING if link_state is LinkState.LIVE and is_recovering else link_state,
            clock_skew_ms=metrics.skew_ms if metrics.last_message_s or import_state is None else import_state.skew_ms,
            verifications_total=metrics.verifications,
            mismatches_total=metrics.mismatches,
            diverged=metrics.diverged,
            problem=metrics.problem,
            out_of_capacity=metrics.out_of_capacity,
            partly_live=not is_recovering and self._is_partly_live(metrics, now),
            skipped_services=metrics.skipped_services or (),
            endpoint=metrics.endpoint,
            version=metrics.version,
            keys_apart=metrics.prefix_mismatch,
            lag_ms=lag_ms,
            lag_records=max(0, metrics.source_head - metrics.index) if metrics.oldest_pending_ms else 0,
            records_total=metrics.records,
            bytes_total=metrics.bytes,
            full_syncs_total=metrics.full_syncs,
            refused_total=import_state.rejected if import_state else 0,
            records_per_second=records,
            bytes_per_second=size,
            since_ms=int((now - metrics.state_since_s) * 1000),
        )

    def _is_partly_live(self, metrics: InboundLinkMetrics, now_s: float) -> bool:
        """Returns whether a link that skips flows still has the current status records, listings and sessions, except
        for those of its `skipped_services`."""
        return (
            metrics.skipped_services is not None
            and metrics.lag_ms(now_s) <= _PARTLY_LIVE_LAG_MS_MAX
            and self._node.state.count_status_records() < table_constants.STATUS_RESERVE_RECORDS
        )

    # --- leader-only background tasks

    async def _run_maintenance(self) -> None:
        """Runs the leader's link maintenance loop: starts the epoch of this term, updates the replicated key prefixes,
        deletes flows that were absent from the last full sync, and expires the keys of absent datacenters."""
        start_s = self._monotonic()
        state = self._node.state
        remote_keys = RemoteKeyExpiry(self._node, self._monotonic)
        needs_epoch = True  # the state keeps the previous epoch until an entry of this term is applied
        while True:
            try:
                if needs_epoch or not state.links.history.current:
                    await propose_command(self._node, CommandKind.LINK_EPOCH, self._generate_random_id())
                    needs_epoch = False
                await sync_replicated_prefixes(self._node, self._config, self._monotonic() - start_s)
                for origin, import_state in state.imports.items():
                    if import_state.sweeping:
                        await self._sweep_stale_flows(origin)
                contact_s = {name: metrics.contact_s for name, metrics in self._metrics.items()}
                await remote_keys.expire_keys(self._config, contact_s)
            except RocinanteError as error:
                logger.debug("link maintenance failed, will retry: %s", error)
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _generate_random_id(self) -> bytes:
        return encode_incarnation(self._dialer.env.rng.getrandbits(63) + 1)

    async def _run_recovery(self) -> None:
        """Recovers the local datacenter's flows from every remote replica that is ahead of this cluster.

        A cluster that starts empty or from a backup is assigned its incarnation once the first datacenter has
        responded."""
        recovery = FlowRecovery(self._node, self._dialer)
        state = self._node.state
        backoff = Backoff(_POLL_INTERVAL_S, _RECOVERY_BACKOFF_S_MAX)
        has_logged = False
        while True:
            await asyncio.sleep(backoff.next_delay_s())
            sources = self._recovery_sources()
            if not sources:
                backoff.reset()
                continue
            try:
                replicas = await recovery.attempt_recovery(self._config, sources)
                if replicas and not state.incarnation:
                    await propose_command(self._node, CommandKind.LINK_INCARNATION, self._generate_random_id())
            except RocinanteError as error:
                logger.debug("recovery of local flows failed, will retry: %s", error)
                continue
            for running in self._running_subscribers.values():
                metrics = running.subscriber.metrics
                metrics.remote_replica = replicas.get(running.subscriber.source.name, metrics.remote_replica)
            if replicas:
                backoff.reset()
            elif not has_logged:
                logger.info(
                    "waiting for another datacenter to respond so that local flows can be recovered; "
                    "remote replicas are preserved"
                )
                has_logged = True

    def _recovery_sources(self) -> list[DatacenterConfig]:
        names = {view.datacenter for view in self.link_statuses() if view.out_ahead}
        if not self._node.state.incarnation:
            names |= {self._get_source_datacenter(remote).name for remote in self._config.datacenters}
        return [remote for remote in self._config.datacenters if remote.name in names]

    async def _sweep_stale_flows(self, origin: str) -> None:
        cursor = b""
        while True:
            page = self._node.state.next_stale_rows(origin, cursor)
            if page.rows is not None:
                await propose_command(self._node, CommandKind.LINK_SWEEP, encode_link_sweep(page.rows))
            cursor = page.cursor
            if not cursor:
                return


class _RunningSubscriber(NamedTuple):
    subscriber: LinkSubscriber
    task: asyncio.Task[None]


class _ThroughputMeter:
    """Computes the throughput of a link in records and bytes per second."""

    def __init__(self, now: float) -> None:
        self._window_start_s = now
        self._records = 0
        self._bytes = 0
        self._last_rates = (0.0, 0.0)

    def update(self, now: float, metrics: InboundLinkMetrics) -> tuple[float, float]:
        if now - self._window_start_s >= _RATE_WINDOW_S:
            elapsed_s = now - self._window_start_s
            # The counters restart at 0 on a new leader.
            records, size = max(0, metrics.records - self._records), max(0, metrics.bytes - self._bytes)
            self._last_rates = records / elapsed_s, size / elapsed_s
            self._window_start_s = now
            self._records = metrics.records
            self._bytes = metrics.bytes
        return self._last_rates


def _decode_link_views(message: bytes) -> list[LinkView]:
    try:
        return [message_to_dataclass(LinkView, remote) for remote in pb.ListLinksResponse.FromString(message).links]
    except DecodeError:
        return []


_OUTBOUND_STATE_PRIORITY: Final = dict.fromkeys(LinkState, 0) | {
    LinkState.DOWN: 1,
    LinkState.PAUSED: 2,
    LinkState.REFUSED: 2,
    LinkState.SYNCING: 3,
    LinkState.LIVE: 4,
}


def _merge_outbound_status(view: LinkView, other: LinkView | None) -> LinkView:
    """Merges another node's report of the outbound link into `view`.

    The report of the node that serves the subscriber takes precedence. Until the subscriber has acknowledged a position
    to that node, the lag comes from the node that served it before."""
    if other is not None and other.duplicated:
        view = replace(view, duplicated=True)
    if other is None or not _OUTBOUND_STATE_PRIORITY[other.out_state]:
        return view
    view = replace(view, out_ahead=view.out_ahead or other.out_ahead)
    fallback, preferred = sorted((other, view), key=lambda remote: _OUTBOUND_STATE_PRIORITY[remote.out_state])
    if preferred.out_state is not LinkState.LIVE and fallback.out_lag_ms > preferred.out_lag_ms:
        return replace(
            view,
            out_state=preferred.out_state,
            out_lag_ms=fallback.out_lag_ms,
            out_lag_records=fallback.out_lag_records,
        )
    return replace(
        view, out_state=preferred.out_state, out_lag_ms=preferred.out_lag_ms, out_lag_records=preferred.out_lag_records
    )
