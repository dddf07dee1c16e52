"""Upgrades the cluster version (state/versions.py) as soon as every member reports that it supports a newer one.

After an upgrade, older releases are locked out in three ways: the handshake of every peer stream rejects them, they
cannot read the upgrade's log entry, and the data directory has a newer format."""

from __future__ import annotations

import logging

from rocinante.raft.core import Raft
from rocinante.raft.types import EntryKind, ProposalDropped, Role
from rocinante.server.peers import Transport
from rocinante.state.machine import StateMachine
from rocinante.state.versions import FIRST, NEWEST, encode_rules
from rocinante.version import PROTOCOL_VERSION

logger = logging.getLogger(__name__)


class RulesUpgrade:
    """Proposes a cluster version upgrade once all members support the new version. Used only on the driver's thread."""

    def __init__(self, state: StateMachine, transport: Transport) -> None:
        self._state = state
        self._transport = transport
        self._proposed = (0, 0)
        """The index and term of the last proposed upgrade entry, which may not be applied yet."""

    def look(self, core: Raft) -> None:
        """Updates the announced protocol version and, on the leader, proposes an upgrade if all members support one.

        Runs about once per second, and whenever a peer connects or disconnects."""
        number = self._state.rules.number
        # A node also understands the next protocol version, and each release adds at most one cluster version.
        self._transport.speak(max(PROTOCOL_VERSION, number + 1))
        if core.role is not Role.LEADER or number >= NEWEST.number:
            return
        index, term = self._proposed
        if term == core.term and index > self._state.position.index:
            return
        known = self._known_by_all(core)
        if known <= number:
            return
        try:
            self._proposed = core.propose(encode_rules(known), EntryKind.RULES)
        except ProposalDropped as error:
            logger.debug("upgrade to cluster version %d postponed: %s", known, error)

    def _known_by_all(self, core: Raft) -> int:
        """Returns the newest cluster version that all members support, or 0 if any member is disconnected."""
        known = NEWEST.number
        config = core.config
        members = config.voters | config.voters_outgoing | config.learners | config.learners_next
        for member in members - {core.id}:
            info = self._transport.info(member)
            if info is None or not self._transport.connected(member):
                return 0
            known = min(known, info.rules or FIRST.number)
        return known
