"""Collects the balancers' measurements during one move, and compares them with its baseline."""

from collections.abc import Mapping, Sequence
from typing import Final

from rocinante.backends.evacuation.fleet import Fleet, Round
from rocinante.backends.evacuation.messages import join_names
from rocinante.backends.evacuation.traffic import Comparison, Traffic, add_traffic, average_traffic, compare_traffic
from rocinante.backends.failover import ServiceFacts
from rocinante.formats.evacuation import MovePhase, TrafficMove

ROUNDS: Final = 3
"""Number of consecutive rounds that verify or refute a move."""
_SAMPLE_SIZE: Final = 512
"""Number of a service's active connections that the balancers measure at least, if it has so many."""


class Measurements:
    """The *participants* are the balancers that reported when the move began, once for each of their services."""

    def __init__(self, fleet: Fleet) -> None:
        self.samplings = {facts.name: _estimate_sampling(facts) for facts in fleet.services}
        self._participants = {(name, str(item)) for name, item in fleet.reporting}
        self._inside = {str(item) for item in fleet.inside}
        self._counts_packets = fleet.counts_packets
        self._numbers: Mapping[tuple[str, str], int] = {}
        """The number of each participant's window in the last round."""
        self.rounds: Sequence[Round] = ()
        """The latest ones of the current phase."""
        self.baseline: Sequence[Round] = ()
        self.is_returning = False

    def collect(self, fleet: Fleet, move: TrafficMove) -> bool:
        """Adds a round if every participant has a new window of this phase, and returns whether it did."""
        numbers = self._list_windows(fleet, move)
        if not self._participants <= numbers.keys():
            return False
        self._numbers = numbers
        self.rounds = [*self.rounds[1 - ROUNDS :], latest := fleet.sum_windows()]
        if move.phase is MovePhase.PREPARING and not self._counts_packets:
            for name, traffic in latest.services.items():
                if name in self.samplings and traffic.total.active > 4 * _SAMPLE_SIZE:
                    self.samplings[name] *= int(traffic.total.active / _SAMPLE_SIZE)
                    self.rounds = ()
        return True

    def list_silent(self, fleet: Fleet, move: TrafficMove) -> list[str]:
        """Returns the balancers for which the next round waits."""
        return sorted(host for _, host in self._participants - self._list_windows(fleet, move).keys())

    def list_unconfirmed(self, fleet: Fleet, move: TrafficMove) -> list[str]:
        """Returns the balancers that do not follow the move's phase."""
        following = {(name, str(item)) for name, item in fleet.list_following(move)}
        return sorted(host for _, host in self._participants - following)

    def _list_windows(self, fleet: Fleet, move: TrafficMove) -> dict[tuple[str, str], int]:
        return {
            (name, str(item)): window.number
            for name, item in fleet.list_following(move)
            if (window := item.readiness.window).sampling == self.samplings.get(name)
            if window.number > self._numbers.get((name, str(item)), 0)
        }

    def list_moving(self) -> list[str]:
        """Returns the services whose traffic can verify the move."""
        names = self.samplings if self.baseline else ()
        return [name for name in names if self._count_moved(name) and _average(self.baseline, name).progress]

    @property
    def had_clients(self) -> bool:
        return any(item.total.progress for each in self.baseline for item in each.services.values())

    def compare(self, rounds: Sequence[Round]) -> dict[str, Comparison]:
        return {
            name: compare_traffic(
                _average(self.baseline, name), _average(rounds, name), self._count_moved(name), len(rounds)
            )
            for name in self.samplings
        }

    def find_failures(self, rounds: Sequence[Round]) -> dict[str, Comparison]:
        return {name: item for name, item in self.compare(rounds).items() if item.obstacle}

    def has_new_connections(self, services: Sequence[str]) -> bool:
        return any(_average(self.rounds, name).established for name in services)

    def _count_moved(self, name: str) -> float:
        """Any connection may move with a return."""
        return _average(self.baseline, name, is_place=not self.is_returning).active

    def name_carriers(self) -> str:
        """Names the balancers to which the traffic has moved, or should have."""
        before, after = self.baseline[-1].hosts, self.rounds[-1].hosts
        hosts = [name for name in after if (name in self._inside) == self.is_returning]
        return join_names([name for name in hosts if after[name].active > before.get(name, Traffic()).active] or hosts)

    def name_remaining(self) -> str:
        """Names the balancers of the place that still have traffic."""
        hosts = self.rounds[-1].hosts
        return join_names(name for name, item in hosts.items() if name in self._inside and not item.is_quiet)

    def format_counts(self, comparisons: Mapping[str, Comparison]) -> str:
        """Each service of a director has the counts of the whole host."""
        sizes = dict.fromkeys(comparisons, 1 / len(comparisons)) if self._counts_packets else self.samplings
        continuing = sum(max(0.0, item.continuing) * sizes[name] for name, item in comparisons.items())
        moved = sum(self._count_moved(name) * sizes[name] for name in comparisons)
        unit = "packets per second" if self._counts_packets else "active connections"
        return f"{round(continuing):,} of {round(moved):,} {unit}"


def sum_place(rounds: Sequence[Round]) -> Traffic:
    return add_traffic(traffic.place for item in rounds for traffic in item.services.values())


def _average(rounds: Sequence[Round], name: str, *, is_place: bool = False) -> Traffic:
    found = [item.services.get(name) for item in rounds]
    return average_traffic([(item.place if is_place else item.total) if item else Traffic() for item in found])


def _estimate_sampling(facts: ServiceFacts) -> int:
    """Most open connections may be idle, so this only keeps the first measurement from overflowing."""
    flows = max((sum(entry.flows for entry in item.entries.values()) for item in facts.members), default=0)
    return 1 + flows // (32 * _SAMPLE_SIZE)
