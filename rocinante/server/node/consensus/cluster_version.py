"""Moves the cluster to newer apply rules (state/versions.py) as soon as every member has said that it knows them.

After that, older software is kept out in three places: the first message of every stream tells it so, it cannot read
the log entry that brought the rules, and its data directory has a newer format.
"""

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
    """See the module. Only the driver's thread calls it."""

    def __init__(self, state: StateMachine, transport: Transport) -> None:
        self._state = state
        self._transport = transport
        self._proposed = (0, 0)
        """(index, term) of the proposed entry that is not applied yet."""

    def look(self, core: Raft) -> None:
        """Called about once a second, and whenever a peer connects or disconnects."""
        number = self._state.rules.number
        # A node understands the protocol after its own, and each release brings at most one set of rules.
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
            logger.debug("rules %d wait: %s", known, error)

    def _known_by_all(self, core: Raft) -> int:
        """The newest rules that every member knows; 0 while a member is not connected."""
        known = NEWEST.number
        config = core.config
        members = config.voters | config.voters_outgoing | config.learners | config.learners_next
        for member in members - {core.id}:
            info = self._transport.info(member)
            if info is None or not self._transport.connected(member):
                return 0
            known = min(known, info.rules or FIRST.number)
        return known
