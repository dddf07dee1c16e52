"""Mutants of membership changes, linearizable reads and leadership transfer (rocinante/raft)."""

from typing import Final

from tests.mutation.mutant import mutant

MEMBERSHIP: Final = (
    mutant(
        "a joint configuration commits with only a majority of the incoming voters",
        "dissertation, 4.3",
        (
            "raft/quorum.py",
            "return min(incoming, majority_commit_index(config.voters_outgoing, matches))",
            "return incoming",
        ),
        script="joint_needs_both_halves",
    ),
    mutant(
        "a joint configuration elects a leader with only a majority of the incoming voters",
        "dissertation, 4.3",
        (
            "raft/quorum.py",
            "return min(incoming, tally_majority_votes(config.voters_outgoing, votes))",
            "return incoming",
        ),
        script="joint_needs_both_halves",
    ),
    mutant(
        "learners count toward the commit quorum",
        "dissertation, 4.2.1",
        (
            "raft/quorum.py",
            "    incoming = majority_commit_index(config.voters, matches)\n",
            "    incoming = majority_commit_index(config.voters | config.learners, matches)\n",
        ),
        script="tables/commit",
    ),
    mutant(
        "two voters can change at once without joint consensus",
        "dissertation, 4.1",
        (
            "raft/membership.py",
            "(voters_changed <= 1 or not config.voters)",
            "(voters_changed <= 2 or not config.voters)",
        ),
        script="tables/membership",
    ),
    mutant(
        "the last voter can be removed",
        "etcd/raft, confchange",
        ("raft/membership.py", "    if not voters:\n", "    if False:\n"),
        ("raft/membership.py", "    if not config.voters and config.members:\n", "    if False:\n"),
        script="tables/membership",
    ),
    mutant(
        "a demoted voter becomes a learner while the configuration is still joint",
        "etcd/raft, confchange_v2_replace_leader",
        ("raft/membership.py", "(staged if node in outgoing else learners).add(node)", "learners.add(node)"),
        (
            "raft/membership.py",
            "    if config.learners & (config.voters | config.voters_outgoing):\n",
            "    if False:\n",
        ),
        script="tables/membership",
    ),
    mutant(
        "a membership change is accepted before the previous one is applied",
        "dissertation, 4.1",
        (
            "raft/leader.py",
            "if self.pending_change_index > node.log.applied:\n            raise",
            "if False:\n            raise",
        ),
        script="change_rules",
    ),
    mutant(
        "a new leader accepts a membership change before committing an entry in its term",
        "Ongaro 2015: two disjoint majorities",
        (
            "raft/leader.py",
            "        if not self.replication.committed_in_term:\n            raise InvalidChange",
            "        if False:\n            raise InvalidChange",
        ),
        script="change_waits_for_the_first_commit",
    ),
    mutant(
        "a leader does not step down after its removal from the cluster",
        "dissertation, 4.2.2",
        (
            "raft/leader.py",
            "if node.id not in config.voters and node.id not in config.voters_outgoing:",
            "if False:",
        ),
        script="change_remove_the_leader",
    ),
    mutant(
        "leaving a joint configuration is proposed repeatedly",
        "etcd/raft, auto-leave once",
        (
            "raft/leader.py",
            "config.auto_leave) or self.pending_change_index > node.log.applied:",
            "config.auto_leave):",
        ),
        script="change_auto_leave_is_proposed_once",
    ),
    mutant(
        "a node campaigns with a committed but unapplied membership change",
        "etcd/raft, hup",
        (
            "raft/core.py",
            "if not self.promotable or log.has_config_entry_between(log.applied, log.commit):",
            "if not self.promotable:",
        ),
        script="unapplied_change_keeps_from_campaigning",
    ),
    mutant(
        "a voter being removed receives entries that follow its removal entry",
        "found here (commit f245bb6)",
        ("raft/leader.py", "        if self.pending_removal_index:\n", "        if False:\n"),
        script="change_takes_no_votes_with_a_tail",
    ),
    mutant(
        "a candidate ignores the commit index in a vote rejection",
        "raft-rs, maybe_commit_by_vote; found here (seed 21019)",
        (
            "raft/candidate.py",
            "            learn_commit_index(self.node, message)\n",
            "            pass\n",
        ),
        script="votes_tell_what_is_committed",
    ),
    mutant(
        "a voter ignores the commit index in a vote request",
        "raft-rs, maybe_commit_by_vote",
        ("raft/voting.py", "    learn_commit_index(node, message)\n    pre_vote", "    pre_vote"),
        script="votes_tell_what_is_committed",
    ),
    mutant(
        "the commit index in a vote message is accepted without checking the entry's term",
        "found here (in review)",
        (
            "raft/voting.py",
            "log.matches(commit, message.hint_term)",
            "commit <= log.last_index",
        ),
        script="votes_tell_what_is_committed",
    ),
    mutant(
        "applying a membership change does not persist the commit index",
        "found here (seed 21019)",
        ("raft/core.py", "        if self._submitted_commit < entry.index:\n", "        if False:\n"),
        script="change_add_voter",
    ),
)

READS_AND_TRANSFER: Final = (
    mutant(
        "a new leader serves reads before committing an entry in its term",
        "etcd #7331",
        (
            "raft/leader.py",
            "        if not self.replication.committed_in_term:\n            raise ReadNotPossible",
            "        if False:\n            raise ReadNotPossible",
        ),
        script="reads_wait_for_the_first_commit",
    ),
    mutant(
        "a leader serves reads without confirming its leadership with a quorum",
        "etcd #20418",
        (
            "raft/read_index.py",
            "            confirmed_round = joint_commit_index(config, self._acks)\n",
            "            confirmed_round = self._last_round\n",
        ),
        script="reads_from_before_a_pause_are_not_fresh",
    ),
    mutant(
        "a heartbeat response from an earlier round confirms a later read",
        "etcd #20418",
        (
            "raft/read_index.py",
            "        if self._acks.get(peer, 0) < round_number <= self._last_round:\n"
            "            self._acks[peer] = round_number\n",
            "        self._acks[peer] = self._last_round\n",
        ),
        script="reads_from_before_a_pause_are_not_fresh",
    ),
    mutant(
        "pending reads are dropped instead of failed when leadership is lost",
        "etcd/raft, reset",
        (
            "raft/leader.py",
            "        self.node.failed_reads.extend(self.reads.fail_all())\n",
            "        self.reads.fail_all()\n",
        ),
        script="reads_fail_when_leadership_is_lost",
    ),
    mutant(
        "a leadership transfer that times out is never aborted",
        "dissertation, 3.10",
        (
            "raft/leader.py",
            "                return\n            self._abort_transfer()\n",
            "                return\n",
        ),
        script="transfer_is_given_up",
    ),
    mutant(
        "a leader accepts proposals during a leadership transfer",
        "dissertation, 3.10",
        (
            "raft/leader.py",
            '            raise ProposalDropped("leadership transfer in progress", self.transferee)\n',
            "            pass\n",
        ),
        script="transfer_to_an_up_to_date_voter",
    ),
    mutant(
        "leadership can be transferred to a learner",
        "etcd/raft, transfer to a learner",
        (
            "raft/leader.py",
            "if to not in config.voters and to not in config.voters_outgoing:",
            "if to not in config.members:",
        ),
        script="transfer_is_refused",
    ),
)
