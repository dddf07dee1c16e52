"""Mutants of log replication, commit rules and snapshot installation (rocinante/raft)."""

from typing import Final

from tests.mutation.mutant import mutant

REPLICATION: Final = (
    mutant(
        "an entry from an earlier term is committed by counting replicas",
        "figure 8; PySyncObj #169, NATS #7955",
        ("raft/replication.py", "if index < self.term_start or not", "if not"),
        script="figure_8_older_terms_are_not_committed_by_counting",
    ),
    mutant(
        "the leader counts its unpersisted entries toward the commit quorum",
        "etcd #14370",
        (
            "raft/replication.py",
            "index = joint_commit_index(node.config, self.matches)",
            "index = joint_commit_index(node.config, {**self.matches, node.id: node.log.last_index})",
        ),
        script="leader_counts_itself_when_its_disk_has_written",
    ),
    mutant(
        "a single-node cluster commits an entry before it is persisted",
        "etcd #14370",
        (
            "raft/leader.py",
            "        index = log.append(node.term, kind, data)\n        self.replication.flush_due = True\n",
            "        index = log.append(node.term, kind, data)\n"
            "        self.replication.flush_due = True\n"
            "        self.replication.matches[node.id] = index\n"
            "        self.replication.maybe_commit()\n",
        ),
        script="single_node_commits_after_persist",
    ),
    mutant(
        "an append is acknowledged before it is persisted",
        "dissertation, 3.8",
        (
            "raft/follower.py",
            "    node.outbox_after_persist.append(Message(MessageType.APPEND_RESPONSE, leader,",
            "    node.outbox.append(Message(MessageType.APPEND_RESPONSE, leader,",
        ),
        script="restart_forgets_what_was_not_written",
    ),
    mutant(
        "an append is accepted without checking the previous entry's term",
        "paper, 5.3",
        (
            "raft/follower.py",
            "if not log.matches(message.log_index, message.log_term):",
            "if message.log_index > log.last_index:",
        ),
        script="figure_7_probe_and_replicate",
    ),
    mutant(
        "a delayed append truncates matching entries",
        "WRaft #118",
        (
            "raft/log.py",
            "            entries = self._skip_existing_entries(entries)\n            if not entries:\n              "
            "  return\n",
            "",
        ),
        script="late_append_erases_nothing",
    ),
    mutant(
        "a follower commits past the last entry of an append",
        "figure 2, AppendEntries 5",
        (
            "raft/follower.py",
            "log.commit_to(min(message.commit, last_new_index))",
            "log.commit_to(min(message.commit, log.last_index))",
        ),
        script="commit_stays_within_the_append",
    ),
    mutant(
        "a heartbeat commits the follower's entire log",
        "etcd/raft, lagging_commit",
        (
            "raft/follower.py",
            "    node.log.commit_to(message.commit)\n",
            "    node.log.commit_to(max(message.commit, node.log.last_index))\n",
        ),
        script="commit_of_a_follower_never_goes_back",
    ),
    mutant(
        "a heartbeat's commit index is not capped at the peer's match index",
        "etcd/raft, lagging_commit",
        ("raft/replication.py", "commit = min(peer.match, node.log.commit)", "commit = node.log.commit"),
        (
            "raft/follower.py",
            "    node.log.commit_to(message.commit)\n",
            "    node.log.commit_to(min(message.commit, node.log.last_index))\n",
        ),
        script="lagging_commit_in_heartbeats",
    ),
    mutant(
        "a read on the leader misses a write that a follower has already committed",
        "found here",
        (
            "raft/leader.py",
            "return max(self.node.log.commit, self.replication.announced_persisted)",
            "return self.node.log.commit",
        ),
        script="follower_commits_what_the_leader_has_stored",
    ),
    mutant(
        "a follower counts its unpersisted entries toward the commit quorum",
        "found here",
        ("raft/follower.py", "node.id: log.persisted}", "node.id: log.last_index}"),
        script="follower_commits_only_the_leaders_entries",
    ),
    mutant(
        "a follower commits an entry from an earlier term based on the leader's persisted index",
        "paper, 5.4.2",
        ("raft/follower.py", "and log.term(index) == node.term and", "and"),
        script="follower_commits_only_the_leaders_entries",
    ),
    mutant(
        "exactly half of the voters can commit an entry",
        "paper, 5.3",
        ("raft/quorum.py", "return sorted_matches[size - size // 2 - 1]", "return sorted_matches[size // 2]"),
        script="tables/commit",
    ),
    mutant(
        "a delayed append response decreases the match index",
        "PySyncObj #166",
        (
            "raft/progress.py",
            "        if index <= self.match:\n            return False\n        self.match = index\n",
            "        if index == self.match:\n            return False\n        self.match = index\n",
        ),
        script="match_and_commit_never_go_back",
    ),
    mutant(
        "a delayed append decreases the commit index",
        "PySyncObj #167",
        ("raft/log.py", "        if index <= self.commit:\n            return False\n", ""),
        ("raft/follower.py", "    if message.log_index < log.commit:\n", "    if False:\n"),
        script="commit_of_a_follower_never_goes_back",
    ),
    mutant(
        "the completion of a stale disk write marks a newer entry as persisted",
        "etcd/raft, async_storage_writes_append_aba_race",
        ("raft/log.py", "            write.last_index = min(write.last_index, index)\n", "            pass\n"),
        script="async_writes_aba_race",
    ),
    mutant(
        "a leader applies entries that it has not persisted",
        "etcd/raft, async storage",
        (
            "raft/log.py",
            "self.applying < self.commit and self.applying < self.persisted and",
            "self.applying < self.commit and",
        ),
        ("raft/log.py", "min(self.commit, self.persisted), max_bytes", "self.commit, max_bytes"),
        script="leader_applies_only_what_is_on_its_disk",
    ),
    mutant(
        "lost appends are not detected",
        "etcd/raft, heartbeat_resp_recovers_from_probing",
        ("raft/replication.py", "        if may_have_lost_appends:\n", "        if False:\n"),
        script="heartbeat_answer_recovers_from_probing",
    ),
    mutant(
        "a full in-flight window does not pause replication to a peer",
        "etcd/raft, replicate_pause",
        (
            "raft/progress.py",
            "            self.awaiting_response = inflights.full\n",
            "            self.awaiting_response = False\n",
        ),
        script="replicate_pause_window",
    ),
    mutant(
        "a node keeps running after losing acknowledged log entries",
        "etcd/raft, commitTo",
        (
            "raft/log.py",
            "            return False\n        if index > self.last_index:\n",
            "            return False\n"
            "        index = min(index, self.last_index)\n"
            "        if index > self.last_index:\n",
        ),
        script="lost_log_is_fatal",
    ),
    mutant(
        "an append is retried immediately when a peer rejects entries that it had acknowledged",
        "found here (commit 72574ef)",
        (
            "raft/progress.py",
            "                self.awaiting_response = True\n"
            "                return False\n"
            "            self.next = new_next\n",
            "                self.awaiting_response = False\n"
            "                return True\n"
            "            self.next = new_next\n",
        ),
        script="peer_that_refuses_what_it_acknowledged",
    ),
)

SNAPSHOTS: Final = (
    mutant(
        "a stale snapshot replaces a newer log",
        "etcd #1763",
        ("raft/follower.py", "    if snapshot.index > log.commit:\n", "    if snapshot.index > log.applied:\n"),
        ("raft/follower.py", "        if log.matches(snapshot.index, snapshot.term):\n", "        if False:\n"),
        (
            "raft/log.py",
            "        if snapshot.index <= self.commit:",
            "        if False:",
        ),
        script="old_snapshot_is_ignored",
    ),
    mutant(
        "a snapshot that matches the log discards the entries after it",
        "figure 13, step 6; etcd #1763",
        ("raft/follower.py", "        if log.matches(snapshot.index, snapshot.term):\n", "        if False:\n"),
        script="snapshot_fast_forwards_commit",
    ),
    mutant(
        "a log that conflicts with a received snapshot is kept",
        "openraft #559",
        (
            "raft/follower.py",
            "        if log.matches(snapshot.index, snapshot.term):\n",
            "        if snapshot.index <= log.last_index:\n",
        ),
        script="snapshot_replaces_a_conflicting_log",
    ),
    mutant(
        "the leader ignores the completion of a snapshot transfer",
        "etcd/raft, snapshot_succeed_via_app_resp",
        (
            "raft/leader.py",
            "if progress is None or progress.state is not PeerProgressState.SNAPSHOT:",
            "if True:",
        ),
        script="snapshot_report_ends_the_wait",
    ),
    mutant(
        "a received snapshot's membership configuration is not applied",
        "dissertation, 5.1",
        ("raft/follower.py", "            node.apply_snapshot_config(snapshot.config)\n", ""),
        script="snapshot_configuration_replaces_the_old",
    ),
    mutant(
        "a snapshot is marked as applied before it is persisted",
        "etcd/raft, async storage",
        (
            "raft/log.py",
            "and self.applying < self.persisted and not self.pending_snapshot",
            "and self.applying < self.persisted",
        ),
        (
            "raft/log.py",
            "        self.pending_snapshot = self._unsubmitted_snapshot = snapshot.index\n",
            "        self.pending_snapshot = self._unsubmitted_snapshot = snapshot.index\n"
            "        self.applied = self.applying = snapshot.index\n",
        ),
        script="snapshot_applies_after_it_is_durable",
    ),
)
