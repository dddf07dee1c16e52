"""Anomaly detection: once a minute, compares the flow count of each backend, service and client with the previous hour.

Every node runs the comparison, so that the web UI of any node shows the anomalies and a new leader already has the
baseline. The leader reports backends whose flow count has surged, and changes of the busiest backend."""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from statistics import median
from typing import Final, NamedTuple

from rocinante.formats.traffic import GrowthContributor, TrafficAnomaly, TrafficAnomalyReport
from rocinante.server.monitoring.top_talkers import COMPARED_GROUPS_MAX, SampledFlowCounter, TrafficSampler

_CHECK_INTERVAL_S: Final = 60.0
_SAMPLE_FLOWS: Final = 16_384
_BUSIEST_MARGIN: Final = 1.1
_BASELINE_MINUTES: Final = 60
_BASELINE_MINUTES_MIN: Final = 10
_SURGE_FACTOR: Final = 10
_SURGE_FLOWS_MIN: Final = 1_000
_ANOMALY_FACTOR: Final = 2
"""Minimum factor by which a flow count must rise or fall to be an anomaly."""
_ANOMALY_FLOWS_MIN: Final = 100
_ANOMALY_SAMPLES_MIN: Final = 30
"""Minimum number of sampled flows behind a change, in addition to `_ANOMALY_FLOWS_MIN` flows in total. Smaller changes
may be sampling noise."""
_ANOMALIES_MAX: Final = 8
_CONTRIBUTORS_MAX: Final = 3
_CONTRIBUTOR_SHARE_MIN: Final = 0.1
"""Contributors with a smaller share of the growth are not listed."""
_CONTRIBUTOR_DIMENSION: Final = {"backend": "client", "service": "client", "client": "backend"}
"""Maps each compared dimension to the dimension that its growth is attributed to."""


class BackendSurge(NamedTuple):
    """A backend that has many times more flows than in the previous hour."""

    backend: str
    growth_factor: float
    flows: int
    contributors: tuple[GrowthContributor, ...] = ()


class BaselineComparison(NamedTuple):
    """The current flow count of a backend, service or client, compared with its baseline."""

    name: str
    flows: int
    baseline: float
    """The median flow count over the previous hour."""
    expected: float
    """The baseline, scaled by the growth or decline of all other traffic."""


class _MinuteCounts(dict[str, int]):
    """Flow counts by name for one minute. Only the hundred largest are kept, so a missing name is assumed to have the
    smallest kept count, which is an upper bound."""

    def __init__(self, counts: Mapping[str, int]) -> None:
        super().__init__(counts)
        self._default_count = min(counts.values()) if len(counts) >= COMPARED_GROUPS_MAX else 0

    def __missing__(self, name: str) -> int:
        return self._default_count


class HourlyBaseline:
    """Per-minute flow counts by name for the last hour."""

    def __init__(self) -> None:
        self._minutes: deque[_MinuteCounts] = deque(maxlen=_BASELINE_MINUTES)

    def __len__(self) -> int:
        return len(self._minutes)

    def add(self, counts: Mapping[str, int]) -> list[BaselineComparison]:
        """Records the counts of the current minute and returns their comparison with the previous hour. The result is
        empty until ten minutes have been recorded."""
        current = _MinuteCounts(counts)
        comparisons = self._compare(current) if len(self._minutes) >= _BASELINE_MINUTES_MIN else []
        self._minutes.append(current)
        return comparisons

    def _compare(self, current: _MinuteCounts) -> list[BaselineComparison]:
        total, baseline_total = sum(current.values()), median(sum(minute.values()) for minute in self._minutes)
        comparisons = []
        midpoint = self._minutes[len(self._minutes) // 2]
        for name in current.keys() | midpoint.keys():
            flows = current[name]
            if max(flows, midpoint[name]) < _ANOMALY_FLOWS_MIN:
                continue
            baseline = self.median_flows(name)
            overall_growth = (total - flows) / (baseline_total - baseline) if baseline_total > baseline else 1.0
            expected = baseline * (max(1.0, overall_growth) if flows > baseline else min(1.0, overall_growth))
            comparisons.append(BaselineComparison(name, flows, baseline, expected))
        return comparisons

    def median_flows(self, name: str) -> float:
        return median(minute[name] for minute in self._minutes)

    def counts_per_minute(self, name: str) -> tuple[int, ...]:
        return tuple(minute[name] for minute in self._minutes)


def find_surges(comparisons: list[BaselineComparison], previous: Iterable[BackendSurge]) -> list[BackendSurge]:
    """Returns the backends that have many times more flows than in the previous hour. `previous` is the result of the
    last call.

    If traffic grows on all backends, only the growth beyond that counts, so the morning ramp-up and failovers are not
    reported. Neither is a new backend. After half an hour, the new flow count becomes the baseline."""
    thresholds = dict.fromkeys((item.backend for item in previous), _SURGE_FACTOR / 2)
    surges = [BackendSurge(item.name, item.flows / item.expected, item.flows) for item in comparisons if item.expected]
    surges = [
        item
        for item in surges
        if item.flows >= _SURGE_FLOWS_MIN and item.growth_factor >= thresholds.get(item.backend, _SURGE_FACTOR)
    ]
    return sorted(surges, key=lambda item: -item.growth_factor)


class AnomalyDetector:
    """Detects backends, services and clients whose flow counts deviate from the previous hour. Owned by one thread; the
    public attributes may be read from any thread."""

    def __init__(self, sampler: TrafficSampler, monotonic: Callable[[], float]) -> None:
        self._sampler, self._monotonic = sampler, monotonic
        self._next_check_s = 0.0
        self._baselines = {dimension: HourlyBaseline() for dimension in _CONTRIBUTOR_DIMENSION}
        self.surges: tuple[BackendSurge, ...] = ()
        """The backends that have many times more flows than in the previous hour."""
        self.view = TrafficAnomalyReport(0, ())

    def check_if_due(self, flows: int, last_busiest: Callable[[], str]) -> tuple[str, str] | None:
        """Runs the comparison with the previous hour if a minute has passed since the last one.

        Returns the name of the busiest backend and an event text if it differs from the one that `last_busiest`
        returns. The new backend must have clearly more flows, so that two equally busy backends do not alternate."""
        if self._monotonic() < self._next_check_s or not (flows or len(self._baselines["backend"])):
            return None
        self._next_check_s = self._monotonic() + _CHECK_INTERVAL_S
        counter = self._sampler.count_flows(_SAMPLE_FLOWS)
        counts = {dimension: counter.count(dimension) for dimension in _CONTRIBUTOR_DIMENSION}
        comparisons = {
            dimension: self._baselines[dimension].add(counts[dimension]) for dimension in _CONTRIBUTOR_DIMENSION
        }
        self.surges = tuple(
            surge._replace(contributors=self._find_contributors("backend", surge.backend, surge.flows, counter))
            for surge in find_surges(comparisons["backend"], self.surges)
        )
        self.view = TrafficAnomalyReport(len(self._baselines["backend"]), self._find_anomalies(comparisons, counter))
        backend_counts = counts["backend"]
        if not backend_counts:
            return None
        previous_busiest = last_busiest()
        name, count = backend_counts.most_common(1)[0]
        if name == previous_busiest or count < _BUSIEST_MARGIN * backend_counts[previous_busiest]:
            return None
        return (
            name,
            f"{name} is now the busiest backend{f' (previously {previous_busiest})' if previous_busiest else ''}",
        )

    def _find_anomalies(
        self, comparisons: Mapping[str, list[BaselineComparison]], counter: SampledFlowCounter
    ) -> tuple[TrafficAnomaly, ...]:
        change_min = max(_ANOMALY_FLOWS_MIN, _ANOMALY_SAMPLES_MIN * counter.scale)
        anomalies = [
            (dimension, comparison)
            for dimension, dimension_comparisons in comparisons.items()
            for comparison in dimension_comparisons
            if abs(comparison.flows - comparison.expected) >= change_min
            and not comparison.expected / _ANOMALY_FACTOR < comparison.flows < comparison.expected * _ANOMALY_FACTOR
        ]
        anomalies.sort(key=lambda item: -abs(item[1].flows - item[1].expected))
        return tuple(
            TrafficAnomaly(
                dimension,
                comparison.name,
                comparison.flows,
                round(comparison.baseline),
                self._baselines[dimension].counts_per_minute(comparison.name),
                self._find_contributors(dimension, comparison.name, comparison.flows, counter),
                counter.syn_sent_fraction(dimension, comparison.name),
            )
            for dimension, comparison in anomalies[:_ANOMALIES_MAX]
        )

    def _find_contributors(
        self, dimension: str, name: str, flows: int, counter: SampledFlowCounter
    ) -> tuple[GrowthContributor, ...]:
        """Returns the clients or backends that account for most of the growth in flows. The flows that a client already
        had in the previous hour do not count as growth."""
        growth = flows - self._baselines[dimension].median_flows(name)
        if growth <= 0:
            return ()
        contributor_dimension = _CONTRIBUTOR_DIMENSION[dimension]
        breakdown = counter.count_breakdown(dimension, name, contributor_dimension)
        if contributor_dimension == "client":
            breakdown = type(breakdown)(
                {
                    contributor: count - round(self._baselines[contributor_dimension].median_flows(contributor))
                    for contributor, count in breakdown.items()
                }
            )
        contributors = [
            GrowthContributor(contributor, min(1.0, count / growth))
            for contributor, count in breakdown.most_common(_CONTRIBUTORS_MAX)
        ]
        return tuple(contributor for contributor in contributors if contributor.share >= _CONTRIBUTOR_SHARE_MIN)
