"""Decides whether a gateway or director is evacuated now. Takes the time as an argument.

**A balancer follows one move at a time, from its beginning, and only while its node renews it.** A move needs every
balancer of its services, so two cannot run at once, even from different datacenters. No clock is compared: a move whose
renewals were missing for `LEASE_S` is never resumed, however late its records arrive."""

import math
from collections.abc import Iterable, Mapping

from rocinante.backends.evacuation.records import LEASE_S, MoveRecord, RecordRole, names_host
from rocinante.backends.view import ServiceView
from rocinante.formats.evacuation import MovePhase, TrafficMove


class MoveFollower:
    """`places` are those that contain this host and were evacuated when the previous process ended."""

    def __init__(self, host: str, places: Iterable[str]) -> None:
        self._host = host
        self.places = frozenset(places)
        """The evacuated places that contain this host, by the stored states."""
        self.move: TrafficMove | None = None
        self.samplings: Mapping[str, int] = {}
        """The services of that move."""
        self.is_evacuated = bool(self.places)
        self._renewed_s = -math.inf
        self._ended: set[str] = set()

    def update(self, views: Mapping[str, ServiceView], now_s: float) -> None:
        """`views` has an item for each service of the file, even if it is not loaded yet."""
        newest: dict[tuple[RecordRole, str], MoveRecord] = {}
        own = set()
        for view in views.values():
            for record in view.move_records:
                key = record.role, record.name
                if key not in newest or newest[key].move.updated_ms < record.move.updated_ms:
                    newest[key] = record
                if names_host(record.move.place, self._host, view.datacenter):
                    own.add(record.move.place.lower())
        states = {name: record for (role, name), record in newest.items() if role is RecordRole.STATE and name in own}
        is_complete = all(view.is_loaded for view in views.values()) and bool(views)
        unconfirmed = set() if is_complete else self.places - states.keys()
        self.places = frozenset({*unconfirmed, *(name for name, record in states.items() if record.is_evacuation)})
        self._follow({name: item.move for (role, name), item in newest.items() if role is RecordRole.PROGRESS}, now_s)
        places = set(self.places)
        if (move := self.move) is not None:
            self.samplings = {
                name: record.sampling
                for name, view in views.items()
                for record in view.move_records
                if record.is_progress and record.move.id == move.id
            }
            if move.phase is MovePhase.WITHDRAWING:
                places |= own & {move.place.lower()}
            elif move.phase is MovePhase.RETURNING:
                places.discard(move.place.lower())
        self.is_evacuated = bool(places)

    def _follow(self, moves: Mapping[str, TrafficMove], now_s: float) -> None:
        if (previous := self.move) is not None:
            self.move = move = moves.get(previous.id, previous)
            if now_s - self._renewed_s >= LEASE_S or move.phase is MovePhase.FINISHED:
                self._ended = {*self._ended.intersection(moves), move.id}
                self.move = None
            elif move != previous:
                self._renewed_s = now_s
        if self.move is None:
            waiting = (
                item for item in moves.values() if item.phase is MovePhase.PREPARING and item.id not in self._ended
            )
            self.move = min(waiting, key=lambda item: (item.started_ms, item.id), default=None)
            self._renewed_s = now_s
