"""Manages the cluster membership of a pod's node: joining, promotion and leaving.

- A pod that is not a member adds itself as a learner. It is promoted once it has caught up, so the quorum never depends
  on a node without data.
- A pod that is scaled down removes itself before its node stops, so that each change is committed while all nodes are
  still running.
- A pod that was killed before it could leave is removed by the leader's pod.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from typing import Any

from rocinante.config import NodeConfig
from rocinante.errors import AlreadyExists, FailedPrecondition, NotFound, RocinanteError, Unauthenticated, Unavailable
from rocinante.identity import parse_id
from rocinante.kubernetes import constants
from rocinante.kubernetes.stateful_set import StatefulSetClient, parse_pod_ordinal
lazy from rocinante.client import Client, Member

logger = logging.getLogger(__name__)


class MembershipState(StrEnum):
    UNKNOWN = "unknown"
    """No node that knows a leader is reachable."""
    OUTSIDE = "outside"
    LEARNER = "learner"
    VOTER = "voter"


class PodMembership:
    """Reconciles the cluster membership of this pod's node with the StatefulSet. Not thread-safe.

    `seed_endpoints` are the gRPC addresses of other nodes; the remaining nodes are discovered from the cluster."""

    def __init__(
        self,
        node_config: NodeConfig,
        seed_endpoints: Sequence[str],
        stateful_set: StatefulSetClient,
        connect: Callable[[Sequence[str]], Client],
    ) -> None:
        self._node_config = node_config
        self._stateful_set = stateful_set
        self._seed_endpoints = seed_endpoints
        self._connect = connect
        self._client: Client | None = None
        self._last_logged = ""
        self.state = MembershipState.UNKNOWN

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def reconcile(self, node_status: Mapping[str, Any] | None) -> None:
        """Performs the next membership step: joins the cluster, promotes this node, or, on the leader, removes the
        members of killed pods. `node_status` is this node's `GET /v1/status` response, or None if it did not
        respond."""
        try:
            members = self._list_members()
            own_member = self._find_own_member(members)
            self.state = (
                MembershipState.OUTSIDE
                if own_member is None
                else MembershipState.LEARNER
                if own_member.learner
                else MembershipState.VOTER
            )
            if own_member is None:
                self._join_cluster()
            elif own_member.learner:
                self._promote_to_voter(own_member)
            elif node_status is not None and node_status["role"] == "leader":
                self._remove_dead_members(members, node_status["peers"])
            if self.state is MembershipState.VOTER:
                self._last_logged = ""
        except RocinanteError as error:
            if isinstance(error, Unavailable):
                self.state = MembershipState.UNKNOWN
            elif isinstance(error, Unauthenticated):
                self.close()  # reconnect with the current token
            self._log_once(error.message)

    def leave(self) -> bool:
        """Removes this node from the cluster if its pod is being scaled down. Returns whether the node was removed."""
        try:
            replicas = self._stateful_set.fetch_replicas()
        except Unavailable as error:
            logger.warning(
                "cannot determine whether this pod is being scaled down, so its node remains a member: %s", error
            )
            return False
        if replicas.keeps_pod(self._stateful_set.ordinal):
            return False
        deadline_s = time.monotonic() + constants.LEAVE_TIMEOUT_S
        logger.info("%s is being scaled down and is leaving the cluster", self._node_config.name)
        while time.monotonic() < deadline_s:
            try:
                members = self._list_members()
                own_member = self._find_own_member(members)
                if own_member is None:
                    return True
                if own_member.leader:
                    self._transfer_leadership(members, replicas.keeps_pod)
                self._cluster_client.cluster.remove(own_member.id, timeout_s=constants.REQUEST_TIMEOUT_S)
            except NotFound:
                return True
            except RocinanteError as error:
                self._log_once(f"failed to leave the cluster, will retry: {error.message}")
                time.sleep(constants.POLL_INTERVAL_S)
        logger.warning(
            "%s failed to leave the cluster within %g s; the leader's pod will remove it",
            self._node_config.name,
            constants.LEAVE_TIMEOUT_S,
        )
        return False

    def has_leader(self) -> bool:
        """Returns whether the cluster currently has a leader."""
        try:
            self._list_members()
        except RocinanteError as error:
            self._log_once(
                "this node has no data and the cluster is already bootstrapped; waiting for its leader: "
                f"{error.message}"
            )
            return False
        return True

    def peers_have_quorum(self) -> bool:
        """Returns whether the other nodes have a working quorum without this pod's node, which has exited."""
        try:
            self._cluster_client.kv.get("rocinante", timeout_s=constants.REQUEST_TIMEOUT_S)
        except RocinanteError as error:
            logger.warning("the other nodes are not serving requests: %s", error.message)
            return False
        return True

    @property
    def _cluster_client(self) -> Client:
        if self._client is None:
            self._client = self._connect(self._seed_endpoints)
        return self._client

    def _list_members(self) -> Sequence[Member]:
        """Returns the cluster members. Raises Unavailable if no node knows a leader, because the member list may then
        be stale."""
        members = self._cluster_client.cluster.members(timeout_s=constants.REQUEST_TIMEOUT_S).members
        if not any(member.leader for member in members):
            raise Unavailable("no leader is known")
        return members

    def _find_own_member(self, members: Sequence[Member]) -> Member | None:
        return next((member for member in members if member.id == self._node_config.id), None)

    def _join_cluster(self) -> None:
        if not self._stateful_set.fetch_replicas().keeps_pod(self._stateful_set.ordinal):
            return
        node_config = self._node_config
        try:
            self._cluster_client.cluster.add(
                node_config.address,
                node_config.port,
                name=node_config.name,
                rest=node_config.rest,
                timeout_s=constants.REQUEST_TIMEOUT_S,
            )
        except AlreadyExists as error:
            self._log_once(error.message)  # the member list was stale, or another member has this name
            return
        logger.info("%s was added to the cluster as a learner", node_config.name)

    def _promote_to_voter(self, own_member: Member) -> None:
        try:
            self._cluster_client.cluster.promote(own_member.id, timeout_s=constants.REQUEST_TIMEOUT_S)
        except FailedPrecondition:
            self._log_once(f"{own_member.name} remains a learner until it has caught up")
            return
        self.state = MembershipState.VOTER
        logger.info("%s has caught up and was promoted to voter", own_member.name)

    def _transfer_leadership(self, members: Sequence[Member], is_kept: Callable[[int], bool]) -> None:
        """Transfers leadership to a voter whose pod is being kept, since other pods with high ordinals may be leaving
        too."""
        for member in members:
            ordinal = parse_pod_ordinal(member.name, self._stateful_set.name)
            if not member.learner and ordinal is not None and is_kept(ordinal):
                try:
                    self._cluster_client.cluster.transfer(member.id, timeout_s=constants.REQUEST_TIMEOUT_S)
                except FailedPrecondition:
                    continue
                return

    def _remove_dead_members(self, members: Sequence[Member], peers: Sequence[Mapping[str, Any]]) -> None:
        unresponsive_ids = {parse_id(peer["id"]) for peer in peers if _is_member_unresponsive(peer)}
        suspects = {
            member.id: ordinal
            for member in members
            if member.id in unresponsive_ids
            and (ordinal := parse_pod_ordinal(member.name, self._stateful_set.name)) is not None
        }
        if not suspects:
            return
        is_kept = self._stateful_set.fetch_replicas().keeps_pod
        for member_id, ordinal in suspects.items():
            if not is_kept(ordinal):
                self._cluster_client.cluster.remove(member_id, timeout_s=constants.REQUEST_TIMEOUT_S)
                logger.info(
                    "removed %s-%d, which was scaled down without leaving the cluster", self._stateful_set.name, ordinal
                )

    def _log_once(self, message: str) -> None:
        """Logs a message unless it repeats the previous one."""
        if message != self._last_logged:
            self._last_logged = message
            logger.info("%s", message)


def _is_member_unresponsive(peer: Mapping[str, Any]) -> bool:
    return not peer["connected"] and not 0 <= peer["heard_ms"] < constants.MEMBER_DEAD_MS
