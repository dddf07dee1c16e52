"""Mutants of leader election: votes, terms, pre-vote and check-quorum (rocinante/raft)."""

from typing import Final

from tests.mutation.mutant import mutant

ELECTIONS: Final = (
    mutant(
        "a vote response is sent before the vote is persisted",
        "PySyncObj #202",
        ("raft/node_state.py", "        MessageType.VOTE_RESPONSE,\n", ""),
        script="vote_answers_wait_for_the_disk",
    ),
    mutant(
        "a vote granted without a term change is not persisted",
        "PySyncObj #202",
        (
            "raft/core.py",
            "self._submitted_vote != (self.term, self.vote) or",
            "self._submitted_vote[0] != self.term or",
        ),
        script="vote_in_a_known_term_is_written",
    ),
    mutant(
        "a candidate requests votes before its own vote is persisted",
        "dissertation, 3.8",
        ("raft/node_state.py", "        MessageType.VOTE,\n", ""),
        script="vote_requests_wait_for_the_disk",
    ),
    mutant(
        "a candidate counts its own vote before it is persisted",
        "dissertation, 3.8",
        (
            "raft/candidate.py",
            "        self._request_votes(self.node.term, force=force)\n",
            "        self._request_votes(self.node.term, force=force)\n"
            "        self._tally_vote(self.node.id, granted=True)\n",
        ),
        script="own_vote_counts_when_it_is_durable",
    ),
    mutant(
        "stepping down in the same term clears the vote",
        "akka-raft #56, CCF #8094",
        ("raft/core.py", "        if term > self.term:\n", "        if term >= self.term:\n"),
        script="vote_is_kept_on_a_step_down_in_the_same_term",
    ),
    mutant(
        "votes are granted without checking that the candidate's log is up to date",
        "paper, 5.4.1",
        (
            "raft/log.py",
            "return term > self.last_term or (term == self.last_term and index >= self.last_index)",
            "return True",
        ),
        script="figure_7_who_can_be_elected",
    ),
    mutant(
        "votes are granted by log length, ignoring the last term",
        "paper, 5.4.1",
        (
            "raft/log.py",
            "return term > self.last_term or (term == self.last_term and index >= self.last_index)",
            "return index >= self.last_index",
        ),
        script="figure_7_who_can_be_elected",
    ),
    mutant(
        "duplicate vote responses are counted",
        "xraft #27",
        (
            "raft/candidate.py",
            "        self.votes.setdefault(voter, granted)\n"
            "        return tally_joint_votes(self.node.config, self.votes)\n",
            "        config, own = self.node.config, voter == self.node.id\n"
            "        self.votes.setdefault(voter if own or voter not in self.votes else -len(self.votes), granted)\n"
            "        won = 2 * sum(self.votes.values()) > len(config.voters)\n"
            "        return VoteResult.WON if won else tally_joint_votes(config, self.votes)\n",
        ),
        script="duplicate_and_old_votes_are_not_counted",
    ),
    mutant(
        "vote responses from an earlier term are counted",
        "xraft #27",
        (
            "raft/core.py",
            "        elif message.term < self.term:\n",
            "        elif message.term < self.term and message.type is not MessageType.VOTE_RESPONSE:\n",
        ),
        script="duplicate_and_old_votes_are_not_counted",
    ),
    mutant(
        "exactly half of the votes wins an election",
        "paper, 5.2",
        ("raft/quorum.py", "quorum_size = size // 2 + 1", "quorum_size = (size + 1) // 2"),
        script="tables/vote",
    ),
    mutant(
        "a pre-vote request with a stale term is ignored instead of rejected",
        "etcd #8501",
        (
            "raft/core.py",
            "            reject_stale_pre_vote(self, message)\n",
            "            self.ignored_messages += 1\n",
        ),
        script="pre_vote_stale_term_is_unstuck",
    ),
    mutant(
        "a pre-vote request advances the receiver's term",
        "dissertation, 9.6",
        (
            "raft/core.py",
            "            if message_type is MessageType.PRE_VOTE:\n                return True\n",
            "",
        ),
        script="pre_vote_stale_log_does_not_raise_the_term",
    ),
    mutant(
        "a follower grants votes during the leader's lease",
        "dissertation, 4.2.3",
        ("raft/core.py", "if self.in_lease and not message.force:", "if False:"),
        script="check_quorum_lease_refuses_votes",
    ),
    mutant(
        "heartbeats from a deposed leader reset the election timer",
        "openraft #2080",
        (
            "raft/core.py",
            "        if message.type in _LEADER_MESSAGE_TYPES and (self.options.check_quorum or "
            "self.options.pre_vote):\n",
            "        if message.type in _LEADER_MESSAGE_TYPES:\n"
            "            self.election_elapsed = 0\n"
            "        if message.type in _LEADER_MESSAGE_TYPES and (self.options.check_quorum or "
            "self.options.pre_vote):\n",
        ),
        script="deposed_leader_does_not_hold_off_elections",
    ),
    mutant(
        "a deposed leader is not notified of the new term",
        "etcd/raft, stuck candidate",
        (
            "raft/core.py",
            "if message.type in _LEADER_MESSAGE_TYPES and (self.options.check_quorum or self.options.pre_vote):",
            "if False:",
        ),
        script="stuck_candidate_is_freed_by_its_answer",
    ),
    mutant(
        "a leader does not step down after losing quorum",
        "dissertation, 6.2",
        ("raft/leader.py", "if node.options.check_quorum and not self.replication.quorum_active():", "if False:"),
        script="check_quorum_leader_steps_down",
    ),
    mutant(
        "a node campaigns while it is restoring a snapshot",
        "etcd/raft, promotable",
        (
            "raft/node_state.py",
            "(self.id in config.voters or self.id in config.voters_outgoing) and not self.log.pending_snapshot",
            "self.id in config.voters or self.id in config.voters_outgoing",
        ),
        script="pending_snapshot_keeps_from_campaigning",
    ),
)
