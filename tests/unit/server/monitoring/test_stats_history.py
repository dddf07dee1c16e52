"""Tests of the fixed-size metrics history: fine resolution for an hour, coarse resolution for a day, and persistence
across restarts."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from rocinante.errors import InvalidArgument
from rocinante.formats.health import FIGURE_NAMES
from rocinante.server.monitoring import bounds
from rocinante.server.monitoring.event_log import write_anew
from rocinante.server.monitoring.stats_history import COARSE, FINE, History

BEGIN_MS = 1_800_000_000_000 // COARSE.step_ms * COARSE.step_ms


def filled(seconds: int, step_s: int = 1, **figures: float) -> History:
    history = History()
    for second in range(0, seconds, step_s):
        values = {"flows": second, "commit_p99_ms": second % 5} | figures
        history.add(1, BEGIN_MS + 1000 * second, [values.get(name, math.nan) for name in FIGURE_NAMES])
    return history


def test_means_and_peaks_of_each_step() -> None:
    found = filled(31).series(60_000, BEGIN_MS + 30_000, ["flows", "commit_p99_ms", "keys"], 100)
    values = found.values[1]
    assert found.step_ms == FINE.step_ms
    assert values["flows"][-7:-1] == [2, 7, 12, 17, 22, 27]
    assert values["commit_p99_ms"][-7:-1] == [4] * 6
    assert all(map(math.isnan, values["keys"]))


def test_a_long_time_has_few_points_and_old_slots_do_not_show() -> None:
    history = filled(2 * 86_400, step_s=30)
    now_ms = BEGIN_MS + 2 * 86_400_000
    found = history.series(86_400_000, now_ms, ["flows"], 240)
    column = found.values[1]["flows"]
    assert found.count == len(column) <= 241
    known = [value for value in column if not math.isnan(value)]
    assert known == sorted(known)
    assert known[0] > 86_000
    assert abs(found.first_ms + found.count * found.step_ms - now_ms) <= found.step_ms
    assert history.series(900_000, now_ms + 7_200_000, ["flows"], 240).values == {}, "no samples exist for the last 15 minutes"


def test_a_restart_finds_it_again_and_a_damaged_file_is_no_harm(tmp_path: Path) -> None:
    file, history = tmp_path / "history", filled(200)
    write_anew(file, history.encoded())
    again = History()
    again.read(file)
    asked = (300_000, BEGIN_MS + 200_000, ["flows"], 100)
    known = [value for value in again.series(*asked).values[1]["flows"] if not math.isnan(value)]
    assert known[-1] >= 190
    file.write_bytes(file.read_bytes()[:-100])
    damaged = History()
    damaged.read(file)
    assert damaged.series(*asked).values == {}


def test_a_few_megabytes_for_many_nodes() -> None:
    history = History()
    for node in range(2 * bounds.HISTORY_NODES_MAX):
        history.add(node, BEGIN_MS, [1.0])
    assert len(history.encoded()) < bounds.HISTORY_NODES_MAX * 170_000


def test_an_unknown_figure_is_named() -> None:
    with pytest.raises(InvalidArgument, match="figure: 'speed' is not one of"):
        History().series(60_000, BEGIN_MS, ["speed"], 10)


def test_a_damaged_figure_is_one_that_is_not_known(tmp_path: Path) -> None:
    """JSON cannot represent infinity, so one such value in a response would break all graphs in the web UI."""
    file, history = tmp_path / "history", filled(200, flows=math.inf)
    write_anew(file, history.encoded())
    again = History()
    again.read(file)
    column = again.series(300_000, BEGIN_MS + 200_000, ["flows", "commit_p99_ms"], 100).values[1]["flows"]
    assert all(map(math.isnan, column))
