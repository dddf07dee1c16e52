"""Keeps what the cluster has not confirmed in an `AffinityStateStore`, and loads it after a restart.

A saved write is a JSON object with a `version`, the flow's direction and its last use. It has a `release`, a `claim` or
`move` (also after a release), or a `renewal` that the record is owed. After a loss of data, a renewal is marked `lost`
until its record is repaired, and `unused` if only other processes use it. This host's times are saved as Unix times."""

import json
import logging
import math
from typing import Any, Final

from rocinante.client.affinity.arguments import parse_backend
from rocinante.client.affinity.assignment import FlowAssignment
from rocinante.client.affinity.lifetimes import LifetimePolicy
from rocinante.client.affinity.state_store import AffinityStateStore
from rocinante.client.affinity.states import (
    Guessed,
    Moving,
    Recalled,
    Recorded,
    Releasing,
    Replacing,
    Restoring,
    State,
    Unverified,
    get_pending_release,
    is_awaited,
)
from rocinante.client.flow_messages import pack_flow_key
from rocinante.errors import InvalidArgument
from rocinante.runtime_env import RuntimeEnv

logger = logging.getLogger(__name__)
_VERSION: Final = 1
_USE_INTERVAL_TTLS: Final = 1 / 4
"""A flow in use is saved again after this fraction of its TTL."""
_TIME_MS_MAX: Final = 2**64 - 1


class SavedWrites:
    """The table's lock guards the calls."""

    def __init__(self, store: AffinityStateStore, lifetimes: LifetimePolicy, env: RuntimeEnv) -> None:
        self._store = store
        self._lifetimes = lifetimes
        self._env = env
        self._use_interval_s = _USE_INTERVAL_TTLS * lifetimes.ttl_s

    def update(self, assignment: FlowAssignment, now_s: float) -> None:
        """Saves or removes a flow's write. While a call waits for the cluster, the previous one stays."""
        state = assignment.state
        if is_awaited(state):
            return
        if _awaits_repair(state):
            # The saved records and history now follow the cluster, so nothing else shows the loss to the next process.
            if assignment.is_used or assignment.saved_use_s is None:
                self.save(assignment)
            return
        if isinstance(state, Recorded):
            is_owed = isinstance(state, Restoring) or self._lifetimes.is_renewal_owed(assignment, now_s)
            is_unconfirmed = is_owed and assignment.is_used
        else:
            is_unconfirmed = isinstance(state, Guessed | Moving | Releasing | Replacing)
        if is_unconfirmed:
            self.save(assignment)
        else:
            self.remove(assignment)

    def on_used(self, assignment: FlowAssignment, now_s: float) -> None:
        saved_s = assignment.saved_use_s
        if saved_s is None or now_s + self._lifetimes.lead_s - saved_s >= self._use_interval_s:
            self.update(assignment, now_s)

    def save(self, assignment: FlowAssignment) -> None:
        assignment.saved_use_s = assignment.last_used_s
        self._store.save_write(assignment.key, self._encode(assignment))

    def remove(self, assignment: FlowAssignment) -> None:
        if assignment.saved_use_s is not None:
            assignment.saved_use_s = None
            self._store.save_write(assignment.key, None)

    def load(self) -> list[FlowAssignment]:
        """Returns the saved writes, and removes those that are invalid or expired. Moves and releases do not expire,
        because other processes may keep their records alive."""
        now_s = self._env.monotonic()
        loaded = []
        invalid = 0
        expired = 0
        for key, data in list(self._store.load_writes()):
            try:
                assignment = self._decode(key, data, now_s)
            except ValueError, TypeError, KeyError, RecursionError, InvalidArgument:
                invalid += 1
                self._store.save_write(key, None)
                continue
            if isinstance(assignment.state, Guessed | Recalled) and self._lifetimes.is_idle(assignment, now_s):
                expired += 1
                self.remove(assignment)
            else:
                loaded.append(assignment)
        if invalid:
            logger.warning("flow affinity dropped %d saved writes that are damaged or of an unknown version", invalid)
        if expired:
            logger.info("flow affinity dropped %d saved writes whose flows have expired", expired)
        return loaded

    def _encode(self, assignment: FlowAssignment) -> bytes:
        state = assignment.state
        saved: dict[str, object] = {
            "version": _VERSION,
            "reversed": assignment.is_reversed,
            "used_ms": self._to_wall_ms(assignment.last_used_s),
        }
        if (release := get_pending_release(state)) is not None:
            decided_ms = None if release.decided_s is None else self._to_wall_ms(release.decided_s)
            saved["release"] = [decided_ms, release.known_ms, sorted(map(str, release.backends))]
        state = state.successor if isinstance(state, Replacing) else state
        backend = str(state.backend)
        if isinstance(state, Guessed):
            saved["claim"] = [backend, self._to_wall_ms(state.decided_s), state.follows_release]
        elif isinstance(state, Moving):
            failed = sorted(map(str, state.failed))
            saved["move"] = [backend, self._to_wall_ms(state.decided_s), state.known_ms, failed, str(state.expected)]
        elif isinstance(state, Recorded):
            expires_s = -math.inf if isinstance(state, Unverified | Restoring) else assignment.expires_s
            saved["renewal"] = [backend, state.known_ms, self._to_wall_ms(expires_s)]
            if _awaits_repair(state):
                saved.update(lost=True, unused=not assignment.is_used)
        return json.dumps(saved, separators=(",", ":")).encode()

    def _decode(self, key: bytes, data: bytes, now_s: float) -> FlowAssignment:
        saved = json.loads(data)
        if saved["version"] != _VERSION or pack_flow_key(key.hex()) != key:
            raise ValueError("unknown version or invalid key")
        state: State
        expires_s = 0.0
        if "renewal" in saved:
            backend, known_ms, expires_ms = saved["renewal"]
            is_lost = bool(saved.get("lost"))
            state = Recalled(parse_backend(backend), _check_time(known_ms), is_in_use=True, follows_loss=is_lost)
            expires_s = self._to_monotonic_s(expires_ms)
        else:
            state = self._decode_decision(saved, now_s)
        saved_use_s = min(now_s, self._to_monotonic_s(saved["used_ms"]))
        used_s = min(now_s, saved_use_s + self._use_interval_s)  # lookups up to then may not have been saved
        is_used = not saved.get("unused")
        return FlowAssignment(
            key, bool(saved["reversed"]), state, used_s, expires_s=expires_s, is_used=is_used, saved_use_s=saved_use_s
        )

    def _decode_decision(self, saved: dict[str, Any], now_s: float) -> State:
        def to_past_s(wall_ms: object) -> float:
            return min(now_s, self._to_monotonic_s(wall_ms))

        write: Guessed | Moving | None = None
        if "claim" in saved:
            backend, decided_ms, follows_release = saved["claim"]
            write = Guessed(parse_backend(backend), to_past_s(decided_ms), bool(follows_release))
        elif "move" in saved:
            backend, decided_ms, known_ms, failed, expected = saved["move"]
            write = Moving(
                parse_backend(backend),
                to_past_s(decided_ms),
                _check_time(known_ms),
                frozenset(map(parse_backend, failed)),
                parse_backend(expected),
                has_returned=True,
            )
        if write is not None and "release" not in saved:
            return write
        decided_ms, known_ms, backends = saved["release"]
        decided_s = None if decided_ms is None else to_past_s(decided_ms)
        release = Releasing(
            decided_s, _check_time(known_ms), frozenset(map(parse_backend, backends)), has_returned=True
        )
        return release if write is None else Replacing(release, write)

    def _to_wall_ms(self, monotonic_s: float) -> int:
        return round(max(0.0, self._env.wall_ms() + 1000 * (monotonic_s - self._env.monotonic())))

    def _to_monotonic_s(self, wall_ms: object) -> float:
        return self._env.monotonic() + (_check_time(wall_ms) - self._env.wall_ms()) / 1000


def _awaits_repair(state: State) -> bool:
    return isinstance(state, Unverified) or (isinstance(state, Restoring) and state.follows_loss)


def _check_time(time_ms: object) -> int:
    if not isinstance(time_ms, int) or not 0 <= time_ms <= _TIME_MS_MAX:
        raise ValueError("invalid time")
    return int(time_ms)
