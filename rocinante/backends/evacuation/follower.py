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
    """`places` is that attribute of the previous process."""

    def __init__(self, host: str, places: Mapping[str, int]) -> None:
        self._host = host
        self.places = places
        """The evacuated places that contain this host, each with the time of that state (Unix ms)."""
        self.move: TrafficMove | None = None
        self.samplings: Mapping[str, int] = {}
        """The services of that move."""
        self.held: frozenset[str] = frozenset()
        """Those of them whose new connections must wait here (`MoveRecord.held_phase`)."""
        self.is_evacuated = bool(places)
        self.abandoned_s = -math.inf
        """The last time at which a move lost its renewals while it led the traffic to this host."""
        self._is_target = False
        self._renewed_s = -math.inf
        self._ended: set[str] = set()

    def update(self, views: Mapping[str, ServiceView], now_s: float) -> None:
        records = [(name, record) for name, view in views.items() for record in view.move_records]
        records.sort(key=lambda pair: pair[1].move.updated_ms)
        datacenters = {view.datacenter for view in views.values()}
        own = {
            record.move.place.lower()
            for _, record in records
            if any(names_host(record.move.place, self._host, name) for name in datacenters)
        }
        self._apply_states(record for _, record in records if record.role is RecordRole.STATE and record.name in own)
        self._follow({record.name: record.move for _, record in records if record.is_progress}, now_s)
        places = set(self.places)
        self.held = frozenset()
        if (move := self.move) is not None:
            progress = {name: record for name, record in records if record.is_progress and record.name == move.id}
            self.samplings = {name: record.sampling for name, record in progress.items()}
            is_inside = move.place.lower() in own
            arriving = MovePhase.RETURNING if is_inside else MovePhase.WITHDRAWING
            self._is_target = move.phase is arriving
            self.held = frozenset(name for name, record in progress.items() if record.held_phase == arriving)
            if is_inside and move.phase is MovePhase.WITHDRAWING:
                places.add(move.place.lower())
            elif move.phase is MovePhase.RETURNING:
                places.discard(move.place.lower())
        self.is_evacuated = bool(places)

    def _apply_states(self, states: Iterable[MoveRecord]) -> None:
        """Takes the states from the oldest to the newest. An evacuation ends only with a later return. Its record can
        also be missing because the services have not loaded, or have been renamed."""
        places = dict(self.places)
        for record in states:
            if record.move.updated_ms < places.get(record.name, 0):
                continue
            if record.is_evacuation:
                places[record.name] = record.move.updated_ms
            else:
                places.pop(record.name, None)
        self.places = places

    def _follow(self, moves: Mapping[str, TrafficMove], now_s: float) -> None:
        if (previous := self.move) is not None:
            self.move = move = moves.get(previous.id, previous)
            if now_s - self._renewed_s >= LEASE_S or move.phase is MovePhase.FINISHED:
                self._ended = {*self._ended.intersection(moves), move.id}
                self.move = None
                if self._is_target and move.phase is not MovePhase.FINISHED:
                    self.abandoned_s = now_s
            elif move != previous:
                self._renewed_s = now_s
        if self.move is None:
            waiting = (
                item for item in moves.values() if item.phase is MovePhase.PREPARING and item.id not in self._ended
            )
            self.move = min(waiting, key=lambda item: (item.started_ms, item.id), default=None)
            self._renewed_s = now_s
