"""Recovery of the local datacenter's flows from their replicas in other datacenters. Runs on the leader.

Each replica with changes that this cluster lacks is pulled under a temporary origin and then merged
(`state/links/recovery.py`). A datacenter that is currently unreachable is recovered from when it connects, and receives
no full sync until then. A replica in a datacenter that runs version 0.4.0 has no known position. It is pulled only by a
cluster that has just started empty or from a backup, and its flows are only added."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import closing
from typing import Final, NamedTuple

from rocinante.config import ClusterConfig, Datacenter
from rocinante.errors import Unavailable
from rocinante.flows import FlowFilter
from rocinante.net.client import CallFailed
from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.interfaces import NodePort
from rocinante.server.links.admin import later_ms_of, propose, take_over
from rocinante.server.links.dialer import Dialer
from rocinante.server.links.progress import PullFigures
from rocinante.server.links.puller import PULL, REFUSALS, VERSION, Puller
from rocinante.state.command import Kind
from rocinante.state.links.commands import LinkSet, encode_link_set
from rocinante.state.links.history_messages import copy_from_message
from rocinante.state.links.recovery import RecoveryStep, encode_recover, encode_rewind
from rocinante.tables.flow_commands import encode_delete_where
from rocinante.tables.link_history import Copy
from rocinante.tables.links import Imported, copy_of

logger = logging.getLogger(__name__)

_PROBE_S: Final = 15.0


class _Offer(NamedTuple):
    """A datacenter's response to a probe for its replica of the local flows."""

    source: Datacenter
    copy: Copy | None
    """The position of the replica, or None if the datacenter has a replica at an unknown position."""


class Recovery:
    """Recovers the local datacenter's flows from remote replicas. An instance lives as long as this node is the leader,
    so that the next attempt can resume an interrupted transfer."""

    def __init__(self, node: NodePort, dialer: Dialer) -> None:
        self._node, self._dialer = node, dialer
        self._pullers: dict[str, Puller] = {}

    async def attempt(self, config: ClusterConfig, sources: Iterable[Datacenter]) -> dict[str, Copy]:
        """Recovers flows from `sources`, starting with the most recent replica. Returns the replica of each datacenter
        that responded and has nothing more to recover. Raises RocinanteError."""
        probes = await asyncio.gather(*(self._probe(config, source) for source in sources))
        offers = [offer for offer in probes if offer is not None]
        positions = [offer.copy.history[-1] for offer in offers if offer.copy and offer.copy.history]
        offers.sort(key=lambda offer: -sum(map(offer.copy.covers, positions)) if offer.copy else 0)
        await asyncio.wrap_future(self._node.read(linearizable=True))  # a replica may be ahead of the applied index
        state, done = self._node.state, dict[str, Copy]()
        for source, copy in offers:
            if copy is None:
                is_done = bool(state.incarnation) or await self._pull(config, source) is not None
            else:
                is_done = state.covers(copy) or await self._recover(config, source, copy)
            if is_done:
                done[source.name] = copy or Copy()
        if done:
            await self._remove_temporary_origins(config.datacenter, done.values())
        return done

    async def _probe(self, config: ClusterConfig, source: Datacenter) -> _Offer | None:
        """Queries a datacenter for the position of its replica by reading only the first message of a pull stream.
        Returns None if the datacenter is unreachable."""
        own = config.datacenter
        request = pb.PullRequest(cluster=config.name, datacenter=own, origin=own, link_version=VERSION)
        for endpoint in self._dialer.around.chance.sample(source.endpoints, len(source.endpoints)):
            try:
                with closing(await self._dialer.open(endpoint)) as channel:
                    call = channel.call(PULL, self._dialer.metadata() or ())
                    try:
                        async with asyncio.timeout(_PROBE_S):
                            await call.write(request.SerializeToString())
                            first = pb.PullResponse.FromString(await call.read() or b"")
                    finally:
                        call.cancel()
            except (CallFailed, Unavailable, TimeoutError) as error:
                if isinstance(error, CallFailed) and error.status in REFUSALS:
                    return _Offer(source, Copy())
                logger.debug("failed to probe the replica of local flows in %s (%s): %r", source.name, endpoint, error)
                continue
            has_position = first.HasField("copy") and self._node.state.rules.causal_links
            return _Offer(source, copy_from_message(first.copy, source.name) if has_position else None)
        return None

    async def _pull(self, config: ClusterConfig, source: Datacenter, *, with_keys: bool = False) -> PullFigures | None:
        """Pulls a remote replica under its temporary origin. Returns the metrics of the transfer, or None if it
        failed."""
        puller, label = self._pullers.get(source.name), copy_of(config.datacenter, source.name)
        if puller is None or puller.source != source:
            figures = PullFigures(around=self._dialer.around)
            puller = Puller(self._node, config, config.datacenter, source, self._dialer, figures, label=label)
            self._pullers[source.name] = puller
        if self._node.state.imports.get(label, Imported()).paused:  # a previous leader was deleting it
            await propose(self._node, Kind.LINK_SET, encode_link_set(label, LinkSet.RESUME))
        if not await puller.once(with_keys=with_keys):
            return None
        del self._pullers[source.name]
        return puller.figures

    async def _recover(self, config: ClusterConfig, source: Datacenter, copy: Copy) -> bool:
        node, own = self._node, config.datacenter
        incarnation = self._dialer.around.chance.getrandbits(63) + 1
        if (await propose(node, Kind.LINK_REWIND, encode_rewind(incarnation, copy))).result:
            logger.warning("%s has changes that this cluster has lost because its disks were rolled back", source.name)
        figures = await self._pull(config, source, with_keys=node.state.links.history.fork(copy) is not None)
        if figures is None or not figures.syncs:
            return False
        label, counts = copy_of(own, source.name), list[int]()
        later_ms = later_ms_of(node, label)
        for step, origin in ((RecoveryStep.SWEEP, own), (RecoveryStep.MERGE, label)):
            counts.append(0)
            for rows in node.state.flows_ranges(origin):
                outcome = await propose(node, Kind.LINK_RECOVER, encode_recover(step, own, label, later_ms, rows))
                counts[-1] += outcome.result if isinstance(outcome.result, int) else 0
        await propose(node, Kind.LINK_RECOVER, encode_recover(RecoveryStep.FINISH, own, label))
        logger.info(
            "recovered %d local flows from %s and deleted %d that had ended", counts[1], source.name, counts[0]
        )
        return True

    async def _remove_temporary_origins(self, own: str, recovered: Iterable[Copy]) -> None:
        """Takes over the flows of replicas that have no position, and discards incomplete transfers of outdated
        replicas."""
        node = self._node
        has_recovered = any(copy.history for copy in recovered)
        for label, imported in node.state.imports.items():
            if not label.startswith(copy_of(own)):
                continue
            if not imported.copy.history:
                later_ms = later_ms_of(node, label)
                await propose(node, Kind.LINK_SET, encode_link_set(label, LinkSet.FORGET))
                taken, _ = await take_over(node, label, own, later_ms)
                logger.info("recovered %d local flows from %s", taken, label.removeprefix(copy_of(own)))
            elif has_recovered and node.state.covers(imported.copy._replace(holder=imported.source)):
                await propose(node, Kind.LINK_SET, encode_link_set(label, LinkSet.PAUSE))
                for rows in node.state.flows_ranges(label):
                    await propose(node, Kind.FLOW_DELETE_WHERE, encode_delete_where(rows, FlowFilter()))
                await propose(node, Kind.LINK_SET, encode_link_set(label, LinkSet.FORGET))
