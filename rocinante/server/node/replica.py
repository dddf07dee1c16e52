"""One replica of the cluster's log: the Raft core and its driver, the WAL writer, the peer connections, and the state
machine that applies the log.

`Replica` builds these components from the result of `open_node`, in dependency order. A component that reports to one
created later does so through an `on_*` callback attribute. The replica is *not ready* until it has applied all entries
that were committed before it started."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from math import inf

from rocinante import limits, protocol_texts
from rocinante.config import Controller
from rocinante.errors import OutcomeUnknown, RocinanteError, Unavailable
from rocinante.net.dial import Dial
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.types import Role
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.interfaces import ReadPoint
from rocinante.server.links import Links
from rocinante.server.monitoring import Monitor
from rocinante.server.node import bounds
from rocinante.server.node.bootstrap import Opened, Parts, make_core, own_member
from rocinante.server.node.consensus.cluster_version import RulesUpgrade
from rocinante.server.node.consensus.drain import Switch
from rocinante.server.node.consensus.driver import Beat, Driver
from rocinante.server.node.consensus.leadership import Leadership
from rocinante.server.node.consensus.log_conflict import LogConflict
from rocinante.server.node.consensus.membership import Membership
from rocinante.server.node.consensus.peer_service import Receiver
from rocinante.server.node.consensus.recovery import Recovery
from rocinante.server.node.maintenance.cluster_clock import ClusterClock
from rocinante.server.node.persistence.compaction import Compaction
from rocinante.server.node.persistence.watch import WatchHub
from rocinante.server.node.requests.admission import Admission, Ingress, Promise, fail
from rocinante.server.node.requests.proposer import Proposer
from rocinante.server.node.requests.quotas import Quotas
from rocinante.server.node.requests.read_index import AppliedIndex, Read, Reader
from rocinante.state.command import Kind, framed
from rocinante.state.links.commands import encode_link_time
from rocinante.state.versions import NEWEST
from rocinante.version import PROTOCOL_VERSION, __version__


class Replica:
    """Creates and connects the Raft core, driver, WAL writer, peer transport and apply thread of one node."""

    links: Links
    monitor: Monitor
    """`Node` sets `links` and `monitor` before it calls `start`."""

    def __init__(
        self,
        admission: Admission,
        controller: Controller,
        opened: Opened,
        *,
        clock: ClusterClock,
        quotas: Quotas,
        keyring: AccessKeyring,
        parts: Parts,
        dial: Dial,
    ) -> None:
        self.id, self._state, self._clock, self.around = controller.id, opened.state, clock, parts.around
        self._replay_to = opened.loaded.hard_state.commit
        around = parts.around
        core = make_core(opened, self.id, parts.options(admission.config), around.chance)
        self.admission = admission
        clock.peer_offsets = self._clock_offsets
        self.on_time_chosen: Callable[[], None] = lambda: None
        """Callback invoked when this node, as the first leader after a start, has initialized the cluster time."""
        self._log_conflict = LogConflict(core, admission, opened.directory)
        self.ingress = Ingress()
        self.hub = WatchHub()
        self.transport = parts.transport(
            cluster_id=opened.identity.cluster_id,
            own=own_member(controller),
            rules=NEWEST.number,
            keyring=keyring,
            dial=dial,
            around=around,
        )
        self.transport.election_ms = lambda: admission.config.timers.election_ms
        send, wake = self.transport.send_frame, self.ingress.wake

        self.applied = AppliedIndex(self._state.position.index)
        self.proposer = Proposer(core, admission, quotas, send, wake, self._time_of_keys, around)
        self.reader = Reader(core, admission, self.applied, send, wake, around)
        self.apply = parts.apply(
            self._state,
            self.proposer,
            self.applied,
            self.hub,
            config=core.config,
            members=opened.members,
            on_applied=self._on_applied,
        )
        self.key_writer = self.apply.keys = parts.key_writer(self._state, opened.key_source)
        self.hub.reset(self.apply.applied)
        self._make_driver(opened, core, parts)
        self._make_snapshots(opened, quotas, parts)
        self._make_peers(opened)

    def _make_driver(self, opened: Opened, core: Raft, parts: Parts) -> None:
        around, snapshots = self.around, opened.engine.snapshots
        self.disk = parts.disk(opened.engine.log, around)
        self.membership = Membership(
            self.id,
            core.config,
            opened.members,
            transport=self.transport,
            snapshots=snapshots,
            rules=lambda: self._state.rules.number,
        )
        self.recovery = Recovery(
            core,
            opened.marker,
            active=opened.recovering,
            on_done=self.tell_peers,  # the leader does not promote a node that is still catching up
            base=opened.base,
        )
        self.leadership = Leadership(
            core,
            admission=self.admission,
            ingress=self.ingress,
            transport=self.transport,
            membership=self.membership,
            monotonic=around.monotonic,
        )
        self.driver = Driver(
            core,
            ingress=self.ingress,
            transport=self.transport,
            disk=self.disk,
            apply=self.apply,
            proposer=self.proposer,
            reader=self.reader,
            membership=self.membership,
            recovery=self.recovery,
            snapshots=snapshots,
            tick_s=self.admission.config.timers.tick_ms / 1000,
            on_beat=self._on_beat,
            on_work=self._on_tick,
            on_transfer=self.leadership.transfer_for_peer,
            around=around,
            die=parts.die,
        )
        if last := [each for each in opened.loaded.entries[-bounds.LOG_TAIL_ENTRIES_MAX :] if not each.left_bytes]:
            self.driver.tail.add(last)
        self.driver.on_peer_time = self._clock.observe_peer
        self.disk.on_written = self.driver.written
        self.applied.on_wait = self.driver.notice_wait
        self.transport.on_change, self.transport.on_gone = self.tell_peers, self.driver.peer_gone
        self.transport.on_stranger = self._on_stranger

    def _make_snapshots(self, opened: Opened, quotas: Quotas, parts: Parts) -> None:
        compaction = Compaction(self.driver.core, self.disk, self.ingress, self.admission, quotas, self._state)
        self.snapshotter = parts.snapshotter(
            self.apply,
            opened.engine.snapshots,
            self.admission,
            log_share=quotas.log_share,
            on_snapshot=compaction.drop_behind,
            settle_keys=self.key_writer.settle,
            head_start=sum(each < self.id for each in opened.members) / max(1, len(opened.members)),
            around=self.around,
        )
        quotas.make_room = self.snapshotter.take_soon

    def _make_peers(self, opened: Opened) -> None:
        """Creates the service that handles requests from peers, and the switch that takes this node out of cluster
        traffic."""
        self._rules_upgrade = RulesUpgrade(self._state, self.transport)
        self.receiver = Receiver(
            self.driver.core,
            opened,
            ingress=self.ingress,
            applied=self.applied,
            transport=self.transport,
            membership=self.membership,
        )
        self.switch = Switch(
            self.driver,
            admission=self.admission,
            ingress=self.ingress,
            transport=self.transport,
            membership=self.membership,
            leadership=self.leadership,
            proposer=self.proposer,
            reader=self.reader,
            monotonic=self.around.monotonic,
        )

    # --- lifecycle

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Starts the replica's threads. The driver runs on `loop`, which it shares with gRPC."""
        self.disk.start()
        self.apply.start()
        self.key_writer.start()
        self.snapshotter.start()
        self.driver.start(loop)

    def leave(self) -> None:
        """Stops communication with the cluster and stops the driver. The driver's event loop must still be running."""

        def end() -> None:
            self.links.stop()
            self.driver.core.set_not_ready()
            self.switch.abandon("the node is stopping")
            self.driver.stop()
            self.transport.stop()

        self.admission.stopping.set()
        self.driver.run_on_loop(end, limits.THREAD_JOIN_TIMEOUT_S)
        self.hub.end()

    def close(self) -> None:
        """Stops the replica's threads. Call it after `leave`."""
        for part in (self.snapshotter, self.apply, self.key_writer, self.disk):
            part.stop(limits.THREAD_JOIN_TIMEOUT_S)
        self.receiver.close()

    # --- component callbacks

    def _on_tick(self, _now: float) -> None:
        """Marks the replica as ready once log replay has finished, and checks recovery progress. Runs on the driver
        thread."""
        if not self.admission.replayed.is_set() and self.apply.applied >= self._replay_to:
            self.apply.is_starting = False
            self.admission.replayed.set()
            self.membership.connect()
            if self.switch.open:
                self.driver.core.set_ready()
                if self.driver.core.config.voters == {self.id} and not self.recovery.active:
                    self.driver.core.campaign()  # a single-node cluster need not wait for an election timeout
        self.recovery.check()

    def _on_beat(self, beat: Beat) -> None:
        """Propagates the Raft status to the other components. Runs on the driver thread at every tick and whenever the
        role, term or leader changes."""
        status = beat.status
        if self._log_conflict.check():
            self.switch.abandon(f"{protocol_texts.NOT_READY}: {self.admission.log_conflict}")
        if status.role is Role.LEADER and not self._clock.began_ms:
            # After a full cluster outage, writes must not be stamped with the time at which the cluster stopped.
            self._clock.lead()
            self._state.links.began_ms = self._clock.began_ms
            self.on_time_chosen()
        self.admission.leader = status.leader
        self.leadership.look(status.leader, beat.at)
        self.switch.look(status.leader, beat.at)
        self.links.beat(leads=status.role is Role.LEADER)

    def _on_applied(self, index: int, clock_term: int) -> None:
        """Updates the cluster clock after entries were applied. Runs on the apply thread. Wakes the driver only during
        startup, because afterward the driver polls the applied index."""
        replayed = self.admission.replayed.is_set()
        said = replayed and clock_term == self.driver.core.term
        self._clock.observe(self._state.now_ms, said=said, corrections=self._state.time_corrections)
        if not replayed and index >= self._replay_to:
            self.ingress.wake()

    def _on_stranger(self, peer: int, index: int) -> None:
        """Handles a report that this node is not a member, from a peer whose log reaches `index`."""
        self.membership.stranger_at(peer, index, self.driver.core.log.commit)

    def _time_of_keys(self) -> bytes:
        """Returns the timestamp command that precedes the commands of each entry, or b"" if no keys are replicated to
        other datacenters. The timestamp decides which datacenter wrote a key last. Runs on the driver thread."""
        if not self._state.linked_prefixes:
            return b""
        return framed(Kind.LINK_TIME, 0, 0, 0, encode_link_time(self._clock.now_ms() + self._state.links.ahead_ms))

    # --- peers

    def tell_peers(self) -> None:
        """Schedules sending this node's progress and link state to all peers. Thread-safe."""
        self.ingress.put_act(self._tell_peers)

    def tell_peers_now(self, timeout_s: float) -> None:
        """Sends this node's progress and link state to all peers and waits until the messages are written. Use it only
        when the node is about to exit."""
        for act in (self._tell_peers, lambda: None):  # the loop flushes at the end of an iteration, so the no-op runs after the flush
            self.driver.run_on_loop(act, timeout_s)

    def _tell_peers(self) -> None:
        core = self.driver.core
        info = pb.NodeInfo(
            role=core.role.public,
            term=core.term,
            commit=core.log.commit,
            applied=self.applied.value,
            version=__version__,
            protocol_version=PROTOCOL_VERSION,
            last_index=core.log.last_index,
            recovering=self.recovery.active,
            rules=NEWEST.number,
            links=self.links.encoded(),
            watched=self.hub.is_busy(self.around.monotonic()),
            counts=True,
            term_start=core.term_start,
            cluster_ms=self._clock.told_ms(),
            clock_offset_ms=self._clock.offset_ms,
            report=self.monitor.report,
        )
        frame = pb.PeerMessage(info=info)
        for peer in self.transport.peers():
            self.transport.send_frame(peer, frame, urgent=True)
        self._rules_upgrade.look(core)

    def links_of_peers(self) -> dict[int, bytes]:
        """Returns the link state that each peer last reported, the leader's first. The state is empty for a peer that
        has been unresponsive for `PEER_REPORT_TTL_MS`."""
        leader = self.driver.beat.status.leader
        peers = sorted(self.transport.peers(), key=lambda peer: peer != leader)
        return {
            peer: info.links
            if (info := self.transport.info(peer)) and self.transport.heard_ms(peer) <= bounds.PEER_WORD_MS
            else b""
            for peer in peers
        }

    def _clock_offsets(self) -> list[int]:
        """Returns how far each connected peer's wall clock is ahead of the cluster time, in milliseconds."""
        infos = [self.transport.info(peer) for peer in self.transport.peers() if self.transport.connected(peer)]
        return [info.clock_offset_ms for info in infos if info and info.cluster_ms]

    def leads(self) -> bool:
        """Returns whether this node was the leader when the driver last published its status. Thread-safe."""
        return self.driver.beat.status.role is Role.LEADER

    # --- requests (thread-safe)

    def read_stale(self) -> ReadPoint:
        """Returns a read point for the local state, which may lag behind the leader's."""
        beat, tick_ms = self.driver.beat, self.admission.config.timers.tick_ms
        return ReadPoint(self.applied.value, beat.age_ms(self.around.monotonic(), tick_ms))

    def change_members(self, propose: Callable[[Raft], tuple[int, int]]) -> Future[int]:
        """Proposes a membership change on the driver thread. The returned future resolves when this node has applied
        the change."""
        self.admission.admit()
        result: Future[int] = Promise()

        def applied(index: int, term: int, point: Future[ReadPoint]) -> None:
            found = 0 if point.exception() else self.driver.core.log.term(index)
            if found == term:
                result.set_result(index)
            elif found:
                fail(result, Unavailable("the membership change was not applied: another leader's entry replaced it"))
            else:
                fail(result, OutcomeUnknown("the outcome of the membership change is unknown; list the members to check whether it was applied"))

        def run() -> None:
            try:
                index, term = propose(self.driver.core)
            except RocinanteError as error:
                fail(result, error)
                return
            read = Read(inf)
            read.future.add_done_callback(lambda point: self.ingress.put_act(partial(applied, index, term, point)))
            self.applied.answer_at(index, [read])

        self.ingress.put_act(run)
        return result
