"""Tests when changed files are loaded. The files and their events are real, and the time is an argument."""

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rocinante.agents import write_monitor
from rocinante.agents.config_watcher import PROBLEM_DELAY_S, SETTLE_S, ConfigWatcher
from rocinante.agents.write_monitor import WriteMonitor

HOUR_S = 3600.0


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "services.yaml").write_text("old")
    return tmp_path / "services.yaml"


@pytest.fixture
def watcher(path: Path) -> Iterator[ConfigWatcher]:
    with watch(path) as watcher:
        yield watcher


def watch(path: Path) -> closing[ConfigWatcher]:
    return closing(ConfigWatcher(lambda: [path], WriteMonitor()))


def rename_into_place(path: Path) -> None:
    path.with_name("new").write_text("renamed")
    path.with_name("new").replace(path)


def assert_loads_after_settling(watcher: ConfigWatcher, changed_s: float) -> None:
    assert not watcher.should_load(changed_s)
    assert not watcher.should_load(changed_s + SETTLE_S - 0.1)
    assert watcher.should_load(changed_s + SETTLE_S)
    assert watcher.is_load_valid(changed_s + SETTLE_S)
    assert not watcher.should_load(changed_s + HOUR_S)


def assert_waits_for_writer(watcher: ConfigWatcher, path: Path, start_s: float = 0.0) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(b"first half")
        assert not watcher.should_load(start_s)
        assert not watcher.should_load(start_s + HOUR_S)
    assert_loads_after_settling(watcher, start_s + HOUR_S)


def test_reading_and_other_files_cause_no_load(watcher: ConfigWatcher, path: Path) -> None:
    path.read_text()
    path.with_name("other").write_text("text")
    assert not watcher.should_load(0)
    assert not watcher.should_load(HOUR_S)
    assert watcher.problem == ""


def test_open_file_is_loaded_only_after_its_close(watcher: ConfigWatcher, path: Path) -> None:
    assert_waits_for_writer(watcher, path)


def test_recreated_file_is_loaded_only_after_its_close(watcher: ConfigWatcher, path: Path) -> None:
    path.rename(path.with_name("backup"))
    assert_waits_for_writer(watcher, path)


def test_write_through_other_link_is_awaited_also_after_replacement(watcher: ConfigWatcher, path: Path) -> None:
    """The same applies to a file that is mounted into a container."""
    rename_into_place(path)
    link = path.parent / "elsewhere" / "link"
    link.parent.mkdir()
    link.hardlink_to(path)
    assert watcher.should_load(0)
    assert_waits_for_writer(watcher, link)


def test_open_file_is_reported_until_it_is_loaded(watcher: ConfigWatcher, path: Path) -> None:
    with path.open("w"):
        watcher.should_load(0)
        watcher.should_load(PROBLEM_DELAY_S - 0.1)
        assert watcher.problem == ""
        watcher.should_load(PROBLEM_DELAY_S)
        assert watcher.problem.startswith(f"{path} is still open for writing")
    assert_loads_after_settling(watcher, HOUR_S)
    assert watcher.problem == ""


def test_request_does_not_load_open_file(watcher: ConfigWatcher, path: Path) -> None:
    with path.open("w"):
        watcher.request_reload()
        assert not watcher.should_load(0)
    assert_loads_after_settling(watcher, HOUR_S)


def test_request_loads_closed_file_at_once(watcher: ConfigWatcher, path: Path) -> None:
    watcher.request_reload()
    assert watcher.should_load(0)
    assert not watcher.should_load(1)
    path.write_text("new")
    watcher.request_reload()
    assert watcher.should_load(2)
    assert not watcher.should_load(HOUR_S)


def test_renamed_file_is_loaded_at_once(watcher: ConfigWatcher, path: Path) -> None:
    for now_s in (0, 0.1):
        rename_into_place(path)
        assert watcher.should_load(now_s)
        assert watcher.is_load_valid(now_s)
    assert not watcher.should_load(HOUR_S)


def test_rename_supersedes_stuck_writer(watcher: ConfigWatcher, path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        assert not watcher.should_load(0)
        rename_into_place(path)
        file.write(b"lost")
        assert watcher.should_load(0.1)
    assert not watcher.should_load(1)
    assert not watcher.should_load(HOUR_S)


def test_file_written_in_steps_is_loaded_after_last_step(watcher: ConfigWatcher, path: Path) -> None:
    path.write_text("first")
    for now_s in range(10):
        assert not watcher.should_load(now_s)
        with path.open("a") as file:
            file.write("more")
    assert watcher.problem.startswith(f"{path} is still changing")
    assert_loads_after_settling(watcher, 10)


def test_write_during_load_discards_it(watcher: ConfigWatcher, path: Path) -> None:
    rename_into_place(path)
    assert watcher.should_load(0)
    path.write_text("first half")
    assert not watcher.is_load_valid(1)
    assert_loads_after_settling(watcher, 1)


def test_rename_during_load_keeps_it_and_causes_another(watcher: ConfigWatcher, path: Path) -> None:
    watcher.request_reload()
    assert watcher.should_load(0)
    rename_into_place(path)
    assert watcher.is_load_valid(0)
    assert watcher.should_load(0)


def test_config_map_swap_is_loaded_and_its_target_watched(tmp_path: Path) -> None:
    def publish(version: str) -> None:
        (tmp_path / version).mkdir()
        (tmp_path / version / "services.yaml").write_text("same size")
        (tmp_path / "..data_tmp").symlink_to(version)
        (tmp_path / "..data_tmp").replace(tmp_path / "..data")

    publish("..1")
    path = tmp_path / "services.yaml"
    path.symlink_to("..data/services.yaml")
    with watch(path) as watcher:
        publish("..2")
        (tmp_path / "..1" / "services.yaml").unlink()
        (tmp_path / "..1").rmdir()
        assert_loads_after_settling(watcher, 0)
        path.resolve().unlink()
        assert_waits_for_writer(watcher, path, 2 * HOUR_S)


def test_missing_file_is_a_change(watcher: ConfigWatcher, path: Path) -> None:
    with path.open("w"):
        path.unlink()
        assert_loads_after_settling(watcher, 0)


def test_files_of_directory_are_awaited_and_their_removal_noticed(path: Path) -> None:
    with closing(ConfigWatcher(lambda: path.parent.glob("*.yaml"), WriteMonitor())) as watcher:
        assert_waits_for_writer(watcher, path.with_name("added.yaml"))
        path.unlink()
        assert_loads_after_settling(watcher, 3 * HOUR_S)


def test_changes_without_events_are_loaded_after_settling(path: Path) -> None:
    watcher = ConfigWatcher(lambda: [path], None)
    path.write_text("in place")
    assert_loads_after_settling(watcher, 0)
    rename_into_place(path)
    assert_loads_after_settling(watcher, 2 * HOUR_S)


@pytest.mark.parametrize(("method", "code"), [("__init__", errno.EMFILE), ("add_watch", errno.ENOSPC)])
def test_exhausted_inotify_limit_is_logged_once(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, method: str, code: int
) -> None:
    def fail(*_arguments: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(write_monitor.INotify, method, fail)
    with watch(path) as watcher:
        path.write_text("in place")
        assert_loads_after_settling(watcher, 0)
    assert caplog.text.count("cannot detect half-written files") == 1
