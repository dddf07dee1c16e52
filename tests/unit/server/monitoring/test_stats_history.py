"""Tests of the fixed-size metrics history: fine resolution for an hour, coarse resolution for a day, and persistence
across restarts."""

import math
from pathlib import Path

import pytest

from rocinante.errors import InvalidArgument
from rocinante.formats.health import NODE_METRIC_NAMES
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.stats_history import COARSE, FINE, MetricsHistory

START_MS = 1_800_000_000_000 // COARSE.step_ms * COARSE.step_ms


def make_history(seconds: int, step_s: int = 1, **metrics: float) -> MetricsHistory:
    history = MetricsHistory()
    for second in range(0, seconds, step_s):
        values = {"flows": second, "commit_p99_ms": second % 5} | metrics
        history.add(1, START_MS + 1000 * second, [values.get(name, math.nan) for name in NODE_METRIC_NAMES])
    return history


def test_series_aggregates_means_and_peaks_per_step() -> None:
    series = make_history(31).get_series(60_000, START_MS + 30_000, ["flows", "commit_p99_ms", "keys"], 100)
    values = series.values[1]
    assert series.step_ms == FINE.step_ms
    assert values["flows"][-7:-1] == [2, 7, 12, 17, 22, 27]
    assert values["commit_p99_ms"][-7:-1] == [4] * 6
    assert all(map(math.isnan, values["keys"]))


@pytest.mark.parametrize(("interval_ms", "has_gaps"), [(5_010, False), (6_500, False), (9_000, True)])
def test_series_has_gaps_only_if_samples_are_missing(interval_ms: int, has_gaps: bool) -> None:
    """An idle node checks at every fifth poll, and each poll is a little late."""
    history = MetricsHistory()
    for offset_ms in range(4_950, 130_000, interval_ms):
        history.add(1, START_MS + offset_ms, [1.0] * len(NODE_METRIC_NAMES))
    column = history.get_series(100_000, START_MS + 100_000, ["flows"], 100).values[1]["flows"]
    assert any(map(math.isnan, column)) == has_gaps


def test_series_is_downsampled_and_omits_samples_outside_time_range() -> None:
    history = make_history(2 * 86_400, step_s=30)
    now_ms = START_MS + 2 * 86_400_000
    series = history.get_series(86_400_000, now_ms, ["flows"], 240)
    column = series.values[1]["flows"]
    assert series.count == len(column) <= 241
    known = [value for value in column if not math.isnan(value)]
    assert known == sorted(known)
    assert known[0] > 86_000
    assert abs(series.first_ms + series.count * series.step_ms - now_ms) <= series.step_ms
    assert history.get_series(900_000, now_ms + 7_200_000, ["flows"], 240).values == {}, (
        "no samples exist for the last 15 minutes"
    )


def test_history_reloads_and_ignores_truncated_file(tmp_path: Path) -> None:
    file, history = tmp_path / "history", make_history(200)
    file.write_bytes(history.encode())
    reloaded = MetricsHistory()
    reloaded.load(file)
    query = (300_000, START_MS + 200_000, ["flows"], 100)
    known = [value for value in reloaded.get_series(*query).values[1]["flows"] if not math.isnan(value)]
    assert known[-1] >= 190
    file.write_bytes(file.read_bytes()[:-100])
    truncated = MetricsHistory()
    truncated.load(file)
    assert truncated.get_series(*query).values == {}


def test_history_size_is_limited_with_many_nodes() -> None:
    history = MetricsHistory()
    for node in range(2 * constants.HISTORY_NODES_MAX):
        history.add(node, START_MS, [1.0])
    assert len(history.encode()) < constants.HISTORY_NODES_MAX * 170_000


def test_unknown_metric_name_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="figure: 'speed' is not one of"):
        MetricsHistory().get_series(60_000, START_MS, ["speed"], 10)


def test_infinite_metric_value_loads_as_nan(tmp_path: Path) -> None:
    """JSON cannot represent infinity, so one such value in a response would break all graphs in the web UI."""
    file, history = tmp_path / "history", make_history(200, flows=math.inf)
    file.write_bytes(history.encode())
    reloaded = MetricsHistory()
    reloaded.load(file)
    column = reloaded.get_series(300_000, START_MS + 200_000, ["flows", "commit_p99_ms"], 100).values[1]["flows"]
    assert all(map(math.isnan, column))
