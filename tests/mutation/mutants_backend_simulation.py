"""Mutants that move a session without evidence, never move one, or end a drain early. A random seed must find each."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_POOL: Final = "agents/affinity/backends.py"
_AGREEMENT: Final = "if self._is_alone or record.verdict.moves_sessions:"


def _mutant(name: str, file: str, old: str, new: str, *, seed: int) -> Mutant:
    return agent_mutant("affinity.backends", f"backend simulation: {name}", "found here", (file, old, new), seed=seed)


BACKEND_SIMULATION: Final = (
    _mutant(
        "the listings of a lost datacenter expire",
        "agents/affinity/listings.py",
        "self._store.find if self._pool.is_in_use(guest, time.monotonic()) else ",
        "",
        seed=19,
    ),
    _mutant(
        "a partial DNS response removes a backend",
        _POOL,
        "if has_enough_responses and now_s - record.absent_since_s >= constants.DNS_ABSENCE_S:",
        "if has_response:",
        seed=28,
    ),
    _mutant(
        "a half-written file is loaded",
        "agents/config_watcher.py",
        "if obstacle := self._find_obstacle(now_s):",
        'if obstacle := "":',
        seed=32,
    ),
    _mutant(
        "the first backend to recover takes all sessions",
        "agents/affinity/backend_record.py",
        "return self.may_recover(now_s) or now_s < self.held_until_s",
        "return now_s < self.held_until_s",
        seed=12,
    ),
    _mutant(
        "a backend with sessions is safe to stop",
        "server/monitoring/backends.py",
        " and is_confirmed and is_empty",
        " and is_confirmed",
        seed=5,
    ),
    _mutant(
        "a backend is safe to stop before every agent follows its drain",
        "server/monitoring/backends.py",
        " and is_confirmed and is_empty",
        " and is_empty",
        seed=11,
    ),
    _mutant("one host's failure moves sessions", _POOL, _AGREEMENT, "if True:", seed=25),
    _mutant("a dead backend keeps its sessions", _POOL, _AGREEMENT, "if False:", seed=4),
    agent_mutant(
        "affinity.backends",
        "backend simulation: a restarted agent serves with the saved states",
        "found here",
        ("agents/affinity/backend_monitor.py", "wait_loaded(constants.RESTART_STATES_WAIT_S)", "wait_loaded(0.0)"),
        script="tests/sim/affinity/backends/test_situations.py::"
        "test_restarted_agent_avoids_a_backend_that_was_drained_while_it_was_stopped",
    ),
)
