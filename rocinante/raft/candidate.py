"""The pre-candidate and candidate roles. A pre-candidate checks whether it could win an election. A candidate campaigns
in a new term.

A pre-candidate changes neither its term nor its vote (dissertation, section 9.6), so a partitioned node does not
disrupt the leader when it rejoins. A candidate's vote requests and its own vote take effect only after the new term and
vote are durable. Only the first response from each voter is counted."""

from collections.abc import Callable
from typing import Any, ClassVar

from .node_state import NodeState, RoleState
from .quorum import VoteResult, tally_joint_votes
from .types import NONE, Message, MessageType, RaftRole
from .voting import handle_vote_request, learn_commit_index


class _CampaignState(RoleState):
    """Base class for the pre-candidate and candidate roles, which request and count votes."""

    __slots__ = ("votes",)

    request_type: ClassVar[MessageType]
    handlers: ClassVar[dict[MessageType, Callable[[Any, Message], None]]]

    def __init__(self, node: NodeState) -> None:
        super().__init__(node)
        self.votes: dict[int, bool] = {}

    def step(self, message: Message) -> None:
        handler = self.handlers.get(message.type)
        if handler is None:
            self.node.ignored_messages += 1
        else:
            handler(self, message)

    def _on_leader_message(self, message: Message) -> None:
        """Becomes a follower of the current term's leader and passes its message to the new role."""
        self.node.become_follower(message.term, message.sender)
        self.node.role_state.step(message)

    def _on_vote_request(self, message: Message) -> None:
        handle_vote_request(self.node, message)
        self._abort_on_config_change()

    def _learn_commit_index(self, message: Message) -> None:
        """Adopts the commit index from a vote response, unless that response has just won the election."""
        if self.node.role_state is self or self.node.role_state.role is RaftRole.FOLLOWER:
            learn_commit_index(self.node, message)
            self._abort_on_config_change()

    def _abort_on_config_change(self) -> None:
        """Aborts the election if a membership change is committed but not yet applied.

        The set of voters has changed, and the next election will use the new one."""
        node = self.node
        if node.role_state is self and node.log.has_config_entry_between(node.log.applied, node.log.commit):
            node.become_follower(node.term, NONE)

    def _request_votes(self, term: int, *, force: bool) -> None:
        node = self.node
        log, config = node.log, node.config
        for voter in sorted(config.voters | config.voters_outgoing):
            if voter != node.id:
                node.send(
                    Message(
                        self.request_type,
                        voter,
                        node.id,
                        term,
                        log_index=log.last_index,
                        log_term=log.last_term,
                        commit=log.commit,
                        hint_term=log.term(log.commit),
                        force=force,
                    )
                )

    def _record_vote(self, voter: int, granted: bool) -> VoteResult:
        self.votes.setdefault(voter, granted)
        return tally_joint_votes(self.node.config, self.votes)


class PreCandidateState(_CampaignState):
    __slots__ = ()

    role = RaftRole.PRE_CANDIDATE
    request_type = MessageType.PRE_VOTE

    def start(self) -> None:
        self._request_votes(self.node.term + 1, force=False)
        self._tally_vote(self.node.id, granted=True)

    def on_pre_vote_response(self, message: Message) -> None:
        if message.reject or message.term == self.node.term + 1:
            self._tally_vote(message.sender, granted=not message.reject)
        else:
            self.node.ignored_messages += 1  # stale grant from an earlier term
        self._learn_commit_index(message)

    def _tally_vote(self, voter: int, *, granted: bool) -> None:
        outcome = self._record_vote(voter, granted)
        if outcome is VoteResult.WON:
            self.node.become_candidate(force=False)
        elif outcome is VoteResult.LOST:
            self.node.become_follower(self.node.term, NONE)


class CandidateState(_CampaignState):
    __slots__ = ()

    role = RaftRole.CANDIDATE
    request_type = MessageType.VOTE

    def start(self, *, force: bool) -> None:
        self._request_votes(self.node.term, force=force)

    def on_persisted(self) -> None:
        node = self.node
        if node.durable_state.term == node.term and node.durable_state.vote == node.id and node.id not in self.votes:
            self._tally_vote(node.id, granted=True)

    def on_vote_response(self, message: Message) -> None:
        self._tally_vote(message.sender, granted=not message.reject)
        self._learn_commit_index(message)

    def _tally_vote(self, voter: int, *, granted: bool) -> None:
        outcome = self._record_vote(voter, granted)
        if outcome is VoteResult.WON:
            self.node.become_leader()
        elif outcome is VoteResult.LOST:
            # Stay in the same term to keep the vote. Clearing it would allow voting twice.
            self.node.become_follower(self.node.term, NONE)


_COMMON_HANDLERS: dict[MessageType, Callable[[Any, Message], None]] = {
    MessageType.APPEND: _CampaignState._on_leader_message,
    MessageType.HEARTBEAT: _CampaignState._on_leader_message,
    MessageType.SNAPSHOT: _CampaignState._on_leader_message,
    MessageType.VOTE: _CampaignState._on_vote_request,
    MessageType.PRE_VOTE: _CampaignState._on_vote_request,
}
PreCandidateState.handlers = {**_COMMON_HANDLERS, MessageType.PRE_VOTE_RESPONSE: PreCandidateState.on_pre_vote_response}
CandidateState.handlers = {**_COMMON_HANDLERS, MessageType.VOTE_RESPONSE: CandidateState.on_vote_response}
