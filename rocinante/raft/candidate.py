"""The pre-candidate and candidate roles. A pre-candidate checks whether it could win an election. A candidate campaigns
in a new term.

A pre-candidate changes neither its term nor its vote (dissertation, section 9.6), so a partitioned node does not
disrupt the leader when it rejoins. A candidate's vote requests and its own vote take effect only after the new term and
vote are durable. Only the first response from each voter is counted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

from .node_state import Behaviour, Server
from .quorum import Vote, joint_vote
from .types import NONE, Message, MessageType, Role
from .voting import answer_vote, learn_commit


class _Running(Behaviour):
    """Base class for the pre-candidate and candidate roles, which request and count votes."""

    __slots__ = ("votes",)

    request: ClassVar[MessageType]
    handlers: ClassVar[dict[MessageType, Callable[[Any, Message], None]]]

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self.votes: dict[int, bool] = {}

    def step(self, message: Message) -> None:
        handler = self.handlers.get(message.type)
        if handler is None:
            self.server.ignored += 1
        else:
            handler(self, message)

    def _on_leader(self, message: Message) -> None:
        """Becomes a follower of the current term's leader and passes its message to the new role."""
        self.server.become_follower(message.term, message.sender)
        self.server.behaviour.step(message)

    def _on_vote_request(self, message: Message) -> None:
        answer_vote(self.server, message)
        self._yield_to_change()

    def _learn(self, message: Message) -> None:
        """Adopts the commit index from a vote response, unless that response has just won the election."""
        if self.server.behaviour is self or self.server.behaviour.role is Role.FOLLOWER:
            learn_commit(self.server, message)
            self._yield_to_change()

    def _yield_to_change(self) -> None:
        """Aborts the election if a membership change is committed but not yet applied.

        The set of voters has changed, and the next election will use the new one."""
        server = self.server
        if server.behaviour is self and server.log.has_config_between(server.log.applied, server.log.commit):
            server.become_follower(server.term, NONE)

    def _ask(self, term: int, *, force: bool) -> None:
        server = self.server
        log, config = server.log, server.config
        for voter in sorted(config.voters | config.voters_outgoing):
            if voter != server.id:
                server.send(
                    Message(
                        self.request,
                        voter,
                        server.id,
                        term,
                        log_index=log.last_index,
                        log_term=log.last_term,
                        commit=log.commit,
                        hint_term=log.term(log.commit),
                        force=force,
                    )
                )

    def _record(self, voter: int, granted: bool) -> Vote:
        self.votes.setdefault(voter, granted)
        return joint_vote(self.server.config, self.votes)


class PreCandidate(_Running):
    __slots__ = ()

    role = Role.PRE_CANDIDATE
    request = MessageType.PRE_VOTE

    def start(self) -> None:
        self._ask(self.server.term + 1, force=False)
        self._count(self.server.id, granted=True)

    def on_pre_vote_response(self, message: Message) -> None:
        if message.reject or message.term == self.server.term + 1:
            self._count(message.sender, granted=not message.reject)
        else:
            self.server.ignored += 1  # stale grant from an earlier term
        self._learn(message)

    def _count(self, voter: int, *, granted: bool) -> None:
        outcome = self._record(voter, granted)
        if outcome is Vote.WON:
            self.server.become_candidate(force=False)
        elif outcome is Vote.LOST:
            self.server.become_follower(self.server.term, NONE)


class Candidate(_Running):
    __slots__ = ()

    role = Role.CANDIDATE
    request = MessageType.VOTE

    def start(self, *, force: bool) -> None:
        self._ask(self.server.term, force=force)

    def on_persisted(self) -> None:
        server = self.server
        if server.durable.term == server.term and server.durable.vote == server.id and server.id not in self.votes:
            self._count(server.id, granted=True)

    def on_vote_response(self, message: Message) -> None:
        self._count(message.sender, granted=not message.reject)
        self._learn(message)

    def _count(self, voter: int, *, granted: bool) -> None:
        outcome = self._record(voter, granted)
        if outcome is Vote.WON:
            self.server.become_leader()
        elif outcome is Vote.LOST:
            # Stay in the same term to keep the vote. Clearing it would allow voting twice.
            self.server.become_follower(self.server.term, NONE)


_COMMON: dict[MessageType, Callable[[Any, Message], None]] = {
    MessageType.APPEND: _Running._on_leader,
    MessageType.HEARTBEAT: _Running._on_leader,
    MessageType.SNAPSHOT: _Running._on_leader,
    MessageType.VOTE: _Running._on_vote_request,
    MessageType.PRE_VOTE: _Running._on_vote_request,
}
PreCandidate.handlers = {**_COMMON, MessageType.PRE_VOTE_RESPONSE: PreCandidate.on_pre_vote_response}
Candidate.handlers = {**_COMMON, MessageType.VOTE_RESPONSE: Candidate.on_vote_response}
