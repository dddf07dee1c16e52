"""Mutants of owners, deadlines and changes of several backends. Each removes one rule."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_COMMAND: Final = "state/flow_preconditions.py"
_DEADLINES: Final = "backends/deadlines.py"
_ENFORCER: Final = "server/node/maintenance/drain_deadlines.py"
_HANDLER: Final = "server/api/handlers/backends.py"
_INTENTS: Final = "server/api/handlers/backend_intents.py"


def _rule(name: str, test: str, path: str, old: str, new: str) -> Mutant:
    script = f"tests/unit/server/test_backend_changes.py::{test}"
    return mutant(f"backend changes: {name}", "docs/backends.md", (path, old, new), script=script)


BACKEND_CHANGES: Final = (
    _rule(
        "a dry run writes the state",
        "test_dry_run_has_result_of_change_and_writes_nothing",
        _HANDLER,
        "    if dry_run:",
        "    if False:",
    ),
    _rule(
        "an owner replaces a state without an owner",
        "test_owner_cannot_change_state_of_another",
        _INTENTS,
        "if requested.owner and stored.owner != requested.owner:",
        'if requested.owner and stored.owner not in ("", requested.owner):',
    ),
    _rule(
        "a plain change respects the owner",
        "test_plain_change_overrides_owner_and_deadline",
        _INTENTS,
        "if requested.owner and stored.owner != requested.owner:",
        "if stored.owner != requested.owner:",
    ),
    _rule(
        "the conditional write ignores its condition",
        "test_owner_loses_to_change_that_is_earlier_in_the_log",
        _COMMAND,
        "return 0, []",
        "pass",
    ),
    _rule(
        "an owner rewrites an unchanged state",
        "test_owner_that_changes_nothing_does_not_override_partitioned_datacenter",
        _HANDLER,
        "if is_changed or not request.owner else None",
        "if True else None",
    ),
    _rule(
        "an owner only hides a linked intent",
        "test_owner_that_enables_deletes_intent_of_linked_datacenter",
        _HANDLER,
        "ends_replaced=is_enabling",
        "ends_replaced=False",
    ),
    _rule(
        "the undo is unconditional",
        "test_undo_of_refused_drain_keeps_change_that_is_earlier_in_the_log",
        _HANDLER,
        "_write_records_if(ctx, restored, written)",
        "_write_records_if(ctx, restored, {})",
    ),
    _rule(
        "the guard considers one backend",
        "test_guard_considers_backends_together",
        _HANDLER,
        "explain_stranding(service, *addresses)",
        "explain_stranding(service, addresses[0])",
    ),
    _rule(
        "no room is left for the counts",
        "test_longest_intent_fits_into_a_record_after_its_deadline",
        _INTENTS,
        "count = CUT_COUNT_MAX if intent.deadline_ms else None",
        "count = None",
    ),
    _rule(
        "a retry extends the deadline",
        "test_repeated_drain_keeps_deadline_and_its_result",
        _INTENTS,
        "_get_duration_ms(requested) == _get_duration_ms(stored)",
        "False",
    ),
    _rule(
        "a deadline cannot be changed",
        "test_other_duration_counts_from_now",
        _INTENTS,
        "_get_duration_ms(requested) == _get_duration_ms(stored)",
        "stored.deadline_ms",
    ),
    _rule(
        "a deadline applies early",
        "test_deadline_disables_backend_with_what_was_left",
        _DEADLINES,
        "0 < intent.deadline_ms <= now_ms",
        "0 < intent.deadline_ms <= now_ms + 1",
    ),
    _rule(
        "a deadline counts only the sessions that its datacenter knows",
        "test_deadline_reports_unknown_cut_while_a_balancer_has_not_confirmed",
        _ENFORCER,
        " if not item.unconfirmed",
        "",
    ),
    _rule(
        "a lost deadline write is not repeated",
        "test_lost_deadline_write_is_repeated_after_a_pause",
        _DEADLINES,
        "0 <= now_ms - at_ms < DEADLINE_RETRY_MS",
        "True",
    ),
    _rule(
        "a deadline overrides a concurrent change",
        "test_deadline_does_not_override_concurrent_change",
        _ENFORCER,
        "{write.record.key: write.expected_data}",
        "{}",
    ),
    _rule(
        "a deadline counts as a new change",
        "test_enabling_during_partition_wins_over_later_deadline",
        _DEADLINES,
        "updated_ms=times_ms(flow.value)[1] + 1",
        "updated_ms=now_ms",
    ),
    _rule(
        "a deadline applies before the links have caught up",
        "test_deadline_waits_while_datacenter_catches_up",
        _ENFORCER,
        "node.links.check_caught_up()",
        "pass",
    ),
)
