"""Handles `PRE_VOTE` and `VOTE` requests for all roles (paper, figure 2; dissertation, sections 3.6 and 9.6).

A node grants at most one vote per term, and only to a candidate whose log is at least as up-to-date as its own. The
response is sent only after the vote is durable. A pre-vote changes no state, not even a timer. `core.Raft.step` has
already filtered requests by lease and term.

Learners vote too, because a learner may already be a voter in a configuration that it has not received yet (see
campaign_learner_must_vote in etcd/raft). Rejecting the request could leave the cluster without a leader indefinitely.

Requests and responses include the index and term of the sender's last committed entry. A receiver with the same entry
can then commit it too (`maybe_commit_by_vote` in raft-rs). This is necessary because a configuration takes effect only
when it is applied. A candidate that does not know that a change is committed, or lost that knowledge in a crash,
requests votes under the old configuration. It may then need the vote of a node that no longer exists, or of a node that
was demoted by that change and rejects the candidate because its own log is longer. Without this rule, neither node
could be elected."""

from .node_state import NodeState
from .types import NONE, Message, MessageType

_RESPONSE_TYPES = {MessageType.PRE_VOTE: MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE: MessageType.VOTE_RESPONSE}


def handle_vote_request(node: NodeState, message: Message) -> None:
    """Grants or rejects a vote or pre-vote request. A grant carries the requested term, and a rejection carries this
    node's term."""
    learn_commit_index(node, message)
    pre_vote = message.type is MessageType.PRE_VOTE
    may_vote = (
        node.vote == message.sender  # a duplicate request gets the same response
        or (node.vote == NONE and node.leader == NONE)
        or (pre_vote and message.term > node.term)
    )
    granted = may_vote and node.log.is_up_to_date(message.log_index, message.log_term)
    if may_vote and not granted:
        node.newer_log_term = node.term
    if granted and not pre_vote:
        node.vote = message.sender
        node.election_elapsed = 0
    node.send(
        Message(
            _RESPONSE_TYPES[message.type],
            message.sender,
            node.id,
            message.term if granted else node.term,
            commit=node.log.commit,
            hint_term=node.log.term(node.log.commit),
            reject=not granted,
        )
    )


def learn_commit_index(node: NodeState, message: Message) -> None:
    """Adopts the sender's commit index if the local log has the same entry at that index.

    By the Log Matching property, all earlier entries are then identical too. A leader skips this, because its commit
    index must not run ahead of its own quorum calculation."""
    log, commit = node.log, message.commit
    if commit > log.commit and log.matches(commit, message.hint_term) and node.leader != node.id:
        log.commit_to(commit)


def reject_stale_pre_vote(node: NodeState, message: Message) -> None:
    """Rejects a pre-vote with a lower term, so that the sender learns the current term. Otherwise it would retry
    indefinitely (etcd #8501)."""
    node.send(Message(MessageType.PRE_VOTE_RESPONSE, message.sender, node.id, node.term, reject=True))
