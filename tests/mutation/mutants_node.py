"""Bugs in what surrounds the core: disk, recovery, requests, sessions, snapshots. Tests and the simulator see them."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import bug

DISK: Final = (
    bug(
        "term and vote are not written",
        "PySyncObj #202",
        (
            "server/node/persistence/wal_writer.py",
            "if ready.must_persist]",
            "if ready.entries or ready.snapshot is not None]",
        ),
        seed=1,
    ),
    bug(
        "a write is acknowledged before it is synced",
        "etcd #14370",
        (
            "server/node/persistence/wal_writer.py",
            "    def put(self, ready: Ready) -> None:\n",
            "    def put(self, ready: Ready) -> None:\n        self.on_written([ready])\n",
        ),
        seed=1,
    ),
    bug(
        "a conflicting suffix stays in the stored log",
        "paper, figure 2",
        ("storage/wal_replay.py", "            del self.entries[kept:]\n", "            pass\n"),
        ("storage/wal_replay.py", "len(self.entries) != self._total", "len(self.entries) < self._total"),
        script="tests/unit/storage/test_log.py::test_a_conflicting_suffix_is_replaced",
    ),
    bug(
        "a compaction drops entries that its snapshot does not hold",
        "paper, figure 13",
        ("storage/wal.py", "first=max(state.first, keep_from)", "first=max(state.first, state.last + 1)"),
        seed=3,
    ),
)

RECOVERY: Final = (
    bug(
        "a wiped node votes at once under its old id",
        "reference: a wiped node votes again",
        ("server/node/consensus/recovery.py", "        self.active = active\n", "        self.active = False\n"),
        ("server/node/consensus/recovery.py", "        if active:\n            self._check()\n", ""),
        script="tests/unit/server/node/test_recovery.py::test_it_gives_no_vote_and_does_not_run",
    ),
    bug(
        "a wiped node votes before it has what it may have acknowledged",
        "reference: a wiped node votes again",
        (
            "server/node/consensus/recovery.py",
            "            self._target = max(BOOTSTRAP_INDEX, committed, others[core.leader].last_index)\n",
            "            self._target = BOOTSTRAP_INDEX\n",
        ),
        script="tests/unit/server/node/test_recovery.py::test_it_waits_for_all_that_the_leader_had_when_it_asked",
    ),
    bug(
        "a wiped node votes a second time in the term in which it catches up",
        "reference: a wiped node votes again",
        ("server/node/consensus/recovery.py", "            core.adopt_vote()\n", ""),
        script="tests/unit/server/node/test_recovery.py::test_the_vote_of_the_term_in_which_it_catches_up_is_the_leaders",
    ),
    bug(
        "a wiped node asks too few what was committed",
        "reference: a wiped node votes again",
        ("server/node/consensus/recovery.py", "len(others) >= min(majority, len(voters - {core.id}))", "bool(others)"),
        script="tests/unit/server/node/test_recovery.py::test_it_asks_so_many_that_one_of_them_was_in_every_quorum",
    ),
)

REQUESTS: Final = (
    bug(
        "what was tried is called certainly not done",
        "Jepsen: a time-out is not a failure",
        ("server/node/requests/proposer.py", "        if proposal.tries:\n", "        if False:\n"),
        script="tests/unit/server/node/test_proposer.py::test_what_was_tried_may_have_happened",
    ),
    bug(
        "a change of leader is called a refusal",
        "Jepsen: a time-out is not a failure",
        (
            "server/node/requests/proposer.py",
            "        self._put_first(again)\n",
            "        for proposal in again:\n            proposal.tries = 0\n            self.give_up(proposal)\n",
        ),
        script="tests/unit/server/node/test_proposer.py::test_a_change_of_leader_is_no_answer_but_another_try",
    ),
    bug(
        "a command of an ended session gets a new name whatever it was",
        "a retried request is applied twice",
        ("server/node/requests/proposer.py", "        if proposal.tries != 1:\n", "        if False:\n"),
        script="tests/unit/server/node/test_proposer.py"
        "::test_a_command_of_an_ended_gateway_session_gets_a_new_name_only_if_it_was_tried_once",
    ),
    bug(
        "a node answers reads from what it has",
        "Jepsen: stale reads",
        ("server/node/node.py", "        if linearizable:\n", "        if False:\n"),
        seed=1,
    ),
    bug(
        "a follower reads before it has applied the read point",
        "dissertation, 6.4",
        (
            "server/node/requests/read_index.py",
            "            waits = index > self.value\n",
            "            waits = False\n",
        ),
        script="tests/unit/server/node/test_proposer.py::test_a_read_waits_until_its_point_is_applied",
    ),
    bug(
        "what is refused counts as tried no more, though another try may be in the log",
        "Jepsen: a time-out is not a failure",
        ("server/node/requests/proposer.py", "            proposal.tries -= 1\n", "            proposal.tries = 0\n"),
        script="tests/unit/server/node/test_proposer.py::test_a_refusal_takes_back_only_the_try_that_was_refused",
    ),
)

STATE: Final = (
    bug(
        "a retried request is applied twice",
        "dissertation, 6.3",
        (
            "state/sessions.py",
            "        return self._outcomes.get((session, seq))\n",
            "        if (session, seq) in self._outcomes:\n"
            "            known.seqs = sorted(set(known.seqs) - {seq})\n"
            "            self._drop(session, [seq])\n"
            "        return None\n",
        ),
        script="tests/unit/state/test_sessions.py::test_each_command_is_carried_out_at_most_once",
    ),
    bug(
        "a retry whose result was forgotten is applied again",
        "dissertation, 6.3",
        ("state/sessions.py", "        if seq < known.floor:\n", "        if False:\n"),
        script="tests/unit/state/test_sessions.py::test_an_acknowledged_result_is_forgotten_and_its_retry_refused",
    ),
    bug(
        "snapshots forget what sessions had done",
        "dissertation, 6.3",
        ("state/sessions.py", "        return sessions, outcomes\n", "        return sessions, []\n"),
        script="tests/unit/state/test_snapshot.py::test_what_is_restored_answers_the_same",
    ),
    bug(
        "entries are applied again after a restart: a snapshot says that it is older than it is",
        "reference: entries applied again",
        (
            "server/node/persistence/snapshotter.py",
            "meta = SnapshotMeta(apply.applied, apply.applied_term, apply.config)",
            "meta = SnapshotMeta(apply.applied - 1, apply.applied_term, apply.config)",
        ),
        script="tests/unit/server/node/test_snapshotter.py::test_its_configuration_is_that_of_its_index_with_learners_and_both_halves",
    ),
    bug(
        "a snapshot's configuration is not that of its index",
        "dissertation, 5.1",
        (
            "server/node/persistence/snapshotter.py",
            "meta = SnapshotMeta(apply.applied, apply.applied_term, apply.config)",
            "meta = SnapshotMeta(apply.applied, apply.applied_term, type(apply.config)(apply.config.voters))",
        ),
        script="tests/unit/server/node/test_snapshotter.py::test_its_configuration_is_that_of_its_index_with_learners_and_both_halves",
    ),
)

NODE: Final = (*DISK, *RECOVERY, *REQUESTS, *STATE)
