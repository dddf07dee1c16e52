"""Manages the cluster membership of a pod's node: joining, promotion and leaving.

- A pod that is not a member adds itself as a learner. It is promoted once it has caught up, so the quorum never depends
  on a node without data.
- A pod that is scaled down removes itself before its node stops, so that each change is committed while all nodes are
  still running.
- A pod that was killed before it could leave is removed by the leader's pod.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from rocinante.config import Controller
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, RocinanteError, Unauthenticated, Unavailable
from rocinante.identity import parse_id
from rocinante.kubernetes import bounds
from rocinante.kubernetes.stateful_set import StatefulSet, ordinal_of

if TYPE_CHECKING:
    from rocinante.client import Client, Member

logger = logging.getLogger(__name__)


class Standing(StrEnum):
    UNKNOWN = "unknown"
    """No node that knows a leader is reachable."""
    OUTSIDE = "outside"
    LEARNER = "learner"
    VOTER = "voter"


class Seat:
    """Reconciles the cluster membership of this pod's node with the StatefulSet. Not thread-safe.

    `seed_endpoints` are the gRPC addresses of other nodes; the remaining nodes are discovered from the cluster."""

    def __init__(
        self,
        controller: Controller,
        others: Sequence[str],
        stateful_set: StatefulSet,
        connect: Callable[[Sequence[str]], Client],
    ) -> None:
        self._controller = controller
        self._stateful_set = stateful_set
        self._others = others
        self._connect = connect
        self._client: Client | None = None
        self._said = ""
        self.standing = Standing.UNKNOWN

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def look(self, own: Mapping[str, Any] | None) -> None:
        """Performs the next membership step: joins the cluster, promotes this node, or, on the leader, removes the
        members of killed pods. `node_status` is this node's `GET /v1/status` response, or None if it did not
        respond."""
        try:
            members = self._members()
            me = self._find(members)
            self.standing = Standing.OUTSIDE if me is None else Standing.LEARNER if me.learner else Standing.VOTER
            if me is None:
                self._join()
            elif me.learner:
                self._promote(me)
            elif own is not None and own["role"] == "leader":
                self._remove_killed(members, own["peers"])
            if self.standing is Standing.VOTER:
                self._said = ""
        except RocinanteError as error:
            if isinstance(error, Unavailable):
                self.standing = Standing.UNKNOWN
            elif isinstance(error, Unauthenticated):
                self.close()  # reconnect with the current token
            self._say(error.message)

    def leave(self) -> bool:
        """Removes this node from the cluster if its pod is being scaled down. Returns whether the node was removed."""
        try:
            replicas = self._stateful_set.replicas()
        except Unavailable as error:
            logger.warning("cannot determine whether this pod is being scaled down, so its node remains a member: %s", error)
            return False
        if replicas.keeps(self._stateful_set.ordinal):
            return False
        until_s = time.monotonic() + bounds.LEAVE_S
        logger.info("%s is being scaled down and is leaving the cluster", self._controller.name)
        while time.monotonic() < until_s:
            try:
                members = self._members()
                me = self._find(members)
                if me is None:
                    return True
                if me.leader:
                    self._hand_over(members, replicas.keeps)
                self._connected.cluster.remove(me.id, timeout_s=bounds.ASK_S)
            except NotFound:
                return True
            except RocinanteError as error:
                self._say(f"failed to leave the cluster, will retry: {error.message}")
                time.sleep(bounds.LOOK_S)
        logger.warning(
            "%s failed to leave the cluster within %g s; the leader's pod will remove it", self._controller.name, bounds.LEAVE_S
        )
        return False

    def has_leader(self) -> bool:
        """Returns whether the cluster currently has a leader."""
        try:
            self._members()
        except RocinanteError as error:
            self._say(f"this node has no data and the cluster is already bootstrapped; waiting for its leader: {error.message}")
            return False
        return True

    def others_serve(self) -> bool:
        """Returns whether the other nodes have a working quorum without this pod's node, which has exited."""
        try:
            self._connected.kv.get("rocinante", timeout_s=bounds.ASK_S)
        except RocinanteError as error:
            logger.warning("the other nodes are not serving requests: %s", error.message)
            return False
        return True

    @property
    def _connected(self) -> Client:
        if self._client is None:
            self._client = self._connect(self._others)
        return self._client

    def _members(self) -> Sequence[Member]:
        """Returns the cluster members. Raises Unavailable if no node knows a leader, because the member list may then
        be stale."""
        members = self._connected.cluster.members(timeout_s=bounds.ASK_S).members
        if not any(member.leader for member in members):
            raise Unavailable("no leader is known")
        return members

    def _find(self, members: Sequence[Member]) -> Member | None:
        return next((member for member in members if member.id == self._controller.id), None)

    def _join(self) -> None:
        if not self._stateful_set.replicas().keeps(self._stateful_set.ordinal):
            return
        own = self._controller
        try:
            self._connected.cluster.add(own.address, own.port, name=own.name, rest=own.rest, timeout_s=bounds.ASK_S)
        except AlreadyExists as error:
            self._say(error.message)  # the member list was stale, or another member has this name
            return
        logger.info("%s was added to the cluster as a learner", own.name)

    def _promote(self, me: Member) -> None:
        try:
            self._connected.cluster.promote(me.id, timeout_s=bounds.ASK_S)
        except FailedPrecondition:
            self._say(f"{me.name} remains a learner until it has caught up")
            return
        self.standing = Standing.VOTER
        logger.info("%s has caught up and was promoted to voter", me.name)

    def _hand_over(self, members: Sequence[Member], keeps: Callable[[int], bool]) -> None:
        """Transfers leadership to a voter whose pod is being kept, since other pods with high ordinals may be leaving
        too."""
        for member in members:
            ordinal = ordinal_of(member.name, self._stateful_set.name)
            if not member.learner and ordinal is not None and keeps(ordinal):
                try:
                    self._connected.cluster.transfer(member.id, timeout_s=bounds.ASK_S)
                except FailedPrecondition:
                    continue
                return

    def _remove_killed(self, members: Sequence[Member], peers: Sequence[Mapping[str, Any]]) -> None:
        silent = {parse_id(peer["id"]) for peer in peers if _is_silent(peer)}
        suspects = {
            member.id: ordinal
            for member in members
            if member.id in silent and (ordinal := ordinal_of(member.name, self._stateful_set.name)) is not None
        }
        if not suspects:
            return
        keeps = self._stateful_set.replicas().keeps
        for identifier, ordinal in suspects.items():
            if not keeps(ordinal):
                self._connected.cluster.remove(identifier, timeout_s=bounds.ASK_S)
                logger.info("removed %s-%d, which was scaled down without leaving the cluster", self._stateful_set.name, ordinal)

    def _say(self, message: str) -> None:
        """Logs a message unless it repeats the previous one."""
        if message != self._said:
            self._said = message
            logger.info("%s", message)


def _is_silent(peer: Mapping[str, Any]) -> bool:
    return not peer["connected"] and not 0 <= peer["heard_ms"] < bounds.SILENT_MS
