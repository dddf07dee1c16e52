"""Mutants that remove one rule of the watches that name a holder, or that receive packed batches."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_STATE: Final = "state/flow_holders.py"
_BROADCAST: Final = "server/api/grpc/watch/broadcast.py"
_ROUTER: Final = "server/api/grpc/watch/holders.py"
_MERGE: Final = "server/api/grpc/watch/merge.py"
_HOLDER: Final = "client/affinity/holder.py"
_RECONCILER: Final = "client/affinity/reconciler.py"
_OBSERVATIONS: Final = "client/affinity/observations.py"
_VIEW: Final = "client/affinity/view.py"
_AGENT: Final = "client/affinity/agent_affinity.py"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    return [
        agent_mutant("affinity", f"holders: {name}", "found here", (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_EARLIER: Final = "anyone_may_hold_an_earlier_flow"
_MASKS: Final = _define(
    "tests/unit/state/test_flow_holders.py",
    ("earlier flows have no holder", "tables/flows.py", "holders.mark_unknown(origin, store)", "pass", _EARLIER),
    ("a snapshot ends the tracking", "state/machine.py", "state.tables.track_holders()", "pass", _EARLIER),
    ("a row keeps its holders", "tables/holders.py", "masks[rows] = 0", "pass", "next_flow_in_a_row_has_no_holders"),
    (
        "a claim in the entry of the release is missed",
        _STATE,
        "if not late:",
        "if True:",
        "claim_in_the_entry_of_the_deletion_makes_a_holder",
    ),
    ("a rejected release counts", _STATE, " and (session, seq) not in rejected", "", "rejected_release_has_no_author"),
)
_GENERAL: Final = "holders_receive_their_part_of_the_general_watch"
_ROUTING: Final = _define(
    "tests/unit/server/test_watch_holders.py",
    ("a flow with unknown holders is omitted", _ROUTER, "unknown.append(number)", "pass", _GENERAL),
    ("a flow with several holders is omitted", _ROUTER, "members = self._find_members(mask)", "continue", _GENERAL),
    ("own releases are always omitted", _ROUTER, "sessions if request.holder.omits_own else ()", "sessions", _GENERAL),
    ("a deletion displaces the moves", _BROADCAST, "build(shared + events)", "build(events)", _GENERAL),
    (
        "a deletion displaces the heartbeat",
        _BROADCAST,
        "(bodies, *own_bodies.values())",
        "(bodies,)",
        "heartbeat_reaches_a_holder_with_a_deletion",
    ),
)
_PLAIN: Final = "each_flow_has_the_changes_of_the_plain_encoding"
_PACKING: Final = _define(
    "tests/unit/server/test_watch_packed.py",
    ("a new session precedes the release", _MERGE, " or self._removes_any(change.raw_batch, merge_key[1])", "", _PLAIN),
    ("origins are combined", _MERGE, "self._origin not in (None, change.origin)", "False", _PLAIN),
)
_IS_HELD: Final = _define(
    "tests/unit/client/affinity/test_observations.py",
    *(
        (f"{name} counts as held", _OBSERVATIONS, old, "and True", "read_record_is_held_only_if_nothing_has_happened")
        for name, old in (
            ("a changed flow", "and assignment.notice is None"),
            ("an expired flow", "and now_s < assignment.expires_s - DEADLINE_TOLERANCE_S"),
            ("another record", "and (state.known_ms, state.origin) == (stored.updated_ms, stored.origin)"),
        )
    ),
)
_BEFORE_HOLD: Final = "release_before_the_hold_is_not_written_back"
_SHARED: Final = "release_by_another_user_of_the_client_is_reported"
_CLIENT: Final = _define(
    "tests/sim/affinity/test_holders.py",
    (
        "a new session waits for the next heartbeat",
        _HOLDER,
        "if self._requested is not None:",
        "if False:",
        "release_directly_after_the_first_claim_is_reported",
    ),
    (
        "the stream advances without a new session",
        _VIEW,
        "return  # its index may be past",
        "pass  # its index may be past",
        "stream_does_not_advance_without_a_new_session",
    ),
    (
        "dropped sessions are ignored",
        _HOLDER,
        "return has_dropped",
        "return False",
        "flows_of_earlier_sessions_stay_held",
    ),
    ("a shared session omits releases", _HOLDER, "omits_own = self._has_own_session", "omits_own = True", _SHARED),
    (
        "a read flow is not held",
        _RECONCILER,
        "if needs_hold and ",
        "if False and ",
        "new_session_that_a_read_finds_after_a_release_is_held",
    ),
    (
        "a failed hold is not repeated",
        _RECONCILER,
        "table.defer_read(assignment)",
        "pass",
        "flow_is_polled_until_it_is_held",
    ),
    (
        "a release before the hold counts as an expiry",
        _RECONCILER,
        "holds[assignment] = ChangeNotice(index, ChangeCause.GAP)",
        "holds[assignment] = ChangeNotice(index, ChangeCause.UNSPECIFIED)",
        _BEFORE_HOLD,
    ),
    ("a move hides a missing hold", _RECONCILER, "self._combine_notices(assignment, notice)", "notice", _BEFORE_HOLD),
    (
        "releases are omitted after a loss of data",
        _VIEW,
        "self._holder.suspend(constants.AFFINITY_REPAIR_S)",
        "pass",
        "balancer_receives_all_releases_while_it_repairs_a_loss",
    ),
    (
        "saved records count as held",
        _AGENT,
        "if has_saved_records else",
        "if False else",
        "restarted_agent_receives_all_releases_until_its_saved_records_expire",
    ),
)
_SIMULATION: Final = _define(
    "tests/sim/affinity/test_affinity.py",
    (
        "no claim makes a holder",
        _STATE,
        "tables.holders.add(origin, store, keys, signatures)",
        "pass",
        "clients_keep_their_backends",
    ),
)
HOLDERS: Final = (*_MASKS, *_ROUTING, *_PACKING, *_IS_HELD, *_CLIENT, *_SIMULATION)
