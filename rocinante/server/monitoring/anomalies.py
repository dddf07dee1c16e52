"""Compares the flows of each backend, service and client, once a minute, with those of the hour before.

Each node compares, so that any page shows what is out of the ordinary, and a new leader knows the hour before. The
leader reports backends that have grown too much, and when another one is the busiest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from typing import Final, NamedTuple

from rocinante.formats.health import Change, ChangesView, Maker
from rocinante.server.monitoring.top_talkers import COMPARED_MAX, Tally, Traffic

_LOOK_S: Final = 60.0
_LOOK_FLOWS: Final = 16_384
_LEAD: Final = 1.1
_PAST_MINUTES: Final = 60
_PAST_MINUTES_MIN: Final = 10
_GROWN_TIMES: Final = 10
_GROWN_FLOWS_MIN: Final = 1_000
_CHANGED_TIMES: Final = 2
"""Out of the ordinary are at least so many times the flows, or so many times fewer, …"""
_CHANGED_FLOWS_MIN: Final = 100
_CHANGED_SAMPLED_MIN: Final = 30
"""… and a change of so many flows, of which so many are in the sample. Fewer may be there by chance."""
_CHANGES_MAX: Final = 8
_MAKERS_MAX: Final = 3
_MAKER_SHARE_MIN: Final = 0.1
"""Who makes a smaller share of the growth is not named."""
_KINDS: Final = {"backend": "client", "service": "client", "client": "backend"}
"""What is compared, and what makes its growth."""


class Grown(NamedTuple):
    """A backend that has many times the flows of the hour before."""

    backend: str
    times: float
    flows: int
    makers: tuple[Maker, ...] = ()


class Compared(NamedTuple):
    name: str
    flows: int
    usual: float
    """The median of the hour before."""
    expected: float
    """The same, with the growth or the decline that all others have, too."""


class _Minute(dict[str, int]):
    """The flows by name. Of more than a hundred only the largest are here, so one that is missing has at most as many
    as the smallest."""

    def __init__(self, counted: Mapping[str, int]) -> None:
        super().__init__(counted)
        self._least = min(counted.values()) if len(counted) >= COMPARED_MAX else 0

    def __missing__(self, name: str) -> int:
        return self._least


class Hour:
    """The flows of the last hour by name, a number each minute."""

    def __init__(self) -> None:
        self._past: deque[_Minute] = deque(maxlen=_PAST_MINUTES)

    def __len__(self) -> int:
        return len(self._past)

    def add(self, counted: Mapping[str, int]) -> list[Compared]:
        """Returns the comparison with the hour before; nothing until ten minutes are known."""
        now = _Minute(counted)
        found = self._compare(now) if len(self._past) >= _PAST_MINUTES_MIN else []
        self._past.append(now)
        return found

    def _compare(self, now: _Minute) -> list[Compared]:
        total, usual_total = sum(now.values()), median(sum(each.values()) for each in self._past)
        found = []
        before = self._past[len(self._past) // 2]
        for name in now.keys() | before.keys():
            flows = now[name]
            if max(flows, before[name]) < _CHANGED_FLOWS_MIN:
                continue
            usual = self.usual(name)
            others = (total - flows) / (usual_total - usual) if usual_total > usual else 1.0
            expected = usual * (max(1.0, others) if flows > usual else min(1.0, others))
            found.append(Compared(name, flows, usual, expected))
        return found

    def usual(self, name: str) -> float:
        return median(each[name] for each in self._past)

    def curve(self, name: str) -> tuple[int, ...]:
        return tuple(each[name] for each in self._past)


def growing(compared: list[Compared], before: Iterable[Grown]) -> list[Grown]:
    """The backends that have many times the flows of the hour before. `before`: those of the last comparison.

    If all backends have more flows, only what a backend has beyond that counts. So neither the morning nor a failover
    is out of the ordinary, nor is a backend that is new. After half an hour its new number of flows is the ordinary
    one."""
    least = dict.fromkeys((each.backend for each in before), _GROWN_TIMES / 2)
    found = [Grown(each.name, each.flows / each.expected, each.flows) for each in compared if each.expected]
    found = [
        each for each in found if each.flows >= _GROWN_FLOWS_MIN and each.times >= least.get(each.backend, _GROWN_TIMES)
    ]
    return sorted(found, key=lambda each: -each.times)


class Changes:
    """See the module. It belongs to one thread; the fields without an underscore may be read by any."""

    def __init__(self, traffic: Traffic, monotonic: Callable[[], float]) -> None:
        self._traffic, self._monotonic = traffic, monotonic
        self._next_s = 0.0
        self._hours = {by: Hour() for by in _KINDS}
        self.grown: tuple[Grown, ...] = ()
        """The backends that have many times the flows of the hour before."""
        self.view = ChangesView(0, ())

    def look(self, flows: int, last: Callable[[], str]) -> tuple[str, str] | None:
        """Compares, if a minute has passed. Returns the busiest backend and a sentence, if it is another one than
        `last`. It must have clearly more flows, so that two equally busy backends do not alternate."""
        if self._monotonic() < self._next_s or not (flows or len(self._hours["backend"])):
            return None
        self._next_s = self._monotonic() + _LOOK_S
        tally = self._traffic.tally(_LOOK_FLOWS)
        counted = {by: tally.count(by) for by in _KINDS}
        compared = {by: self._hours[by].add(counted[by]) for by in _KINDS}
        self.grown = tuple(
            each._replace(makers=self._makers("backend", each.backend, each.flows, tally))
            for each in growing(compared["backend"], self.grown)
        )
        self.view = ChangesView(len(self._hours["backend"]), self._changes(compared, tally))
        found = counted["backend"]
        if not found:
            return None
        before = last()
        name, count = found.most_common(1)[0]
        if name == before or count < _LEAD * found[before]:
            return None
        return name, f"{name} has most flows now{f', before it was {before}' if before else ''}"

    def _changes(self, compared: Mapping[str, list[Compared]], tally: Tally) -> tuple[Change, ...]:
        least = max(_CHANGED_FLOWS_MIN, _CHANGED_SAMPLED_MIN * tally.scale)
        found = [
            (by, each)
            for by, all_compared in compared.items()
            for each in all_compared
            if abs(each.flows - each.expected) >= least
            and not each.expected / _CHANGED_TIMES < each.flows < each.expected * _CHANGED_TIMES
        ]
        found.sort(key=lambda item: -abs(item[1].flows - item[1].expected))
        return tuple(
            Change(
                by,
                each.name,
                each.flows,
                round(each.usual),
                self._hours[by].curve(each.name),
                self._makers(by, each.name, each.flows, tally),
                tally.unanswered(by, each.name),
            )
            for by, each in found[:_CHANGES_MAX]
        )

    def _makers(self, by: str, name: str, flows: int, tally: Tally) -> tuple[Maker, ...]:
        """Those who make most of the growth. What a client has had in the hour before is no growth."""
        growth = flows - self._hours[by].usual(name)
        if growth <= 0:
            return ()
        of = _KINDS[by]
        parts = tally.parts(by, name, of)
        if of == "client":
            parts = type(parts)({each: count - round(self._hours[of].usual(each)) for each, count in parts.items()})
        shares = [Maker(each, min(1.0, count / growth)) for each, count in parts.most_common(_MAKERS_MAX)]
        return tuple(each for each in shares if each.share >= _MAKER_SHARE_MIN)
