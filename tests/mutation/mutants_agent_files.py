"""Mutants in how agents reload their configuration and save their mirror. A direct test must find each."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_WATCHER: Final = "agents/config_watcher.py"
_MONITOR: Final = "agents/write_monitor.py"
_SAVER: Final = "client/affinity/mirror_saver.py"
_HISTORY: Final = "client/affinity/response_history.py"
_STATE: Final = "agents/services/saved_state.py"
_AGENT_TESTS: Final = "tests/integration/agents/test_half_written_files.py"


def _reload_mutant(
    name: str, patch: tuple[str, str, str], test: str, file: str = "tests/unit/agents/test_config_watcher.py"
) -> Mutant:
    return mutant(f"reload: {name}", "found here", patch, script=f"{file}::{test}")


def _save_mutant(name: str, patch: tuple[str, str, str], test: str) -> Mutant:
    script = f"tests/integration/agents/affinity/test_mirror_save.py::{test}"
    return mutant(f"mirror save: {name}", "found here", patch, script=script)


AGENT_FILES: Final = (
    _reload_mutant(
        "a file that is open for writing is loaded",
        (_WATCHER, "self._monitor.is_open(path)", "False"),
        "test_open_file_is_loaded_only_after_its_close",
    ),
    _reload_mutant(
        "writes to a new file are missed",
        (_MONITOR, "(target.parent, target.name, _DIRECTORY_EVENTS), (target", "(target, '', _FILE_EVENTS), (target"),
        "test_recreated_file_is_loaded_only_after_its_close",
    ),
    _reload_mutant(
        "a replaced file is no longer watched",
        (_WATCHER, "monitor.watch(current)", "pass"),
        "test_write_through_other_link_is_awaited_also_after_replacement",
    ),
    _reload_mutant(
        "a file that stays open is not reported",
        (_WATCHER, "now_s - self._changed_since_s >= PROBLEM_DELAY_S", "False"),
        "test_open_file_is_reported_until_it_is_loaded",
    ),
    _reload_mutant(
        "a file is loaded between the steps of its writer",
        (_WATCHER, "self._unsettled[path] = now_s", "self._unsettled.setdefault(path, now_s)"),
        "test_file_written_in_steps_is_loaded_after_last_step",
    ),
    _reload_mutant(
        "a stuck writer blocks a file that was renamed over its own",
        (_MONITOR, "self._open.discard(source)", "pass"),
        "test_rename_supersedes_stuck_writer",
    ),
    _reload_mutant(
        "the affinity agent applies a file that was rewritten during its load",
        ("agents/services/service_file.py", "if not self.watcher.is_load_valid(time.monotonic()):", "if False:"),
        "test_affinity_agent_discards_file_rewritten_during_load",
        _AGENT_TESTS,
    ),
    _reload_mutant(
        "the rate limit agent applies a file that was rewritten during its load",
        (
            "agents/ratelimit/agent.py",
            "return await asyncio.to_thread(self._watcher.is_load_valid, time.monotonic())",
            "return True",
        ),
        "test_rate_limit_agent_discards_file_rewritten_during_load",
        _AGENT_TESTS,
    ),
    _save_mutant(
        "the stream waits for the save",
        (_SAVER, 'name="affinity-save", daemon=True).start()', 'name="affinity-save", daemon=True).run()'),
        "test_agent_routes_sessions_of_other_hosts_during_save",
    ),
    _save_mutant(
        "the save overwrites later changes",
        (_STATE, "self._changed_keys.update(encoded)", "pass"),
        "test_changes_during_save_win",
    ),
    _save_mutant(
        "the history is saved before the records",
        (_SAVER, "self._history.defer_saves(self)", "pass"),
        "test_history_is_saved_after_records",
    ),
    _save_mutant(
        "an earlier save releases the history of a later one",
        (_HISTORY, "if self._saver is saver:", "if True:"),
        "test_history_keeps_responses_during_save_and_ignores_earlier_saver",
    ),
    _save_mutant(
        "the end of the save discards the tokens of responses",
        (_HISTORY, "_merge_token(self._deferred_tokens, token)", "pass"),
        "test_history_keeps_responses_during_save_and_ignores_earlier_saver",
    ),
    _save_mutant(
        "the save takes a closed mirror for an empty one",
        (_STATE, "if is_canceled() or not self.is_enabled:", "if not self.is_enabled:"),
        "test_close_during_save_keeps_earlier_records_and_history",
    ),
    _save_mutant(
        "the save of a replaced mirror continues",
        (_SAVER, "self._table.is_closed or self._is_replaced()", "self._table.is_closed"),
        "test_second_load_cancels_save_and_saves_its_own_records",
    ),
    _save_mutant(
        "sessions in use wait for their turn",
        (_SAVER, "if number % USE_CHECK_INTERVAL_RECORDS == 0:", "if False:"),
        "test_sessions_in_use_are_saved_first_and_others_in_order",
    ),
)
