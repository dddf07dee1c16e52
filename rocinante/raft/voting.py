"""Answers to PRE_VOTE and VOTE, the same in every role (paper, figure 2; dissertation, sections 3.6 and 9.6).

Contract: a node gives at most one vote a term, to a candidate whose log is at least as up-to-date as its own. The vote
is in the hard state before the answer leaves (the answer waits for the disk). A pre-vote changes nothing, not even a
timer. `core.Raft.step` has decided before whether the request is heard at all (lease, term).

A learner answers, too: it may be a voter already in a configuration that it has not received yet (etcd/raft's
campaign_learner_must_vote). Its refusal could leave the cluster without a leader for ever.

Requests and answers name the last entry that their sender knows to be committed. A receiver with the same entry then
knows it, too (raft-rs, `maybe_commit_by_vote`). This is needed because a configuration counts only once it is applied.
A candidate that does not know that a change is committed, or forgot it in a crash, asks for votes by the old
configuration. It may need the vote of a node that is gone, or of one that lost its vote by that very change and whose
longer log refuses the candidate. Without this rule, neither could ever be elected.
"""

from __future__ import annotations

from .node_state import Server
from .types import NONE, Message, MessageType

_RESPONSE = {MessageType.PRE_VOTE: MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE: MessageType.VOTE_RESPONSE}


def answer_vote(server: Server, message: Message) -> None:
    """Grants or refuses a vote. A granted answer carries the requested term, a refusal this node's own term."""
    learn_commit(server, message)
    pre_vote = message.type is MessageType.PRE_VOTE
    may_vote = (
        server.vote == message.sender  # a repeated request gets the same answer
        or (server.vote == NONE and server.leader == NONE)
        or (pre_vote and message.term > server.term)
    )
    granted = may_vote and server.log.is_up_to_date(message.log_index, message.log_term)
    if granted and not pre_vote:
        server.vote = message.sender
        server.elapsed = 0
    server.send(
        Message(
            _RESPONSE[message.type],
            message.sender,
            server.id,
            message.term if granted else server.term,
            commit=server.log.commit,
            hint_term=server.log.term(server.log.commit),
            reject=not granted,
        )
    )


def learn_commit(server: Server, message: Message) -> None:
    """Commits entries that the sender knows to be committed. If this log has the same entry, all entries before it are
    the same too (log matching).

    A leader does not do so, because its commit index must not run ahead of its own count.
    """
    log, commit = server.log, message.commit
    if commit > log.commit and log.matches(commit, message.hint_term) and server.leader != server.id:
        log.commit_to(commit)


def refuse_stale_pre_vote(server: Server, message: Message) -> None:
    """Tells a pre-candidate with a lower term the present one. Otherwise it would go on asking for ever (etcd
    #8501)."""
    server.send(Message(MessageType.PRE_VOTE_RESPONSE, message.sender, server.id, server.term, reject=True))
