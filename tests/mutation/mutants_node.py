"""Mutants of the parts of Raft outside the core: persistence, recovery, request handling, sessions and snapshots."""

from typing import Final

from tests.mutation.mutant import mutant

DISK: Final = (
    mutant(
        "the term and vote are not persisted",
        "PySyncObj #202",
        (
            "server/node/persistence/wal_writer.py",
            "in ready_batches if ready.must_persist",
            "in ready_batches if ready.entries or ready.snapshot is not None",
        ),
        seed=1,
    ),
    mutant(
        "a WAL write is acknowledged before fsync",
        "etcd #14370",
        (
            "server/node/persistence/wal_writer.py",
            "    def put(self, ready: Ready) -> None:\n",
            "    def put(self, ready: Ready) -> None:\n        self.on_written([ready])\n",
        ),
        seed=1,
    ),
    mutant(
        "WAL replay keeps a conflicting log suffix",
        "paper, figure 2",
        ("storage/wal_replay.py", "            del self.entries[retained_count:]\n", "            pass\n"),
        ("storage/wal_replay.py", "len(self.entries) != self._total", "len(self.entries) < self._total"),
        script="tests/unit/storage/test_log.py::test_conflicting_suffix_is_replaced",
    ),
    mutant(
        "log compaction drops entries that the snapshot does not cover",
        "paper, figure 13",
        ("storage/wal.py", "first=max(state.first, keep_from)", "first=max(state.first, state.last + 1)"),
        seed=1,
    ),
)

RECOVERY: Final = (
    mutant(
        "a wiped node votes immediately under its old ID",
        "reference: a wiped node votes again",
        ("server/node/consensus/recovery.py", "        self.active = active\n", "        self.active = False\n"),
        script="tests/unit/server/node/test_recovery.py::test_wiped_node_neither_votes_nor_campaigns",
    ),
    mutant(
        "a wiped node votes before recovering the entries that it may have acknowledged",
        "reference: a wiped node votes again",
        (
            "server/node/consensus/recovery.py",
            "            self._target_index = max(BOOTSTRAP_INDEX, committed, voter_reports[core.leader].last_index)\n",
            "            self._target_index = BOOTSTRAP_INDEX\n",
        ),
        script="tests/unit/server/node/test_recovery.py::test_recovery_waits_for_leader_last_index",
    ),
    mutant(
        "a wiped node can vote twice in the term in which it recovers",
        "reference: a wiped node votes again",
        ("server/node/consensus/recovery.py", "            core.vote_for_leader()\n", ""),
        script="tests/unit/server/node/test_recovery.py::test_recovered_node_durably_votes_for_leader",
    ),
    mutant(
        "a wiped node queries too few voters for the commit index",
        "reference: a wiped node votes again",
        (
            "server/node/consensus/recovery.py",
            "len(voter_reports) >= min(majority, len(voters - {core.id}))",
            "bool(voter_reports)",
        ),
        script="tests/unit/server/node/test_recovery.py::test_recovery_needs_reports_intersecting_every_quorum",
    ),
)

REQUESTS: Final = (
    mutant(
        "a proposal that was already sent fails as not applied instead of outcome unknown",
        "Jepsen: a timeout is not a failure",
        ("server/node/requests/proposer.py", "        if proposal.attempts:\n", "        if False:\n"),
        script="tests/unit/server/node/test_proposer.py::test_sent_proposal_fails_with_outcome_unknown",
    ),
    mutant(
        "a leader change fails in-flight proposals as not applied",
        "Jepsen: a timeout is not a failure",
        (
            "server/node/requests/proposer.py",
            "        self._requeue_at_front(retries)\n",
            "        for proposal in retries:\n"
            "            proposal.attempts = 0\n"
            "            self.abort_proposal(proposal)\n",
        ),
        script="tests/unit/server/node/test_proposer.py::test_leader_change_resends_proposal",
    ),
    mutant(
        "a command of an expired session is retried under a new request ID even if it may have been applied",
        "a retried request is applied twice",
        ("server/node/requests/proposer.py", "        if proposal.attempts != 1:\n", "        if False:\n"),
        script="tests/unit/server/node/test_proposer.py::test_proposal_is_retried_after_session_expiry_only_if_sent_once",
    ),
    mutant(
        "a node serves linearizable reads from stale local state",
        "Jepsen: stale reads",
        ("server/node/node.py", "if linearizable or ", "if "),
        seed=1,
    ),
    mutant(
        "a follower serves a read before applying up to the read index",
        "dissertation, 6.4",
        (
            "server/node/requests/read_index.py",
            "            must_wait = index > self.value\n",
            "            must_wait = False\n",
        ),
        script="tests/unit/server/node/test_proposer.py::test_read_waits_until_index_is_applied",
    ),
    mutant(
        "one rejection clears all attempts of a proposal, although another may be in the log",
        "Jepsen: a timeout is not a failure",
        (
            "server/node/requests/proposer.py",
            "            proposal.attempts -= 1\n",
            "            proposal.attempts = 0\n",
        ),
        script="tests/unit/server/node/test_proposer.py::test_outcome_stays_unknown_if_only_resent_proposal_is_rejected",
    ),
)

STATE: Final = (
    mutant(
        "a retried request is applied twice",
        "dissertation, 6.3",
        (
            "state/sessions.py",
            "        return self._outcomes.get((session, seq))\n",
            "        if (session, seq) in self._outcomes:\n"
            "            entry.seqs = sorted(set(entry.seqs) - {seq})\n"
            "            del self._outcomes[session, seq]\n"
            "        return None\n",
        ),
        script="tests/unit/state/test_sessions.py::test_each_command_executes_at_most_once",
    ),
    mutant(
        "a retry is applied again after its cached result was discarded",
        "dissertation, 6.3",
        ("state/sessions.py", "        if seq < entry.floor:\n", "        if False:\n"),
        script="tests/unit/state/test_sessions.py::test_retry_of_acknowledged_command_is_rejected",
    ),
    mutant(
        "snapshots omit the cached results of sessions",
        "dissertation, 6.3",
        ("state/sessions.py", "        return sessions, outcomes\n", "        return sessions, []\n"),
        script="tests/unit/state/test_snapshot.py::test_restored_machine_returns_same_results",
    ),
    mutant(
        "a snapshot records too low an index, so entries are reapplied after a restart",
        "reference: entries applied again",
        (
            "server/node/persistence/snapshotter.py",
            "meta = SnapshotMeta(apply_worker.applied, apply_worker.applied_term, apply_worker.config)",
            "meta = SnapshotMeta(apply_worker.applied - 1, apply_worker.applied_term, apply_worker.config)",
        ),
        script="tests/unit/server/node/test_snapshotter.py::test_snapshot_records_membership_at_its_index",
    ),
    mutant(
        "a snapshot's membership configuration does not match its index",
        "dissertation, 5.1",
        (
            "server/node/persistence/snapshotter.py",
            "meta = SnapshotMeta(apply_worker.applied, apply_worker.applied_term, apply_worker.config)",
            "meta = SnapshotMeta(apply_worker.applied, apply_worker.applied_term, "
            "type(apply_worker.config)(apply_worker.config.voters))",
        ),
        script="tests/unit/server/node/test_snapshotter.py::test_snapshot_records_membership_at_its_index",
    ),
)

NODE: Final = (*DISK, *RECOVERY, *REQUESTS, *STATE)
