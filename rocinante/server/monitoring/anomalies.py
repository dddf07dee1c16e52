"""Anomaly detection: once a minute, compares the flow count of each backend, service and client with the previous hour.

Every node runs the comparison, so that the web UI of any node shows the anomalies and a new leader already has the
baseline. The leader reports backends whose flow count has surged, and changes of the busiest backend."""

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
"""Minimum factor by which a flow count must rise or fall to be an anomaly."""
_CHANGED_FLOWS_MIN: Final = 100
_CHANGED_SAMPLED_MIN: Final = 30
"""Minimum number of sampled flows behind a change, in addition to `_ANOMALY_FLOWS_MIN` flows in total. Smaller changes
may be sampling noise."""
_CHANGES_MAX: Final = 8
_MAKERS_MAX: Final = 3
_MAKER_SHARE_MIN: Final = 0.1
"""Contributors with a smaller share of the growth are not listed."""
_KINDS: Final = {"backend": "client", "service": "client", "client": "backend"}
"""Maps each compared dimension to the dimension that its growth is attributed to."""


class Grown(NamedTuple):
    """A backend that has many times more flows than in the previous hour."""

    backend: str
    times: float
    flows: int
    makers: tuple[Maker, ...] = ()


class Compared(NamedTuple):
    """The current flow count of a backend, service or client, compared with its baseline."""
    name: str
    flows: int
    usual: float
    """The median flow count over the previous hour."""
    expected: float
    """The baseline, scaled by the growth or decline of all other traffic."""


class _Minute(dict[str, int]):
    """Flow counts by name for one minute. Only the hundred largest are kept, so a missing name is assumed to have the
    smallest kept count, which is an upper bound."""

    def __init__(self, counted: Mapping[str, int]) -> None:
        super().__init__(counted)
        self._least = min(counted.values()) if len(counted) >= COMPARED_MAX else 0

    def __missing__(self, name: str) -> int:
        return self._least


class Hour:
    """Per-minute flow counts by name for the last hour."""

    def __init__(self) -> None:
        self._past: deque[_Minute] = deque(maxlen=_PAST_MINUTES)

    def __len__(self) -> int:
        return len(self._past)

    def add(self, counted: Mapping[str, int]) -> list[Compared]:
        """Records the counts of the current minute and returns their comparison with the previous hour. The result is
        empty until ten minutes have been recorded."""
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
    """Returns the backends that have many times more flows than in the previous hour. `previous` is the result of the
    last call.

    If traffic grows on all backends, only the growth beyond that counts, so the morning ramp-up and failovers are not
    reported. Neither is a new backend. After half an hour, the new flow count becomes the baseline."""
    least = dict.fromkeys((each.backend for each in before), _GROWN_TIMES / 2)
    found = [Grown(each.name, each.flows / each.expected, each.flows) for each in compared if each.expected]
    found = [
        each for each in found if each.flows >= _GROWN_FLOWS_MIN and each.times >= least.get(each.backend, _GROWN_TIMES)
    ]
    return sorted(found, key=lambda each: -each.times)


class Changes:
    """Detects backends, services and clients whose flow counts deviate from the previous hour. Owned by one thread; the
    public attributes may be read from any thread."""

    def __init__(self, traffic: Traffic, monotonic: Callable[[], float]) -> None:
        self._traffic, self._monotonic = traffic, monotonic
        self._next_s = 0.0
        self._hours = {by: Hour() for by in _KINDS}
        self.grown: tuple[Grown, ...] = ()
        """The backends that have many times more flows than in the previous hour."""
        self.view = ChangesView(0, ())

    def look(self, flows: int, last: Callable[[], str]) -> tuple[str, str] | None:
        """Runs the comparison with the previous hour if a minute has passed since the last one.

        Returns the name of the busiest backend and an event text if it differs from the one that `last_busiest`
        returns. The new backend must have clearly more flows, so that two equally busy backends do not alternate."""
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
        return name, f"{name} is now the busiest backend{f' (previously {before})' if before else ''}"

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
        """Returns the clients or backends that account for most of the growth in flows. The flows that a client already
        had in the previous hour do not count as growth."""
        growth = flows - self._hours[by].usual(name)
        if growth <= 0:
            return ()
        of = _KINDS[by]
        parts = tally.parts(by, name, of)
        if of == "client":
            parts = type(parts)({each: count - round(self._hours[of].usual(each)) for each, count in parts.items()})
        shares = [Maker(each, min(1.0, count / growth)) for each, count in parts.most_common(_MAKERS_MAX)]
        return tuple(each for each in shares if each.share >= _MAKER_SHARE_MIN)
